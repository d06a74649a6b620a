//! The reference model of the volumes: a checker for each, in-flight writes, and values replaced by Compare
//! and Write.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_sim::check::Value;
use ashlar_sim::check::volume::{
    Cause, FlushTicket, ReadError, ReadTicket, VolumeChecker, WriteEnd, WriteTicket,
};
use ashlar_sim::{Crash, SimEnv};

use super::node::NodePlan;

/// Identifies an in-flight write.
pub type WriteId = u64;

/// The reference model of one run.
pub struct Model {
    volumes: Vec<VolumeModel>,
    next: WriteId,
    /// Number of fences: points at which all earlier commands were known to have ended.
    pub fences: u64,
    /// Number of media errors reported to hosts.
    pub media_errors: u64,
    pub reads: u64,
    pub writes: u64,
}

struct VolumeModel {
    checker: VolumeChecker,
    block_bytes: usize,
    writes: BTreeMap<WriteId, WriteTicket>,
    /// (LBA, value) pairs that a Compare and Write has matched and replaced. Such a value never returns to
    /// its block.
    replaced: BTreeSet<(u64, Value)>,
}

impl Model {
    pub fn new(plan: &NodePlan) -> Self {
        let volume = |(number, volume): (usize, &super::node::VolumePlan)| VolumeModel {
            checker: VolumeChecker::new(number as u64 + 1, volume.block.bytes(), volume.volatile_cache),
            block_bytes: volume.block.bytes() as usize,
            writes: BTreeMap::new(),
            replaced: BTreeSet::new(),
        };
        let volumes = plan.volumes.iter().enumerate().map(volume).collect();
        Self { volumes, next: 0, fences: 0, media_errors: 0, reads: 0, writes: 0 }
    }

    fn add(&mut self, volume: usize, ticket: WriteTicket) -> WriteId {
        self.next += 1;
        self.volumes[volume].writes.insert(self.next, ticket);
        self.next
    }

    /// Begins a write and fills `data` with its stamp.
    pub fn begin_write(
        &mut self,
        volume: usize,
        writer: u32,
        lba: u64,
        data: &mut [u8],
        fua: bool,
    ) -> WriteId {
        let ticket = self.volumes[volume].checker.begin_write(writer, lba, data, fua);
        self.add(volume, ticket)
    }

    pub fn begin_zeroes(&mut self, volume: usize, lba: u64, blocks: u64, fua: bool) -> WriteId {
        let ticket = self.volumes[volume].checker.begin_zeroes(lba, blocks, fua);
        self.add(volume, ticket)
    }

    pub fn begin_copy(&mut self, volume: usize, values: &[(u64, Value)], to: u64, fua: bool) -> WriteId {
        let ticket = self.volumes[volume].checker.begin_copy(values, to, fua);
        self.add(volume, ticket)
    }

    /// Records the end of a write. Does nothing if the write has already been fenced.
    pub fn end_write(&mut self, env: &SimEnv, volume: usize, id: WriteId, end: WriteEnd) {
        if end == WriteEnd::Unknown {
            env.marks().hit("host: write of unknown outcome");
            return;
        }
        let entry = &mut self.volumes[volume];
        let Some(ticket) = entry.writes.remove(&id) else { return };
        self.writes += 1;
        if let Err(violation) = entry.checker.end_write(ticket, end) {
            env.fail("register", format!("vol={volume}: a rejected write became visible: {violation}"));
        }
    }

    pub fn begin_read(&mut self, volume: usize, lba: u64, blocks: u64) -> ReadTicket {
        self.volumes[volume].checker.begin_read(lba, blocks)
    }

    /// Records that a Read returned `data`, or that a Compare matched it. Returns the blocks' values.
    pub fn end_read(&mut self, env: &SimEnv, volume: usize, ticket: ReadTicket, data: &[u8]) -> Vec<Value> {
        self.reads += 1;
        self.volumes[volume].checker.end_read(ticket, data).unwrap_or_else(|ReadError { lba, cause }| {
            let check = if matches!(cause, Cause::Violation(_)) { "register" } else { "stamp" };
            env.fail(check, format!("vol={volume} lba={lba}: {cause}"));
            Vec::new()
        })
    }

    pub fn drop_read(&mut self, volume: usize, ticket: ReadTicket) {
        self.volumes[volume].checker.drop_read(ticket);
    }

    pub fn begin_flush(&mut self, volume: usize) -> FlushTicket {
        self.volumes[volume].checker.begin_flush()
    }

    pub fn end_flush(&mut self, volume: usize, ticket: FlushTicket) {
        self.volumes[volume].checker.end_flush(ticket);
    }

    /// Records that a Compare and Write matched and replaced `values` from `lba`. Fails the run if a value is
    /// replaced twice. `fences` is the fence count at the start of the command.
    pub fn record_swap(&mut self, env: &SimEnv, volume: usize, lba: u64, values: &[Value], fences: u64) {
        if fences != self.fences {
            return;
        }
        for (lba, &value) in (lba..).zip(values) {
            if value != Value::ZERO && !self.volumes[volume].replaced.insert((lba, value)) {
                env.fail(
                    "compare-and-write",
                    format!("vol={volume} lba={lba}: Compare and Write replaced {value:?} twice"),
                );
            }
        }
    }

    /// Records a crash of the node.
    pub fn crashed(&mut self, how: Crash) {
        self.fences += 1;
        for volume in &mut self.volumes {
            // The checker fences the in-flight writes.
            volume.writes.clear();
            match how {
                Crash::Process => volume.checker.process_died(),
                Crash::Power => {
                    volume.replaced.clear();
                    volume.checker.power_failed();
                }
            }
        }
    }

    /// Records that the target has no connections, so every open write has either taken effect or never will.
    pub fn fence(&mut self, env: &SimEnv) {
        self.fences += 1;
        for volume in 0..self.volumes.len() {
            let open: Vec<WriteId> = self.volumes[volume].writes.keys().copied().collect();
            for id in open {
                self.end_write(env, volume, id, WriteEnd::Fenced);
            }
        }
    }

    /// Returns the number of writes that are in flight or in doubt.
    pub fn unresolved_writes(&self) -> usize {
        self.volumes.iter().map(|volume| volume.writes.len()).sum()
    }

    pub fn block_bytes(&self, volume: usize) -> usize {
        self.volumes[volume].block_bytes
    }
}
