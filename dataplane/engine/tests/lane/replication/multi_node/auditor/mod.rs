//! Checks invariants 1, 4 and 5 of `docs/design/log.md` throughout every simulation of several nodes.
//!
//! The auditor shares no state with the lane. It sees the lane records that the coordinator commits, the writes of the hosts,
//! the deletions that the stores confirm, and the durable contents of the disks.
//!
//! | Invariant | When | Check |
//! |---|---|---|
//! | 1 | at each commit, and at the end | All listed chunks have the same, valid bytes up to the recorded length. Shards have the recorded checksums. |
//! | 4 | at each acknowledgement | The log records of the write have been durable on at least the minimum of nodes. |
//! | 5 | at each deletion, commit and release of a store | No listed chunk has been deleted. |
//!
//! The ledgers of the hosts check invariants 2 and 3, and [`super::endings`] checks 6 to 8.

mod disks;
mod lists;
mod writes;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use ashlar_engine::ids::{ChunkId, SegmentKind};
use ashlar_engine::log::LaneRecord;
use ashlar_sim::Failure;

use self::disks::{Disks, Scan};
use self::lists::{List, Table};
use self::writes::Writes;
use crate::harness::cold_start::place_of;
use crate::harness::world::{LANE, World};

thread_local! {
    /// The auditor of the simulation that runs on this thread.
    static CURRENT: RefCell<Weak<Auditor>> = const { RefCell::new(Weak::new()) };
}

/// Asserts that a simulation has failed because `invariant` was violated, with a message that contains `what`.
#[track_caller]
pub fn assert_violates(failure: &Failure, invariant: u8, what: &str) {
    assert!(failure.check == format!("invariant {invariant}") && failure.message.contains(what), "{failure}");
}

/// Watches a write of `data` at byte `start` of `volume`. The caller must call the result if the write is acknowledged.
pub fn watch_write(volume: u32, start: u64, data: &[u8]) -> Box<dyn FnOnce()> {
    let auditor = CURRENT.with_borrow(Weak::upgrade).expect("a simulation is running");
    let write = auditor.writes.borrow_mut().begin(volume, start, data);
    Box::new(move || {
        auditor.read_new_records();
        let minimum = auditor.minimum.get();
        if let Some(nodes) = write.node_count().filter(|nodes| *nodes < minimum) {
            let write = format!("the write at byte {start} of volume {volume}");
            auditor.fail(4, format!("{write} is acknowledged on {nodes} nodes, with a minimum of {minimum}"));
        }
    })
}

/// The nodes that have a chunk of one segment or stripe.
#[derive(Clone, Default)]
pub struct NodesOfList {
    pub nodes: BTreeSet<usize>,
    /// How many of them a read needs: 1 for a segment, and k for a stripe.
    pub needed: usize,
}

/// The auditor of one lane.
pub struct Auditor {
    world: World,
    disks: Disks,
    /// The number of nodes that must have a write before it is acknowledged.
    pub minimum: Cell<usize>,
    /// While true, violations are not reported, so that a test can show what a planted bug does to the hosts.
    pub is_muted: Cell<bool>,
    /// All lane records that have been committed, oldest first.
    pub history: RefCell<Vec<LaneRecord>>,
    /// What the root of the last lane record lists.
    table: RefCell<Option<Table>>,
    /// What the runs of that record listed when the disks were last read.
    runs: RefCell<Vec<List>>,
    /// The length up to which each chunk has been verified, in bytes.
    verified: RefCell<BTreeMap<ChunkId, u32>>,
    /// The chunks that an injected fault has destroyed or damaged.
    damaged: RefCell<BTreeSet<ChunkId>>,
    writes: RefCell<Writes>,
}

impl Auditor {
    /// Starts to audit the lane of `world`. Disk i belongs to node i modulo `nodes`.
    pub fn start(world: &World, nodes: usize) -> Rc<Self> {
        let (is_muted, history, table, runs, verified, damaged, writes) = Default::default();
        let (world, disks, minimum) = (world.clone(), Disks::new(world, nodes), Cell::new(1));
        let auditor = Rc::new(Self {
            world,
            disks,
            minimum,
            is_muted,
            history,
            table,
            runs,
            verified,
            damaged,
            writes,
        });
        CURRENT.set(Rc::downgrade(&auditor));
        auditor
    }

    /// Fails the simulation with a violation of `invariant`.
    pub fn fail(&self, invariant: u8, what: impl Into<String>) {
        if !self.is_muted.get() {
            self.world.control.fail(&format!("invariant {invariant}"), what);
        }
    }

    /// Checks `record`, which the coordinator has after a commit.
    pub fn check_commit(&self, record: LaneRecord) {
        if self.history.borrow().last() == Some(&record) {
            return;
        }
        let scan = self.disks.scan();
        // The response to a deletion may have been lost.
        if let Some(id) = self.listed().into_iter().find(|id| scan.with_id(*id).next().is_none()) {
            self.fail(5, format!("{id:?} is deleted while the committed lane record lists it"));
        }
        if self.table.borrow().as_ref().map(|table| table.root) != record.root {
            let table = record.root.and_then(|root| Table::read(&scan, root));
            if table.is_none() {
                self.fail(1, format!("no disk has the committed checkpoint {:?}", record.root));
            }
            self.table.replace(table);
        }
        self.history.borrow_mut().push(record);
        self.check_lists(&scan);
    }

    /// Verifies all listed chunks again, at the end of a simulation.
    pub fn check_all(&self) {
        self.verified.take();
        self.check_lists(&self.disks.scan());
    }

    fn check_lists(&self, scan: &Scan<'_>) {
        self.read_runs(scan);
        let (verified, damaged) = (&mut *self.verified.borrow_mut(), &mut *self.damaged.borrow_mut());
        self.for_each_list(|list| {
            if let Err(what) = list.verify(scan, verified, damaged) {
                self.fail(1, what);
            }
        });
    }

    /// Follows the runs through the disks. An open run lists further segments without a commit.
    fn read_runs(&self, scan: &Scan<'_>) {
        let (table, history) = (self.table.borrow(), self.history.borrow());
        let runs = table.as_ref().zip(history.last()).map(|(table, record)| table.runs(scan, record));
        self.runs.replace(runs.unwrap_or_default());
    }

    fn for_each_list(&self, each: impl FnMut(&List)) {
        self.table.borrow().iter().flat_map(|table| &table.lists).chain(&*self.runs.borrow()).for_each(each);
    }

    /// Returns the listed chunks that no fault has hit.
    fn listed(&self) -> BTreeSet<ChunkId> {
        let mut listed = BTreeSet::new();
        self.for_each_list(|list| listed.extend(&list.chunks));
        &listed - &self.damaged.borrow()
    }

    /// Reads the chunk `id` for the last time, because a store is about to delete it. The acknowledgement of a write may
    /// reach a deposed owner after its successor has deleted the record.
    pub fn before_deletion(&self, id: ChunkId) {
        if id.kind == SegmentKind::Log {
            self.read_new_records();
        }
    }

    /// Checks a deletion that a store has carried out.
    pub fn check_deletion(&self, id: ChunkId) {
        if id.kind == SegmentKind::Log && self.runs.borrow().last().is_some_and(|it| it.segment < id.segment)
        {
            self.read_runs(&self.disks.scan());
        }
        let mut is_listed = false;
        self.for_each_list(|list| is_listed |= list.chunks.contains(&id));
        if is_listed {
            self.fail(5, format!("{id:?} is deleted while the committed lane record lists it"));
        }
    }

    /// Checks that the lane needs no chunk of the store `number`, whose node is about to delete them all.
    pub fn check_release(&self, kind: ashlar_engine::layout::StoreKind, number: u8) {
        self.read_runs(&self.disks.scan());
        if let Some(id) =
            self.listed().iter().find(|id| id.lane == kind.lane_id(LANE) && id.store_number == number)
        {
            self.fail(5, format!("store {number} is released while the committed lane record lists {id:?}"));
        }
    }

    fn read_new_records(&self) {
        let writes = &mut *self.writes.borrow_mut();
        if writes.has_pending() {
            writes.read_new_records(&self.disks.scan());
        }
    }

    /// Records that the test is about to replace the disks of `node` with blank ones.
    pub fn note_replacement(&self, node: usize) {
        let scan = self.disks.scan();
        self.writes.borrow_mut().read_new_records(&scan);
        self.damaged.borrow_mut().extend(scan.chunks.iter().filter(|it| it.node == node).map(|it| it.id()));
    }

    /// Records that the test is about to overwrite the chunk at byte `at` of `world.disks[index]`.
    pub fn note_damage(&self, index: usize, at: u64) {
        self.writes.borrow_mut().read_new_records(&self.disks.scan());
        let place = place_of(&self.world.control.image(self.world.disks[index]), at);
        self.damaged.borrow_mut().insert(place.expect("a chunk is there").0.id);
    }

    /// Returns, for each committed list, the nodes that have one of its chunks intact.
    pub fn nodes_of_lists(&self) -> Vec<NodesOfList> {
        let scan = self.disks.scan();
        self.read_runs(&scan);
        let (mut all, damaged) = (Vec::new(), self.damaged.borrow());
        self.for_each_list(|list| {
            let intact = list.chunks.iter().filter(|id| !damaged.contains(id));
            let nodes = intact.flat_map(|id| scan.with_id(*id)).map(|it| it.node).collect();
            all.push(NodesOfList { nodes, needed: list.chunks_needed() });
        });
        all
    }

    /// Returns the nodes of each segment and stripe that the owner has created, and that its next commit may list.
    pub fn nodes_of_new_segments(&self) -> Vec<NodesOfList> {
        let epoch = self.history.borrow().last().map(|record| record.version.epoch);
        let data_shards = self.world.code.get().map_or(1, |code| code.data());
        let mut all = BTreeMap::<_, NodesOfList>::new();
        for chunk in self.disks.scan().chunks.iter().filter(|it| Some(it.slot.label.epoch) >= epoch) {
            let list = all.entry(chunk.id().segment).or_default();
            list.nodes.insert(chunk.node);
            // A stripe that is only partly created has fewer shards than it will need.
            list.needed =
                if chunk.id().kind == SegmentKind::Shard { data_shards.min(list.nodes.len()) } else { 1 };
        }
        self.for_each_list(|list| drop(all.remove(&list.segment)));
        all.into_values().collect()
    }
}
