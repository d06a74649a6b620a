//! The gate and the lease guard: which operations start, which results are released, and what that costs
//! a node without peers.

use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use crate::common::{issuer, range, settings};
use ashlar_env::disk::Durability;
use ashlar_env::reservation::ReservationAction;
use ashlar_env::units::BlockSize;
use ashlar_env::volume::{Issuer, Operation, Outcome};
use ashlar_env::{Buf, Clock, Instant, Spawn, Volume, VolumeError};
use ashlar_sim::conformance::sleep;
use ashlar_sim::script::NoAllocDisk;
use ashlar_sim::{Control, Profile, Sim, SimEnv};
use ashlar_volume::{
    BlockVolume, BoxedOperation, Gate, Lease, LeaseGuard, LeasePublisher, NoStore, Reservations, Start,
};

/// A volume behind both guards, as its owner uses them.
#[derive(Clone)]
struct Guarded {
    gate: Gate<SimEnv>,
    lease: LeaseGuard<SimEnv>,
    storage: BlockVolume<SimEnv, NoAllocDisk>,
}

impl Guarded {
    fn execute(&self, issuer: Issuer, operation: Operation) -> BoxedOperation {
        let Self { gate, lease, storage } = self.clone();
        let start = move |operation| lease.check_after(storage.start(issuer, operation));
        match gate.try_enter(&operation) {
            Some(entry) => Box::pin(entry.attach(start(operation))),
            None => gate.enter_later(operation, start),
        }
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        self.gate.try_read(|| self.lease.check_now(self.storage.try_execute(issuer, operation)))
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn volume(env: &SimEnv, lease: Lease, yields: bool) -> Guarded {
    let settings = settings(BlockSize::B512, Reservations::default());
    let storage =
        BlockVolume::new(env.clone(), NoAllocDisk::new(1 << 16, yields), settings, NoStore).unwrap();
    Guarded { gate: Gate::new(env.clone()), lease: LeaseGuard::new(env.clone(), lease), storage }
}

fn read() -> Operation {
    Operation::Read { range: range(0, 1) }
}

fn run(test: impl AsyncFnOnce(Control, SimEnv, LeasePublisher) + 'static) {
    let sim = Sim::new(1, Profile::fault_free());
    let control = sim.control();
    sim.goal_on(sim.node("node", 1), 0, move |env| test(control, env, LeasePublisher::default()));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

#[test]
fn every_kind_of_result_needs_a_valid_lease() {
    run(async |_, env, publisher| {
        let volume = volume(&env, publisher.lease(), false);
        let cases = [
            (read(), None),
            (Operation::Allocation { range: range(0, 8) }, None),
            (Operation::Reserve(ReservationAction::Report), None),
            (Operation::Read { range: range(1 << 20, 1) }, Some(VolumeError::OutOfRange)),
            (
                Operation::Compare { range: range(0, 1), expected: Buf::from_static(&[1; 512]) },
                Some(VolumeError::Miscompare { at_bytes: 0 }),
            ),
        ];
        assert!(volume.try_execute(issuer(1), &read()).is_none(), "no lease has been granted");
        for (operation, error) in cases {
            publisher.publish(env.now().plus(SECOND));
            assert_eq!(volume.execute(issuer(1), operation.clone()).await.err(), error);
            assert!(volume.try_execute(issuer(1), &read()).is_some());
            sleep(&env, SECOND).await;
            assert_eq!(volume.execute(issuer(1), operation).await.err(), Some(VolumeError::NotServed));
            assert!(volume.try_execute(issuer(1), &read()).is_none());
        }
    });
}

#[test]
fn a_closed_gate_starts_nothing_and_drains_what_has_started() {
    run(async |_, env, _| {
        let volume = volume(&env, Lease::unlimited(), true);
        let unmap = Operation::Unmap { ranges: [range(0, 1)].into() };
        volume.gate.admit_writes(false);
        assert_eq!(volume.execute(issuer(1), unmap).await.err(), Some(VolumeError::NotServed));
        let mut running = pin!(volume.execute(issuer(1), read()));
        assert!(running.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        volume.gate.close();
        assert_eq!(volume.execute(issuer(1), read()).await.err(), Some(VolumeError::NotServed));
        assert!(pin!(volume.gate.drained()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(running.await.is_ok());
        volume.gate.drained().await;
    });
}

#[test]
fn a_gate_drains_a_write_whose_future_was_dropped() {
    run(async |_, env, _| {
        let context = &mut Context::from_waker(Waker::noop());
        let volume = volume(&env, Lease::unlimited(), true);
        let write =
            Operation::Write { range: range(0, 1), data: Buf::zeroes(512), durability: Durability::Fua };
        drop(volume.execute(issuer(1), write.clone()));
        assert!(pin!(volume.execute(issuer(1), read())).poll(context).is_pending());
        assert!(pin!(volume.gate.drained()).poll(context).is_ready(), "neither can have an effect");
        assert!(pin!(volume.execute(issuer(1), write)).poll(context).is_pending());
        assert!(pin!(volume.gate.drained()).poll(context).is_pending());
        volume.gate.drained().await;
    });
}

#[test]
fn only_an_open_gate_reads_synchronously() {
    run(async |_, env, _| {
        let volume = volume(&env, Lease::unlimited(), false);
        assert!(volume.try_execute(issuer(1), &read()).is_some());
        volume.gate.hold_until_drained();
        assert!(volume.try_execute(issuer(1), &read()).is_none());
        assert!(volume.execute(issuer(1), read()).await.is_ok());
        assert!(volume.try_execute(issuer(1), &read()).is_some());
        volume.gate.close();
        assert!(volume.try_execute(issuer(1), &read()).is_none());
    });
}

#[test]
fn a_held_gate_waits_for_the_operations_of_its_predecessor() {
    run(async |_, env, _| {
        let context = &mut Context::from_waker(Waker::noop());
        let successor = |previous: &Guarded| {
            let gate = previous.gate.replace(env.clone());
            gate.hold_until_drained();
            Guarded { gate, ..volume(&env, Lease::unlimited(), false) }
        };
        let first = volume(&env, Lease::unlimited(), true);
        let mut running = pin!(first.execute(issuer(1), read()));
        assert!(running.as_mut().poll(context).is_pending());
        let second = successor(&first);
        let mut refused = pin!(second.execute(issuer(2), read()));
        assert!(refused.as_mut().poll(context).is_pending());
        let third = successor(&second);
        assert_eq!(refused.await.err(), Some(VolumeError::NotServed));
        let mut held = pin!(third.execute(issuer(3), read()));
        assert!(held.as_mut().poll(context).is_pending());
        assert!(running.await.is_ok() && held.await.is_ok());
    });
}

#[test]
fn the_lease_is_checked_after_the_operation() {
    run(async |control, env, publisher| {
        publisher.publish(env.now().plus(SECOND));
        let volume = volume(&env, publisher.lease(), true);
        let mut running = pin!(volume.execute(issuer(1), read()));
        assert!(running.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        control.jump_clock(env.node(), SECOND);
        assert_eq!(running.await.err(), Some(VolumeError::NotServed));
    });
}

#[test]
fn a_result_waits_for_a_renewal_but_not_after_the_incarnation() {
    run(async |_, env, publisher| {
        let (volume, clock) = (volume(&env, publisher.lease(), false), env.clone());
        env.spawn(async move {
            sleep(&clock, SECOND / 5).await;
            publisher.publish(clock.now().plus(10 * SECOND));
            sleep(&clock, SECOND / 5).await;
        });
        assert!(volume.execute(issuer(1), read()).await.is_ok());
        sleep(&env, SECOND).await;
        let start = env.now();
        assert_eq!(volume.execute(issuer(1), read()).await.err(), Some(VolumeError::NotServed));
        assert!(env.now().since(start) < SECOND / 100);
    });
}

/// The documented limit of leases.
#[test]
fn a_frozen_clock_prolongs_the_lease() {
    run(async |control, env, publisher| {
        let start = env.true_time();
        publisher.publish(env.now().plus(SECOND));
        control.freeze_clock(env.node(), 3 * SECOND);
        control.freeze_clock(env.node(), SECOND);
        sleep(&env, SECOND / 2).await;
        assert!((3490..3510).contains(&env.true_time().since(start).as_millis()));
        assert!(publisher.lease().is_valid(&env));
        control.freeze_clock(env.node(), SECOND);
        sleep(&env, SECOND / 2).await;
        assert!((4990..5010).contains(&env.true_time().since(start).as_millis()));
        assert!(!publisher.lease().is_valid(&env));
    });
}

#[test]
fn a_node_without_peers_pays_nothing() {
    run(async |control, env, publisher| {
        publisher.publish(Instant::FAR_FUTURE);
        let volume = volume(&env, publisher.lease(), false);
        let bare = volume.storage.start(issuer(1), read());
        let bytes_max = size_of_val(&bare) + size_of::<usize>();
        let guarded = volume.lease.check_after(bare);
        assert!(size_of_val(&guarded) <= bytes_max, "the guard adds at most the tag of an enum");
        // No comparison with this clock reading could succeed.
        control.jump_clock(env.node(), Duration::from_nanos(u64::MAX));
        assert!(volume.try_execute(issuer(1), &read()).is_some());
        assert!(guarded.await.is_ok());
    });
}
