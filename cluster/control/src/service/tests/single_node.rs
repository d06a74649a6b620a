//! The order of the data plane's calls on one node, whose disk fills up.

use std::rc::Rc;

use futures_channel::oneshot;
use futures_lite::future::poll_once;
use uuid::Uuid;

use super::model::Model;
use super::{DISK_FULL, wait_until};
use crate::service::*;
use crate::store::Store;
use ashlar_api::Phase;
use ashlar_env::Spawn;
use ashlar_member::testing::MemoryDisk;
use ashlar_sim::{Profile, Sim, SimEnv};
use ashlar_state::testing::{id_of, log_volume, name, new_device, new_volume, snapshot_name, volume_name};
use ashlar_state::{Action, ApiError, ApiErrorKind, NewClone, NodeReport, State, VolumeId};

struct Bench {
    control: ControlHandle,
    node: Rc<Model>,
    /// The disk of the control state.
    disk: MemoryDisk,
    env: SimEnv,
    stop: oneshot::Sender<()>,
    stopped: oneshot::Receiver<()>,
}

/// Runs `test` against a ready control task.
fn simulate(test: impl AsyncFnOnce(Bench) + 'static) {
    let sim = Sim::new(1, Profile::fault_free());
    sim.goal_on(sim.node("node", 1), 0, |env| async move {
        test(Bench::start(env, MemoryDisk::default()).await).await
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

impl Bench {
    /// Stops the task and starts another on the same disk, with a new data plane.
    async fn restart(self) -> Self {
        self.stop.send(()).unwrap();
        self.stopped.await.unwrap();
        Self::start(self.env, self.disk).await
    }

    fn fill_disk_during(&self, call: &'static str) {
        self.node.fills_disk.replace(Some((call, self.disk.clone())));
    }

    /// Makes the disk writable again, and waits until no intent is left.
    async fn free_space(&self) {
        self.disk.set_fault(None);
        wait_until(&self.env, "all intents have ended", || self.control.state().intents().all().is_empty())
            .await;
    }

    async fn start(env: SimEnv, disk: MemoryDisk) -> Self {
        let (store, node) = (Store::in_memory(disk.executor(env.clone())), Rc::new(Model::default()));
        let config = NodeConfig { member: ashlar_member::testing::config(), ..NodeConfig::new(name("node")) };
        let plane =
            ControlPlane::start(env.clone(), store, config, Startup::Normal, ControlMetrics::default());
        let plane = plane.await.unwrap();
        let control = plane.handle();
        let ((stop, stopping), (has_stopped, stopped)) = (oneshot::channel(), oneshot::channel());
        let task = plane.run(node.clone(), async { stopping.await.unwrap_or_default() });
        env.spawn(async {
            task.await.unwrap();
            let _ = has_stopped.send(());
        });
        control.wait_until_current().await.unwrap();
        control.set_phase(Phase::Ready);
        Bench { control, node, disk, env, stop, stopped }
    }

    async fn create(&self, name: &str) -> Result<Applied, ApiError> {
        self.control.submit(Action::CreateVolume(new_volume(name))).await
    }
}

#[test]
fn full_disk_refuses_changes_and_preserves_the_state() {
    simulate(async |bench| {
        bench.create("a").await.unwrap();
        assert_eq!(bench.node.take(), ["prepare", "changed"]);
        let before = bench.control.state();

        bench.disk.set_fault(DISK_FULL);
        for _ in 0..3 {
            let error = bench.create("b").await.unwrap_err();
            assert_eq!((error.kind, error.kind.http_status()), (ApiErrorKind::NoSpace, 507));
            assert_eq!(error.request, "create volume b");
            assert!(error.impact.contains("all earlier changes are intact"), "{error:?}");
            assert_eq!(bench.node.take(), Vec::<&str>::new());
            assert_eq!(bench.control.state(), before);
        }
        bench.disk.set_fault(None);
        bench.create("b").await.unwrap();
        assert_eq!(bench.control.state().catalog().volumes().len(), 2);
    });
}

#[test]
fn only_operators_are_refused_while_the_reserve_is_incomplete() {
    simulate(async |bench| {
        let operator = bench.control.acting_as(name("alice"));
        bench.disk.set_reserve_short(true);
        let done = bench.create("a").await.unwrap();
        let error = operator.submit(Action::CreateVolume(new_volume("b"))).await.unwrap_err();
        assert_eq!((error.kind, &*error.request), (ApiErrorKind::NoSpace, "create volume b"));
        let volume: VolumeId = *done.state.catalog().volumes().keys().next().unwrap();
        bench
            .control
            .submit(Action::Report(NodeReport::SetReservation { volume, generation: 1, blob: vec![9] }))
            .await
            .unwrap();
        bench.disk.set_reserve_short(false);
        operator.submit(Action::CreateVolume(new_volume("b"))).await.unwrap();
    });
}

#[test]
fn no_op_is_not_persisted() {
    simulate(async |bench| {
        bench.create("a").await.unwrap();
        bench.node.take();
        let before = bench.control.state();
        // The disk would refuse it.
        bench.disk.set_fault(DISK_FULL);
        let same =
            Action::ResizeVolume { volume: volume_name("a"), size_bytes: 1 << 20, allow_shrink: false };
        let done = bench.control.submit(same).await.unwrap();
        assert!(done.events.is_empty());
        assert_eq!(done.state, before);
        assert_eq!(bench.node.take(), Vec::<&str>::new());
    });
}

#[test]
fn reservation_saves_bypass_the_data_plane() {
    simulate(async |bench| {
        let done = bench.create("a").await.unwrap();
        bench.node.take();
        let volume: VolumeId = *done.state.catalog().volumes().keys().next().unwrap();
        let save =
            |generation| Action::Report(NodeReport::SetReservation { volume, generation, blob: vec![9] });
        bench.control.submit(save(1)).await.unwrap();
        assert_eq!(bench.node.take(), Vec::<&str>::new());
        bench.disk.set_fault(DISK_FULL);
        assert_eq!(bench.control.submit(save(2)).await.unwrap_err().kind, ApiErrorKind::NoSpace);
        assert_eq!(bench.node.take(), Vec::<&str>::new());
        assert_eq!(
            bench.control.state().catalog().volumes()[&volume].reservation.as_ref().unwrap().generation,
            1
        );
    });
}

#[test]
fn last_save_wins_even_if_earlier_futures_are_dropped() {
    simulate(async |bench| {
        let done = bench.create("a").await.unwrap();
        let volume: VolumeId = *done.state.catalog().volumes().keys().next().unwrap();
        for blob in 1..=5 {
            let mut save = Box::pin(bench.control.save_reservation(volume, vec![blob]));
            // Enters the queue, and is dropped before it is done.
            assert!(poll_once(&mut save).await.is_none());
        }
        bench.control.save_reservation(volume, vec![6]).await.unwrap();
        let state = bench.control.state();
        let saved = state.catalog().volumes()[&volume].reservation.as_ref().unwrap();
        assert_eq!((saved.generation, saved.blob.as_slice()), (6, &[6][..]));
        let missing = VolumeId(Uuid::from_u128(77));
        assert_eq!(
            bench.control.save_reservation(missing, vec![]).await.unwrap_err().kind,
            ApiErrorKind::NotFound
        );
    });
}

#[test]
fn data_plane_can_wait_for_a_save() {
    simulate(async |bench| {
        let done = bench.create("a").await.unwrap();
        let volume: VolumeId = *done.state.catalog().volumes().keys().next().unwrap();
        *bench.node.saves.borrow_mut() = Some((bench.control.clone(), volume));
        bench.create("b").await.unwrap();
        let state = bench.control.state();
        assert_eq!(state.catalog().volumes().len(), 2);
        let saved = state.catalog().volumes()[&volume].reservation.as_ref().unwrap();
        assert_eq!((saved.generation, saved.blob.as_slice()), (2, &b"changed"[..]));
    });
}

#[test]
fn stop_drains_the_queue() {
    simulate(async |bench| {
        let create = |i| Box::pin(bench.control.submit(Action::CreateVolume(new_volume(&format!("v{i}")))));
        let mut submitted: Vec<_> = (0..20).map(create).collect();
        for action in &mut submitted {
            assert!(poll_once(action).await.is_none());
        }
        bench.stop.send(()).unwrap();
        bench.stopped.await.unwrap();
        for outcome in submitted {
            outcome.await.unwrap();
        }
        assert_eq!(bench.control.state().catalog().volumes().len(), 20);
        let late = bench.control.submit(Action::CreateVolume(new_volume("late"))).await;
        assert_eq!(late.unwrap_err().kind, ApiErrorKind::Unavailable);
    });
}

#[test]
fn report_of_a_hung_data_plane_times_out() {
    simulate(async |bench| {
        let state = bench.control.state();
        let live = bench.control.live(&state, Scope::All).await;
        assert_eq!(live, Live { connections: 1, time_ms: live.time_ms, ..Live::default() });
        bench.node.live_hangs.set(true);
        assert!(
            bench.control.live(&state, Scope::All).await.unknown[&state.local_node()]
                .contains("did not answer")
        );
        bench.create("a").await.unwrap();
    });
}

/// Returns a valid sequence of actions, each with its engine call and the call that undoes it.
fn engine_actions() -> Vec<(Action, &'static str, Option<&'static str>)> {
    let clone = NewClone {
        id: VolumeId(id_of("db/clone")),
        from: "db@a/db".parse().unwrap(),
        name: volume_name("db/clone"),
        is_base: false,
        read_only: false,
    };
    vec![
        (Action::AddDevice(new_device("/d1")), "add_device", Some("close_device")),
        (Action::CreateVolume(log_volume("db")), "create_volume", Some("delete_volume")),
        (
            Action::CreateSnapshot { snapshot: snapshot_name("db@a"), id: None },
            "create_snapshot",
            Some("delete_snapshot"),
        ),
        (
            Action::RestoreSnapshot { snapshot: snapshot_name("db@a"), volume: None, force: false },
            "restore_snapshot",
            None,
        ),
        (Action::CloneVolume(clone), "clone_volume", Some("delete_volume")),
    ]
}

#[test]
fn engine_work_precedes_the_commit_and_is_undone_if_it_fails() {
    simulate(async |bench| {
        for (action, done, undo) in engine_actions() {
            // The failure of a first volume deletes its group instead.
            if done == "create_volume" {
                bench.control.submit(Action::CreateVolume(log_volume("db/first"))).await.unwrap();
                bench.node.take();
            }
            let before = bench.control.state();
            bench.fill_disk_during(done);
            let error = bench.control.submit(action.clone()).await.unwrap_err();
            assert_eq!(error.kind, ApiErrorKind::NoSpace, "{error:?}");
            // Neither a restore nor the formatting of a disk can be undone.
            assert_eq!(error.is_refusal(), undo.is_some() && done != "add_device", "{error:?}");
            assert_eq!(error.impact.contains("later writes are lost"), undo.is_none(), "{error:?}");
            let mut calls = vec!["prepare", done];
            calls.extend(undo.into_iter().flat_map(|undo| [undo, "abandoned"]));
            assert_eq!(bench.node.take(), calls);
            bench.free_space().await;
            assert_eq!(bench.node.take(), Vec::from_iter(undo.is_none().then_some("changed")));

            bench.node.is_full.set(true);
            let error = bench.control.submit(action.clone()).await.unwrap_err();
            assert_eq!((error.request, error.cause.as_str()), (action.describe(), "the devices are full"));
            assert_eq!(bench.node.take(), ["prepare", done, "abandoned"]);
            // The restore that could not be undone has advanced the revision.
            let objects = |state: &State| {
                let groups = state
                    .catalog()
                    .groups()
                    .values()
                    .map(|it| ashlar_state::Group { revision: 0, ..it.clone() });
                (state.catalog().volumes().clone(), Vec::from_iter(groups), state.devices().all().clone())
            };
            assert_eq!(objects(&bench.control.state()), objects(&before));
            bench.node.is_full.set(false);

            bench.control.submit(action).await.unwrap();
            let mut calls = vec!["prepare", done, "changed"];
            // Only after the commit, because a restart would not find the data otherwise.
            calls.extend((done == "add_device").then_some("use_device"));
            assert_eq!(bench.node.take(), calls);
        }
        let state = bench.control.state();
        // Two numbers went to snapshots that were not committed.
        assert_eq!(state.catalog().groups()[&name("db")].snapshots.keys().copied().collect::<Vec<_>>(), [3]);
        assert_eq!(state.devices().all()[&id_of("/d1")].size_bytes, 1 << 40);
    });
}

/// Reopening a device closes groups, and opening them again needs a commit.
#[test]
fn no_device_is_undo_while_nothing_can_be_kept() {
    simulate(async |bench| {
        bench.control.submit(Action::AddDevice(new_device("/d1"))).await.unwrap();
        bench.node.take();
        let reopen = Action::ReopenDevice { device: id_of("/d1"), clear_failure: false };
        bench.disk.set_fault(DISK_FULL);
        for _ in 0..2 {
            assert_eq!(bench.control.submit(reopen.clone()).await.unwrap_err().kind, ApiErrorKind::NoSpace);
            assert_eq!(bench.node.take(), Vec::<&str>::new());
        }
        bench.disk.set_fault(None);
        bench.control.submit(reopen).await.unwrap();
        assert_eq!(bench.node.take(), ["prepare", "reopen_device", "changed"]);
    });
}

#[test]
fn engine_deletes_only_after_the_commit() {
    simulate(async |bench| {
        for (action, ..) in engine_actions() {
            bench.control.submit(action).await.unwrap();
        }
        let second = Action::AddDevice(new_device("/d2"));
        bench.control.submit(second).await.unwrap();
        bench.node.take();
        let policy = Action::SetGroupPolicy {
            group: name("db"),
            compression: Some(ashlar_state::Compression::Lz4),
            replicas: None,
            erasure_code: None,
            min_replicas: None,
            failure_domain: None,
        };
        let drained = Action::Report(NodeReport::FinishOperation { operation: 1, failure: None });
        for (action, calls) in [
            (policy, &["changed", "set_policy"][..]),
            (Action::DeleteVolume { volume: volume_name("db/clone") }, &["changed", "delete_volume"]),
            (Action::DeleteSnapshot { snapshot: snapshot_name("db@a") }, &["changed", "delete_snapshot"]),
            (Action::DeleteVolume { volume: volume_name("db") }, &["changed", "delete_replicas"]),
            (
                Action::DrainDevice { device: id_of("/d1") },
                &["prepare", "check_drain", "changed", "drain_device"],
            ),
            (drained, &["prepare", "changed", "close_device"]),
        ] {
            bench.disk.set_fault(DISK_FULL);
            bench.control.submit(action.clone()).await.unwrap_err();
            let before = bench.node.take();
            assert!(before.iter().all(|call| *call == "prepare"), "{before:?}");
            bench.disk.set_fault(None);
            bench.control.submit(action).await.unwrap();
            assert_eq!(bench.node.take(), calls);
        }
    });
}

#[test]
fn action_that_failed_on_a_full_disk_is_not_performed_after_a_restart() {
    simulate(async |bench| {
        bench.fill_disk_during("prepare");
        assert_eq!(bench.create("a").await.unwrap_err().kind, ApiErrorKind::NoSpace);
        assert_eq!(bench.control.state().intents().all().len(), 1);
        let bench = bench.restart().await;
        bench.free_space().await;
        assert!(bench.control.state().catalog().volumes().is_empty());
        assert_eq!(bench.node.take(), Vec::<&str>::new());
    });
}

#[test]
fn tombstones_survive_a_restart() {
    simulate(async move |bench| {
        bench.control.submit(Action::AddDevice(new_device("/d1"))).await.unwrap();
        bench.control.submit(Action::CreateVolume(log_volume("db"))).await.unwrap();
        bench.fill_disk_during("delete_replicas");
        bench.control.submit(Action::DeleteVolume { volume: volume_name("db") }).await.unwrap();
        let bench = bench.restart().await;
        bench.free_space().await;
        let is_cleared =
            || bench.control.state().tombstones().of(ashlar_state::NodeId::FIRST).next().is_none();
        wait_until(&bench.env, "the tombstone is cleared", is_cleared).await;
        assert_eq!(bench.node.take(), ["delete_replicas"]);
    });
}

#[test]
fn hot_removed_device_is_closed_even_if_the_store_is_full() {
    simulate(async |bench| {
        bench.control.submit(Action::AddDevice(new_device("/d1"))).await.unwrap();
        bench.node.take();
        bench.disk.set_fault(DISK_FULL);
        bench
            .control
            .submit(Action::Report(NodeReport::LoseDevice { device: id_of("/d1") }))
            .await
            .unwrap_err();
        assert_eq!(bench.node.take(), ["prepare", "lose_device"]);
    });
}
