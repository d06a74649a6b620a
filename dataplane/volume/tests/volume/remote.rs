//! Volumes reached from another reactor.

use std::cell::RefCell;
use std::future::Future;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use crate::common::mesh::{TestMesh, mesh};
use crate::common::{disk_info, filled, issuer, new_env, range, serve, volume_id};
use ashlar_env::buf::{Buf, BufPool, PoolPlan};
use ashlar_env::disk::Durability;
use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::units::BlockSize;
use ashlar_env::volume::{Operation, Outcome};
use ashlar_env::{Slots, Spawn, Volume, VolumeError};
use ashlar_sim::script::ScriptEnv;
use ashlar_volume::remote::Event;
use ashlar_volume::{Exchange, Null, Start, VolumeMessage, future_enum};

#[derive(Debug)]
enum NodeMessage {
    Volume(VolumeMessage),
    Ping(u32),
}

impl From<VolumeMessage> for NodeMessage {
    fn from(message: VolumeMessage) -> Self {
        Self::Volume(message)
    }
}

impl TryFrom<NodeMessage> for VolumeMessage {
    type Error = NodeMessage;

    fn try_from(message: NodeMessage) -> Result<Self, NodeMessage> {
        match message {
            NodeMessage::Volume(message) => Ok(message),
            other => Err(other),
        }
    }
}

type Node<V> = Exchange<TestMesh<NodeMessage>, NodeMessage, V>;
type EventLog = Rc<RefCell<Vec<String>>>;

/// Creates reactors with running exchanges, and a log of the events that they receive.
fn reactors<V: Volume>(
    env: &ScriptEnv,
    n: u16,
    capacity: usize,
) -> (Vec<Node<V>>, Vec<TestMesh<NodeMessage>>, EventLog) {
    let ends = mesh(n, capacity);
    let events = EventLog::default();
    let nodes: Vec<Node<V>> = ends.iter().map(|end| Exchange::new(end.clone())).collect();
    for (node, end) in nodes.iter().zip(&ends) {
        let (events, here) = (Rc::clone(&events), end.local_id().0);
        env.spawn(node.clone().run(move |event| {
            events.borrow_mut().push(match event {
                Event::Other(from, NodeMessage::Ping(n)) => format!("{here}: ping {n} from {}", from.0),
                Event::Other(_, other) => panic!("not for the node: {other:?}"),
                Event::Changed(info) => format!("{here}: {} blocks", info.blocks),
            });
        }));
    }
    (nodes, ends, events)
}

#[test]
fn many_operations_from_all_reactors_reach_the_owner_through_short_links() {
    for seed in 0..30 {
        let env = ScriptEnv::seeded(seed, BufPool::on_heap(PoolPlan { limits: [400, 0, 0, 0, 0] }));
        let (nodes, ..) = reactors(&env, 3, 2);
        let (volume, disk) = serve(&env, disk_info(64 << 10, 512), BlockSize::B4096);
        let info = volume.info();
        nodes[0].publish(volume);
        let done = Rc::new(RefCell::new(0));
        for writer in 0..15_u8 {
            let remote = nodes[usize::from(writer % 3)].remote(ReactorId(0), info);
            let (env, done) = (env.clone(), Rc::clone(&done));
            let block = u64::from(writer);
            env.clone().spawn(async move {
                for round in 0..5_u8 {
                    let data = filled(&env, &[writer * 16 + round; 4096]);
                    let write = Operation::Write {
                        range: range(block, 1),
                        data: data.clone(),
                        durability: Durability::Cached,
                    };
                    remote.execute(issuer(1), write).await.unwrap();
                    let read = Operation::Read { range: range(block, 1) };
                    let Ok(Outcome::Data(there)) = remote.execute(issuer(1), read).await else { panic!() };
                    assert_eq!(there[..], data[..]);
                }
                *done.borrow_mut() += 1;
            });
        }
        env.run(async {
            while *done.borrow() < 15 {
                ashlar_env::spawn::yield_now().await;
            }
        });
        assert!((0..15).all(|n| disk.bytes()[n * 4096] == n as u8 * 16 + 4));
        assert!(nodes.iter().all(|node| node.pending_calls() == 0));
    }
}

#[test]
fn any_number_of_waiting_operations_leaves_room_for_the_one_that_they_wait_for() {
    let pool = BufPool::on_heap(PoolPlan { limits: [1, 0, 0, 0, 0] });
    let env = ScriptEnv::seeded(1, pool.clone());
    let (nodes, ..) = reactors(&env, 2, 8192);
    let (volume, _disk) = serve(&env, disk_info(64 << 10, 512), BlockSize::B4096);
    let remote = nodes[1].remote(ReactorId(0), volume.info());
    nodes[0].publish(volume);
    let data = pool.try_zeroed(4096).unwrap().freeze();
    for _ in 0..5000 {
        let read = pin!(remote.execute(issuer(1), Operation::Read { range: range(0, 1) }));
        assert!(read.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    let write = Operation::Write { range: range(1, 1), data, durability: Durability::Cached };
    env.run(remote.execute(issuer(1), write)).unwrap();
}

#[test]
fn a_dropped_call_completes_and_frees_its_slot() {
    let env = new_env(1);
    let (nodes, ..) = reactors(&env, 2, 4);
    let (volume, disk) = serve(&env, disk_info(64 << 10, 512), BlockSize::B4096);
    let remote = nodes[1].remote(ReactorId(0), volume.info());
    nodes[0].publish(volume);
    let data = filled(&env, &[7; 4096]);
    let write = Operation::Write { range: range(2, 1), data, durability: Durability::Cached };
    {
        let mut call = pin!(remote.execute(issuer(1), write));
        assert!(call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    assert_eq!(nodes[1].pending_calls(), 1);
    // The slot stays in use until the abandoned call's reply arrives.
    env.run(remote.execute(issuer(1), Operation::Barrier)).unwrap();
    assert_eq!(disk.bytes()[8192], 7);
    assert_eq!(nodes[1].pending_calls(), 0);
}

#[test]
fn errors_are_forwarded_and_a_missing_volume_is_reported() {
    let env = new_env(2);
    let (nodes, ..) = reactors(&env, 2, 4);
    let null = Null::new(volume_id(9), BlockSize::B512, 100).unwrap();
    let remote = nodes[1].remote(ReactorId(0), null.info());
    let read = |blocks| Operation::Read { range: range(0, blocks) };
    let execute_now = |operation| env.run(remote.execute(issuer(1), operation));
    assert_eq!(execute_now(read(1)).unwrap_err(), VolumeError::NotServed);
    nodes[0].publish(null);
    assert!(matches!(execute_now(read(100)), Ok(Outcome::Data(data)) if data[..] == *Buf::zeroes(51200)));
    assert_eq!(execute_now(read(101)).unwrap_err(), VolumeError::OutOfRange);
    assert!(nodes[0].withdraw(volume_id(9)).is_some());
    assert_eq!(execute_now(read(1)).unwrap_err(), VolumeError::NotServed);
}

#[test]
fn a_resize_is_announced_to_reactors_with_a_remote_handle() {
    let env = new_env(3);
    let (nodes, ends, events) = reactors::<Null>(&env, 3, 1);
    let (volume, _) = serve(&env, disk_info(64 << 10, 512), BlockSize::B4096);
    let remote = nodes[1].remote(ReactorId(0), volume.info());
    let again = remote.clone();
    assert!(ends[0].try_send(ReactorId(1), NodeMessage::Ping(5)).is_ok(), "the link is full now");
    let info = env.run(volume.resize(128 << 10, false)).unwrap();
    nodes[0].announce(info);
    nodes[0].announce(info);
    env.run(async {
        while events.borrow().len() < 3 {
            ashlar_env::spawn::yield_now().await;
        }
    });
    assert_eq!((remote.info().blocks, again.info().blocks), (32, 32));
    assert_eq!(*events.borrow(), ["1: ping 5 from 0", "1: 32 blocks", "1: 32 blocks"]);
}

#[test]
fn any_volume_fits_the_slots_of_a_connection() {
    let env = new_env(4);
    let (nodes, ..) = reactors(&env, 2, 4);
    let (volume, _) = serve(&env, disk_info(64 << 10, 512), BlockSize::B4096);
    let remote = nodes[1].remote(ReactorId(0), volume.info());
    nodes[0].publish(volume.clone());
    let null = Null::new(volume_id(2), BlockSize::B4096, 16).unwrap();
    future_enum!(Started { Block, Null, Remote });
    let read = || Operation::Read { range: range(3, 1) };
    let futures = [
        Started::Block(volume.start(issuer(1), read())),
        Started::Null(null.start(issuer(1), read())),
        Started::Remote(remote.start(issuer(1), read())),
    ];
    let mut slots = Slots::new(8);
    for future in futures {
        assert!(size_of_val(&future) <= 320, "{} bytes", size_of_val(&future));
        assert!(slots.insert(future).is_ok());
    }
    let mut ended = 0;
    env.run(std::future::poll_fn(|cx| {
        while let Poll::Ready(next) = slots.poll_next(cx) {
            let Some((_, result)) = next else { return Poll::Ready(()) };
            assert!(matches!(result, Ok(Outcome::Data(data)) if data[..] == [0; 4096]));
            ended += 1;
        }
        Poll::Pending
    }));
    assert_eq!(ended, 3);
}
