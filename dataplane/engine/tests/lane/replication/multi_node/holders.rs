//! Replica indexes that span several nodes: holders are replaced, added, swapped back and released.

use std::collections::BTreeSet;

use ashlar_engine::ids::ReplicaSet;
use ashlar_engine::lane::RebuildBudget;
use ashlar_engine::span::SpanStore;
use ashlar_env::join::join;

use super::deposed_owner::Load;
use super::latency::LOSSES;
use super::rebuild::{LARGE_SEGMENTS, unique, with_default_sizes};
use super::takeover::{read, write};
use super::*;

const SIX_NODES: Size = Size { nodes: 6, ..THREE_NODES };
const CHANGES: u32 = 5;

/// The nodes of a replica index. The first active one is the primary.
#[derive(Clone, Debug)]
struct Holders {
    active: Vec<usize>,
    draining: Vec<usize>,
}

impl Holders {
    fn new(active: &[usize], draining: &[usize]) -> Self {
        Self { active: active.to_vec(), draining: draining.to_vec() }
    }

    fn all(&self) -> impl Iterator<Item = usize> {
        self.active.iter().chain(&self.draining).copied()
    }
}

/// Returns a layout with replica index i on node i.
fn plain(replicas: usize) -> Vec<Holders> {
    (0..replicas).map(|node| Holders::new(&[node], &[])).collect()
}

impl Cluster {
    fn spans(&self, layout: &[Holders]) -> Vec<Store> {
        let span = |(index, holders): (usize, &Holders)| {
            let of = |nodes: &[usize]| nodes.iter().map(|at| self.store(*at, index)).collect();
            Store::Span(SpanStore::new(self.world.env(), of(&holders.active), of(&holders.draining)))
        };
        layout.iter().enumerate().map(span).collect()
    }

    async fn create_spans(&self, layout: &[Holders]) -> SimLane {
        self.create_from(|_| self.spans(layout)).await
    }

    /// Opens the lane with the nodes that the owner can reach now.
    async fn open_spans(&self, layout: &[Holders]) -> Result<SimLane, LaneError> {
        let (stores, coordinator) = (self.spans(layout), self.coordinator(self.owner));
        self.note_replica_count(layout.len());
        let opened = Lane::open_with(self.world.env(), stores, LANE, coordinator, self.world.config).await;
        opened.map(|(lane, _)| lane)
    }

    /// Opens the lane once the owner's connections reflect which nodes are up.
    async fn reopen(&self, layout: &[Holders]) -> SimLane {
        self.notice_crashes().await;
        self.open_spans(layout).await.unwrap_or_else(|error| panic!("open with {layout:?}: {error}"))
    }

    /// Rebuilds until the draining holders of `index` may be released. Returns the number of rebuilds.
    async fn rebuild_for_release(&self, lane: &SimLane, index: usize) -> u32 {
        for rebuilds in 0..50 {
            if lane.verify_release(index as u8).await.is_ok() {
                return rebuilds;
            }
            let _ = lane.rebuild(|_, _| {}).await;
            self.pause(Duration::from_millis(100)).await;
        }
        panic!("replica {index} does not become complete: {:?}", lane.replication_status());
    }

    /// Closes the lane without a checkpoint, and erases the draining holders of `index`.
    async fn release(&self, lane: SimLane, layout: &mut [Holders], index: usize) {
        lane.abandon().await;
        for node in std::mem::take(&mut layout[index].draining) {
            self.control_state.auditor.check_release(node);
            self.replace_node(node).await;
        }
    }

    /// Checks that replica `index` alone has all data, by opening the lane while the other indexes are down.
    async fn audit_alone(&mut self, layout: &[Holders], index: usize) {
        let others = layout.iter().enumerate().filter(|(at, _)| *at != index);
        let others: Vec<_> = others.flat_map(|(_, holders)| holders.all()).collect();
        others.iter().for_each(|node| self.crash(*node));
        self.set_owner(layout[index].active[0]);
        let min_replicas = std::mem::replace(&mut self.world.config.log.min_replicas, 1);
        let lane = self.reopen(layout).await;
        self.audit(&lane).await;
        lane.abandon().await;
        self.world.config.log.min_replicas = min_replicas;
        others.iter().for_each(|node| self.restart(*node));
    }

    /// Applies a random change to a random replica index.
    fn change_holders(&self, layout: &mut [Holders]) {
        let pick = |count: usize| self.env.random_below(count as u64) as usize;
        let is_free = |node: &usize| layout.iter().flat_map(Holders::all).all(|holder| holder != *node);
        let free: Vec<_> = (0..self.nodes.len()).filter(is_free).collect();
        let index = pick(layout.len());
        let Holders { active, draining } = &mut layout[index];
        let at = pick(active.len());
        if !draining.is_empty() && (free.is_empty() || pick(2) == 0) {
            self.mark("a holder was swapped back");
            std::mem::swap(&mut active[at], &mut draining[0]);
        } else if free.len() > 1 && pick(4) == 0 {
            self.mark("an index was extended");
            active.push(free[pick(free.len())]);
        } else if !free.is_empty() {
            self.mark("a holder was replaced");
            draining.push(std::mem::replace(&mut active[at], free[pick(free.len())]));
        }
    }

    /// Changes the holders, and has another node open the lane under faults. The old owner keeps writing,
    /// compacting and rebuilding with the old holders.
    async fn depose_with_change(&mut self, old: &SimLane, layout: &mut [Holders]) -> SimLane {
        let (load, old_owner) = (Rc::new(Load::default()), self.owner);
        load.start(old, &self.hosts, WRITERS);
        self.pause(Duration::from_millis(100)).await;
        self.set_owner(self.random_node_except(Some(old_owner)));
        self.change_holders(layout);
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
        let opened = self.open_spans(layout).await;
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
            Err(_) => self.reopen(layout).await,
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
        self.reopen(layout).await
    }

    /// Crashes the owner while hosts write and the rebuild runs.
    async fn crash_during_rebuild(&self, lane: SimLane, layout: &[Holders]) -> SimLane {
        let _interrupted = self.work(&lane);
        self.world.control.spawn_on(self.world.node, 0, |_| async move {
            let _ = lane.rebuild(|_, _| {}).await;
        });
        self.pause(Duration::from_millis(150)).await;
        self.crash(self.owner);
        self.restart(self.owner);
        self.reset_ledgers();
        self.reopen(layout).await
    }

    /// Rebuilds replica `index`, releases its draining holders, and checks that it has all data without them.
    async fn finish_move(&mut self, lane: SimLane, layout: &mut [Holders], index: usize) -> SimLane {
        let busy = self.work(&lane);
        self.rebuild_for_release(&lane, index).await;
        self.wait_idle(&busy).await;
        self.release(lane, layout, index).await;
        self.mark("a holder was released");
        self.audit_alone(layout, index).await;
        self.reopen(layout).await
    }

    /// Checks that every index has chunks of exactly the lane's segments.
    async fn check_no_orphans(&self, lane: &SimLane, layout: &[Holders]) {
        self.rebuild_all(lane).await;
        self.sleep(SHORT).await;
        let chunk_bytes = u64::from(self.info.get().unwrap().chunk_bytes);
        for holders in layout {
            let mut segments = BTreeSet::new();
            for node in holders.all() {
                segments.extend(self.segments_on(node).await);
            }
            let bytes = segments.len() as u64 * chunk_bytes;
            assert_eq!(bytes, lane.replication_status().replica_bytes, "{holders:?} have {segments:?}");
        }
    }

    async fn change_holders_randomly(mut self, replicas: usize) {
        let mut layout = plain(replicas);
        let mut lane = self.create_spans(&layout).await;
        for _ in 0..CHANGES {
            lane = self.depose_with_change(&lane, &mut layout).await;
            self.audit(&lane).await;
            let index = self.env.random_below(replicas as u64) as usize;
            lane = match self.env.random_below(3) {
                0 => self.crash_during_rebuild(lane, &layout).await,
                1 if !layout[index].draining.is_empty() => self.finish_move(lane, &mut layout, index).await,
                _ => lane,
            };
        }
        while let Some(index) = layout.iter().position(|holders| !holders.draining.is_empty()) {
            lane = self.finish_move(lane, &mut layout, index).await;
        }
        self.audit(&lane).await;
        self.check_no_orphans(&lane, &layout).await;
        self.check_segment_numbers();
        let nodes = layout.iter().flat_map(Holders::all).collect();
        let members = Members { nodes, replicas, stores: Box::new(|cluster| cluster.spans(&layout)) };
        self.end_seed(lane, &members).await;
    }
}

#[test]
fn holder_changes_lose_nothing() {
    let seeds = crate::seeds::seeds(0..6);
    let (_, marks) = scenario::all(seeds.clone(), |seed, marks| {
        let configure = |config: &mut LaneConfig| {
            as_on_a_node(config);
            config.log.min_replicas = 1 + (seed % 2) as u8;
            config.log.replica_wait_max = SHORT;
        };
        let body = |cluster: Cluster| cluster.change_holders_randomly(1 + (seed / 2 % 3) as usize);
        simulate_on(SIX_NODES, seed, Profile::fault_free(), marks, configure, body)
    });
    let required = [
        "a holder was replaced",
        "a holder was swapped back",
        "a holder was released",
        "an index was extended",
        "a lane was opened under faults",
    ];
    if seeds.end - seeds.start >= 6 {
        assert_eq!(marks.missing(&required), [""; 0], "never reached");
    }
}

#[test]
fn a_lost_holder_delays_nothing_and_is_healed_under_continuous_writes() {
    for (loss, is_lost_before_opening) in LOSSES.into_iter().flat_map(|loss| [(loss, true), (loss, false)]) {
        script_on(SIX_NODES, 1, as_on_a_node, move |mut cluster| async move {
            let mut layout = plain(3);
            let lane = cluster.create_spans(&layout).await;
            cluster.worst_latency(&lane, 60).await;
            lane.abandon().await;
            layout[2] = Holders::new(&[3], &[2]);
            if is_lost_before_opening {
                cluster.set_lost(2, loss, true);
            }
            let (opened, time) = cluster.timed(cluster.open_spans(&layout)).await;
            assert!(time < SHORT, "{loss:?}: opening took {time:?}");
            let lane = opened.unwrap();
            if !is_lost_before_opening {
                assert_eq!(lane.replication_status().degraded_segments, 0);
                cluster.set_lost(2, loss, true);
            }
            assert!(lane.verify_release(2).await.is_err());
            let worst = cluster.worst_latency(&lane, 100).await;
            assert!(worst < Duration::from_millis(300), "{loss:?}: an operation took {worst:?}");

            let (writer, is_stopped) = (lane.clone(), Rc::new(Cell::new(false)));
            let stop = Rc::clone(&is_stopped);
            cluster.world.control.spawn_on(cluster.world.node, 0, |_| async move {
                while !stop.get() && write(&writer, 0, 9).await.is_ok() {}
            });
            assert!(cluster.rebuild_for_release(&lane, 2).await <= 2);
            is_stopped.set(true);
            let status = lane.replication_status();
            assert_eq!((status.degraded_segments, status.rebuild_bytes, status.replicas_min), (0, 0, 3));
            assert_eq!((status.incomplete, status.releasable), (ReplicaSet::EMPTY, ReplicaSet::single(2)));

            lane.abandon().await;
            layout[2].draining.clear();
            [0, 1].into_iter().for_each(|node| cluster.crash(node));
            cluster.set_owner(3);
            cluster.world.config.log.min_replicas = 1;
            let lane = cluster.reopen(&layout).await;
            assert_eq!((read(&lane, 0).await, read(&lane, 39).await), (Ok(9), Ok(79)));
        });
    }
}

#[test]
fn releasing_a_holder_before_its_chunks_are_unlisted_is_detected() {
    let run = |release_early| {
        let configure = |config: &mut LaneConfig| {
            as_on_a_node(config);
            config.planted.release_early = release_early;
        };
        let body = async |mut cluster: Cluster| {
            let lane = cluster.create_spans(&plain(2)).await;
            cluster.wait_idle(&cluster.work(&lane)).await;
            lane.abandon().await;
            let mut layout = [Holders::new(&[0], &[]), Holders::new(&[2], &[1])];
            let lane = cluster.reopen(&layout).await;
            cluster.finish_move(lane, &mut layout, 1).await;
        };
        simulate(1, Profile::fault_free(), &mut Marks::default(), configure, body)
    };
    run(false).unwrap_or_else(|failure| panic!("{failure}"));
    assert_violates(&run(true).unwrap_err(), 5, "is released while");
}

#[test]
fn a_draining_holder_that_returns_counts_again() {
    script_on(SIX_NODES, 2, as_on_a_node, |cluster| async move {
        let lane = cluster.create_spans(&plain(3)).await;
        cluster.worst_latency(&lane, 40).await;
        lane.close().await.unwrap();
        cluster.crash(2);
        let lane = cluster.reopen(&[&plain(2)[..], &[Holders::new(&[3], &[2])]].concat()).await;
        let without = lane.replication_status();
        assert_eq!((without.replicas_min, without.moving_bytes), (2, 0));
        cluster.restart(2);
        cluster.stores(None).await;
        lane.refresh_replicas().await;
        let with = lane.replication_status();
        assert!(with.moving_bytes > with.degraded_bytes, "{with:?}");
        assert_eq!(with.rebuild_bytes, without.rebuild_bytes);
    });
}

#[test]
fn corruption_is_a_medium_error_once_every_draining_holder_is_listed() {
    script_on(LARGE_SEGMENTS, 2, with_default_sizes, |mut cluster| async move {
        cluster.world.config.log.min_replicas = 1;
        let lane = cluster.create_spans(&plain(2)).await;
        lane.disk(2, 4096).write(0, unique(3), Durability::Fua).await.unwrap();
        lane.roll().await.unwrap();
        lane.close().await.unwrap();
        cluster.replace_node(1).await;
        cluster.crash(2);
        let lane = cluster.reopen(&[Holders::new(&[0], &[]), Holders::new(&[1], &[2])]).await;
        cluster.wait_for("both stores are present", || lane.replication_status().absent.is_empty()).await;
        cluster.corrupt(0, &unique(3)).await;
        assert_eq!(read(&lane, 0).await, Err(DiskError::Gone));
        cluster.restart(2);
        cluster.stores(None).await;
        lane.refresh_replicas().await;
        let result = read(&lane, 0).await;
        assert!(matches!(result, Err(DiskError::Medium(_))), "{result:?}");
    });
}

#[test]
fn a_failed_copy_spares_the_chunk_of_a_draining_holder_that_has_returned() {
    script_on(SIX_NODES, 2, as_on_a_node, |mut cluster| async move {
        let lane = cluster.create_spans(&[Holders::new(&[1], &[]), Holders::new(&[2], &[])]).await;
        cluster.worst_latency(&lane, 40).await;
        lane.roll().await.unwrap();
        lane.close().await.unwrap();
        cluster.crash(2);
        cluster.world.config.log.min_replicas = 1;
        let lane = cluster.reopen(&[Holders::new(&[1], &[]), Holders::new(&[3], &[2])]).await;
        // The copies create their chunks, and then wait for the budget while their source is replaced.
        let steps = [true, false].map(async |is_rebuild| {
            if is_rebuild {
                let _ = lane.rebuild_within(&RebuildBudget::new(4096), |_, _| {}).await;
                return BTreeSet::new();
            }
            cluster.sleep(SHORT).await;
            cluster.restart(2);
            cluster.stores(None).await;
            let sealed = cluster.chunks_on(2).into_iter().filter(|stat| stat.sealed.is_some());
            let before = sealed.map(|stat| stat.id.segment).collect();
            lane.refresh_replicas().await;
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
fn the_only_replica_moves_but_never_opens_without_its_source() {
    script_on(SIX_NODES, 3, as_on_a_node, |mut cluster| async move {
        let lane = cluster.create_spans(&plain(1)).await;
        cluster.wait_idle(&cluster.work(&lane)).await;
        lane.abandon().await;
        let mut layout = [Holders::new(&[1], &[0])];
        cluster.set_owner(1);
        cluster.crash(0);
        cluster.stores(Some(0)).await;
        assert!(matches!(cluster.open_spans(&layout).await, Err(LaneError::Unavailable(_))));
        cluster.restart(0);
        let lane = cluster.reopen(&layout).await;
        cluster.audit(&lane).await;
        let status = lane.replication_status();
        assert!(status.degraded_segments == 0 && status.moving_bytes > 0, "{status:?}");
        assert!(status.releasable.is_empty() && lane.verify_release(0).await.is_err());
        let lane = cluster.finish_move(lane, &mut layout, 0).await;
        cluster.check_no_orphans(&lane, &layout).await;
    });
}

#[test]
fn a_lane_outgrows_every_node() {
    const SIZE: Size = Size { slots: 60, ..SIX_NODES };
    const BYTES: u64 = 4 << 20;
    const PIECE_BYTES: usize = 32 << 10;
    const _: () = assert!(BYTES > (SIZE.slots * SIZE.slot_bytes) as u64);
    let configure = |config: &mut LaneConfig| {
        as_on_a_node(config);
        let default = LaneConfig::default();
        (config.shape, config.leaves_max, config.free_share_min) = (default.shape, 1000, 8);
        config.log.record_bytes_max = 48 << 10;
    };
    script_on(SIZE, 4, configure, |cluster| async move {
        let mut layout = [Holders::new(&[0, 1, 2, 3, 4], &[])];
        let lane = cluster.create_spans(&layout).await;
        let volume = lane.create_volume(VolumeId(Uuid::from_u128(9)), BYTES).await.unwrap();
        let pieces = || (0..BYTES).step_by(PIECE_BYTES).zip(1..);
        for (at, with) in pieces() {
            lane.disk(volume, 4096).write(at, filled(PIECE_BYTES, with), Durability::Fua).await.unwrap();
        }
        lane.abandon().await;
        layout[0] = Holders::new(&[0, 5, 2, 3, 4], &[1]);
        let lane = cluster.reopen(&layout).await;
        assert!(cluster.rebuild_for_release(&lane, 0).await > 0);
        cluster.release(lane, &mut layout, 0).await;
        let lane = cluster.reopen(&layout).await;
        for (at, with) in pieces() {
            let buf = crate::harness::helpers::pool().alloc(PIECE_BYTES).await;
            assert_eq!(
                lane.disk(volume, 4096).read(at, buf).await.unwrap()[..],
                filled(PIECE_BYTES, with)[..]
            );
        }
        cluster.check_no_orphans(&lane, &layout).await;
    });
}

#[test]
fn a_reservation_is_divided_among_the_holders() {
    script_on(SIX_NODES, 5, as_on_a_node, |cluster| async move {
        let lane = cluster.create_spans(&[Holders::new(&[0], &[]), Holders::new(&[1, 2], &[3])]).await;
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

#[test]
fn a_move_does_not_replace_the_only_replica_by_what_misdirected_reads_return() {
    script(1, as_on_a_node, |cluster| async move {
        let lane = cluster.create_spans(&[Holders::new(&[1], &[])]).await;
        write(&lane, 0, 7).await.unwrap();
        lane.close().await.unwrap();
        let layout = [Holders::new(&[2], &[1])];
        let lane = cluster.reopen(&layout).await;
        assert_eq!(read(&lane, 0).await, Ok(7));
        // The open segments and the checkpoint leave the draining holder first.
        lane.roll().await.unwrap();

        let (control, disk) = (&cluster.world.control, cluster.world.disks[1]);
        let faults = DiskFaults { misdirected_read: Rate::ALWAYS, ..Profile::fault_free().disk };
        control.set_disk_faults(disk, Some(faults));
        let _ = lane.rebuild(|_, _| {}).await;
        control.set_disk_faults(disk, None);
        cluster.rebuild_for_release(&lane, 0).await;
        assert_eq!(read(&lane, 0).await, Ok(7));
    });
}
