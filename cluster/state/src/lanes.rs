//! The recovery metadata of lanes, their space reservations, and the epochs and segment numbers that were issued to their writers.

use std::collections::BTreeMap;

use crate::catalog::Catalog;
use crate::error::ensure;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, Event, Group, GroupId, LANE_RUNS_MAX, LaneCut, LaneDoubt, LaneRecord, LaneUpdate,
    LaneWriter, Map, NodeId, RESERVED_SEGMENTS, Reason, Store,
};

/// The segment numbers that a recovered cluster skips, because the lost part of the log may have reserved them.
const REBUILD_SEGMENT_GAP: u64 = 1 << 24;

/// The epochs that a recovered cluster skips. The engine accepts only epochs below 2^31, because it uses them as
/// the upper half of checkpoint numbers.
const REBUILD_EPOCH_GAP: u64 = 1 << 20;

/// The period, in milliseconds, and the limit of the clock that a recovered cluster's epochs start from.
const EPOCH_CLOCK_PERIOD_MS: u64 = 4000;

const EPOCH_CLOCK_MAX: u64 = 1 << 30;

/// Maximum number of cuts of one node in a lane. A node collects several only while it takes writes without a device.
const CUTS_PER_NODE_MAX: usize = 4;

/// Adds `cut` to the `cuts` of its lane.
fn add_cut(cuts: &mut Vec<LaneCut>, cut: LaneCut) {
    let of_node: Vec<_> = (0..cuts.len()).filter(|at| cuts[*at].node == cut.node).collect();
    if of_node.len() >= CUTS_PER_NODE_MAX {
        // The oldest cut concerns the device that has been missing all the time, and the newest concerns the others.
        let Some(&evicted) = of_node[1..].iter().find(|at| !cuts[**at].has_diverged) else { return };
        cuts.remove(evicted);
    }
    cuts.push(cut);
}

/// The records of all lanes, by the engine's group id and the lane index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lanes {
    /// Log recovery metadata that the engine needs regardless of which device is missing.
    lanes: Map<GroupId, BTreeMap<u16, LaneRecord>>,
    /// The epochs and segment numbers that were issued to the writers of the lanes.
    lane_writers: Map<GroupId, BTreeMap<u16, LaneWriter>>,
    /// At most [`CUTS_PER_NODE_MAX`] per lane and node, in the order of their arrival.
    cuts: Map<GroupId, Vec<LaneCut>>,
    /// See [`Self::reservation`].
    reservations: Map<GroupId, BTreeMap<u8, u32>>,
}

impl Lanes {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(
        lanes: Map<GroupId, BTreeMap<u16, LaneRecord>>,
        lane_writers: Map<GroupId, BTreeMap<u16, LaneWriter>>,
        cuts: Map<GroupId, Vec<LaneCut>>,
        reservations: Map<GroupId, BTreeMap<u8, u32>>,
    ) -> Self {
        Self { lanes, lane_writers, cuts, reservations }
    }

    /// Returns the space that `lane` has reserved for its thick volumes: the number of chunks that it may have in each store,
    /// including its existing ones, by the store's number. Returns `None` if it has reserved none.
    pub fn reservation(&self, lane: GroupId) -> Option<&BTreeMap<u8, u32>> {
        self.reservations.get(&lane)
    }

    /// Returns the [reservation](Self::reservation) of each lane that has one.
    pub fn reservations(&self) -> &Map<GroupId, BTreeMap<u8, u32>> {
        &self.reservations
    }

    /// Returns the recovery metadata of all lanes, by group and lane index.
    pub fn records(&self) -> &Map<GroupId, BTreeMap<u16, LaneRecord>> {
        &self.lanes
    }

    /// Returns the committed record of a lane.
    pub fn record(&self, group: GroupId, lane: u16) -> Option<&LaneRecord> {
        self.lanes.get(&group)?.get(&lane)
    }

    /// Returns the highest epoch of a lane that was issued or has committed; 0 if there is none.
    pub fn newest_epoch(&self, group: GroupId, lane: u16) -> u64 {
        let committed = self.record(group, lane).map_or(0, |record| record.version.epoch);
        committed.max(self.writer(group, lane).epoch)
    }

    /// Returns the values that were issued to the writers of all lanes.
    pub(crate) fn writers(&self) -> &Map<GroupId, BTreeMap<u16, LaneWriter>> {
        &self.lane_writers
    }

    /// Returns the values that were issued for a lane; all zero if there are none.
    pub fn writer(&self, group: GroupId, lane: u16) -> LaneWriter {
        self.lane_writers.get(&group).and_then(|lanes| lanes.get(&lane)).copied().unwrap_or_default()
    }

    fn update_writer(&mut self, group: GroupId, lane: u16, change: impl FnOnce(&mut LaneWriter)) {
        self.lane_writers.update(group, |lanes| change(lanes.entry(lane).or_default()));
    }

    /// Returns the bit mask of the stores that are known to be stale in a lane of `group`.
    pub fn stale_replicas(&self, group: &Group) -> u64 {
        let writers =
            group.lanes().filter_map(|lane| self.lane_writers.get(&lane)).flat_map(BTreeMap::values);
        writers.fold(0, |mask, writer| mask | writer.stale_replicas)
    }

    /// Checks that each lane of `group` is in the bit mask `examined`, or has not been created. Checks also that no run of a lane
    /// is on the `stores`.
    pub(crate) fn check_vacated(&self, group: &Group, stores: u64, examined: u32) -> Result<(), Reason> {
        let is_vacated = |(at, lane): (usize, GroupId)| match examined >> at & 1 == 1 {
            true => self
                .record(lane, 0)
                .is_none_or(|record| record.runs.iter().all(|run| run.replicas & stores == 0)),
            false => self.is_uncreated(lane),
        };
        match group.lanes().enumerate().all(is_vacated) {
            true => Ok(()),
            false => Err(Reason::new(ApiErrorKind::Conflict, "a lane may still have data in that store")),
        }
    }

    /// Returns true if `lane` has no data. No write is logged before the first checkpoint has been committed. A creation that
    /// was interrupted may have committed runs nevertheless.
    fn is_uncreated(&self, lane: GroupId) -> bool {
        self.record(lane, 0)
            .is_none_or(|record| record.root.is_none() && self.writer(lane, 0).doubt.is_none())
    }

    /// Makes the writers that are creating a lane of `group` start again, because they may use a store that has been removed.
    /// The lanes in the bit mask `examined` are open, and have followed the layout.
    pub(crate) fn fence_creators(&mut self, group: &Group, examined: u32) {
        for (at, lane) in group.lanes().enumerate() {
            let epoch = self.newest_epoch(lane, 0);
            let is_open = examined >> at & 1 == 1 && self.record(lane, 0).is_some();
            if self.is_uncreated(lane) && !is_open && epoch > 0 {
                self.update_writer(lane, 0, |writer| writer.epoch = epoch.saturating_add(1));
                self.lanes.remove(&lane);
            }
        }
    }

    /// Records that the replicas outside the bit mask `stale` have caught up in `lane`.
    pub(crate) fn retain_stale(&mut self, lane: GroupId, stale: u64) {
        if self.writer(lane, 0).stale_replicas & !stale != 0 {
            self.update_writer(lane, 0, |writer| writer.stale_replicas &= stale);
        }
    }

    /// Puts the records of `group` in doubt, and skips the epochs and segment numbers that a lost part of the log may
    /// have issued. The epochs also depend on `time_ms`, so that they exceed those of an earlier recovery.
    pub(crate) fn doubt(&mut self, group: &Group, time_ms: u64) {
        let clock = (time_ms / EPOCH_CLOCK_PERIOD_MS).min(EPOCH_CLOCK_MAX);
        let outdated = LaneDoubt::Outdated { min_replicas: group.policy.min_replicas, lost_replicas: 0 };
        for lane in group.lanes() {
            self.update_writer(lane, 0, |writer| {
                writer.epoch = writer.epoch.max(clock).saturating_add(REBUILD_EPOCH_GAP);
                writer.segments_end = writer.segments_end.saturating_add(REBUILD_SEGMENT_GAP);
                // A salvage that was pending may have been completed, and must not be repeated on fewer replicas.
                writer.doubt =
                    writer.doubt.filter(|it| matches!(it, LaneDoubt::Outdated { .. })).or(Some(outdated));
            });
        }
    }

    /// Records that the replicas of `group` in the bit mask `lost` no longer have all that was written to them.
    pub(crate) fn lose_replicas(&mut self, group: &Group, lost: u64) {
        for lane in group.lanes() {
            if let Some(LaneDoubt::Outdated { min_replicas, lost_replicas }) = self.writer(lane, 0).doubt {
                let doubt = LaneDoubt::Outdated { min_replicas, lost_replicas: lost_replicas | lost };
                self.update_writer(lane, 0, |writer| writer.doubt = Some(doubt));
            }
        }
    }

    /// Has the next writer of `group` accept whatever the `replicas` in this bit mask have.
    pub(crate) fn salvage(&mut self, group: &Group, replicas: u64) {
        for lane in group.lanes() {
            self.update_writer(lane, 0, |writer| {
                (writer.doubt, writer.stale_replicas) = (Some(LaneDoubt::Salvaged { replicas }), 0);
            });
        }
    }

    /// Returns the cuts of all lanes.
    pub(crate) fn all_cuts(&self) -> &Map<GroupId, Vec<LaneCut>> {
        &self.cuts
    }

    /// Returns each cut with its lane.
    pub(crate) fn cuts(&self) -> impl Iterator<Item = (GroupId, &LaneCut)> {
        self.cuts.iter().flat_map(|(lane, cuts)| cuts.iter().map(|cut| (*lane, cut)))
    }

    /// Returns the cuts of `lane`.
    pub fn cuts_of(&self, lane: GroupId) -> &[LaneCut] {
        self.cuts.get(&lane).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn change_cuts(&mut self, lane: GroupId, change: impl FnOnce(&mut Vec<LaneCut>)) {
        let mut cuts = self.cuts_of(lane).to_vec();
        change(&mut cuts);
        let is_present = !cuts.is_empty();
        self.cuts.set(lane, cuts, is_present);
    }

    /// Gives the cuts of node `from` to node `to`, or drops them.
    pub(crate) fn reassign(&mut self, from: NodeId, to: Option<NodeId>) {
        let reassigned = |cut: &LaneCut| {
            Some(LaneCut { node: if cut.node == from { to? } else { cut.node }, ..cut.clone() })
        };
        for lane in self.cuts.clone().keys() {
            self.change_cuts(*lane, |cuts| *cuts = cuts.iter().filter_map(reassigned).collect());
        }
    }

    /// Gives node `to`, which has got a disk from node `from`, the cuts of that node in `group`. With the last disk, the cuts
    /// and their outcome move.
    pub(crate) fn share_cuts(&mut self, group: &Group, from: NodeId, to: NodeId, is_last: bool) {
        let is_mixed = group.layout.stores_on(to) != 0;
        for lane in group.lanes() {
            self.change_cuts(lane, |cuts| {
                for cut in cuts.clone().into_iter().filter(|cut| cut.node == from) {
                    let has_diverged = cut.has_diverged && is_last;
                    let is_same =
                        |own: &&mut LaneCut| (own.node, own.store, own.epoch) == (to, cut.store, cut.epoch);
                    let is_mixed = is_mixed || cut.is_mixed;
                    match cuts.iter_mut().find(is_same) {
                        Some(own) => own.has_diverged |= has_diverged,
                        None => add_cut(cuts, LaneCut { node: to, has_diverged, is_mixed, ..cut }),
                    }
                }
                cuts.retain(|cut| cut.node != from || !is_last);
            });
        }
    }

    /// Applies an `update` from the engine. Updates from a writer with an earlier epoch are refused.
    pub(crate) fn update(
        &mut self,
        catalog: &mut Catalog,
        group: GroupId,
        lane: u16,
        update: &LaneUpdate,
    ) -> Outcome {
        let Some((_, of)) = catalog.group_of_lane(group).filter(|(_, it)| it.has_lanes()) else {
            return Err(Reason::new(ApiErrorKind::Conflict, "the lane belongs to no group"));
        };

        let writer = self.writer(group, lane);
        let newest = self.newest_epoch(group, lane);
        let fenced = |epoch: u64| {
            let cause = format!("the writer with epoch {epoch} is fenced by epoch {newest}");
            Err(Reason::new(ApiErrorKind::Conflict, cause))
        };
        let exhausted =
            |what: &str| Reason::new(ApiErrorKind::Limit, format!("the lane has used up its {what}"));
        match update {
            LaneUpdate::IssueEpoch { above } => {
                let epoch = newest.max(*above).checked_add(1).ok_or_else(|| exhausted("epochs"))?;
                self.update_writer(group, lane, |writer| writer.epoch = epoch);
            }
            LaneUpdate::ReserveSegments { epoch, .. } if *epoch < newest => return fenced(*epoch),
            LaneUpdate::ReserveSegments { first, .. } => {
                let end = writer.segments_end.max(*first).checked_add(RESERVED_SEGMENTS);
                let end = end.ok_or_else(|| exhausted("segment numbers"))?;
                self.update_writer(group, lane, |writer| writer.segments_end = end);
            }
            LaneUpdate::ReserveSpace { epoch, .. } if *epoch < newest => return fenced(*epoch),
            LaneUpdate::ReserveSpace { chunks, .. } => {
                if chunks.keys().any(|number| *number >= crate::STORES_MAX) {
                    return Err(Reason::new(ApiErrorKind::Invalid, "the reservation names an invalid store"));
                }
                self.reservations.set(group, chunks.clone(), !chunks.is_empty());
            }
            LaneUpdate::AddSpare { .. } => unreachable!("a spare belongs to the group, and not to its lane"),
            LaneUpdate::Written => {
                let was_unwritten = catalog.mark_written(group);
                return Ok(if was_unwritten { vec![Event::LaneUpdated { group, lane }] } else { Vec::new() });
            }
            LaneUpdate::Commit { record } if record.version.epoch < newest => {
                return fenced(record.version.epoch);
            }
            LaneUpdate::Commit { record } => return self.commit(group, lane, record, &of.layout),
            LaneUpdate::EndDoubt { epoch } | LaneUpdate::Cut { epoch, .. } if *epoch < newest => {
                return fenced(*epoch);
            }
            LaneUpdate::EndDoubt { .. } if writer.doubt.is_none() => return Ok(Vec::new()),
            LaneUpdate::EndDoubt { .. } => self.update_writer(group, lane, |writer| writer.doubt = None),
            &LaneUpdate::Cut { epoch, replicas: unseen, in_use, segment, length, sequence } => {
                // The stores on one node are rolled back together.
                let is_alone = |store: &Store, node| of.layout.stores_on(node) == 1 << store.number;
                let stores = of.layout.stores_in(unseen);
                let places = stores.flat_map(|store| store.nodes().map(move |node| (store, node)));
                self.change_cuts(group, |cuts| {
                    for (store, node) in places.filter(|(store, node)| is_alone(store, *node)) {
                        // A later cut tells nothing new about a store that has taken no writes since an earlier one.
                        let covers = |cut: &LaneCut| {
                            (cut.node, cut.store) == (node, store.number)
                                && (!cut.is_mixed || cut.epoch == epoch)
                        };
                        let is_mixed = in_use >> store.number & 1 == 1 && !store.is_leaving();
                        if !cuts.iter().any(covers) {
                            let has_diverged = false;
                            add_cut(
                                cuts,
                                LaneCut {
                                    node,
                                    store: store.number,
                                    epoch,
                                    segment,
                                    length,
                                    sequence,
                                    has_diverged,
                                    is_mixed,
                                    examined: None,
                                },
                            );
                        }
                    }
                });
            }
            &LaneUpdate::CutRead { node, epoch, is_complete } => {
                let is_meant = |cut: &LaneCut| (cut.node, cut.epoch) == (node, epoch) && !cut.has_diverged;
                self.change_cuts(group, |cuts| match is_complete {
                    true => cuts.retain(|cut| !is_meant(cut)),
                    false => cuts.iter_mut().filter(|cut| is_meant(cut)).for_each(|cut| cut.is_mixed = true),
                });
            }
            LaneUpdate::CutOverdue { node, epoch, examined } => self.change_cuts(group, |cuts| {
                for cut in
                    cuts.iter_mut().filter(|it| (it.node, it.epoch) == (*node, *epoch) && !it.has_diverged)
                {
                    cut.examined = Some(examined.iter().copied().take(LaneCut::EXAMINED_MAX).collect());
                }
            }),
        }
        Ok(vec![Event::LaneUpdated { group, lane }])
    }

    /// Stores a `record` from the current writer of a lane that has `layout`.
    fn commit(&mut self, group: GroupId, lane: u16, record: &LaneRecord, layout: &crate::Layout) -> Outcome {
        if !record.is_valid() {
            let cause = format!(
                "a lane record must have 1 to {LANE_RUNS_MAX} runs, each of which ends before the next"
            );
            return Err(Reason::new(ApiErrorKind::Invalid, cause));
        }
        let stored = self.record(group, lane);
        // A request that has timed out may arrive after later ones, and must not undo them.
        if stored.is_some_and(|stored| record.version <= stored.version) {
            return Ok(Vec::new());
        }
        // The writer may not have seen the removal of a store. The runs of a lane in doubt are history, which may name any store.
        let is_created = stored.is_none() && self.writer(group, lane).doubt.is_none();
        let new_run = record.switched_to(stored).or(record.runs.last().filter(|_| is_created));
        if new_run.is_some_and(|run| run.replicas & !layout.mask_of(|_| true) != 0) {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                "the log would continue in a store that has left the group",
            ));
        }
        // Any other commit repeats the replicas of an old run, and the hint may be more recent than those.
        if let Some(run) = record.switched_to(stored) {
            let nearest = layout.copyset_masks().max_by_key(|copyset| (copyset & run.replicas).count_ones());
            let stale = nearest.unwrap_or(0) & !run.replicas;
            self.update_writer(group, lane, |writer| writer.stale_replicas = stale);
        }
        self.lanes.update(group, |lanes| drop(lanes.insert(lane, record.clone())));
        Ok(vec![Event::LaneUpdated { group, lane }])
    }

    /// Drops the records and the writers of the lanes of a deleted `group`.
    pub(crate) fn forget(&mut self, group: &Group) {
        for lane in group.lanes() {
            self.lanes.remove(&lane);
            self.lane_writers.remove(&lane);
            self.cuts.remove(&lane);
            self.reservations.remove(&lane);
        }
    }

    /// Checks that every lane with a record or a writer exists, and that the records are valid.
    pub(crate) fn check(&self, catalog: &Catalog) -> Result<(), String> {
        ensure(self.lanes.values().flat_map(BTreeMap::values).all(LaneRecord::is_valid), || {
            "a lane record has invalid runs".into()
        })?;
        let exists =
            |lane: &GroupId| catalog.group_of_lane(*lane).is_some_and(|(_, group)| group.has_lanes());
        let lanes = self.lanes.keys().chain(self.lane_writers.keys()).chain(self.cuts.keys());
        ensure(lanes.chain(self.reservations.keys()).all(exists), || "a lane belongs to no group".into())
    }
}

#[cfg(test)]
mod tests {
    use super::Lanes;
    use crate::testing::*;
    use crate::*;

    /// The lane of a group with 3 replicas.
    struct Fixture {
        state: State,
        group: Group,
        lanes: Lanes,
    }

    impl Fixture {
        fn new() -> Self {
            let mut state = storage_cluster_of(3);
            perform(&mut state, N1, Action::CreateVolume(volume_in_domain("db", "node")));
            Self { group: state.catalog().groups()[&name("db")].clone(), state, lanes: Lanes::default() }
        }

        /// Returns the number of events.
        fn update(&mut self, update: &LaneUpdate) -> Result<usize, ApiErrorKind> {
            let outcome = self.lanes.update(&mut self.state.catalog().clone(), self.group.id, 0, update);
            outcome.map(|events| events.len()).map_err(|reason| reason.kind)
        }

        fn commit(&mut self, record: LaneRecord) -> Result<usize, ApiErrorKind> {
            self.update(&LaneUpdate::Commit { record })
        }

        fn stale_after(&mut self, record: LaneRecord) -> u64 {
            assert_eq!(self.commit(record), Ok(1));
            self.lanes.stale_replicas(&self.group)
        }
    }

    fn update(state: &mut State, update: LaneUpdate) -> Result<usize, ApiErrorKind> {
        let action = Action::Report(NodeReport::UpdateLane {
            group: state.catalog().groups()[&name("db")].id,
            lane: 0,
            update,
        });
        state.apply(&command(action)).map(|events| events.len()).map_err(|error| error.kind)
    }

    #[test]
    fn the_lane_count_follows_from_the_size_that_a_node_could_store() {
        let lanes = |device_tib: u64, volume_gib: u64| {
            let device = NewDevice { size_bytes: Some(device_tib << 40), ..new_device("/d") };
            let volume = NewVolume { size_bytes: Some(volume_gib << 30), ..log_volume("db") };
            let mut state = State::default();
            run(&mut state, [Action::AddDevice(device), Action::CreateVolume(volume)]);
            state.catalog().groups()[&name("db")].policy.lanes
        };
        assert_eq!([1, 511, 512, 4096, 65_536].map(|gib| lanes(100, gib)), [1, 1, 2, 16, 16]);
        assert_eq!(lanes(1, 65_536), 4);
    }

    #[test]
    fn only_lazy_lanes_start_unwritten() {
        let mut state = State::default();
        let new = NewVolume { lazy: true, lanes: Some(2), size_bytes: Some(1 << 30), ..log_volume("new") };
        let old = log_volume("old");
        run(
            &mut state,
            [Action::AddDevice(new_device("/d")), Action::CreateVolume(new), Action::CreateVolume(old)],
        );
        let unwritten = |state: &State, group| {
            Vec::from_iter(state.catalog().groups()[&name(group)].unwritten_lanes.clone())
        };
        assert_eq!((unwritten(&state, "new"), unwritten(&state, "old")), (vec![0, 1], vec![]));
        let group = state.catalog().groups()[&name("new")].lanes().last().unwrap();
        run(
            &mut state,
            [Action::Report(NodeReport::UpdateLane { group, lane: 0, update: LaneUpdate::Written })],
        );
        assert_eq!(unwritten(&State::decode(&state.encode()).unwrap(), "new"), [0]);
    }

    #[test]
    fn a_commit_needs_the_newest_epoch_and_a_higher_version() {
        let mut lane = Fixture::new();
        assert_eq!(lane.commit(lane_record(3, 2, &[0b111])), Ok(1));
        for revision in [1, 2] {
            assert_eq!(lane.commit(lane_record(3, revision, &[0b111, 0b011])), Ok(0));
        }
        assert_eq!(lane.lanes.record(lane.group.id, 0), Some(&lane_record(3, 2, &[0b111])));
        assert_eq!(lane.lanes.stale_replicas(&lane.group), 0);
        assert_eq!(lane.commit(lane_record(4, 1, &[0b111])), Ok(1));
        assert_eq!(lane.commit(lane_record(3, 9, &[0b111])), Err(ApiErrorKind::Conflict));
        assert_eq!(lane.update(&LaneUpdate::IssueEpoch { above: 0 }), Ok(1));
        for revision in [1, 2] {
            assert_eq!(lane.commit(lane_record(4, revision, &[0b111])), Err(ApiErrorKind::Conflict));
        }
    }

    #[test]
    fn invalid_runs_are_neither_committed_nor_loaded() {
        let mut lane = Fixture::new();
        let with_first_end = |end| {
            let mut record = lane_record(1, 1, &[0b111; 2]);
            record.runs[0].end = end;
            record
        };
        for record in [
            lane_record(1, 1, &[]),
            lane_record(1, 1, &[0b111; LANE_RUNS_MAX + 1]),
            with_first_end(LaneRunEnd::Open { floor: 1, limit: None }),
            with_first_end(LaneRunEnd::Ended { segment: 0, length: 0 }),
            with_first_end(LaneRunEnd::Ended { segment: 2, length: 0 }),
        ] {
            assert_eq!(lane.commit(record.clone()), Err(ApiErrorKind::Invalid));
            let mut loaded = Lanes::default();
            loaded.lanes.update(lane.group.id, |lanes| drop(lanes.insert(0, record)));
            assert!(loaded.check(lane.state.catalog()).is_err());
        }
        assert_eq!(lane.commit(lane_record(1, 1, &[0b111; LANE_RUNS_MAX])), Ok(1));
        assert_eq!(lane.lanes.check(lane.state.catalog()), Ok(()));
    }

    #[test]
    fn only_a_switch_changes_the_stale_replicas() {
        let mut lane = Fixture::new();
        lane.lanes.update_writer(lane.group.id, 0, |writer| writer.stale_replicas |= 1 << 0);
        assert_eq!(lane.stale_after(lane_record(1, 1, &[0b111])), 0b001, "creation");
        assert_eq!(lane.stale_after(lane_record(1, 2, &[0b111, 0b011])), 0b100, "switch");
        lane.lanes.update_writer(lane.group.id, 0, |writer| writer.stale_replicas |= 1 << 1);
        assert_eq!(lane.stale_after(lane_record(1, 3, &[0b111, 0b011])), 0b110, "checkpoint");

        // A recovery from the disks finds runs that the state has never had.
        let mut limited = lane_record(2, 1, &[0b111; 3]);
        limited.runs[2].end = LaneRunEnd::Open { floor: 1, limit: Some(1) };
        let mut ended = lane_record(3, 1, &[0b111; 4]);
        ended.runs[3].end = LaneRunEnd::Ended { segment: 4, length: 0 };
        let mut inherited = lane_record(4, 1, &[0b111; 5]);
        inherited.version.epoch = 5;
        assert_eq!([limited, ended, inherited].map(|record| lane.stale_after(record)), [0b110; 3]);

        assert_eq!(lane.stale_after(lane_record(6, 1, &[0b111; 6])), 0, "takeover");
    }

    #[test]
    fn a_doubt_lasts_until_the_newest_writer_ends_it() {
        let mut lane = Fixture::new();
        lane.lanes.salvage(&lane.group, 0b001);
        assert_eq!(lane.commit(lane_record(2, 1, &[0b001])), Ok(1));
        assert_eq!(lane.update(&LaneUpdate::EndDoubt { epoch: 1 }), Err(ApiErrorKind::Conflict));
        assert!(lane.lanes.writer(lane.group.id, 0).doubt.is_some());
        assert_eq!(lane.update(&LaneUpdate::EndDoubt { epoch: 2 }), Ok(1));
        assert_eq!(lane.lanes.writer(lane.group.id, 0).doubt, None);
        assert_eq!(lane.update(&LaneUpdate::EndDoubt { epoch: 2 }), Ok(0));
    }

    #[test]
    fn a_reservation_needs_the_newest_epoch_and_is_deleted_with_its_group() {
        let mut state = State::default();
        run(&mut state, [Action::AddDevice(new_device("/d")), Action::CreateVolume(log_volume("db"))]);
        let group = state.catalog().groups()[&name("db")].id;
        let reserve = |epoch, store| LaneUpdate::ReserveSpace { epoch, chunks: [(store, 9)].into() };
        assert_eq!(update(&mut state, LaneUpdate::IssueEpoch { above: 1 }), Ok(1));
        assert_eq!(update(&mut state, reserve(1, 0)), Err(ApiErrorKind::Conflict));
        assert_eq!(update(&mut state, reserve(2, STORES_MAX)), Err(ApiErrorKind::Invalid));
        assert_eq!(update(&mut state, reserve(2, 0)), Ok(1));
        assert_eq!(
            State::decode(&state.encode()).unwrap().lanes().reservation(group),
            Some(&[(0, 9)].into())
        );
        run(&mut state, [Action::DeleteVolume { volume: volume_name("db") }]);
        assert!(state.lanes().reservations().is_empty());
    }

    #[test]
    fn a_record_round_trips_and_is_deleted_with_its_group() {
        let mut state = State::default();
        run(&mut state, [Action::AddDevice(new_device("/d")), Action::CreateVolume(log_volume("db"))]);
        let group = state.catalog().groups()[&name("db")].id;
        let record = lane_record(4, 1, &[1, 1]);
        let commit = LaneUpdate::Commit { record: record.clone() };
        assert_eq!(update(&mut state, commit.clone()), Ok(1));
        let again = State::decode(&state.encode()).unwrap();
        assert_eq!(again, state);
        assert_eq!(again.lanes().record(group, 0), Some(&record));
        run(&mut state, [Action::DeleteVolume { volume: volume_name("db") }]);
        assert!(state.lanes().records().is_empty());
        let late = command(Action::Report(NodeReport::UpdateLane { group, lane: 0, update: commit }));
        assert_eq!(state.apply(&late).unwrap_err().kind, ApiErrorKind::Conflict);
    }
}
