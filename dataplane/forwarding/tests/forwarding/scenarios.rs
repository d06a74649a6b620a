//! Scripted cases, with a real volume on the owner.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::Future;
use std::rc::Rc;

use ashlar_env::disk::Durability;
use ashlar_env::join::join;
use ashlar_env::memcpy::{CopyPath, thread_copied_bytes};
use ashlar_env::reservation::{NexusAction, NoticeKind, ReservationAction, ReservationType};
use ashlar_env::sync::WaitList;
use ashlar_env::units::{BlockRange, BlockSize, Lba};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Buf, Clock, Volume, VolumeError};
use ashlar_forwarding::{Gateways, Route, Way};
use ashlar_peer::{Client, NodeId};
use ashlar_sim::conformance::sleep;
use ashlar_sim::script::NoAllocDisk;
use ashlar_sim::{Control, Crash, Profile, Sim, SimEnv};
use ashlar_volume::{BlockVolume, NoStore, Reservations, Settings, scratch_pool};
use futures_lite::future::zip;

use crate::cluster::{NODES, Node, VOLUME, WHOLE, block, data, info, issuer, ms, number, start, write};

pub type Real = BlockVolume<SimEnv, NoAllocDisk>;

pub fn real(env: &SimEnv) -> Real {
    let (block_size, reservations) = (BlockSize::B512, Reservations::default().into());
    let settings =
        Settings { id: VOLUME, block_size, read_only: false, reservations, scratch: scratch_pool() };
    BlockVolume::new(env.clone(), NoAllocDisk::new(info().blocks * 512, true), settings, NoStore).unwrap()
}

pub fn run<V: Volume>(test: impl AsyncFnOnce(Control, SimEnv, [Node<V>; NODES]) + 'static) {
    let sim = Sim::new(1, Profile::fault_free());
    let control = sim.control();
    sim.goal_on(sim.node("test", 1), 0, move |env| test(control.clone(), env, start(&control)));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
}

pub async fn read(volume: &impl Volume, lba: u64) -> u64 {
    match volume.execute(issuer(9, 9), Operation::Read { range: block(lba) }).await {
        Ok(Outcome::Data(data)) => number(&data, 0),
        other => panic!("{other:?}"),
    }
}

pub fn swap(lba: u64, from: u64, to: u64) -> Operation {
    let (expected, data) = (data(from, 0), data(to, 0));
    Operation::CompareAndWrite { range: block(lba), expected, data, durability: Durability::Fua }
}

#[test]
fn every_operation_has_the_result_that_it_has_locally() {
    run(async |_, env, [owner, gateway, _]| {
        owner.owner.serve(real(&owner.env), 1);
        let (reference, durability) = (real(&env), Durability::Cached);
        let large = BlockRange::new(Lba(1024), 1536).unwrap();
        let (expected, ones) = (Buf::zeroes(768 << 10), Buf::from_heap(vec![1; 768 << 10].into()));
        let operations = [
            write(0, data(1, 0)),
            swap(0, 1, 2),
            swap(0, 1, 3),
            Operation::CompareAndWrite { range: large, expected, data: ones, durability },
            Operation::Read { range: large },
            Operation::Compare { range: block(1024), expected: data(1, 0) },
            Operation::Copy { sources: [block(0); 9].into(), to: Lba(1), durability },
            Operation::CopyFrom { volume: VOLUME, source: block(0), to: Lba(20) },
            Operation::WriteZeroes { range: block(2), free: true, durability },
            Operation::Unmap { ranges: [block(3), block(5)].into() },
            Operation::Read { range: BlockRange::new(Lba(0), 32).unwrap() },
            Operation::Read { range: block(4096) },
            Operation::Verify { range: large },
            Operation::Allocation { range: large },
            Operation::Usage,
            Operation::Flush,
            Operation::Barrier,
            Operation::CheckAccess(ashlar_env::reservation::Access::Write),
            Operation::Reserve(ReservationAction::Register { key: 7, persist: None }),
            Operation::Reserve(ReservationAction::Report),
        ];
        for operation in operations {
            let forwarded = gateway.forwarded.execute(issuer(1, 1), operation.clone()).await;
            match (forwarded, reference.execute(issuer(1, 1), operation.clone()).await) {
                (Ok(Outcome::Data(got)), Ok(Outcome::Data(due))) => {
                    assert!(got[..] == due[..], "{operation:?}")
                }
                (got, due) => assert_eq!(format!("{got:?}"), format!("{due:?}"), "{operation:?}"),
            }
        }
        assert_eq!(gateway.sessions.confirmations.get(), 1, "a host with one path is asked once");
    });
}

#[test]
fn large_reads_and_writes_are_forwarded_almost_without_copies() {
    const COUNT: u64 = 32;
    run(async |_, _, [owner, gateway, _]| {
        owner.owner.serve(real(&owner.env), 1);
        let copied = || CopyPath::ALL.map(thread_copied_bytes).iter().sum::<u64>();
        let (range, data) = (BlockRange::new(Lba(0), 256).unwrap(), Buf::zeroes(128 << 10));
        let write = Operation::Write { range, data, durability: Durability::Fua };
        for operation in [write, Operation::Read { range }] {
            for depth in [1, COUNT] {
                let before = copied();
                for _ in 0..COUNT / depth {
                    let all = (0..depth).map(|_| async {
                        gateway.forwarded.execute(issuer(1, 1), operation.clone()).await.map(drop)
                    });
                    assert!(join(all).await.iter().all(Result::is_ok));
                }
                let bytes = (copied() - before) / COUNT;
                assert!(bytes <= 2048, "{bytes} bytes for {operation:?} at depth {depth}");
            }
        }
    });
}

#[test]
fn a_host_with_one_path_survives_the_death_of_the_owner() {
    run(async |control, env, [owner, gateway, heir]| {
        owner.owner.serve(real(&owner.env), 1);
        let volume = &gateway.forwarded;
        volume.execute(issuer(1, 1), write(0, data(1, 0))).await.unwrap();
        control.crash(owner.env.node(), Crash::Power);
        let updates = zip(
            volume.execute(issuer(1, 1), write(0, data(2, 0))),
            volume.execute(issuer(1, 1), swap(1, 0, 3)),
        );
        let takeover = async {
            sleep(&env, ms(1000)).await;
            gateway.route(2, 2);
            sleep(&env, ms(500)).await;
            heir.owner.serve(real(&heir.env), 2);
        };
        let (((written, swapped), _), ()) = zip(zip(updates, read(volume, 2)), takeover).await;
        assert!(written.is_ok());
        assert_eq!(swapped.err(), Some(VolumeError::NotServed));
        assert_eq!((read(volume, 0).await, read(volume, 1).await), (2, 0));
        assert!(gateway.sessions.disconnected.borrow().is_empty());
    });
}

#[test]
fn a_delayed_read_returns_nothing_that_was_written_after_the_detach() {
    run(async |control, env, [owner, gateway, next]| {
        owner.owner.serve(real(&owner.env), 1);
        read(&gateway.forwarded, 0).await;
        let cut = |is_down| control.set_path_down(gateway.env.node(), owner.env.node(), None, is_down);
        cut(true);
        let reuse = async {
            sleep(&env, ms(10)).await;
            gateway.forwarded.abort_all();
            next.forwarded.execute(issuer(2, 2), write(0, data(7, 0))).await.unwrap();
            cut(false);
        };
        let delayed = gateway.forwarded.execute(issuer(1, 1), Operation::Read { range: block(0) });
        assert_eq!(zip(delayed, reuse).await.0.err(), Some(VolumeError::Aborted));
    });
}

#[test]
fn a_handle_follows_planned_moves_in_both_directions() {
    run(async |_, env, [other, node, _]| {
        let volume = real(&env);
        other.owner.serve(volume.clone(), 1);
        let swaps = async {
            for value in 0..400 {
                let start = env.now();
                node.forwarded.execute(issuer(1, 1), swap(0, value, value + 1)).await.unwrap();
                assert!(env.now().since(start) < ms(100));
                sleep(&env, ms(1)).await;
            }
        };
        let moves = async {
            sleep(&env, ms(50)).await;
            other.owner.withdraw(WHOLE);
            sleep(&env, ms(20)).await;
            node.forwarded
                .set_route(Route { epoch: 2, way: Way::Local(node.owner.serve(volume.clone(), 2)) });
            sleep(&env, ms(50)).await;
            node.forwarded.set_route(Route { epoch: 2, way: Way::Closed });
            node.owner.withdraw(WHOLE);
            sleep(&env, ms(20)).await;
            node.route(0, 3);
            sleep(&env, ms(20)).await;
            other.owner.serve(volume.clone(), 3);
        };
        zip(swaps, moves).await;
    });
}

#[test]
fn a_compare_and_write_survives_an_epoch_that_overtakes_its_rejection() {
    run(async |control, env, [owner, gateway, heir]| {
        owner.owner.serve(real(&owner.env), 1);
        read(&gateway.forwarded, 0).await;
        owner.owner.withdraw(WHOLE);
        control.pause(owner.env.node(), ms(50));
        let moved = async {
            sleep(&env, ms(20)).await;
            heir.owner.serve(real(&heir.env), 2);
            gateway.route(2, 2);
        };
        let (swapped, ()) = zip(gateway.forwarded.execute(issuer(1, 1), swap(0, 0, 1)), moved).await;
        assert_eq!((swapped.err(), read(&gateway.forwarded, 0).await), (None, 1));
    });
}

#[test]
fn a_local_compare_and_write_survives_a_new_epoch_during_its_confirmation() {
    run(async |_, env, [_, node, _]| {
        let volume = real(&env);
        let reopen = |epoch: u64| {
            let way = Way::Local(node.owner.serve(volume.clone(), epoch));
            node.forwarded.set_route(Route { epoch, way });
        };
        reopen(2);
        for value in 0..8 {
            // Each new session needs a confirmation, which takes a random time.
            let swapping = node.forwarded.execute(issuer(1, value + 1), swap(0, value, value + 1));
            let (swapped, ()) = zip(swapping, async { reopen(value + 3) }).await;
            assert_eq!(swapped.err(), None);
        }
        assert_eq!(read(&node.forwarded, 0).await, 8);
    });
}

#[test]
fn a_gateway_is_directed_to_the_reactor_that_serves_the_volume() {
    run(async |_, _, [first, home, gateway]| {
        first.owner.redirect(WHOLE, 1, 1);
        home.owner.serve(real(&home.env), 1);
        gateway.forwarded.execute(issuer(1, 1), swap(0, 0, 1)).await.unwrap();
        assert_eq!(read(&gateway.forwarded, 0).await, 1);
    });
}

#[test]
fn the_unit_reservation_of_a_dead_gateway_is_released() {
    run(async |_, env, [owner, first, second]| {
        owner.owner.serve(real(&owner.env), 1);
        let reserve = Operation::ReserveNexus(NexusAction::ReserveUnit.into());
        first.forwarded.execute(issuer(1, 1), reserve).await.unwrap();
        for (dead, error) in [(3, Some(VolumeError::ReservationConflict)), (2, None)] {
            owner.owner.release_units(NodeId(dead));
            sleep(&env, ms(10)).await;
            assert_eq!(second.forwarded.execute(issuer(2, 2), write(0, data(1, 0))).await.err(), error);
        }
    });
}

#[test]
fn a_late_write_cannot_overwrite_the_data_of_a_hosts_successor() {
    run(async |_, _, [owner, paused, other]| {
        owner.owner.serve(real(&owner.env), 1);
        paused.forwarded.execute(issuer(1, 1), write(0, data(1, 0))).await.unwrap();
        // The host dies after it has sent another write, which it therefore never retries.
        paused.sessions.abandoned.borrow_mut().insert(1);
        other.forwarded.execute(issuer(2, 2), write(0, data(3, 0))).await.unwrap();
        let late = paused.forwarded.execute(issuer(1, 1), write(0, data(2, 0))).await;
        assert_eq!((late.err(), read(&other.forwarded, 0).await), (Some(VolumeError::NotServed), 3));
        // Once the gateway has lost its lease, that also holds for blocks that the successor has only read.
        owner.owner.expire_confirmations(NodeId(2));
        let late = paused.forwarded.execute(issuer(1, 1), write(1, data(2, 0))).await;
        assert_eq!(late.err(), Some(VolumeError::NotServed));
    });
}

#[test]
fn a_write_without_a_barrier_ends_its_session() {
    run(async |control, env, [owner, gateway, _]| {
        owner.owner.serve(real(&owner.env), 1);
        read(&gateway.forwarded, 0).await;
        control.set_partition(owner.env.node(), gateway.env.node(), true);
        let start = env.now();
        let writing = gateway.forwarded.execute(issuer(1, 1), write(0, data(1, 0)));
        let reading = gateway.forwarded.execute(issuer(1, 2), Operation::Read { range: block(0) });
        let (written, read) = zip(writing, reading).await;
        assert_eq!([written.err(), read.err()], [Some(VolumeError::NotServed), Some(VolumeError::NotServed)]);
        assert!(env.now().since(start) < ms(15_000));
        assert_eq!(gateway.sessions.disconnected.take(), [1].into());
    });
}

#[test]
fn an_isolated_gateway_fails_its_operations_at_once() {
    run(async |control, env, [owner, gateway, _]| {
        owner.owner.serve(real(&owner.env), 1);
        read(&gateway.forwarded, 0).await;
        control.set_partition(owner.env.node(), gateway.env.node(), true);
        let start = env.now();
        let isolate = async {
            sleep(&env, ms(100)).await;
            gateway.forwarded.set_isolated(true);
        };
        let (written, ()) = zip(gateway.forwarded.execute(issuer(1, 1), write(0, data(1, 0))), isolate).await;
        assert_eq!(written.err(), Some(VolumeError::NotServed));
        assert!(env.now().since(start) < ms(200));
        assert_eq!(gateway.sessions.disconnected.take(), [1].into(), "the write may still take effect");
        control.set_partition(owner.env.node(), gateway.env.node(), false);
        gateway.forwarded.set_isolated(false);
        assert_eq!(read(&gateway.forwarded, 0).await, 0);
    });
}

#[test]
fn a_host_that_writes_on_all_paths_at_once_makes_progress_on_each() {
    run(async |_, env, [owner, first, second]| {
        async fn writes(volume: &impl Volume) {
            for value in 0..30 {
                volume.execute(issuer(1, 1), write(0, data(value, 0))).await.unwrap();
            }
        }
        let (local, start) = (owner.owner.serve(real(&owner.env), 1), env.now());
        zip(writes(&local), zip(writes(&first.forwarded), writes(&second.forwarded))).await;
        assert!(env.now().since(start) < ms(1000));
    });
}

#[test]
fn equal_session_numbers_of_two_gateways_are_different_sessions() {
    run(async |_, _, [owner, first, second]| {
        owner.owner.serve(real(&owner.env), 1);
        let unit = |action| Operation::ReserveNexus(Box::new(action));
        let intrude = || second.forwarded.execute(issuer(2, 2), write(0, data(1, 0)));
        first.forwarded.execute(issuer(1, 1), unit(NexusAction::ReserveUnit)).await.unwrap();
        second.forwarded.execute(issuer(1, 1), unit(NexusAction::ReleaseUnit)).await.unwrap();
        assert_eq!(intrude().await.err(), Some(VolumeError::ReservationConflict));
        // The release at the end of a session needs no host.
        first.sessions.abandoned.borrow_mut().insert(1);
        first.forwarded.execute(issuer(1, 1), unit(NexusAction::ReleaseUnit)).await.unwrap();
        assert!(intrude().await.is_ok());
    });
}

/// The gateways of the first node, which has these clients.
struct OtherNodes([Rc<Client<SimEnv>>; NODES]);

impl Gateways<SimEnv> for OtherNodes {
    fn nodes(&self) -> BTreeSet<NodeId> {
        (2..=NODES as u64).map(NodeId).collect()
    }

    fn connect(&self, node: NodeId) -> Option<Rc<Client<SimEnv>>> {
        Some(Rc::clone(&self.0[node.0 as usize - 1]))
    }
}

#[test]
fn a_command_completes_after_the_responsive_gateways_have_its_notice() {
    run(async |control, env, [owner, acting, other]| {
        owner.owner.serve(real(&owner.env), 1);
        owner.owner.set_gateways(OtherNodes(owner.clients.clone()));
        let reserve = |host, action| acting.forwarded.execute(issuer(host, 1), Operation::Reserve(action));
        let preempt = async |pause| {
            for host in [1, 2] {
                reserve(host, ReservationAction::Register { key: host.into(), persist: None }).await.unwrap();
            }
            control.pause(other.env.node(), pause);
            let (kind, start) = (ReservationType::WriteExclusive, env.now());
            reserve(1, ReservationAction::Preempt { key: 1, victim: 2, kind, abort: false }).await.unwrap();
            (other.sessions.notices.take().len(), env.now().since(start))
        };
        let (delivered, time) = preempt(ms(200)).await;
        assert!(delivered == 1 && time < ms(300), "{delivered} after {time:?}");
        // A gateway that stays silent delays one command.
        assert!(preempt(ms(5000)).await.1 < ms(1100));
        assert!(preempt(ms(5000)).await.1 < ms(100));
    });
}

#[test]
fn a_notice_reaches_every_node_once() {
    run(async |control, env, nodes| {
        let [owner, first, second] = &nodes;
        owner.owner.serve(real(&owner.env), 1);
        owner.owner.set_gateways(OtherNodes(owner.clients.clone()));
        for (host, node) in [(1, first), (2, second)] {
            let register = ReservationAction::Register { key: host.into(), persist: None };
            node.forwarded.execute(issuer(host, 1), Operation::Reserve(register)).await.unwrap();
        }
        control.reset_connections(second.env.node());
        let preempt = ReservationAction::Preempt {
            key: 1,
            victim: 2,
            kind: ReservationType::WriteExclusive,
            abort: true,
        };
        let outcome = first.forwarded.execute(issuer(1, 1), Operation::Reserve(preempt)).await;
        let Ok(Outcome::Reservation { notices, .. }) = outcome else { panic!("{outcome:?}") };
        assert_eq!(
            (notices[0].host, notices[0].kind),
            (issuer(2, 1).host, NoticeKind::RegistrationPreempted)
        );
        sleep(&env, ms(2000)).await;
        control.reset_connections(second.env.node());
        sleep(&env, ms(2000)).await;
        assert_eq!(
            nodes.each_ref().map(|node| node.sessions.notices.take()),
            [notices.to_vec(), vec![], notices.to_vec()]
        );
    });
}

#[test]
fn the_connections_for_a_notice_close_within_seconds() {
    run(async |control, env, [owner, acting, other]| {
        owner.owner.serve(real(&owner.env), 1);
        owner.owner.set_gateways(OtherNodes(owner.clients.clone()));
        let reset = Operation::ReserveNexus(NexusAction::ResetUnit.into());
        acting.forwarded.execute(issuer(1, 1), reset).await.unwrap();
        let connected = control.connection_count(other.env.node());
        sleep(&env, ms(3_000)).await;
        assert_eq!(control.connection_count(other.env.node()), connected - 1);
    });
}

#[test]
fn a_notice_whose_reply_is_lost_is_not_delivered_again() {
    run(async |control, env, [owner, acting, other]| {
        owner.owner.serve(real(&owner.env), 1);
        owner.owner.set_gateways(OtherNodes(owner.clients.clone()));
        let reserve = |host, action| acting.forwarded.execute(issuer(host, 1), Operation::Reserve(action));
        owner.clients[2].connected().await;
        for loses_replies in [true, false] {
            for host in [1, 2] {
                reserve(host, ReservationAction::Register { key: host.into(), persist: None }).await.unwrap();
            }
            control.set_path_down(other.env.node(), owner.env.node(), None, loses_replies);
            let kind = ReservationType::WriteExclusive;
            reserve(1, ReservationAction::Preempt { key: 1, victim: 2, kind, abort: false }).await.unwrap();
            assert_eq!(other.sessions.notices.take().len(), 1);
            sleep(&env, ms(5000)).await;
            control.heal_network();
            sleep(&env, ms(5000)).await;
            assert_eq!(other.sessions.notices.take(), []);
        }
    });
}

/// A volume whose writes stay throttled until they are aborted.
#[derive(Clone, Default)]
struct Throttled(Rc<(RefCell<Vec<Issuer>>, WaitList)>);

impl Volume for Throttled {
    fn info(&self) -> VolumeInfo {
        info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        let state = Rc::clone(&self.0);
        async move {
            if !operation.is_write() {
                return Ok(Outcome::Done);
            }
            state.1.wait_until(|| state.0.borrow().iter().any(|abort| abort.aborts(issuer))).await;
            Err(VolumeError::Aborted)
        }
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.0.0.borrow_mut().push(issuer);
        self.0.1.notify();
    }
}

#[test]
fn an_abort_and_a_barrier_wait_for_the_owner() {
    run(async |control, env, [owner, gateway, other]| {
        owner.owner.serve(Throttled::default(), 1);
        let start = env.now();
        let writing = async {
            let result = gateway.forwarded.execute(issuer(1, 1), write(0, data(1, 0))).await;
            assert_eq!(result.err(), Some(VolumeError::Aborted));
            assert!(env.now().since(start) > ms(1100));
        };
        let barrier = async {
            sleep(&env, ms(100)).await;
            other.forwarded.execute(issuer(2, 1), Operation::Barrier).await.unwrap();
            assert!(env.now().since(start) > ms(1100));
        };
        let abort = async {
            sleep(&env, ms(200)).await;
            control.pause(owner.env.node(), ms(1000));
            gateway.forwarded.abort_queued(issuer(1, 1));
        };
        zip(writing, zip(barrier, abort)).await;
    });
}

#[test]
fn the_write_of_a_suspended_gateway_waits_until_it_is_admitted_again() {
    run(async |_, env, [owner, gateway, _]| {
        let local = owner.owner.serve(real(&owner.env), 1);
        owner.owner.suspend_gateways((0..=NODES as u64).map(NodeId).collect());
        let admit = async {
            sleep(&env, ms(500)).await;
            assert_eq!(read(&local, 0).await, 0);
            owner.owner.suspend_gateways([].into());
        };
        let (written, ()) = zip(gateway.forwarded.execute(issuer(1, 1), write(0, data(7, 0))), admit).await;
        assert!(written.is_ok());
        assert_eq!(read(&local, 0).await, 7);
    });
}
