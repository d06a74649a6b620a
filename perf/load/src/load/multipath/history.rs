//! Chooses commands, and checks that each block behaves as a linearizable register with one writer.
//!
//! The writes of a block have increasing versions, and a version is retried until it is acknowledged. A read
//! must return a version between the newest one that was acknowledged or read before its submission, and the
//! newest one issued before its completion. A block is read before each overwrite, so a later write cannot
//! hide a lost one.

use std::collections::VecDeque;

use super::BLOCK_BYTES;
use crate::load::pattern::Random;
use crate::load::shadow::{Fault, Known, SECTOR_BYTES, check_sectors, fill_sectors};

#[derive(Clone, Copy, Default)]
struct Block {
    /// The newest version that was acknowledged or read. Version 0 is the unknown initial content.
    visible: u64,
    issued: u64,
    /// True from the read that precedes a write until that write's acknowledgement.
    is_claimed: bool,
}

/// The reason for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Sample,
    Sweep,
    Overwrite,
}

/// A command in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Read { block: u64, oldest: u64, purpose: Purpose },
    Write { block: u64, version: u64 },
}

pub(super) struct History {
    blocks: Vec<Block>,
    /// For each host, the blocks whose issued version awaits a session. Host `h` of `n` owns the blocks
    /// that equal `h` modulo `n`.
    unsent: Vec<VecDeque<u64>>,
    /// The blocks that the sweep has yet to request.
    sweep: Vec<u64>,
    /// Number of blocks that the sweep has yet to check.
    unswept: usize,
    run: u64,
    writes: u64,
    reads: u64,
}

impl History {
    pub(super) fn new(blocks: u64, hosts: usize, run: u64) -> Self {
        let (blocks, unsent) = (vec![Block::default(); blocks as usize], vec![VecDeque::new(); hosts]);
        Self { blocks, unsent, sweep: Vec::new(), unswept: 0, run, writes: 0, reads: 0 }
    }

    /// Returns the next command of `host`.
    pub(super) fn next(&mut self, host: usize, writes: bool, random: &mut Random) -> Command {
        if let Some(block) = self.unsent[host].pop_front() {
            return Command::Write { block, version: self.blocks[block as usize].issued };
        }
        // A reader would hold up the sweep on an unresponsive path.
        if writes && let Some(block) = self.sweep.pop() {
            return self.read(block, Purpose::Sweep);
        }
        // Low blocks are overwritten all the time, and high blocks keep their data through many faults.
        let hosts = self.unsent.len() as u64;
        let row = (0..4).fold(self.blocks.len() as u64 / hosts, |limit, _| random.below(limit) + 1) - 1;
        let own = row * hosts + host as u64;
        if writes && !self.blocks[own as usize].is_claimed {
            self.blocks[own as usize].is_claimed = true;
            return self.read(own, Purpose::Overwrite);
        }
        self.read(row * hosts + random.below(hosts), Purpose::Sample)
    }

    fn read(&self, block: u64, purpose: Purpose) -> Command {
        Command::Read { block, oldest: self.blocks[block as usize].visible, purpose }
    }

    /// Fills `payload` with that version of the block.
    pub(super) fn fill(&self, block: u64, version: u64, payload: &mut [u8]) {
        fill_sectors(payload, first_sector(block), version, self.run);
    }

    /// Records the success of `command`. For a read, checks `data`.
    pub(super) fn succeeded(&mut self, command: Command, data: &[u8]) -> Result<(), Fault> {
        match command {
            Command::Write { block, version } => {
                self.blocks[block as usize] = Block { visible: version, issued: version, is_claimed: false };
                self.writes += 1;
            }
            Command::Read { block, oldest, purpose } => {
                let version = self.version_of(block, oldest, data)?;
                let state = &mut self.blocks[block as usize];
                state.visible = state.visible.max(version);
                self.reads += u64::from(version > 0);
                match purpose {
                    Purpose::Sample => {}
                    Purpose::Sweep => self.unswept -= 1,
                    Purpose::Overwrite => {
                        state.issued += 1;
                        self.queue_write(block);
                    }
                }
            }
        }
        Ok(())
    }

    fn version_of(&self, block: u64, oldest: u64, data: &[u8]) -> Result<u64, Fault> {
        let check = |version| {
            let expected = if version == 0 { Known::Nothing } else { Known::Written(version) };
            check_sectors(data, first_sector(block), expected, self.run).map(|()| version)
        };
        let newer = (oldest + 1..=self.blocks[block as usize].issued).find_map(|version| check(version).ok());
        newer.map_or_else(|| check(oldest), Ok)
    }

    /// Records that `command` failed, or that its session has been closed.
    pub(super) fn failed(&mut self, command: Command) {
        match command {
            Command::Write { block, .. } => self.queue_write(block),
            Command::Read { purpose: Purpose::Sample, .. } => {}
            Command::Read { block, purpose: Purpose::Sweep, .. } => self.sweep.push(block),
            Command::Read { block, purpose: Purpose::Overwrite, .. } => {
                self.blocks[block as usize].is_claimed = false;
            }
        }
    }

    fn queue_write(&mut self, block: u64) {
        let host = block as usize % self.unsent.len();
        self.unsent[host].push_back(block);
    }

    /// Schedules a read of every block that has been written.
    pub(super) fn begin_sweep(&mut self) {
        for (block, _) in (0..).zip(&self.blocks).filter(|(_, state)| state.visible > 0) {
            self.sweep.push(block);
            self.unswept += 1;
        }
    }

    pub(super) fn is_swept(&self) -> bool {
        self.unswept == 0
    }

    pub(super) fn totals(&self) -> (u64, u64) {
        (self.writes, self.reads)
    }
}

fn first_sector(block: u64) -> u64 {
    block * (BLOCK_BYTES / SECTOR_BYTES) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(history: &History, version: u64) -> Vec<u8> {
        let mut data = vec![0; BLOCK_BYTES];
        if version > 0 {
            history.fill(0, version, &mut data);
        }
        data
    }

    fn accepts(history: &mut History, read: Command, version: u64) -> bool {
        history.succeeded(read, &data(history, version)).is_ok()
    }

    /// Issues the write that follows `current` in a history of one block.
    fn issue(history: &mut History, current: u64) -> Command {
        let read = history.next(0, true, &mut Random::new(1));
        assert!(accepts(history, read, current));
        history.next(0, true, &mut Random::new(1))
    }

    #[test]
    fn lost_stale_torn_and_unissued_data_is_rejected() {
        let mut history = History::new(1, 1, 7);
        let first = issue(&mut history, 0);
        history.succeeded(first, &[]).unwrap();
        let early = history.read(0, Purpose::Sample);
        assert!(!accepts(&mut history, early, 0), "lost");
        assert!(!accepts(&mut history, early, 2), "never issued");

        let second = issue(&mut history, 1);
        history.failed(second);
        assert_eq!(history.next(0, true, &mut Random::new(1)), second, "retried");
        let torn = [&data(&history, 1)[..SECTOR_BYTES], &data(&history, 2)[SECTOR_BYTES..]].concat();
        assert!(history.succeeded(early, &torn).is_err(), "torn");
        assert!(accepts(&mut history, early, 2) && accepts(&mut history, early, 1), "concurrent");
        let late = history.read(0, Purpose::Sample);
        assert!(!accepts(&mut history, late, 1), "older than an earlier read");

        history.succeeded(second, &[]).unwrap();
        let third = issue(&mut history, 2);
        history.succeeded(third, &[]).unwrap();
        history.begin_sweep();
        let sweep = history.next(0, true, &mut Random::new(1));
        assert!(!accepts(&mut history, sweep, 2) && !history.is_swept(), "stale");
        assert!(accepts(&mut history, sweep, 3) && history.is_swept());
    }
}
