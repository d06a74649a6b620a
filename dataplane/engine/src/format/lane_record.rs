//! The lane record: where the checkpoint and the log of a lane are. `FORMATS.md` specifies the fields.
//!
//! The coordinator stores the current record of each lane, and a takeover reads nothing that the record does not name. A
//! *marker* is a log record that contains a lane record, for a recovery that has no coordinator.

use super::applied::Position;
use super::wire::{Reader, Writer};
use crate::ids::{Epoch, SegmentId, StoreSet};

/// Maximum number of runs in a lane record, so that a marker fits into the header of a log record.
pub const RUNS_MAX: usize = 1024;

/// Encoded size of a run that has ended, which is the smallest, in bytes.
const RUN_BYTES_MIN: usize = 31;

/// Orders the records of a lane. No two of them have the same version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The epoch of the owner that has made the record.
    pub epoch: Epoch,
    /// Counts the records that this owner has made, whether or not they were committed.
    pub revision: u64,
}

/// The address of the checkpoint from which a lane is recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Root {
    /// The checkpoint's sequence number, which is never 0.
    pub sequence: u64,
    /// The segment that contains the checkpoint.
    pub segment: SegmentId,
    /// The checkpoint's offset in that segment, in bytes.
    pub offset: u32,
    /// The log segment in which the replay starts.
    pub replay_start: SegmentId,
}

/// A stretch of the log that one owner has written to fixed replicas. Each of them has every acknowledged record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The epoch of its writer.
    pub epoch: Epoch,
    /// Its first segment. A *next* record names each further one.
    pub first: SegmentId,
    /// The stores that have the replicas of its segments.
    pub replicas: StoreSet,
    /// What is known about its end.
    pub end: RunEnd,
}

/// The end of a [`Run`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunEnd {
    /// The run ends after the last record that a takeover finds. Only the last run can be open.
    Open {
        /// Hosts may rely on the records with lower sequence numbers. A takeover that lacks one of them fails.
        floor: u64,
        /// An earlier takeover has served reads without the record with this sequence number. That record and the later
        /// ones are never replayed.
        limit: Option<u64>,
    },
    /// The run has ended.
    Ended {
        /// Its last segment.
        segment: SegmentId,
        /// The length of that segment, in bytes. Later bytes are not part of the log.
        length: u32,
    },
}

/// Where the checkpoint and the log of a lane are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaneRecord {
    /// The record's version.
    pub version: Version,
    /// `None` until the creation of the lane has written its first checkpoint.
    pub root: Option<Root>,
    /// From 1 to [`RUNS_MAX`] runs, in log order. The replay starts in the first.
    pub runs: Vec<Run>,
}

impl LaneRecord {
    /// Returns the last run.
    ///
    /// # Panics
    /// If the record has no run.
    #[must_use]
    pub fn last_run(&self) -> &Run {
        self.runs.last().expect("a lane record has a run")
    }

    /// Returns this record with the new `root`, and without the runs that the checkpoint covers.
    #[must_use]
    pub fn with_root(&self, version: Version, root: Root) -> Self {
        let runs = self.runs[self.index_of_run(root.replay_start)..].to_vec();
        Self { version, root: Some(root), runs }
    }

    /// Returns this record with a log that ends at `end`. The runs after that position are dropped.
    #[must_use]
    pub fn ending_at(&self, version: Version, end: Position) -> Self {
        let last = self.index_of_run(end.segment);
        let mut runs = self.runs[..=last].to_vec();
        runs[last].end = RunEnd::Ended { segment: end.segment, length: end.offset };
        Self { version, root: self.root, runs }
    }

    fn index_of_run(&self, segment: SegmentId) -> usize {
        self.runs.iter().rposition(|run| run.first <= segment).expect("the segment is in one of the runs")
    }

    /// Returns true if the runs follow each other, and all but the last have ended.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let precedes = |pair: &[Run]| matches!(pair[0].end, RunEnd::Ended { segment, .. } if (pair[0].first..pair[1].first).contains(&segment));
        (1..=RUNS_MAX).contains(&self.runs.len()) && self.runs.windows(2).all(precedes)
    }

    /// Encodes the record for a marker.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::default();
        out.u64(self.version.epoch.0).u64(self.version.revision);
        match self.root {
            Some(root) => {
                out.u64(root.sequence).segment(root.segment).u32(root.offset).segment(root.replay_start)
            }
            None => out.u64(0),
        };
        out.u32(self.runs.len() as u32);
        for run in &self.runs {
            out.u64(run.epoch.0).segment(run.first).u64(run.replicas.0);
            match run.end {
                RunEnd::Open { floor, limit } => out.u8(0).u64(floor).u64(limit.unwrap_or(0)),
                RunEnd::Ended { segment, length } => out.u8(1).segment(segment).u32(length),
            };
        }
        out.0
    }

    /// Decodes a record. Returns `None` unless `bytes` are exactly one [valid](Self::is_valid) record.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Reader(bytes);
        let version = Version { epoch: Epoch(fields.u64()?), revision: fields.u64()? };
        let root = match fields.u64()? {
            0 => None,
            sequence => Some(Root {
                sequence,
                segment: fields.segment()?,
                offset: fields.u32()?,
                replay_start: fields.segment()?,
            }),
        };
        let runs =
            (0..fields.count(RUN_BYTES_MIN)?).map(|_| decode_run(&mut fields)).collect::<Option<_>>()?;
        Some(Self { version, root, runs }).filter(|record| record.is_valid() && fields.is_empty())
    }
}

fn decode_run(fields: &mut Reader<'_>) -> Option<Run> {
    let epoch = Epoch(fields.u64()?);
    let first = fields.segment()?;
    let replicas = StoreSet(fields.u64()?);
    let end = match fields.u8()? {
        0 => RunEnd::Open { floor: fields.u64()?, limit: Some(fields.u64()?).filter(|limit| *limit > 0) },
        1 => RunEnd::Ended { segment: fields.segment()?, length: fields.u32()? },
        _ => return None,
    };
    Some(Run { epoch, first, replicas, end })
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    const VERSION: Version = Version { epoch: Epoch(7), revision: 8 };
    const NEWER: Version = Version { epoch: Epoch(8), revision: 1 };
    const ROOT: Root = Root { sequence: 9, segment: SegmentId(3), offset: 512, replay_start: SegmentId(11) };

    /// Returns the largest record with `count` runs. They have the segments 10 to 15, 20 to 25, and so on.
    pub fn sample(count: usize) -> LaneRecord {
        let run = |nth: usize| {
            let first = SegmentId(10 * nth as u64);
            let end = if nth == count {
                RunEnd::Open { floor: 40, limit: Some(50) }
            } else {
                RunEnd::Ended { segment: SegmentId(first.0 + 5), length: 4096 }
            };
            Run { epoch: Epoch(6), first, replicas: StoreSet(5), end }
        };
        LaneRecord { version: VERSION, root: Some(ROOT), runs: (1..=count).map(run).collect() }
    }

    #[test]
    fn encoding_round_trips_only_at_its_exact_length() {
        let ends = [
            RunEnd::Open { floor: 1, limit: None },
            RunEnd::Open { floor: 2, limit: Some(u64::MAX) },
            RunEnd::Ended { segment: SegmentId::MAX, length: 0 },
        ];
        for root in [None, Some(ROOT)] {
            for end in ends {
                let mut record = LaneRecord { root, ..sample(3) };
                record.runs[2].end = end;
                let mut bytes = record.encode();
                assert_eq!(LaneRecord::decode(&bytes), Some(record));
                assert!((0..bytes.len()).all(|length| LaneRecord::decode(&bytes[..length]).is_none()));
                bytes.push(0);
                assert_eq!(LaneRecord::decode(&bytes), None);
            }
        }
    }

    #[test]
    fn invalid_runs_are_rejected() {
        for count in [0, RUNS_MAX + 1] {
            assert_eq!(LaneRecord::decode(&sample(count).encode()), None, "{count} runs");
        }
        let good = sample(2).runs[0];
        for bad in [
            Run { end: RunEnd::Open { floor: 1, limit: None }, ..good },
            Run { end: RunEnd::Ended { segment: SegmentId(9), length: 0 }, ..good },
            Run { end: RunEnd::Ended { segment: SegmentId(20), length: 0 }, ..good },
        ] {
            let mut record = sample(2);
            record.runs[0] = bad;
            assert_eq!(LaneRecord::decode(&record.encode()), None, "{bad:?}");
        }
    }

    #[test]
    fn a_changed_byte_is_rejected_or_round_trips() {
        let good = sample(2).encode();
        for at in 0..good.len() {
            for value in 0..=u8::MAX {
                let mut bytes = good.clone();
                bytes[at] = value;
                assert!(LaneRecord::decode(&bytes).is_none_or(|it| it.encode() == bytes), "{value} at {at}");
            }
        }
    }

    #[test]
    fn the_epoch_orders_versions_before_the_revision() {
        assert!(Version { revision: u64::MAX, ..VERSION } < NEWER);
    }

    #[test]
    fn a_root_drops_the_runs_before_its_replay_start() {
        for (segment, dropped) in [(10, 0), (15, 0), (20, 1), (99, 2)] {
            let root = Root { replay_start: SegmentId(segment), ..ROOT };
            let runs = sample(3).runs.split_off(dropped);
            assert_eq!(
                sample(3).with_root(NEWER, root),
                LaneRecord { version: NEWER, root: Some(root), runs }
            );
        }
    }

    #[test]
    fn an_end_drops_the_runs_after_it() {
        for (segment, kept) in [(15, 1), (20, 2), (99, 3)] {
            let end = Position { offset: 512, ..Position::origin(SegmentId(segment)) };
            let mut expected = LaneRecord { version: NEWER, ..sample(kept) };
            expected.runs[kept - 1].end = RunEnd::Ended { segment: end.segment, length: 512 };
            assert_eq!(sample(3).ending_at(NEWER, end), expected);
        }
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(
            valid_bytes in 0_usize..90,
            rest in proptest::collection::vec(any::<u8>(), 0..100),
        ) {
            let _ = LaneRecord::decode(&[&sample(2).encode()[..valid_bytes], &rest].concat());
        }
    }
}
