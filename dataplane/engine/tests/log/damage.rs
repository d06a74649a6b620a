//! Which damage to the replicas a takeover repairs, which ends the log, and which keeps the log closed.

use std::cell::RefCell;
use std::ops::Range;

use ashlar_engine::format::record::{Extent, Header, decode_header, encode_header};
use ashlar_engine::ids::{ChunkId, Epoch, LaneId, SegmentId, SegmentKind, SegmentSecret, StoreSet};
use ashlar_engine::log::{
    Commit, Coordinator, LaneRecord, LocalCoordinator, LogConfig, Position, RecoverError,
};
use ashlar_engine::segment::Cut;
use ashlar_engine::testing::{Medium, MemoryStore};
use ashlar_env::DiskError;
use ashlar_sim::SimEnv;

use super::fault_free::{Seen, create, data, media, records, run, segments};
use super::store::{ReadFault, ReadFaults, Store};
use super::support::{recover, take_over};

const SEGMENT: SegmentId = SegmentId(1);

/// A fault of one replica. Records are numbered from 0, and the number of records stands for the place after the last.
#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A bit is wrong in the header of this record.
    Header(usize),
    /// A bit is wrong in its data.
    Data(usize),
    UnreadableHeader(usize),
    UnreadableData(usize),
    /// A sector behind the place of the next record is unreadable.
    UnreadableFreeSpace,
    /// One read returns wrong data of this record.
    WrongOnce(usize),
    /// The device has failed after the fence.
    Failing,
    /// The device has become unreachable after the fence.
    Leaving,
    /// The device becomes unreachable after this many reads.
    LeavingAfter(u32),
    /// All sectors become unreadable after this many reads.
    UnreadableAfter(u32),
    /// The device is unreachable from after the fence until the commit of a cut.
    LeavingUntilCut,
    /// The takeover does not reach the device.
    Absent,
    /// Not a fault: the store has not restarted, and so remembers how far it has written.
    StillRunning,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    /// The takeover finds this many operations.
    Finds(usize),
    Corrupt,
    Interrupted,
}

/// A coordinator that remembers the cuts, each with its unseen stores.
#[derive(Default)]
struct CutRecorder {
    inner: LocalCoordinator,
    cuts: RefCell<Vec<(Cut, StoreSet)>>,
    /// The faults that end with the commit of a cut.
    until_cut: ReadFaults,
}

impl Coordinator for CutRecorder {
    fn issue_epoch(&self, lane: LaneId, above: Epoch) -> Commit<Epoch> {
        self.inner.issue_epoch(lane, above)
    }

    fn reserve_segments(&self, lane: LaneId, epoch: Epoch, first: SegmentId) -> Commit<Range<u64>> {
        self.inner.reserve_segments(lane, epoch, first)
    }

    fn newest_epoch(&self, lane: LaneId) -> Option<Epoch> {
        self.inner.newest_epoch(lane)
    }

    fn commit(&self, lane: LaneId, record: LaneRecord) -> Commit<()> {
        self.inner.commit(lane, record)
    }

    fn record(&self, lane: LaneId) -> Option<LaneRecord> {
        self.inner.record(lane)
    }

    fn commit_cut(&self, _: LaneId, cut: Cut, unseen: StoreSet, _: StoreSet) -> Commit<()> {
        self.cuts.borrow_mut().push((cut, unseen));
        self.until_cut.clear();
        Box::pin(std::future::ready(Ok(())))
    }
}

/// A log in one segment whose writer has died. Each record was sent after its predecessor had been acknowledged, so only the
/// last record could be torn.
struct DeadLog {
    env: SimEnv,
    media: Vec<Medium>,
    coordinator: CutRecorder,
    start: Position,
    /// The chunk on each medium.
    chunks: Vec<ChunkId>,
    secret: SegmentSecret,
    /// The byte offset of each record, and that of the end.
    offsets: Vec<usize>,
}

impl DeadLog {
    async fn write(env: &SimEnv, media: Vec<Medium>, record_count: u64, blocks: usize) -> Self {
        let coordinator = CutRecorder::default();
        let segments = segments(env, &media, &coordinator.inner, 1).await;
        let log = create(env, &segments, &coordinator.inner, &Seen::default()).await;
        let start = log.position();
        for number in 0..record_count {
            log.append(data(number, blocks, 1)).await.unwrap();
        }
        log.stop();
        let chunks: Vec<_> =
            (0..media.len() as u8).map(|at| segments.chunk_id(SEGMENT, SegmentKind::Log, at)).collect();
        let secret = segments.secret(SEGMENT).unwrap();
        let offsets = records(secret, &media[0].chunk(chunks[0]).unwrap().0);
        assert_eq!(offsets.len() as u64, record_count + 1);
        Self { env: env.clone(), media, coordinator, start, chunks, secret, offsets }
    }

    /// Returns the store of `replica` with `faults`.
    fn store(&self, replica: usize, faults: &[Fault]) -> Store {
        let ends_with_cut = faults.iter().any(|fault| matches!(fault, Fault::LeavingUntilCut));
        let reads = if ends_with_cut { self.coordinator.until_cut.clone() } else { ReadFaults::default() };
        let medium = &self.media[replica];
        let header_of = |record: usize| self.offsets[record] as u32 + 30;
        let data_of = |record: usize| self.offsets[record + 1] as u32 - 600;
        let fail = |bytes, error| reads.add(SEGMENT, bytes, ReadFault::Fails(error));
        let unreadable = |at| fail(at..at + 1, DiskError::Medium("unreadable".into()));
        if !faults.iter().any(|fault| matches!(fault, Fault::StillRunning)) {
            medium.crash(|_| 0);
        }
        for fault in faults {
            match *fault {
                Fault::StillRunning => {}
                Fault::Header(record) => medium.corrupt(self.chunks[replica], header_of(record), 1),
                Fault::Data(record) => medium.corrupt(self.chunks[replica], data_of(record), 1),
                Fault::UnreadableHeader(record) => unreadable(header_of(record)),
                Fault::UnreadableData(record) => unreadable(data_of(record)),
                Fault::UnreadableFreeSpace => unreadable(header_of(self.offsets.len() - 1) + 4096),
                Fault::WrongOnce(record) => {
                    reads.add(SEGMENT, data_of(record)..data_of(record) + 1, ReadFault::WrongOnce)
                }
                Fault::Failing => fail(0..u32::MAX, DiskError::Latched("failed".into())),
                Fault::Leaving | Fault::LeavingUntilCut => fail(0..u32::MAX, DiskError::Gone),
                Fault::LeavingAfter(count) => {
                    reads.add(SEGMENT, 0..u32::MAX, ReadFault::FailsAfter(count, DiskError::Gone))
                }
                Fault::UnreadableAfter(count) => reads.add(
                    SEGMENT,
                    0..u32::MAX,
                    ReadFault::FailsAfter(count, DiskError::Medium("unreadable".into())),
                ),
                Fault::Absent => medium.set_faults(|faults| faults.gone = true),
            }
        }
        Store::Memory(MemoryStore::new(self.env.clone(), medium.clone()), reads)
    }

    fn is_sealed(&self, replica: usize) -> bool {
        self.media[replica].chunk(self.chunks[replica]).unwrap().1.is_some()
    }

    /// Takes over with the `faults` of each replica.
    async fn take_over(&self, faults: &[&[Fault]]) -> Outcome {
        let stores = faults.iter().enumerate().map(|(replica, faults)| self.store(replica, faults)).collect();
        let (config, seen) = (LogConfig::default(), Seen::default());
        let segments =
            take_over(&self.env, stores, &self.coordinator.inner, Epoch(2), &config).await.unwrap();
        match recover(&self.env, &segments, &self.coordinator, self.start, &config, &seen).await {
            Ok(_) => Outcome::Finds(seen.0.take().len()),
            Err(RecoverError::Corrupt { .. }) => Outcome::Corrupt,
            Err(RecoverError::Interrupted { .. }) => Outcome::Interrupted,
            Err(error) => panic!("{faults:?}: {error}"),
        }
    }
}

#[test]
fn only_a_last_record_that_looks_torn_is_dropped() {
    use Fault::*;
    use Outcome::*;
    let cases: [(&[&[Fault]], Outcome); _] = [
        (&[&[Data(2)]], Finds(5)),
        (&[&[Data(2), Data(3)]], Finds(5)),
        (&[&[UnreadableHeader(2)]], Finds(5)),
        (&[&[UnreadableData(2)]], Finds(5)),
        (&[&[WrongOnce(4)]], Finds(5)),
        (&[&[UnreadableFreeSpace]], Finds(5)),
        (&[&[Header(4)]], Finds(4)),
        (&[&[Data(4)]], Finds(4)),
        (&[&[Data(4), UnreadableFreeSpace]], Finds(4)),
        // An unreadable sector may have an acknowledged record.
        (&[&[UnreadableHeader(4)]], Corrupt),
        (&[&[UnreadableData(4)]], Corrupt),
        (&[&[UnreadableHeader(5)]], Corrupt),
        (&[&[Failing]], Corrupt),
        (&[&[Leaving]], Interrupted),
        // With two replicas.
        (&[&[Header(2), Header(3)], &[Header(1), Data(4)]], Finds(5)),
        (&[&[Data(2)], &[Data(2)]], Finds(5)),
        (&[&[Leaving], &[]], Finds(5)),
        (&[&[UnreadableHeader(5)], &[]], Finds(5)),
        (&[&[UnreadableData(4)], &[Data(4)]], Finds(4)),
        (&[&[UnreadableData(4)], &[UnreadableHeader(4)]], Interrupted),
        (&[&[Leaving], &[Leaving]], Interrupted),
        (&[&[Leaving], &[UnreadableHeader(4)]], Interrupted),
        // The other replica may have the block intact, so the takeover must not give the block up.
        (&[&[Data(2)], &[Absent]], Corrupt),
        (&[&[Data(2)], &[Failing]], Corrupt),
        (&[&[Header(2)], &[Leaving]], Corrupt),
        // The first store knows that the last record is not torn, and the takeover has not read the other replica.
        (&[&[Data(4), StillRunning], &[Absent]], Interrupted),
        (&[&[Data(4), StillRunning], &[Leaving]], Interrupted),
        (&[&[Data(4), StillRunning], &[Failing]], Interrupted),
        (&[&[StillRunning], &[Leaving]], Finds(5)),
    ];
    run(|env| async move {
        for (faults, expected) in cases {
            let log = DeadLog::write(&env, media(faults.len() as u128, 8), 5, 2).await;
            assert_eq!(log.take_over(faults).await, expected, "{faults:?}");
        }
    });
}

/// A recovery reads at most 1 MiB at a time, which is the whole segment in most other tests.
#[test]
fn a_segment_of_the_real_size_is_read_in_parts() {
    let large_media = |count| (0..count).map(|number| Medium::new(number, 16 << 20, 512, 4)).collect();
    run(|env| async move {
        let log = DeadLog::write(&env, large_media(2), 20, 150).await;
        let faults = [[Fault::Header(3), Fault::Data(15)], [Fault::Data(9), Fault::UnreadableData(12)]];
        assert_eq!(log.take_over(&[&faults[0], &faults[1]]).await, Outcome::Finds(20));

        // Without a second replica, the whole rest of the segment is searched for a record that follows the damage.
        let log = DeadLog::write(&env, large_media(1), 20, 150).await;
        let hole: Vec<_> = (3..19).map(Fault::Header).collect();
        assert_eq!(log.take_over(&[&hole]).await, Outcome::Corrupt);
        // A second replica that was not read does not shorten that search.
        let log = DeadLog::write(&env, large_media(2), 20, 150).await;
        assert_eq!(log.take_over(&[&hole, &[Fault::Leaving]]).await, Outcome::Corrupt);
    });
}

#[test]
fn damage_does_not_pass_for_the_end_if_the_only_reachable_replica_fails_during_the_search() {
    run(|env| async move {
        for failure in [Fault::LeavingAfter, Fault::UnreadableAfter] {
            let mut outcomes = Vec::new();
            for reads in 0..8 {
                let log = DeadLog::write(&env, media(2, 8), 5, 2).await;
                outcomes.push(log.take_over(&[&[Fault::Data(2), failure(reads)], &[Fault::Absent]]).await);
            }
            assert!(
                !outcomes.iter().any(|it| matches!(it, Outcome::Finds(_))),
                "{:?}: {outcomes:?}",
                failure(0)
            );
            assert_eq!([&outcomes[0], &outcomes[7]], [&Outcome::Interrupted, &Outcome::Corrupt]);
        }
    });
}

/// The first replica was rolled back. A seal at its end would hide the later records of the second, which prove that.
#[test]
fn a_replica_that_was_not_read_to_its_end_is_not_sealed_at_the_cut() {
    run(|env| async move {
        let log = DeadLog::write(&env, media(2, 8), 5, 2).await;
        let rolled_back = [Fault::Header(3), Fault::Header(4)];
        assert_eq!(log.take_over(&[&rolled_back, &[Fault::LeavingUntilCut]]).await, Outcome::Finds(3));
        assert_eq!([0, 1].map(|replica| log.is_sealed(replica)), [true, false]);
    });
}

#[test]
fn a_short_replica_is_not_sealed_if_the_complete_one_leaves() {
    run(|env| async move {
        let mut complete_takeovers = 0;
        for reads in 0..8 {
            let log = DeadLog::write(&env, media(2, 8), 5, 2).await;
            let short = [Fault::Header(3), Fault::Header(4)];
            if log.take_over(&[&[Fault::LeavingAfter(reads)], &short]).await == Outcome::Finds(5) {
                assert!(!log.is_sealed(1), "after {reads} reads");
                complete_takeovers += 1;
            }
        }
        assert!(complete_takeovers > 0);
    });
}

#[test]
fn a_record_continues_the_log_only_if_every_field_fits() {
    type Change = fn(&mut Header);
    let cases: [(Change, usize); _] = [
        (|_| {}, 4),
        (|header| header.previous ^= 1, 3),
        (|header| header.sequence -= 1, 3),
        (|header| header.epoch = Epoch(2), 3),
        (|header| header.align_shift += 1, 3),
    ];
    run(|env| async move {
        for (nth, (change, expected)) in cases.into_iter().enumerate() {
            let log = DeadLog::write(&env, media(1, 8), 3, 1).await;
            let (bytes, _) = log.media[0].chunk(log.chunks[0]).unwrap();
            let [last_at, end] = [log.offsets[2], log.offsets[3]];
            let last = decode_header(&bytes[last_at..], log.secret.at(last_at as u32)).unwrap();
            let mut header = Header {
                sequence: last.header.sequence + 1,
                previous: last.link,
                copy_bytes: 0,
                payload_bytes: 0,
                ..last.header
            };
            change(&mut header);
            let (extent, mut encoded) = (Extent::Zero { volume: 1, first: 0, count: 1 }, Vec::new());
            encode_header(&header, [extent].into_iter(), log.secret.at(end as u32), &mut encoded);
            (end as u32..).zip(encoded).for_each(|(at, byte)| log.media[0].corrupt(log.chunks[0], at, byte));
            assert_eq!(log.take_over(&[&[]]).await, Outcome::Finds(expected), "case {nth}");
        }
    });
}

#[test]
fn a_takeover_leaves_a_cut_only_if_it_has_seen_one_replica_of_several() {
    let cases: [(&[&[Fault]], bool); _] = [
        (&[&[]], false),
        (&[&[], &[]], false),
        (&[&[], &[], &[Fault::Absent]], false),
        (&[&[], &[Fault::Absent]], true),
        (&[&[], &[], &[Fault::Leaving]], false),
        (&[&[], &[Fault::Leaving]], true),
        (&[&[], &[Fault::Failing]], true),
    ];
    run(|env| async move {
        for (faults, has_cut) in cases {
            let log = DeadLog::write(&env, media(faults.len() as u128, 8), 5, 1).await;
            assert_eq!(log.take_over(faults).await, Outcome::Finds(5));
            let (length, sequence) = (log.offsets[5] as u32, log.start.sequence + 5);
            let cut = (Cut { epoch: Epoch(2), segment: SEGMENT, length, sequence }, StoreSet::single(1));
            assert_eq!(log.coordinator.cuts.take(), Vec::from_iter(has_cut.then_some(cut)), "{faults:?}");
        }
    });
}
