//! Command execution in the controller model.

use super::{BLOCK, BLOCKS, Completions, InFlight, Limits, Model, Submission};
use crate::PAGE_BYTES;
use crate::command::{FUA, admin, feature, log, nvm};
use ashlar_env::Instant;

const INVALID: u16 = 0x4002;

impl InFlight {
    fn dword(&self, index: usize) -> u32 {
        u32::from_le_bytes(self.entry[index * 4..index * 4 + 4].try_into().expect("4 bytes"))
    }

    fn quad(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.entry[at..at + 8].try_into().expect("8 bytes"))
    }
}

impl Model {
    pub(super) fn set_cc(&mut self, value: u32) {
        let (was, is) = (self.cc & 1 != 0, value & 1 != 0);
        self.cc = value;
        if was && !is && !self.faults.unstoppable {
            // The controller keeps executing its commands until the disable completes.
            self.stops = Some(Instant(self.now.0 + self.random.below(30_000_000)));
        } else if !was && is && self.stops.is_none() {
            self.csts = 0;
            self.starts = Some(Instant(self.now.0 + self.random.below(30_000_000)));
            let (submissions, completions) = ((self.aqa & 0xFFF) as u16 + 1, (self.aqa >> 16) as u16 + 1);
            self.submissions
                .insert(0, Submission { bus: self.asq, size: submissions, head: 0, completions: 0 });
            let ring = Completions { bus: self.acq, size: completions, tail: 0, phase: true };
            self.completions.insert(0, ring);
        }
        if value >> 14 & 3 == 1 && !self.faults.unstoppable {
            let cached = std::mem::take(&mut self.cache);
            cached.into_iter().for_each(|(lba, block)| self.durable[lba as usize] = block);
            self.csts |= 2 << 2;
        }
    }

    pub(super) fn execute(&mut self, command: InFlight) {
        if self.csts & 2 != 0 || !self.submissions.contains_key(&command.queue) {
            return;
        }
        let (queue, cid) = (command.queue, command.cid());
        let (status, result) = if queue == 0 {
            match self.admin(&command) {
                Some(answer) => answer,
                None => return,
            }
        } else {
            (self.io(&command), 0)
        };
        self.post(queue, cid, status, result);
        if queue != 0 && self.random.chance(self.faults.spurious) {
            self.spurious_sent += 1;
            self.post(queue, cid, status, result);
        }
    }

    fn admin(&mut self, command: &InFlight) -> Option<(u16, u32)> {
        let low = command.dword(10);
        let (id, size) = (low as u16, (low >> 16) as u16);
        match command.entry[0] {
            admin::IDENTIFY => {
                let page = self.identify(low & 0xFF, command.dword(1));
                self.dma_write(command.quad(24), &page);
                Some((0, 0))
            }
            admin::SET_FEATURES if low == feature::QUEUES => Some((0, 0x000F_000F)),
            admin::GET_FEATURES => Some((0, u32::from(self.has_cache))),
            admin::SET_FEATURES => Some((0, 0)),
            admin::DOORBELL_BUFFER => {
                self.shadow = self.offers_shadow;
                Some((if self.shadow { 0 } else { INVALID }, 0))
            }
            admin::GET_LOG if low & 0xFF == log::SMART => {
                let mut page = [0; 512];
                page[1..4].copy_from_slice(&[0x36, 1, 100]);
                self.dma_write(command.quad(24), &page);
                Some((0, 0))
            }
            admin::GET_LOG => Some((0, 0)),
            admin::CREATE_CQ => {
                let ring = Completions { bus: command.quad(24), size: size + 1, tail: 0, phase: true };
                let fresh = self.completions.insert(id, ring).is_none();
                Some((if fresh { 0 } else { INVALID }, 0))
            }
            admin::CREATE_SQ => {
                let completions = (command.dword(11) >> 16) as u16;
                let queue = Submission { bus: command.quad(24), size: size + 1, head: 0, completions };
                let known = self.completions.contains_key(&completions);
                let fresh = known && self.submissions.insert(id, queue).is_none();
                Some((if fresh { 0 } else { INVALID }, 0))
            }
            admin::DELETE_SQ => {
                let known = self.submissions.contains_key(&id);
                let ended: Vec<InFlight> =
                    self.in_flight.extract_if(.., |command| command.queue == id).collect();
                for command in ended {
                    // Some commands complete as aborted; the others get no completion.
                    if self.random.chance(500) {
                        self.post(id, command.cid(), 0x08, 0);
                    }
                }
                self.submissions.remove(&id);
                Some((if known { 0 } else { INVALID }, 0))
            }
            admin::DELETE_CQ => Some((if self.completions.remove(&id).is_some() { 0 } else { INVALID }, 0)),
            admin::ABORT => Some((0, u32::from(!self.abort(id, size)))),
            admin::ASYNC_EVENT => {
                self.events.push(command.cid());
                None
            }
            _ => Some((1, 0)),
        }
    }

    /// Tries to abort a command. Returns true if it did.
    fn abort(&mut self, queue: u16, cid: u16) -> bool {
        if self.random.chance(self.faults.abort_ignored) {
            return false;
        }
        let found = self.in_flight.iter().position(|command| command.queue == queue && command.cid() == cid);
        let Some(index) = found else { return false };
        // Real controllers show both behaviours: the command completes at once or shortly afterwards.
        if self.random.chance(500) {
            self.in_flight.swap_remove(index);
            self.post(queue, cid, 0x07, 0);
        } else {
            self.in_flight[index].due = Instant(self.now.0 + self.random.below(10_000_000));
        }
        true
    }

    fn io(&mut self, command: &InFlight) -> u16 {
        let lba = u64::from(command.dword(10)) | u64::from(command.dword(11)) << 32;
        let blocks = u64::from(command.dword(12) & 0xFFFF) + 1;
        if self.random.chance(self.faults.error) {
            return 0x4281;
        }
        if self.random.chance(self.faults.transient) {
            return 0x22;
        }
        if self.rejects_optional && matches!(command.entry[0], nvm::DSM | nvm::WRITE_ZEROES) {
            return INVALID;
        }
        if matches!(command.entry[0], nvm::VERIFY | nvm::WRITE_ZEROES) {
            self.check_limit("a command without data", blocks, |limits| {
                (PAGE_BYTES / BLOCK) << limits.bytes_power
            });
        }
        let durable = command.dword(12) & FUA != 0;
        match command.entry[0] {
            nvm::FLUSH => {
                let cached = std::mem::take(&mut self.cache);
                cached.into_iter().for_each(|(lba, block)| self.durable[lba as usize] = block);
                0
            }
            nvm::DSM => self.deallocate(command),
            _ if lba + blocks > BLOCKS => 0x4080,
            nvm::VERIFY => 0,
            nvm::WRITE_ZEROES => {
                (lba..lba + blocks).for_each(|lba| self.write_block(lba, [0; BLOCK], durable));
                0
            }
            nvm::READ => {
                let bytes: Vec<u8> = (lba..lba + blocks).flat_map(|lba| self.read_block(lba)).collect();
                self.transfer(command, bytes, true);
                0
            }
            nvm::WRITE => {
                let bytes = self.transfer(command, vec![0; blocks as usize * BLOCK], false);
                for (lba, block) in (lba..).zip(bytes.as_chunks::<BLOCK>().0) {
                    self.write_block(lba, *block, durable);
                }
                0
            }
            nvm::COMPARE => {
                let bytes = self.transfer(command, vec![0; blocks as usize * BLOCK], false);
                let same = (lba..)
                    .zip(bytes.as_chunks::<BLOCK>().0)
                    .all(|(lba, block)| self.read_block(lba) == *block);
                if same { 0 } else { 0x4285 }
            }
            _ => 1,
        }
    }

    /// Records a violation if a command exceeds the reported limit. Real controllers reject such a command or
    /// execute only part of it.
    fn check_limit(&mut self, message: &str, blocks: u64, limit: impl Fn(Limits) -> usize) {
        if let Some(max) = self.limits.map(limit).filter(|max| blocks > *max as u64) {
            self.violate(format!("{message} of {blocks} blocks exceeds the limit of {max}"));
        }
    }

    fn deallocate(&mut self, command: &InFlight) -> u16 {
        let Some(range) = self.memory(command.quad(24), 16, false) else { return INVALID };
        let blocks = u32::from_le_bytes(range[4..8].try_into().expect("4 bytes"));
        let lba = u64::from_le_bytes(range[8..16].try_into().expect("8 bytes"));
        self.check_limit("a deallocation", blocks.into(), |limits| limits.range_blocks as usize);
        if lba + u64::from(blocks) > BLOCKS {
            return 0x4080;
        }
        for lba in lba..lba + u64::from(blocks) {
            if self.random.chance(500) {
                self.write_block(lba, [0; BLOCK], false);
            }
        }
        0
    }

    fn dma_write(&mut self, bus: u64, bytes: &[u8]) {
        if let Some(memory) = self.memory(bus, bytes.len(), true) {
            memory.copy_from_slice(bytes);
        }
    }

    /// Transfers data between a command's buffer and `bytes`, and returns `bytes`.
    fn transfer(&mut self, command: &InFlight, mut bytes: Vec<u8>, to_host: bool) -> Vec<u8> {
        let mut done = 0;
        for (bus, len) in self.runs(command, bytes.len()) {
            if let Some(memory) = self.memory(bus, len, to_host) {
                if to_host {
                    memory.copy_from_slice(&bytes[done..done + len]);
                } else {
                    bytes[done..done + len].copy_from_slice(memory);
                }
            }
            done += len;
        }
        bytes
    }

    /// Decodes a command's PRP entries or SGL data block into (bus address, length) pairs.
    fn runs(&mut self, command: &InFlight, len: usize) -> Vec<(u64, usize)> {
        let (first, second) = (command.quad(24), command.quad(32));
        if command.entry[1] & 0xC0 == 0x40 {
            let declared = command.dword(8) as usize;
            if declared != len || !self.offers_sgl {
                self.violate(format!("SGL data block of {declared} bytes for a transfer of {len}"));
            }
            return vec![(first, len)];
        }
        let in_first = (PAGE_BYTES - first as usize % PAGE_BYTES).min(len);
        let mut runs = vec![(first, in_first)];
        let mut left = len - in_first;
        let direct = left <= PAGE_BYTES;
        let mut at = second;
        while left > 0 {
            let page = if direct {
                second
            } else {
                let mut entry = [0; 8];
                if let Some(bytes) = self.memory(at, 8, false) {
                    entry.copy_from_slice(bytes);
                }
                at += 8;
                u64::from_le_bytes(entry)
            };
            if !(page as usize).is_multiple_of(PAGE_BYTES) {
                self.violate(format!("misaligned PRP entry {page:#x}"));
            }
            runs.push((page, left.min(PAGE_BYTES)));
            left -= left.min(PAGE_BYTES);
        }
        runs
    }
}
