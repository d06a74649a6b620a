//! Bounds, in virtual time, on how long hosts wait for a lost store, a takeover or a planned move.

use super::takeover::{read, write};
use super::*;

/// The ways in which a store is lost.
#[derive(Clone, Copy, Debug)]
pub enum Loss {
    /// Its connections are reset.
    Crash,
    /// Its responses do not arrive.
    OneWayPartition,
    /// Its node responds, but its device hangs.
    HungDevice,
}

pub const LOSSES: [Loss; 3] = [Loss::Crash, Loss::OneWayPartition, Loss::HungDevice];

impl Cluster {
    pub fn set_lost(&self, at: usize, loss: Loss, is_lost: bool) {
        let (control, node) = (&self.world.control, self.nodes[at]);
        match loss {
            Loss::Crash if is_lost => control.crash(node, Crash::Process),
            Loss::Crash => self.restart(at),
            Loss::OneWayPartition => control.set_path_down(node, self.world.node, None, is_lost),
            Loss::HungDevice if is_lost => drop(self.wire.hung.borrow_mut().insert(node)),
            Loss::HungDevice => drop(self.wire.hung.borrow_mut().remove(&node)),
        }
    }

    /// Overwrites and reads back `count` blocks, which takes checkpoints and compaction. Returns the longest
    /// time that an operation took.
    pub async fn worst_latency(&self, lane: &SimLane, count: u64) -> Duration {
        let mut worst = Duration::ZERO;
        for nth in 0..count {
            let with = nth as u8 | 1;
            let (written, write_time) = self.timed(write(lane, nth % 40, with)).await;
            let (found, read_time) = self.timed(read(lane, nth % 40)).await;
            assert_eq!((written, found), (Ok(()), Ok(with)));
            worst = worst.max(write_time).max(read_time);
        }
        worst
    }
}

#[test]
fn lost_store_delays_io_briefly_and_rejoins_by_itself() {
    for (seed, loss) in (0..).zip(LOSSES) {
        script(seed, as_on_a_node, |cluster| async move {
            let lane = cluster.create().await;
            cluster.worst_latency(&lane, 20).await;
            cluster.set_lost(2, loss, true);
            let limit = Duration::from_millis(if matches!(loss, Loss::Crash) { 50 } else { 200 });
            let worst = cluster.worst_latency(&lane, 100).await;
            assert!(worst < limit, "{loss:?}: {worst:?}");
            let (reclaimed, time) = cluster.timed(lane.reclaim_space()).await;
            assert!(reclaimed.is_ok() && time < SHORT, "{loss:?}: {reclaimed:?} after {time:?}");

            cluster.set_lost(2, loss, false);
            cluster.sleep(4 * FAULT_DURATION_MAX).await;
            write(&lane, 0, 7).await.unwrap();
            // Without a rebuild, the third node is the only other one that can have taken this write.
            cluster.set_lost(1, Loss::Crash, true);
            let (written, time) = cluster.timed(write(&lane, 0, 8)).await;
            assert!(
                written.is_ok() && time < Duration::from_millis(50),
                "{loss:?}: {written:?} after {time:?}"
            );
        });
    }
}

#[test]
fn store_that_keeps_pausing_is_not_excluded_every_time() {
    script(1, as_on_a_node, |cluster| async move {
        let lane = cluster.create().await;
        let pause = Duration::from_millis(400);
        let mut waits = Vec::new();
        for idle_secs in [5, 5, 5, 5, 200, 0] {
            cluster.world.control.pause(cluster.nodes[2], pause);
            waits.push(cluster.timed(write(&lane, 0, 1)).await.1.as_millis() / 100);
            cluster.sleep(Duration::from_secs(idle_secs)).await;
        }
        // After 3 exclusions the log waits out the pause. Later it has forgotten them.
        assert_eq!(waits, [1, 1, 3, 4, 4, 1]);
    });
}

#[test]
fn reads_prefer_the_local_store_and_fail_over() {
    script(1, as_on_a_node, |mut cluster| async move {
        let old = cluster.create().await;
        write(&old, 0, 1).await.unwrap();
        old.close().await.unwrap();
        cluster.set_owner(2);
        let lane = cluster.open(None).await.unwrap();
        let before = cluster.wire.remote_reads.get();
        assert_eq!(read(&lane, 0).await, Ok(1));
        assert_eq!(cluster.wire.remote_reads.get(), before);

        cluster.set_lost(2, Loss::HungDevice, true);
        let (found, time) = cluster.timed(read(&lane, 0)).await;
        assert!(found == Ok(1) && time < Duration::from_millis(200), "{found:?} after {time:?}");
    });
}

#[test]
fn takeover_waits_only_briefly_for_a_lost_store() {
    for (seed, loss) in (0..).zip(LOSSES) {
        script(seed, as_on_a_node, |mut cluster| async move {
            let old = cluster.create().await;
            cluster.worst_latency(&old, 50).await;
            old.abandon().await;
            cluster.set_owner(1);
            cluster.stores(None).await;
            cluster.set_lost(0, loss, true);
            let served = async {
                let lane = cluster.open(Some(0)).await.unwrap();
                assert_eq!(read(&lane, 9).await, Ok(49));
                write(&lane, 0, 2).await
            };
            let (written, time) = cluster.timed(served).await;
            assert!(
                written.is_ok() && time < Duration::from_millis(300),
                "{loss:?}: {written:?} after {time:?}"
            );
        });
    }
}

#[test]
fn takeover_leaves_its_own_device_behind_whenever_that_hangs() {
    for step in 0..12 {
        script(1, as_on_a_node, move |mut cluster| async move {
            let old = cluster.create().await;
            cluster.worst_latency(&old, 10).await;
            old.abandon().await;
            cluster.set_owner(1);
            let (lane, undisturbed) = cluster.timed(cluster.open(None)).await;
            cluster.worst_latency(lane.as_ref().unwrap(), 10).await;
            lane.unwrap().abandon().await;
            let hang = async {
                cluster.sleep(undisturbed * step / 12).await;
                cluster.set_lost(1, Loss::HungDevice, true);
                std::future::pending::<()>().await;
            };
            let opened = ashlar_env::join::join_until(hang, [cluster.timed(cluster.open(None))]).await;
            let (lane, time) = opened.into_iter().flatten().next().unwrap();
            assert_eq!(read(&lane.unwrap(), 9).await, Ok(9));
            assert!(time < Duration::from_secs(20), "step {step}: {time:?}");
        });
    }
}

#[test]
fn takeover_waits_for_a_slow_store_that_it_needs() {
    let configure = |config: &mut Setup| **config = config.across_nodes();
    script(1, configure, |mut cluster| async move {
        let old = cluster.create_on(2).await;
        cluster.set_lost(1, Loss::Crash, true);
        write(&old, 0, 1).await.unwrap();
        old.abandon().await;
        cluster.set_lost(1, Loss::Crash, false);
        cluster.set_owner(1);
        cluster.stores(None).await;
        cluster.world.control.pause(cluster.nodes[0], SHORT);
        assert_eq!(read(&cluster.open_on(2, None).await.unwrap(), 0).await, Ok(1));
    });
}

#[test]
fn planned_move_is_short() {
    script(1, as_on_a_node, |mut cluster| async move {
        let old = cluster.create().await;
        cluster.worst_latency(&old, 50).await;
        cluster.set_owner(1);
        cluster.stores(None).await;
        old.prepare_close().await;
        write(&old, 0, 1).await.unwrap();
        let moved = async {
            old.close().await.unwrap();
            read(&cluster.open(None).await.unwrap(), 0).await
        };
        let (found, time) = cluster.timed(moved).await;
        assert!(found == Ok(1) && time < Duration::from_millis(100), "{found:?} after {time:?}");
    });
}

#[test]
fn thick_volume_reserves_space_on_every_store() {
    script(1, as_on_a_node, |cluster| async move {
        let lane = cluster.create().await;
        let reserved =
            |at: usize| cluster.wire.reserved.borrow().get(&cluster.nodes[at]).copied().unwrap_or(0);
        let create = || lane.create_thick_volume(VolumeId(Uuid::from_u128(9)), 256 << 10);
        cluster.wire.reservable.borrow_mut().insert(cluster.nodes[1], 1);
        assert!(matches!(create().await, Err(LaneError::ReservationRefused { .. })));
        assert_eq!([0, 1, 2].map(reserved), [0; 3]);

        cluster.wire.reservable.take();
        cluster.set_lost(2, Loss::OneWayPartition, true);
        let (created, time) = cluster.timed(create()).await;
        assert!(created.is_ok() && time < Duration::from_millis(400), "{created:?} after {time:?}");
        assert!(reserved(0) > 0 && reserved(1) == reserved(0));
        cluster.world.control.crash(cluster.nodes[2], Crash::Process);
        cluster.wire.reserved.borrow_mut().remove(&cluster.nodes[2]);
        cluster.set_lost(2, Loss::OneWayPartition, false);
        cluster.restart(2);
        cluster.wait_for("the returned store has the reservation", || reserved(2) == reserved(0)).await;
    });
}
