//! Runs a fixed script with a crash or an I/O error injected at each disk operation. Acknowledged operations
//! must survive, unacknowledged ones must be atomic, and nothing may be written after a failure.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_engine::chunks::{Chunks, StoreError};
use ashlar_engine::store::ChunkStore;
use ashlar_env::Clock;
use ashlar_sim::{Crash, DiskGeometry, DiskId, NodeId, Profile, Sim, SimEnv};

use super::model::{Model, id};
use super::recorder::Recorder;
use super::saved_table::open_checked;
use super::{geometry, options};
use crate::harness::faulty_disk::{FaultSchedule, InjectedFault, TestDisk};

impl Recorder {
    /// Exercises each operation, with slot reuse and concurrent appends, and closes the store. `base` is the first segment number.
    async fn script(&self, base: u64) -> Result<(), StoreError> {
        let epoch = base;
        self.fence(1, epoch).await?;
        self.clear(epoch).await?;
        let first = self.create(id(1, base), epoch).await?;
        let end = self.append(&first, 0, &[1, 3, 2]).await?;
        let second = self.create(id(1, base + 1), epoch).await?;
        self.append(&first, end, &[1]).await?;
        self.seal(&first, end + 512).await?;
        self.append(&second, 0, &[8, 8]).await?;
        self.delete(id(1, base), epoch).await?;
        let other = self.create(id(2, base), epoch - 1).await?;
        let end = self.append(&other, 0, &[2, 2]).await?;
        self.fence(2, epoch).await?;
        self.fence(1, epoch + 1).await?;
        let third = self.create(id(1, base + 2), epoch + 1).await?;
        self.append(&third, 0, &[4]).await?;
        self.seal(&third, 1024).await?;
        self.append(&other, end, &[1, 1, 1]).await.or_else(|error| match error {
            StoreError::Fenced { .. } => Ok(0),
            other => Err(other),
        })?;
        self.delete(id(1, base + 2), epoch + 1).await?;
        self.delete(id(1, base + 1), epoch + 1).await?;
        let last = self.create(id(1, base + 3), epoch + 2).await?;
        self.append(&last, 0, &[5]).await?;
        self.seal(&last, 512).await?;
        self.store.close().await
    }
}

/// One run: the script up to the injected fault, if any, and then again after a restart.
struct Run {
    sim: Sim,
    node: NodeId,
    disk: DiskId,
    count: Rc<FaultSchedule>,
    model: Rc<RefCell<Model>>,
}

impl Run {
    fn new(seed: u64, geometry: DiskGeometry) -> Self {
        let sim = Sim::new(seed, Profile::fault_free());
        let node = sim.node("node", 1);
        let disk = sim.disk("disk", geometry);
        let run = Self { sim, node, disk, count: Rc::default(), model: Rc::default() };
        let chaos = run.sim.node("maker", 1);
        run.sim.goal_on(chaos, 0, |env| async move {
            let store = ChunkStore::format(env.clone(), TestDisk::open(&env, disk), options()).await.unwrap();
            store.close().await.unwrap();
        });
        run.go();
        run
    }

    fn go(&self) {
        self.sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    }

    fn faulty(&self, env: &SimEnv, injected: Option<(u64, InjectedFault)>) -> TestDisk {
        self.count.arm(injected);
        TestDisk::open(env, self.disk).scheduled(&self.count)
    }

    /// Starts the script on the node. The returned cell receives its result.
    fn start(
        &self,
        base: u64,
        injected: Option<(u64, InjectedFault)>,
    ) -> Rc<RefCell<Option<Result<(), StoreError>>>> {
        let ended = Rc::new(RefCell::new(None));
        let env = self.sim.env(self.node, 0);
        let (faulty, model, result) =
            (self.faulty(&env, injected), Rc::clone(&self.model), Rc::clone(&ended));
        self.sim.spawn_on(self.node, 0, |_| async move {
            let store = open_checked(&env, &faulty).await;
            let recorder = Recorder { env, store, model };
            let outcome = recorder.script(base).await;
            assert_eq!(recorder.store.info().failed, outcome.is_err());
            *result.borrow_mut() = Some(outcome);
        });
        ended
    }

    /// Advances the simulation until it is idle.
    fn settle(&self) {
        self.sim.goal_on(self.sim.node("time", 1), 0, |env| async move {
            env.sleep_until(env.now().plus(Duration::from_secs(5))).await;
        });
        self.go();
    }

    /// Reopens the store after a crash and compares it with the model.
    fn check(&self, what: &str) {
        if self.sim.is_up(self.node) {
            self.sim.crash(self.node, Crash::Power);
        }
        self.sim.restart(self.node);
        let model = Rc::clone(&self.model);
        let env = self.sim.env(self.node, 0);
        let faulty = self.faulty(&env, None);
        let (control, what) = (self.sim.control(), what.to_owned());
        self.sim.goal_on(self.node, 0, |_| async move {
            let store = open_checked(&env, &faulty).await;
            let mut taken = model.take();
            let checked = taken.check(&env, &store).await;
            model.replace(taken);
            if let Err(mismatch) = checked {
                control.fail("store", format!("{what}: {mismatch}"));
            }
        });
        self.go();
        self.count.has_failed.set(false);
    }
}

fn shapes() -> [DiskGeometry; 3] {
    let geometry = geometry();
    [
        geometry,
        DiskGeometry { volatile_cache: false, discard_granularity_bytes: 0, ..geometry },
        DiskGeometry { discard_zeroes: false, ..geometry },
    ]
}

/// Returns the number of mutating disk operations that the script issues.
fn operations(geometry: DiskGeometry) -> u64 {
    let run = Run::new(1, geometry);
    let ended = run.start(10, None);
    run.settle();
    assert_eq!(*ended.borrow(), Some(Ok(())));
    let count = run.count.issued.get();
    run.check("no fault");
    count
}

#[test]
fn a_crash_at_any_operation_loses_nothing_that_was_acknowledged() {
    let mut checked = 0;
    for (shape, geometry) in shapes().into_iter().enumerate() {
        let count = operations(geometry);
        assert!(count > 40, "{count}");
        for at in 1..=count {
            for how in [Crash::Power, Crash::Process] {
                let what = format!("shape {shape}, {how:?} at operation {at}");
                let run = Run::new(at, geometry);
                let ended = run.start(10, Some((at, InjectedFault::Crash(how))));
                run.settle();
                if !run.sim.is_up(run.node) {
                    assert_eq!(*ended.borrow(), None, "{what}");
                }
                run.check(&what);
                let again = run.start(20, None);
                run.settle();
                assert_eq!(*again.borrow(), Some(Ok(())), "{what}: after the restart");
                run.check(&what);
                checked += run.model.borrow().checked;
            }
        }
    }
    assert!(checked > 2000, "only {checked} acknowledgements were checked");
}

#[test]
fn a_failure_at_any_operation_latches_the_store_and_loses_nothing() {
    let geometry = geometry();
    for at in 1..=operations(geometry) {
        for done in [false, true] {
            let what = format!("operation {at} fails, done: {done}");
            let run = Run::new(at, geometry);
            let ended = run.start(10, Some((at, InjectedFault::Fail { done })));
            run.settle();
            let outcome = ended.borrow().clone();
            assert!(matches!(outcome, Some(Err(StoreError::Disk(_)))), "{what}: {outcome:?}");
            assert_eq!(run.count.after.get(), 0, "{what}: something was written afterwards");
            run.check(&what);
        }
    }
}
