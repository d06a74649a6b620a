//! The route of a node that has never had a peer.

use std::cell::Cell;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Volume, VolumeError};
use ashlar_forwarding::{Forwarded, LateWriteFilter, Limits, Route, Way, WriteHistory};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;
use ashlar_volume::{Gate, Lease, LeaseGuard, Null, OperationFuture, Start, future_enum};
use futures_lite::future::zip;

use crate::cluster::{BOOT, Node, WHOLE, block, data, info, issuer, ms, write};
use crate::scenarios::{run, swap};

/// A volume that answers at once, and counts the operations that reach it.
#[derive(Clone, Default)]
struct Counted {
    operations: Rc<Cell<u32>>,
    /// The number of further operations that fail as if the lane had been closed.
    failures: Rc<Cell<u32>>,
}

impl Counted {
    fn start(&self) -> impl OperationFuture + use<> {
        self.operations.update(|count| count + 1);
        let fails = self.failures.replace(self.failures.get().saturating_sub(1)) > 0;
        std::future::ready(if fails { Err(VolumeError::NotServed) } else { Ok(Outcome::Done) })
    }
}

/// A volume behind the steps that an owner without peers takes.
#[derive(Clone)]
struct Guarded {
    filter: Rc<LateWriteFilter<SimEnv>>,
    gate: Gate<SimEnv>,
    lease: LeaseGuard<SimEnv>,
    volume: Counted,
}

impl Start for Guarded {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<> {
        future_enum!(Started { Admitted, Delayed });
        let Self { filter, gate, lease, volume } = self.clone();
        assert!(filter.screen(issuer, &operation).is_none(), "the host has only one session");
        let start = move |_: Operation| lease.check_after(volume.start());
        match gate.try_enter(&operation) {
            Some(entry) => Started::Admitted(entry.attach(start(operation))),
            None => Started::Delayed(gate.enter_later(operation, start)),
        }
    }
}

impl Volume for Guarded {
    fn info(&self) -> VolumeInfo {
        info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, _: Issuer, _: &Operation) -> Option<Outcome> {
        self.gate.try_read(|| self.lease.check_now(Some(Outcome::Done)))
    }
}

type Handle = Forwarded<SimEnv, Guarded>;

/// Routes `handle` through a new filter and a new gate to `volume`.
fn open(node: &Node<Null>, handle: &Handle, volume: &Counted, epoch: u64) -> Gate<SimEnv> {
    let env = &node.env;
    let gate = Gate::new(env.clone());
    gate.refuse_as_aborted();
    let guarded = Guarded {
        filter: Rc::new(LateWriteFilter::new(env.clone(), node.sessions.clone(), WriteHistory::default())),
        gate: gate.clone(),
        lease: LeaseGuard::new(env.clone(), Lease::unlimited()),
        volume: volume.clone(),
    };
    handle.set_route(Route { epoch, way: Way::Sole(guarded) });
    gate
}

fn serve(node: &Node<Null>) -> (Handle, Counted, Gate<SimEnv>) {
    let handle =
        Forwarded::new(node.env.clone(), BOOT, node.sessions.clone(), WHOLE, info(), Limits::default());
    let volume = Counted::default();
    let gate = open(node, &handle, &volume, 1);
    (handle, volume, gate)
}

#[test]
fn an_operation_needs_no_allocation_and_no_confirmation() {
    run(async |_, _, [node, ..]| {
        let (handle, ..) = serve(&node);
        let operations = [Operation::Read { range: block(0) }, write(0, data(1, 0)), Operation::Flush];
        let issuer = issuer(1, 1);
        let load = || {
            for operation in &operations {
                let future = pin!(handle.execute(issuer, operation.clone()));
                assert!(matches!(future.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(_))));
            }
        };
        load();
        assert_eq!(allocation_counter::measure(load).count_total, 0);
        assert!(handle.try_execute(issuer, &operations[0]).is_some());
        assert_eq!(node.sessions.confirmations.get(), 0);
    });
}

#[test]
fn operations_wait_while_the_volume_is_reopened() {
    run(async |_, env, [node, ..]| {
        let (handle, volume, gate) = serve(&node);
        gate.close();
        let reopen = async {
            sleep(&env, ms(3000)).await;
            open(&node, &handle, &volume, 2);
        };
        let (swapped, ()) = zip(handle.execute(issuer(1, 1), swap(0, 0, 1)), reopen).await;
        assert_eq!((swapped.err(), volume.operations.take()), (None, 1));

        volume.failures.set(1);
        assert!(handle.execute(issuer(1, 1), write(0, data(1, 0))).await.is_ok());
        assert_eq!(volume.operations.take(), 2);
        volume.failures.set(1);
        assert!(handle.execute(issuer(1, 1), Operation::Read { range: block(0) }).await.is_ok());
        assert_eq!(volume.operations.take(), 2);
        volume.failures.set(1);
        let swapped = handle.execute(issuer(1, 1), swap(0, 0, 1)).await;
        assert_eq!((swapped.err(), volume.operations.take()), (Some(VolumeError::NotServed), 1));

        // An offline volume must not end a session, which may have other volumes.
        volume.failures.set(u32::MAX);
        let written = handle.execute(issuer(1, 1), write(0, data(1, 0))).await;
        assert_eq!(written.err(), Some(VolumeError::NotServed));
        assert!(node.sessions.disconnected.borrow().is_empty() && node.sessions.confirmations.get() == 0);
    });
}

#[test]
fn a_waiting_write_does_not_start_while_its_host_is_silent() {
    run(async |_, env, [node, ..]| {
        let (handle, volume, gate) = serve(&node);
        gate.close();
        let reopen = async {
            node.sessions.write_policy.set(WritePolicy::Pause);
            open(&node, &handle, &volume, 2);
            sleep(&env, ms(15_000)).await;
            assert_eq!(volume.operations.get(), 0);
            node.sessions.write_policy.set(WritePolicy::Run);
        };
        assert!(zip(handle.execute(issuer(1, 1), write(0, data(1, 0))), reopen).await.0.is_ok());
    });
}

#[test]
fn an_aborted_write_is_not_repeated() {
    run(async |_, _, [node, ..]| {
        let (handle, volume, _) = serve(&node);
        volume.failures.set(1);
        let writing = handle.execute(issuer(1, 1), write(0, data(1, 0)));
        handle.abort_queued(issuer(1, 1));
        assert_eq!((writing.await.err(), volume.operations.get()), (Some(VolumeError::NotServed), 1));
    });
}
