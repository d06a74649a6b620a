//! Changes of the layout, at a takeover and while the lane is open: stores are replaced, swapped back and removed, copysets
//! are added, and the replica count and the erasure code change.

use std::collections::BTreeSet;
use std::pin::{Pin, pin};

use ashlar_engine::ids::{Epoch, LaneId, LaneKey};
use ashlar_engine::stripe::Code;
use ashlar_env::join::join;

use super::deposed_owner::Load;
use super::latency::LOSSES;
use super::rebuild::{LARGE_SEGMENTS, unique, with_default_sizes};
use super::takeover::{read, write};
use super::*;
use crate::harness::world::take_all_slots;

const SIX_NODES: Size = Size { nodes: 6, ..THREE_NODES };
const CHANGES: u32 = 5;
const KINDS: [StoreKind; 2] = [StoreKind::Replicas, StoreKind::Shards];

/// The store numbers of the randomized test. They are so few that they are soon used again.
const NUMBERS: [u8; 6] = [0, 1, 8, 31, 32, 63];

impl Cluster {
    /// Creates the lane with `copysets` of nodes.
    async fn create_with(&self, copysets: &[impl AsRef<[usize]>]) -> SimLane {
        self.planner().set_copysets(copysets);
        self.create_planned().await
    }

    /// Opens the lane once the owner's connections reflect which nodes are up.
    pub(super) async fn reopen(&self) -> SimLane {
        self.notice_crashes().await;
        self.open_now()
            .await
            .unwrap_or_else(|error| panic!("open with {:?}: {error}", self.planner().layout()))
    }

    /// Gives the place of node `from` to node `to`, and opens the lane like [`Self::reopen`].
    pub(super) async fn reopen_with(&self, from: usize, to: usize) -> SimLane {
        self.planner().replace(from, to);
        self.reopen().await
    }

    /// Restarts node `at`, and gives the lane the time to take its store into use again.
    async fn restart_until_used(&self, at: usize) {
        self.restart(at);
        self.notice_crashes().await;
    }

    /// Rebuilds until the lane reports all leaving stores as vacated. The auditor checks each store that it reports. Returns
    /// the number of rebuilds.
    pub(super) async fn vacate(&self, lane: &SimLane) -> u32 {
        for rebuilds in 0..50 {
            lane.update_status().await;
            let status = lane.replication_status();
            let mut is_vacated = status.layout_version == self.planner().version();
            for (kind, vacated) in KINDS.into_iter().zip([status.vacated, status.shards.vacated]) {
                vacated.iter().for_each(|number| self.control_state.auditor.check_release(kind, number));
                is_vacated &= vacated.includes(self.planner().of(kind).layout().leaving());
            }
            if is_vacated {
                return rebuilds;
            }
            if status.shards.outdated_stripes > 0 {
                let _ = lane.encode_all().await;
            }
            let _ = lane.rebuild(|_, _| {}).await;
            self.pause(Duration::from_millis(100)).await;
        }
        panic!("{:?} is not vacated: {:?}", self.planner().layout(), lane.replication_status());
    }

    /// Converts the stripes that have an earlier erasure code.
    async fn finish_conversion(&self, lane: &SimLane) {
        for _ in 0..50 {
            if lane.replication_status().shards.outdated_stripes == 0 {
                return;
            }
            let _ = lane.encode_all().await;
            self.pause(Duration::from_millis(100)).await;
        }
        panic!("the conversion does not end: {:?}", lane.replication_status());
    }

    /// Removes the leaving stores, which must be vacated, and has their nodes delete what is left. Returns the nodes that then
    /// have no store.
    pub(super) async fn release(&self) -> Vec<usize> {
        let mut released = BTreeSet::new();
        for kind in KINDS {
            let planner = self.planner().of(kind);
            let leaving = planner.layout().leaving();
            let nodes = planner.nodes_of(leaving);
            for number in leaving.iter() {
                self.control_state.auditor.check_release(kind, number);
                planner.remove(number);
            }
            for process in nodes.iter().map(|at| self.process(*at)) {
                let mut ids = process.pool.chunks_of_lane(LANE.key).await;
                ids.retain(|id| id.lane == kind.lane_id(LANE) && leaving.contains(id.store_number));
                ids.iter().for_each(|id| self.control_state.auditor.before_deletion(*id));
                assert_eq!(
                    process.pool.discard_chunks(&ids, process.pool.fence_of(LANE.key)).await,
                    Ok(true)
                );
            }
            released.extend(nodes);
        }
        let is_unused =
            |node: &usize| KINDS.iter().all(|kind| self.planner().of(*kind).stores_on(*node).is_empty());
        released.into_iter().filter(is_unused).collect()
    }

    fn pick<T: Clone>(&self, all: &[T]) -> T {
        all[self.env.random_below(all.len() as u64) as usize].clone()
    }

    /// Checks that one replica of each copyset, and two shards, suffice for all data, by opening the lane while the other stores are down.
    async fn audit_alone(&mut self) {
        let mut kept = Vec::new();
        for (kind, needed) in KINDS.into_iter().zip([1, 2]) {
            for copyset in self.planner().of(kind).copysets() {
                while copyset.iter().filter(|node| kept.contains(*node)).count() < needed {
                    kept.push(self.pick(&copyset));
                }
            }
        }
        let others: Vec<_> = (0..self.nodes.len()).filter(|node| !kept.contains(node)).collect();
        others.iter().for_each(|node| self.crash(*node));
        self.set_owner(kept[0]);
        let min_replicas = self.planner().set_min_replicas(1);
        let lane = self.reopen().await;
        self.audit(&lane).await;
        lane.abandon().await;
        self.planner().set_min_replicas(min_replicas);
        others.iter().for_each(|node| self.restart(*node));
    }

    /// Applies a random change to a random regular store. Returns a description of that change.
    fn change_layout(&self) -> &'static str {
        let has_shards = self.world.code.get().is_some() && self.env.random_below(4) > 0;
        let planner = self.planner().of(KINDS[usize::from(has_shards)]);
        let free: Vec<_> = (0..self.nodes.len()).filter(|at| planner.stores_on(*at).is_empty()).collect();
        let (leaving, mut copysets) = (planner.nodes_of(planner.layout().leaving()), planner.copysets());
        let mut copyset = self.pick(&copysets);
        let node = self.pick(&copyset);
        if !leaving.is_empty() && (free.is_empty() || self.env.random_below(2) == 0) {
            planner.replace(node, self.pick(&leaving));
            "a store was swapped back"
        } else if free.len() > 1 && self.env.random_below(4) == 0 {
            copyset.retain(|other| *other != node);
            copyset.push(self.pick(&free));
            copysets.insert(self.env.random_below(2) as usize, copyset);
            planner.set_copysets(&copysets);
            "a copyset was added"
        } else if free.is_empty() {
            // Every node has a regular store, which takes more than one copyset.
            planner.set_copysets(&[copyset]);
            "all copysets but one were dropped"
        } else {
            planner.replace(node, self.pick(&free));
            "a store was replaced"
        }
    }

    /// Gives all copysets of one `kind` this `size`. They grow with the nodes that have a store already, if possible.
    fn resize_copysets(&self, kind: StoreKind, size: usize) {
        let planner = self.planner().of(kind);
        let mut copysets = BTreeSet::new();
        for mut copyset in planner.copysets() {
            while copyset.len() > size {
                copyset.remove(self.env.random_below(copyset.len() as u64) as usize);
            }
            let mut others: Vec<_> = (0..self.nodes.len()).filter(|at| !copyset.contains(at)).collect();
            others.sort_by_key(|at| planner.stores_on(*at).is_empty());
            copyset.extend(&others[..size - copyset.len()]);
            copyset.sort_unstable();
            copysets.insert(copyset);
        }
        planner.set_copysets(&Vec::from_iter(copysets));
    }

    /// Gives the open `lane` another replica count, or another erasure code, while hosts write. They must get no error.
    async fn change_policy(&self, lane: &SimLane) {
        let busy = self.work(lane);
        self.pause(Duration::from_millis(20)).await;
        if let Some(before) = self.world.code.get() {
            let code = *self.world.codes.iter().find(|code| **code != before).expect("there are two codes");
            self.world.code.set(Some(code));
            self.resize_copysets(StoreKind::Shards, code.shards());
            lane.set_erasure_code(Some(code));
            self.mark("the code was changed in an open lane");
        } else {
            let before = self.planner().layout().replicas();
            let count = self.pick(&Vec::from_iter((1..=3).filter(|count| *count != before)));
            self.resize_copysets(StoreKind::Replicas, count);
            if count < before {
                self.note_minimum();
            }
            self.mark(if count < before {
                "replicas were dropped in an open lane"
            } else {
                "replicas were added in an open lane"
            });
        }
        lane.await_layout().await;
        self.wait_idle(&busy).await;
        self.note_minimum();
        self.audit(lane).await;
    }

    /// Changes the layout several times while hosts write and the rebuild runs. The hosts must get no error.
    async fn change_while_open(&self, lane: &SimLane) {
        for _ in 0..3 {
            let busy = self.work(lane);
            let change = async {
                self.pause(Duration::from_millis(20)).await;
                self.mark(&format!("{} in an open lane", self.change_layout()));
                if self.planner().has_reused_number() {
                    self.mark("a number was reused in an open lane");
                }
                lane.notice_layout();
                self.pause(Duration::from_millis(40)).await;
            };
            let rebuild = async {
                self.pause(Duration::from_millis(40)).await;
                let _ = lane.rebuild(|_, _| {}).await;
            };
            join([pin!(change) as Pin<&mut dyn Future<Output = ()>>, pin!(rebuild)]).await;
            if self.env.random_below(2) == 0 {
                self.vacate(lane).await;
                // The lane may learn of the removal only together with the next change.
                if !self.release().await.is_empty() {
                    self.mark("a store was removed from an open lane");
                }
            }
            self.wait_idle(&busy).await;
        }
        self.audit(lane).await;
    }

    /// Changes the layout, and has another node open the lane under faults. The old owner keeps writing,
    /// compacting and rebuilding with the old layout.
    async fn depose_with_change(&mut self, old: &SimLane) -> SimLane {
        let (load, old_owner) = (Rc::new(Load::default()), self.owner);
        load.start(old, &self.hosts, WRITERS);
        self.pause(Duration::from_millis(100)).await;
        self.set_owner(self.random_node_except(Some(old_owner)));
        let before = self.planner().layout();
        self.mark(self.change_layout());
        for (from, to) in [self.owner, old_owner].into_iter().flat_map(|at| (0..6).map(move |to| (at, to))) {
            if from != to && self.env.random_below(6) == 0 {
                self.world.control.set_partition(self.nodes[from], self.nodes[to], true);
            }
        }
        if self.env.random_below(2) == 0 {
            self.control_state.cut_off.borrow_mut().insert(old_owner);
        }
        let crashed = Some(self.random_node_except(Some(old_owner))).filter(|node| *node != self.owner);
        crashed.inspect(|node| self.crash(*node));
        self.clients();
        self.pause(Duration::from_millis(100)).await;
        // The new owner may learn of the change only once it has its epoch.
        let opened = self.open_from(self.pick(&[before, self.planner().layout()])).await;
        assert!(!matches!(opened, Err(LaneError::Corrupt(_))), "{:?}", opened.err());
        if let Ok(lane) = &opened {
            self.mark("a lane was opened under faults");
            load.is_deposed.set(true);
            self.tolerate(true);
            let busy = self.work(lane);
            let _ = lane.rebuild(|_, _| {}).await;
            self.wait_idle(&busy).await;
        }
        self.heal();
        crashed.inspect(|node| self.restart(*node));
        let lane = match opened {
            Ok(lane) => lane,
            Err(_) => self.reopen().await,
        };
        self.pause(Duration::from_millis(200)).await;
        load.is_stopped.set(true);
        self.wait_idle(&load.tasks).await;
        self.crash(old_owner);
        self.restart(old_owner);
        self.tolerate(false);
        self.reset_ledgers();
        self.notice_crashes().await;
        if self.env.random_below(2) == 0 && lane.roll().await.is_ok() {
            lane.refresh_replicas().await;
            return lane;
        }
        lane.abandon().await;
        self.reopen().await
    }

    /// Crashes the owner while hosts write and the rebuild runs.
    async fn crash_during_rebuild(&self, lane: SimLane) -> SimLane {
        let _interrupted = self.work(&lane);
        self.world.control.spawn_on(self.world.node, 0, |_| async move {
            let _ = lane.rebuild(|_, _| {}).await;
        });
        self.pause(Duration::from_millis(150)).await;
        self.crash(self.owner);
        self.restart(self.owner);
        self.reset_ledgers();
        self.reopen().await
    }

    /// Vacates the leaving stores, erases their nodes, and checks that the other stores have all data.
    async fn finish_move(&mut self, lane: SimLane) -> SimLane {
        let busy = self.work(&lane);
        self.vacate(&lane).await;
        self.wait_idle(&busy).await;
        lane.abandon().await;
        for node in self.release().await {
            self.replace_node(node).await;
        }
        self.mark("a store was released");
        let lane = self.reopen().await;
        self.audit(&lane).await;
        // A stripe of an earlier 2+1 code does not survive the loss of two stores of a 2+2 copyset.
        self.finish_conversion(&lane).await;
        self.rebuild_all(&lane).await;
        lane.abandon().await;
        self.audit_alone().await;
        self.reopen().await
    }

    /// Checks that the nodes have exactly one chunk for each replica of the lane's segments.
    async fn check_no_orphans(&self, lane: &SimLane) {
        self.rebuild_all(lane).await;
        self.sleep(SHORT).await;
        let mut segments = Vec::new();
        for node in self.planner().nodes() {
            segments.push(self.segments_on(node).await);
        }
        let chunk_bytes = u64::from(self.info.get().unwrap().chunk_bytes);
        let (all, status) = (BTreeSet::from_iter(segments.iter().flatten()), lane.replication_status());
        assert_eq!(all.len() as u64 * chunk_bytes, status.replica_bytes, "the nodes have {segments:?}");
        let count_of = |segment| segments.iter().filter(|it| it.contains(segment)).count();
        assert!(all.into_iter().all(|it| count_of(it) == status.wanted), "the nodes have {segments:?}");
    }

    async fn change_layout_randomly(mut self, replicas: usize) {
        self.planner().numbers.replace(NUMBERS.into());
        let has_code = self.world.code.get().is_some();
        let mut lane =
            if has_code { self.create_with_stripes().await } else { self.create_on(replicas).await };
        let has_leaving =
            |cluster: &Self| KINDS.iter().any(|it| !cluster.planner().of(*it).layout().leaving().is_empty());
        for _ in 0..CHANGES {
            lane = self.depose_with_change(&lane).await;
            self.audit(&lane).await;
            if self.env.random_below(2) == 0 {
                self.change_while_open(&lane).await;
            }
            if self.env.random_below(3) == 0 {
                self.change_policy(&lane).await;
            }
            lane = match self.env.random_below(3) {
                0 => self.crash_during_rebuild(lane).await,
                1 if has_leaving(&self) => self.finish_move(lane).await,
                _ => lane,
            };
        }
        if has_leaving(&self) {
            lane = self.finish_move(lane).await;
        }
        self.audit(&lane).await;
        if has_code {
            return self.check_segment_numbers();
        }
        self.check_no_orphans(&lane).await;
        self.check_segment_numbers();
        self.end_seed(lane, &Members::of(self.planner())).await;
    }
}

#[test]
fn layout_changes_lose_nothing() {
    let seeds = crate::seeds::seeds(0..6);
    let (_, marks) = scenario::all(seeds.clone(), |seed, marks| {
        let configure = |config: &mut Setup| {
            as_on_a_node(config);
            config.min_replicas = 1 + (seed % 2) as usize;
            config.log.replica_wait_max = SHORT;
        };
        let body = |cluster: Cluster| cluster.change_layout_randomly(1 + (seed / 2 % 3) as usize);
        simulate_on(SIX_NODES, seed, Profile::fault_free(), marks, configure, body)
    });
    let required = [
        "a store was replaced",
        "a store was swapped back",
        "a store was released",
        "a copyset was added",
        "a store was replaced in an open lane",
        "a store was swapped back in an open lane",
        "a copyset was added in an open lane",
        "a store was removed from an open lane",
        "a number was reused in an open lane",
        "a lane was opened under faults",
        "replicas were dropped in an open lane",
        "replicas were added in an open lane",
    ];
    if seeds.end - seeds.start >= 6 {
        assert_eq!(marks.missing(&required), [""; 0], "never reached");
    }
}

#[test]
fn changes_of_the_layout_of_stripes_lose_nothing() {
    let seeds = crate::seeds::seeds(0..3);
    let (_, marks) = scenario::all(seeds.clone(), |seed, marks| {
        let configure = |config: &mut Setup| {
            as_on_a_node(config);
            config.log.replica_wait_max = SHORT;
            config.encode_live_percent_min = 1;
        };
        let body = |mut cluster: Cluster| {
            cluster.world.codes = [Code::new(2, 2), Code::new(2, 1)].into_iter().flatten().collect();
            let (code, shards) =
                (cluster.pick(&cluster.world.codes), cluster.planner().of(StoreKind::Shards));
            cluster.world.code.set(Some(code));
            shards.numbers.replace(NUMBERS.into());
            shards.set_replica_count(code.shards());
            cluster.change_layout_randomly(3)
        };
        simulate_on(SIX_NODES, seed, Profile::fault_free(), marks, configure, body)
    });
    if seeds.end - seeds.start >= 3 {
        let required = ["a store was released", "the code was changed in an open lane"];
        assert_eq!(marks.missing(&required), [""; 0], "never reached");
    }
}

#[test]
fn a_lost_store_delays_nothing_and_is_healed_under_continuous_writes() {
    for (loss, is_lost_before_opening) in LOSSES.into_iter().flat_map(|loss| [(loss, true), (loss, false)]) {
        script_on(SIX_NODES, 1, as_on_a_node, move |mut cluster| async move {
            let lane = cluster.create().await;
            // Nothing overwrites this volume, so only the rebuild takes it to the new store.
            for first in [0, 64, 128] {
                cluster.hosts[0].write(&lane, 0, first, 64, 0..0).await;
            }
            cluster.worst_latency(&lane, 60).await;
            lane.abandon().await;
            cluster.planner().replace(2, 3);
            if is_lost_before_opening {
                cluster.set_lost(2, loss, true);
            }
            let (opened, time) = cluster.timed(cluster.open_now()).await;
            assert!(time < SHORT, "{loss:?}: opening took {time:?}");
            let lane = opened.unwrap();
            if !is_lost_before_opening {
                assert_eq!(lane.replication_status().degraded_segments, 0);
                cluster.set_lost(2, loss, true);
            }
            lane.update_status().await;
            assert!(lane.replication_status().vacated.is_empty());
            let worst = cluster.worst_latency(&lane, 100).await;
            assert!(worst < Duration::from_millis(300), "{loss:?}: an operation took {worst:?}");

            let (writer, is_stopped) = (lane.clone(), Rc::new(Cell::new(false)));
            let stop = Rc::clone(&is_stopped);
            cluster.world.control.spawn_on(cluster.world.node, 0, |_| async move {
                while !stop.get() && write(&writer, 0, 9).await.is_ok() {}
            });
            cluster.sleep(Duration::from_millis(10)).await;
            assert!((1..=2).contains(&cluster.vacate(&lane).await));
            is_stopped.set(true);
            let status = lane.replication_status();
            assert_eq!((status.degraded_segments, status.rebuild_bytes, status.replicas_min), (0, 0, 3));
            assert_eq!((status.incomplete, status.vacated), (StoreSet::EMPTY, StoreSet::single(2)));

            lane.abandon().await;
            cluster.planner().remove(2);
            [0, 1].into_iter().for_each(|node| cluster.crash(node));
            cluster.set_owner(3);
            cluster.planner().set_min_replicas(1);
            let lane = cluster.reopen().await;
            assert_eq!((read(&lane, 0).await, read(&lane, 39).await), (Ok(9), Ok(79)));
            cluster.hosts[0].read_all(&lane).await;
        });
    }
}

#[test]
fn vacating_a_store_before_its_chunks_are_unlisted_is_detected() {
    let run = |vacate_early| {
        let configure = |config: &mut Setup| {
            as_on_a_node(config);
            config.planted.vacate_early = vacate_early;
        };
        let body = async |mut cluster: Cluster| {
            let lane = cluster.create_on(2).await;
            cluster.wait_idle(&cluster.work(&lane)).await;
            lane.abandon().await;
            cluster.planner().replace(1, 2);
            let lane = cluster.reopen().await;
            cluster.finish_move(lane).await;
        };
        simulate(1, Profile::fault_free(), &mut Marks::default(), configure, body)
    };
    run(false).unwrap_or_else(|failure| panic!("{failure}"));
    assert_violates(&run(true).unwrap_err(), 5, "is released while");
}

#[test]
fn a_leaving_store_that_returns_counts_again() {
    script_on(SIX_NODES, 2, as_on_a_node, |cluster| async move {
        let lane = cluster.create_on(3).await;
        cluster.worst_latency(&lane, 40).await;
        lane.close().await.unwrap();
        cluster.crash(2);
        let lane = cluster.reopen_with(2, 3).await;
        let without = lane.replication_status();
        assert_eq!((without.replicas_min, without.moving_bytes), (2, 0));
        cluster.restart_until_used(2).await;
        lane.refresh_replicas().await;
        let with = lane.replication_status();
        assert!(with.moving_bytes > with.degraded_bytes, "{with:?}");
        assert_eq!(with.rebuild_bytes, without.rebuild_bytes);
    });
}

#[test]
fn corruption_is_a_medium_error_once_every_leaving_store_is_listed() {
    script_on(LARGE_SEGMENTS, 2, with_default_sizes, |cluster| async move {
        cluster.planner().set_min_replicas(1);
        let lane = cluster.create_with(&[[0, 2]]).await;
        lane.disk(2, 4096).write(0, unique(3), Durability::Fua).await.unwrap();
        lane.roll().await.unwrap();
        lane.close().await.unwrap();
        cluster.replace_node(2).await;
        cluster.crash(2);
        let lane = cluster.reopen_with(2, 1).await;
        cluster.wait_for("both stores are present", || lane.replication_status().absent.is_empty()).await;
        cluster.corrupt(0, &unique(3)).await;
        assert_eq!(read(&lane, 0).await, Err(DiskError::Gone));
        cluster.restart_until_used(2).await;
        lane.refresh_replicas().await;
        let result = read(&lane, 0).await;
        assert!(matches!(result, Err(DiskError::Medium(_))), "{result:?}");
    });
}

#[test]
fn a_failed_copy_spares_the_chunk_of_a_leaving_store_that_has_returned() {
    script_on(SIX_NODES, 2, as_on_a_node, |cluster| async move {
        let lane = cluster.create_with(&[[1, 2]]).await;
        cluster.worst_latency(&lane, 40).await;
        lane.roll().await.unwrap();
        lane.close().await.unwrap();
        cluster.crash(2);
        cluster.planner().set_min_replicas(1);
        let lane = cluster.reopen_with(2, 3).await;
        // The copies create their chunks, and then wait for the budget while their source is replaced.
        let steps = [true, false].map(async |is_rebuild| {
            if is_rebuild {
                cluster.process(3).budget.set_rate(4096);
                let _ = lane.rebuild(|_, _| {}).await;
                return BTreeSet::new();
            }
            cluster.sleep(SHORT).await;
            cluster.restart(2);
            cluster.stores(None).await;
            let sealed = cluster.chunks_on(2).into_iter().filter(|stat| stat.sealed.is_some());
            let before = sealed.map(|stat| stat.id.segment).collect();
            cluster.sleep(FAULT_DURATION_MAX).await;
            cluster.crash(1);
            before
        });
        let before = join(steps).await.remove(1);
        cluster.restart(1);
        let mut after = cluster.segments_on(2).await;
        // A copy that has succeeded nevertheless replaces the chunk.
        after.extend(
            cluster.chunks_on(3).iter().filter(|stat| stat.sealed.is_some()).map(|stat| stat.id.segment),
        );
        assert!(!before.is_empty() && after.is_superset(&before), "{before:?} became {after:?}");
    });
}

#[test]
fn a_corrupt_chunk_on_a_leaving_store_is_reported_only_until_its_segment_has_moved() {
    script(1, as_on_a_node, |cluster| async move {
        let lane = cluster.create_with(&[[0, 1]]).await;
        write(&lane, 0, 7).await.unwrap();
        lane.close().await.unwrap();
        let lane = cluster.reopen_with(1, 2).await;
        lane.roll().await.unwrap();
        cluster.corrupt(1, &filled(4096, 7)).await;
        lane.scrub(1 << 40).await;
        assert_eq!(lane.report().scrub.corruptions.len(), 1);
        cluster.vacate(&lane).await;
        assert_eq!(lane.report().scrub.corruptions, []);
        assert_eq!(read(&lane, 0).await, Ok(7));
    });
}

#[test]
fn the_only_replica_moves_but_never_opens_without_its_source() {
    script_on(SIX_NODES, 3, as_on_a_node, |mut cluster| async move {
        let lane = cluster.create_on(1).await;
        cluster.wait_idle(&cluster.work(&lane)).await;
        lane.abandon().await;
        cluster.planner().replace(0, 1);
        cluster.set_owner(1);
        cluster.crash(0);
        cluster.stores(Some(0)).await;
        assert!(matches!(cluster.open_now().await, Err(LaneError::Unavailable(_))));
        cluster.restart(0);
        let lane = cluster.reopen().await;
        cluster.audit(&lane).await;
        let status = lane.replication_status();
        assert!(status.degraded_segments == 0 && status.moving_bytes > 0, "{status:?}");
        assert!(status.vacated.is_empty());
        let lane = cluster.finish_move(lane).await;
        cluster.check_no_orphans(&lane).await;
    });
}

#[test]
fn a_lane_outgrows_every_node() {
    const SIZE: Size = Size { slots: 60, ..SIX_NODES };
    const BYTES: u64 = 4 << 20;
    const PIECE_BYTES: usize = 32 << 10;
    const _: () = assert!(BYTES > (SIZE.slots * SIZE.slot_bytes) as u64);
    let configure = |config: &mut Setup| {
        as_on_a_node(config);
        let default = LaneConfig::default();
        (config.shape, config.leaves_max, config.free_share_min) = (default.shape, 1000, 8);
        config.log.record_bytes_max = 48 << 10;
    };
    script_on(SIZE, 4, configure, |cluster| async move {
        let lane = cluster.create_with(&[[0], [1], [2], [3], [4]]).await;
        let volume = lane.create_volume(VolumeId(Uuid::from_u128(9)), BYTES).await.unwrap();
        let pieces = || (0..BYTES).step_by(PIECE_BYTES).zip(1..);
        for (at, with) in pieces() {
            lane.disk(volume, 4096).write(at, filled(PIECE_BYTES, with), Durability::Fua).await.unwrap();
        }
        lane.abandon().await;
        cluster.planner().replace(1, 5);
        let lane = cluster.reopen().await;
        assert!(cluster.vacate(&lane).await > 0);
        lane.abandon().await;
        cluster.release().await;
        cluster.replace_node(1).await;
        let lane = cluster.reopen().await;
        for (at, with) in pieces() {
            let buf = crate::harness::helpers::pool().alloc(PIECE_BYTES).await;
            assert_eq!(
                lane.disk(volume, 4096).read(at, buf).await.unwrap()[..],
                filled(PIECE_BYTES, with)[..]
            );
        }
        cluster.check_no_orphans(&lane).await;
    });
}

/// The first copyset has lost a node. The second one is complete, but node 3 has only 2 of its 120 slots left.
#[test]
fn overwrites_stay_on_a_degraded_copyset_while_the_other_is_low_on_space() {
    script_on(SIX_NODES, 5, as_on_a_node, |cluster| async move {
        let lane = cluster.create_with(&[[0, 1, 2], [0, 3, 4]]).await;
        write(&lane, 0, 1).await.unwrap();
        lane.abandon().await;
        let pool = cluster.process(3).pool.clone();
        let mut taken = take_all_slots(&pool).await;
        while pool.info().free < 2 {
            pool.delete(taken.pop().unwrap(), Epoch(1)).await.unwrap();
        }
        cluster.crash(2);
        let lane = cluster.reopen().await;
        // These take several segments.
        for _ in 0..40 {
            write(&lane, 0, 2).await.unwrap();
        }
        assert_eq!(pool.list(Some(LANE.key)).len(), 0);
        assert_eq!(read(&lane, 0).await, Ok(2));
    });
}

#[test]
fn a_reservation_is_divided_among_the_copysets() {
    script_on(SIX_NODES, 5, as_on_a_node, |cluster| async move {
        cluster.planner().set_copysets(&[[0, 3]]);
        let lane = cluster.create_with(&[[0, 1], [0, 2]]).await;
        let reserved =
            |at: usize| cluster.wire.reserved.borrow().get(&cluster.nodes[at]).copied().unwrap_or(0);
        let create = || lane.create_thick_volume(VolumeId(Uuid::from_u128(9)), 1 << 20);
        cluster.wire.reservable.borrow_mut().extend([(cluster.nodes[1], 10), (cluster.nodes[2], 1)]);
        assert!(matches!(create().await, Err(LaneError::ReservationRefused { .. })));
        assert_eq!([0, 1, 2, 3].map(reserved), [0; 4]);
        cluster.wire.reservable.borrow_mut().remove(&cluster.nodes[2]);
        create().await.unwrap();
        assert_eq!([1, 2, 3].map(reserved), [10, reserved(0) - 10, 0]);
    });
}

/// Moves the only replica from node 1 to node 2, at first while the disk of node `faulty` returns wrong blocks.
fn move_with_misdirected_reads(faulty: usize) {
    script(1, as_on_a_node, move |cluster| async move {
        let lane = cluster.create_with(&[[1]]).await;
        write(&lane, 0, 7).await.unwrap();
        lane.close().await.unwrap();
        cluster.planner().replace(1, 2);
        let lane = cluster.reopen().await;
        assert_eq!(read(&lane, 0).await, Ok(7));
        // The open segments and the checkpoint leave the leaving store first.
        lane.roll().await.unwrap();

        let (control, disk) = (&cluster.world.control, cluster.world.disks[faulty]);
        let faults = DiskFaults { misdirected_read: Rate::ALWAYS, ..Profile::fault_free().disk };
        control.set_disk_faults(disk, Some(faults));
        let _ = lane.rebuild(|_, _| {}).await;
        control.set_disk_faults(disk, None);
        lane.update_status().await;
        assert!(faulty == 1 || lane.replication_status().vacated.is_empty(), "no copy was read back");
        cluster.vacate(&lane).await;
        assert_eq!(read(&lane, 0).await, Ok(7));
    });
}

#[test]
fn a_move_does_not_replace_the_only_replica_by_what_misdirected_reads_return() {
    move_with_misdirected_reads(1);
}

#[test]
fn a_move_keeps_the_only_replica_until_its_copy_has_been_read_back() {
    move_with_misdirected_reads(2);
}

#[test]
fn a_leaving_store_keeps_the_replicas_for_which_its_successor_has_no_space() {
    script(2, as_on_a_node, |cluster| async move {
        let lane = cluster.create_with(&[[0, 1]]).await;
        cluster.wait_idle(&cluster.work(&lane)).await;
        lane.close().await.unwrap();
        // These slots suffice for the log and the checkpoints, but are too few for a move to use them.
        let pool = cluster.process(2).pool.clone();
        let mut taken = take_all_slots(&pool).await;
        for id in taken.drain(..20) {
            pool.delete(id, Epoch(1)).await.unwrap();
        }
        let lane = cluster.reopen_with(1, 2).await;
        assert_eq!(lane.rebuild(|_, _| {}).await, Err(LaneError::Full));
        lane.update_status().await;
        let status = lane.replication_status();
        assert!(status.degraded_segments == 0 && status.vacated.is_empty(), "{status:?}");

        for id in taken {
            pool.delete(id, Epoch(1)).await.unwrap();
        }
        cluster.vacate(&lane).await;
        cluster.audit(&lane).await;
    });
}

#[test]
fn a_lane_serves_gc_requests_once_a_store_has_joined_on_its_own_node() {
    script(1, as_on_a_node, |cluster| async move {
        let lane = cluster.create_with(&[[1]]).await;
        cluster.planner().replace(1, 0);
        cluster.vacate(&lane).await;
        cluster.worst_latency(&lane, 100).await;
        let other_lane = LaneId { key: LaneKey(LANE.key.0 + 1), index: 0 };
        assert!(cluster.process(0).pool.request_gc(other_lane).await);
    });
}

/// One of the two disks of node 1 is moved to node 2, so the only store of the lane is on both nodes.
#[test]
fn a_store_whose_disks_are_on_two_nodes_needs_both_until_it_is_replaced() {
    script_on(Size { nodes: 4, devices: 2, ..THREE_NODES }, 1, as_on_a_node, |cluster| async move {
        let lane = cluster.create_with(&[[1]]).await;
        cluster.wait_idle(&cluster.work(&lane)).await;
        lane.abandon().await;
        let start_with = |at: usize, disks: &[usize]| {
            cluster.world.control.restart(cluster.nodes[at]);
            cluster.start_with(at, disks);
        };
        [1, 2].into_iter().for_each(|at| cluster.crash(at));
        cluster.planner().change_stores(StoreSet::single(0), |store| store.nodes.push(2));
        start_with(1, &[1]);
        cluster.notice_crashes().await;
        assert!(matches!(cluster.open_now().await, Err(LaneError::Unavailable(_))));

        start_with(2, &[2, 5, 6]);
        cluster.notice_crashes().await;
        let moved = cluster.segments_on(2).await;
        assert!(!moved.is_empty() && !cluster.chunks_on(1).is_empty());
        let lane = cluster.reopen().await;
        cluster.audit(&lane).await;
        cluster.wait_idle(&cluster.work(&lane)).await;
        assert!(moved.is_superset(&cluster.segments_on(2).await), "new chunks go to the first node");

        cluster.planner().replace(1, 3);
        cluster.vacate(&lane).await;
        lane.roll().await.unwrap();
        assert_eq!([1, 2].map(|at| cluster.chunks_on(at).len()), [0, 0]);
        cluster.audit(&lane).await;
    });
}
