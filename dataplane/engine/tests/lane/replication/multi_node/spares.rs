//! A lane with a copyset on two of four nodes, which continues on spares while one of those two is faulty.

use std::future::pending;

use ashlar_engine::log::{Coordinator, LaneRecord};

use ashlar_env::join::join;
use ashlar_env::timeout::{with_deadline, within};

use super::switch::{A, B, C, SEED, without_checkpoints};
use super::takeover::write;
use super::*;
use crate::harness::world::take_all_slots;

const D: usize = 3;

const FOUR_NODES: Size = Size { nodes: 4, ..THREE_NODES };

impl Cluster {
    async fn open_with_spares(&self, offline: Option<usize>) -> Option<SimLane> {
        self.open_on(2, offline)
            .await
            .map_err(|error| self.fail(format!("without {offline:?}: {error}")))
            .ok()
    }

    /// Returns true if the committed log continues on a spare.
    fn is_on_spare(&self) -> bool {
        let record = self.control_state.commits.record(LANE).expect("the lane exists");
        !self.planner().layout().regular().includes(record.last_run().replicas)
    }

    /// Rebuilds until the regular stores have everything, and checks that the spares are then emptied.
    async fn return_from_spares(&self, lane: &SimLane) {
        self.rebuild_all(lane).await;
        // A slow disk can complete a creation after its store has left the layout. The lane cannot reach that chunk. A real node
        // deletes it in its own sweep, which these nodes lack.
        let layout = self.planner().layout();
        let others = layout.spares().with(layout.leaving());
        let is_empty = |at| !self.chunks_on(at).iter().any(|it| others.contains(it.id.store_number));
        for _ in 0..150 {
            let is_vacated = lane.replication_status().vacated == self.planner().layout().spares();
            if is_vacated && (0..self.nodes.len()).all(is_empty) {
                return;
            }
            let _ = lane.rebuild(|_, _| {}).await;
            self.sleep(SHORT).await;
            lane.update_status().await;
        }
        self.fail(format!("the spares are still in use: {:?}", lane.replication_status()));
    }

    /// Stops the other regular store under load, and then loses the owner. The former continues with the spare.
    async fn lose_both_regular_stores_in_turn(&mut self, lane: SimLane) -> Option<SimLane> {
        let (first, second) = (1 - self.owner, self.owner);
        let busy = self.work(&lane);
        self.pause(Duration::from_millis(20)).await;
        self.crash(first);
        match self.env.random_below(3) {
            0 => self.wait_idle(&busy).await,
            1 => self.pause(SHORT).await,
            _ => drop(within(&self.env, FAULT_DURATION_MAX, self.wait_for_spare(&busy)).await),
        }
        if self.is_on_spare() {
            self.mark("the owner was lost while the log was on a spare");
        }
        drop(lane);
        self.crash(second);
        self.restart(first);
        self.set_owner(first);
        self.reset_ledgers();
        let lane = self.open_with_spares(Some(second)).await?;
        for host in &self.hosts {
            host.read_all(&lane).await;
        }
        self.wait_idle(&self.work(&lane)).await;
        self.restart(second);
        Some(lane)
    }

    /// Injects a fault into the other regular store under load, and often one into the node of a spare at the same time.
    /// The regular stores had all data when the lane record number `first_record` of the history was current.
    ///
    /// Hosts may get no error, with one exception. A log that finds the owner's own disk slow continues on the other regular
    /// store and on a spare. If both these nodes then fail, no replica of that run is left to read. A checkpoint that needs
    /// the run then fails the lane. So does an open map or relocation segment that has left the owner's disk behind, and then
    /// loses its other replicas. This function opens such a lane again, as a node does.
    async fn disturb_other_nodes(&self, lane: SimLane, first_record: usize) -> Option<SimLane> {
        let errors = || self.hosts.iter().map(|host| host.errors.get()).sum::<u64>();
        let nodes = &[1 - self.owner, C][..1 + self.env.random_below(2) as usize];
        let (errors_before, busy) = (errors(), self.work(&lane));
        self.pause(Duration::from_millis(20)).await;
        self.tolerate(true);
        join(nodes.iter().map(|at| self.inject_fault(*at))).await;
        self.wait_idle(&busy).await;
        self.tolerate(false);

        let faulty: StoreSet = nodes.iter().flat_map(|at| self.planner().stores_on(*at).iter()).collect();
        let has_working_replica =
            |record: &LaneRecord| !record.last_run().replicas.without(faulty).is_empty();
        let was_readable =
            self.control_state.auditor.history.borrow()[first_record..].iter().all(has_working_replica);
        let is_lost = |stores: StoreSet| !stores.is_empty() && faulty.includes(stores);
        let has_lost_stream = lane.failure().is_some() && lane.open_stream_stores().into_iter().any(is_lost);
        if was_readable && !has_lost_stream && (errors() > errors_before || lane.failure().is_some()) {
            self.fail("a host got an error, although every run and open segment had a working replica");
        }
        if lane.failure().is_none() {
            return Some(lane);
        }
        lane.abandon().await;
        self.open_with_spares(None).await
    }

    /// Creates a lane on A and B that can get spares on the `nodes`, and fills block 0 with 1.
    async fn create_with_spares_on(&self, nodes: &[usize]) -> SimLane {
        self.control_state.spare_nodes.replace(nodes.to_vec());
        let lane = self.create_on(2).await;
        write(&lane, 0, 1).await.unwrap();
        lane
    }

    /// Asserts that the committed log continues on A and on the spares of the `nodes`.
    fn assert_log_is_on_a_and(&self, nodes: &[usize]) {
        let expected =
            nodes.iter().flat_map(|at| self.planner().stores_on(*at).iter()).chain([A as u8]).collect();
        assert_eq!(self.lane_record().last_run().replicas, expected);
    }

    async fn wait_for_spare(&self, busy: &Cell<u32>) {
        while !self.is_on_spare() && busy.get() > 0 {
            self.sleep(Duration::from_micros(200)).await;
        }
    }

    async fn live_with_spares(mut self) {
        let state = Rc::clone(&self.control_state);
        state.spare_nodes.replace(vec![C, D]);
        state.planner.set_replica_count(2);
        if self.env.random_below(2) == 0 {
            // The lane must not take one of these for a second replica beside the regular store on the same node.
            state.planner.add_spare(A);
            state.planner.add_spare(B);
        }
        let mut lane = self.create_on(2).await;
        let mut first_record = 0;
        for _ in 0..ROUNDS {
            let next = match self.env.random_below(2) {
                0 => self.lose_both_regular_stores_in_turn(lane).await,
                _ => self.disturb_other_nodes(lane, first_record).await,
            };
            let Some(next) = next else { return };
            lane = next;
            if !state.planner.stores_on(D).is_empty() {
                self.mark("a spare was replaced by another");
            }
            self.return_from_spares(&lane).await;
            first_record = state.auditor.history.borrow().len() - 1;
            self.audit(&lane).await;
            if self.env.random_below(3) == 0 {
                state.planner.change_stores(state.planner.layout().spares(), |store| store.is_leaving = true);
                self.vacate(&lane).await;
                if !self.release().await.is_empty() {
                    self.mark("the spares were released");
                }
                if lane.close().await.is_err() {
                    self.mark("a final checkpoint failed");
                }
                let Some(next) = self.open_with_spares(None).await else { return };
                lane = next;
                self.return_from_spares(&lane).await;
            }
        }
        // The endings find data on a spare.
        self.crash(1 - self.owner);
        self.wait_idle(&self.work(&lane)).await;
        self.restart(1 - self.owner);
        self.notice_crashes().await;
        self.end_seed(lane, &Members { nodes: (0..4).collect(), ..Members::first(2) }).await;
    }
}

#[test]
fn spares_lose_nothing() {
    let configure = |config: &mut Setup| {
        as_on_a_node(config);
        config.log.needed_store_timeout = Some(Duration::from_secs(2));
    };
    let seeds = seeds();
    let (_, marks) = scenario::all(seeds.clone(), |seed, marks| {
        simulate_on(FOUR_NODES, seed, Profile::swarm(seed), marks, configure, Cluster::live_with_spares)
    });
    if seeds.end - seeds.start >= 12 {
        let required = ["the owner was lost while the log was on a spare", "the spares were released"];
        assert_eq!(marks.missing(&required), [""; 0], "never reached");
    }
}

#[test]
fn log_passes_over_a_spare_that_accepts_fences_but_no_chunks() {
    script_on(FOUR_NODES, SEED, without_checkpoints, |cluster| async move {
        cluster.planner().set_replica_count(2);
        cluster.planner().add_spare(C);
        let lane = cluster.create_with_spares_on(&[C, D]).await;
        cluster.wire.hung.borrow_mut().insert(cluster.nodes[C]);
        cluster.crash(B);
        let (written, time) = cluster.timed(write(&lane, 1, 2)).await;
        assert!(written.is_ok() && time < 2 * FAULT_DURATION_MAX, "{written:?} after {time:?}");
        cluster.assert_log_is_on_a_and(&[D]);
    });
}

#[test]
fn log_leaves_a_spare_that_is_or_becomes_full() {
    for (is_full_at_first, others) in [(true, &[D][..]), (true, &[]), (false, &[D]), (false, &[])] {
        script_on(FOUR_NODES, SEED, without_checkpoints, |cluster| async move {
            cluster.planner().permit_one_replica(others.is_empty());
            let lane = cluster.create_with_spares_on(&[&[C], others].concat()).await;
            cluster.crash(B);
            if !is_full_at_first {
                write(&lane, 1, 3).await.unwrap();
                cluster.assert_log_is_on_a_and(&[C]);
            }
            take_all_slots(&cluster.process(C).pool).await;
            // These take several segments.
            for _ in 0..40 {
                write(&lane, 1, 2).await.unwrap();
            }
            assert!(lane.check().await.unwrap().is_valid());
            cluster.assert_log_is_on_a_and(others);
            cluster.expect_blocks(Ok(lane), [1, 2]).await;
        });
    }
}

/// At some of the times at which B crashes, the log holds only the marker of a checkpoint, and the hosts wait for that checkpoint.
/// With the smaller limit of the log they wait at that limit, and with the larger one in the throttle.
#[test]
fn log_gets_a_spare_for_the_marker_of_a_checkpoint_that_hosts_wait_for() {
    for (log_bytes_max, step) in
        [24 << 10, 64 << 10].into_iter().flat_map(|max| (0..40).map(move |step| (max, step)))
    {
        let configure = |config: &mut Setup| {
            as_on_a_node(config);
            (config.checkpoint_bytes, config.checkpoint_bytes_max) = (16 << 10, log_bytes_max);
            // Only a full checkpoint throttles.
            (config.burst_bytes, config.delta_bytes_max) = (0, 0);
        };
        script_on(FOUR_NODES, SEED, configure, move |cluster| async move {
            let lane = cluster.create_with_spares_on(&[C]).await;
            let crash = async {
                cluster.sleep(step * Duration::from_micros(500)).await;
                cluster.crash(B);
                pending().await
            };
            let host = async |block| {
                for _ in 0..24 {
                    let (written, time) = cluster.timed(write(&lane, block, 2)).await;
                    let is_prompt = written.is_ok() && time < Duration::from_secs(8);
                    assert!(is_prompt, "limit {log_bytes_max}, step {step}: {written:?} after {time:?}");
                }
            };
            with_deadline(crash, join((1..=4).map(&host))).await;
        });
    }
}

/// Two spares are enough for new writes, but only the slow regular store has block 0.
#[test]
fn takeover_waits_for_a_slow_regular_store_if_only_spares_have_answered() {
    script_on(FOUR_NODES, SEED, without_checkpoints, |mut cluster| async move {
        let lane = cluster.create_with_spares_on(&[C]).await;
        cluster.crash(B);
        write(&lane, 1, 2).await.unwrap();
        cluster.assert_log_is_on_a_and(&[C]);
        // A check writes a checkpoint, so the takeover needs nothing from A.
        lane.check().await.unwrap();
        lane.abandon().await;
        cluster.planner().add_spare(D);
        cluster.set_owner(C);
        cluster.stores(Some(B)).await;
        cluster.world.control.pause(cluster.nodes[A], Duration::from_secs(1));
        let lane = cluster.open_on(2, Some(B)).await.unwrap();
        assert!(!lane.replication_status().absent.contains(A as u8));
        cluster.expect_blocks(Ok(lane), [1, 2]).await;
    });
}

#[test]
fn takeover_passes_over_a_full_spare() {
    for others in [&[D][..], &[]] {
        script_on(FOUR_NODES, SEED, without_checkpoints, |cluster| async move {
            cluster.planner().permit_one_replica(others.is_empty());
            let lane = cluster.create_with_spares_on(&[&[C], others].concat()).await;
            cluster.crash(B);
            write(&lane, 1, 3).await.unwrap();
            cluster.assert_log_is_on_a_and(&[C]);
            drop(lane);
            cluster.crash(A);
            take_all_slots(&cluster.process(C).pool).await;
            cluster.restart(A);
            let lane = cluster.open_on(2, Some(B)).await.unwrap();
            write(&lane, 1, 2).await.unwrap();
            cluster.assert_log_is_on_a_and(others);
            cluster.expect_blocks(Ok(lane), [1, 2]).await;
        });
    }
}

#[test]
fn leaving_device_of_a_spare_is_emptied_while_a_regular_store_is_absent() {
    script_on(Size { devices: 2, ..FOUR_NODES }, SEED, without_checkpoints, |cluster| async move {
        let lane = cluster.create_with_spares_on(&[C]).await;
        cluster.crash(B);
        for block in 1..40 {
            write(&lane, block, 2).await.unwrap();
        }
        let process = cluster.process(C);
        let devices = cluster.disks_of(C).map(|index| Uuid::from_u128(1 + index as u128));
        let device = devices.max_by_key(|device| process.pool.chunks_on(*device)).unwrap();
        process.pool.set_leaving(device, true).unwrap();
        for _ in 0..10 {
            lane.refresh_replicas().await;
            lane.rebuild(|_, _| {}).await.unwrap();
            cluster.sleep(SHORT).await;
        }
        assert_eq!(process.pool.chunks_on(device), 0);
        cluster.expect_blocks(Ok(lane), [1, 2]).await;
    });
}

#[test]
fn recovery_does_not_overlook_the_writes_of_an_abandoned_spare() {
    script_on(FOUR_NODES, SEED, without_checkpoints, |mut cluster| async move {
        let lane = cluster.create_with_spares_on(&[C]).await;
        let copy = cluster.lane_record();
        cluster.crash(B);
        write(&lane, 1, 2).await.unwrap();
        cluster.crash(A);
        cluster.crash(C);
        cluster.control_state.recover(Some(copy), 2);
        cluster.control_state.abandon_spares();
        cluster.control_state.spare_nodes.take();
        cluster.planner().permit_one_replica(true);
        [B, C].into_iter().for_each(|at| cluster.restart(at));
        cluster.set_owner(B);
        let refusal = cluster.open_on(2, Some(A)).await.err();
        assert!(matches!(refusal, Some(LaneError::Incomplete(_))), "B opens the lane alone: {refusal:?}");
        cluster.restart(A);
        cluster.expect_blocks(cluster.open_on(2, None).await, [1, 2]).await;
    });
}
