//! Owners that keep their connections alive, but answer late or never.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Buf, Clock, Env, Volume, VolumeError};
use ashlar_forwarding::{Limits, Route, Way};
use ashlar_sim::conformance::{join_all, sleep};
use ashlar_sim::{Control, Profile, Sim, SimEnv};
use futures_lite::future::zip;

use crate::cluster::{NODES, Node, block, data, info, issuer, ms, start_with, write};

const NEVER: Duration = Duration::from_secs(36_000);

/// A volume whose reads and writes of block 0 take `delay`.
#[derive(Clone)]
struct Slow {
    env: SimEnv,
    delay: Duration,
    writes: Rc<Cell<u32>>,
    /// `writes` at the start of the latest read.
    writes_read: Rc<Cell<u32>>,
}

impl Slow {
    fn new(env: &SimEnv, delay: Duration) -> Self {
        Self { env: env.clone(), delay, writes: Rc::default(), writes_read: Rc::default() }
    }
}

impl Volume for Slow {
    fn info(&self) -> VolumeInfo {
        info()
    }

    fn execute(
        &self,
        _: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        let this = self.clone();
        async move {
            let (Operation::Read { range } | Operation::Write { range, .. }) = operation else {
                return Ok(Outcome::Done);
            };
            if !operation.is_write() {
                this.writes_read.set(this.writes.get());
            }
            if range == block(0) {
                sleep(&this.env, this.delay).await;
            }
            this.writes.update(|writes| writes + u32::from(operation.is_write()));
            Ok(if operation.is_write() { Outcome::Done } else { Outcome::Data(Buf::zeroes(512)) })
        }
    }
}

fn run(limits: Limits, test: impl AsyncFnOnce(Control, SimEnv, [Node<Slow>; NODES]) + 'static) {
    let sim = Sim::new(1, Profile::fault_free());
    let control = sim.control();
    sim.goal_on(sim.node("test", 1), 0, move |env| test(control.clone(), env, start_with(&control, limits)));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

fn read(lba: u64) -> Operation {
    Operation::Read { range: block(lba) }
}

/// Executes `operation` in `session`. Returns its error, and its duration in whole seconds.
async fn timed(node: &Node<Slow>, session: u64, operation: Operation) -> (Option<VolumeError>, u64) {
    let start = node.env.now();
    let result = node.forwarded.execute(issuer(1, session), operation).await;
    (result.err(), node.env.now().since(start).as_secs())
}

#[test]
fn operations_end_although_the_owner_never_answers() {
    run(Limits::default(), async |_, _, [owner, gateway, _]| {
        let local = owner.owner.serve(Slow::new(&owner.env, NEVER), 2);
        owner.forwarded.set_route(Route { epoch: 2, way: Way::Local(local) });
        gateway.route(0, 2);
        for node in [&gateway, &owner] {
            let (read, written) = zip(timed(node, 1, read(0)), timed(node, 2, write(0, data(1, 0)))).await;
            assert_eq!([read, written], [60, 70].map(|seconds| (Some(VolumeError::NotServed), seconds)));
            assert_eq!(node.sessions.disconnected.take(), [2].into(), "the write may still take effect");
        }
    });
}

#[test]
fn an_overdue_write_fails_only_once_it_can_no_longer_take_effect() {
    run(Limits::default(), async |_, _, [owner, gateway, _]| {
        let volume = Slow::new(&owner.env, ms(65_000));
        owner.owner.serve(volume.clone(), 1);
        assert_eq!(timed(&gateway, 1, write(0, data(1, 0))).await, (Some(VolumeError::NotServed), 65));
        assert_eq!(volume.writes.get(), 1);
        assert!(gateway.sessions.disconnected.borrow().is_empty());
    });
}

#[test]
fn a_read_waits_for_the_write_that_an_isolated_owner_has_given_up() {
    run(Limits::default(), async |_, env, [owner, ..]| {
        let volume = Slow::new(&owner.env, ms(5_000));
        let local = owner.owner.serve(volume.clone(), 2);
        owner.forwarded.set_route(Route { epoch: 2, way: Way::Local(local) });
        let isolate = async {
            sleep(&env, ms(500)).await;
            owner.forwarded.set_isolated(true);
        };
        let (written, ()) = zip(timed(&owner, 1, write(0, data(1, 0))), isolate).await;
        assert_eq!(written, (Some(VolumeError::NotServed), 0));
        owner.forwarded.set_isolated(false);
        assert_eq!(timed(&owner, 2, read(1)).await, (None, 0));
        assert_eq!(timed(&owner, 2, read(0)).await.0, None);
        assert_eq!(volume.writes_read.get(), 1, "the write took effect after the next session had read");
    });
}

#[test]
fn an_abort_frees_the_buffers_and_the_windows_although_the_owner_never_answers() {
    let limits = Limits { connection_bytes: 8 << 10, volume_bytes: 32 << 10, ..Limits::default() };
    run(limits, async |_, env, [owner, gateway, _]| {
        owner.owner.serve(Slow::new(&owner.env, NEVER), 1);
        let pool = gateway.env.buffers();
        let free = pool.free_count();
        let writes = (0..4).map(|_| write(0, pool.try_zeroed(512).unwrap().freeze()));
        let operations = writes.chain((0..4).map(|_| read(0)));
        let abort = async {
            sleep(&env, ms(500)).await;
            assert!(pool.free_count() < free - 4);
            gateway.forwarded.abort_queued(issuer(1, 1));
            sleep(&env, ms(3000)).await;
            assert_eq!(pool.free_count(), free);
        };
        let (ends, ()) = zip(join_all(operations.map(|it| timed(&gateway, 1, it))), abort).await;
        assert!(ends.iter().all(|(error, seconds)| error.is_some() && *seconds <= 13), "{ends:?}");
        assert_eq!(timed(&gateway, 2, read(1)).await, (None, 0));
    });
}

#[test]
fn a_busy_owner_fails_no_operation() {
    run(Limits { owner_bytes: 1, ..Limits::default() }, async |_, _, [owner, gateway, _]| {
        owner.owner.serve(Slow::new(&owner.env, ms(15_000)), 1);
        let (first, second) = zip(timed(&gateway, 1, read(0)), timed(&gateway, 1, read(0))).await;
        assert_eq!([first, second], [(None, 15), (None, 30)]);
    });
}

#[test]
fn a_stalled_volume_does_not_shut_out_the_others() {
    run(Limits { owner_bytes: 1, ..Limits::default() }, async |_, env, [owner, gateway, _]| {
        owner.owner.serve(Slow::new(&owner.env, NEVER), 1);
        let other = async {
            sleep(&env, ms(500)).await;
            // It takes the place of the first, whose read still counts against the owner's limit.
            owner.owner.serve(Slow::new(&owner.env, Duration::ZERO), 1);
            assert_eq!(timed(&gateway, 2, read(1)).await, (None, 0));
        };
        zip(timed(&gateway, 1, read(0)), other).await;
    });
}

#[test]
fn a_pause_of_the_gateway_does_not_count_against_an_operation() {
    run(Limits::default(), async |control, env, [owner, ..]| {
        let local = owner.owner.serve(Slow::new(&owner.env, ms(110_000)), 2);
        owner.forwarded.set_route(Route { epoch: 2, way: Way::Local(local) });
        let pause = async {
            sleep(&env, ms(500)).await;
            control.pause(owner.env.node(), ms(100_000));
        };
        assert_eq!(zip(timed(&owner, 1, read(0)), pause).await.0, (None, 110));
    });
}
