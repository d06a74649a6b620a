//! A volume of two parts, each of which is forwarded and ordered on its own.

use std::pin::Pin;
use std::time::Duration;

use ashlar_env::disk::Durability;
use ashlar_env::stripes::{PartKey, Stripes};
use ashlar_env::units::{BlockRange, BlockSize, Lba};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Buf, Volume, VolumeError};
use ashlar_forwarding::{Forwarded, Limits, Local, Route, Way};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;
use ashlar_sim::script::NoAllocDisk;
use ashlar_volume::striped::{Components, assembly_pool, part_info};
use ashlar_volume::{
    BlockVolume, NoStore, Reservations, Settings, SharedReservations, Striped, scratch_pool,
};
use futures_lite::future::zip;

use crate::cluster::{BOOT, Node, VOLUME, WHOLE, data, info, issuer, ms, write};
use crate::scenarios::{read, run};
use crate::without_probes::Session;

/// Blocks 0 to 3 are in the first part, and blocks 4 to 7 in the second.
const STRIPES: Stripes = Stripes::new(2, 2);

/// A volume on the owner.
#[derive(Clone)]
enum Served {
    Part(BlockVolume<SimEnv, NoAllocDisk>),
    Whole(Striped<SimEnv, Local<SimEnv, Self>>),
}

impl Volume for Served {
    fn info(&self) -> VolumeInfo {
        match self {
            Self::Part(part) => part.info(),
            Self::Whole(whole) => whole.info(),
        }
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        let this = self.clone();
        let boxed: Pin<Box<dyn Future<Output = _>>> = Box::pin(async move {
            match this {
                Self::Part(part) => part.execute(issuer, operation).await,
                Self::Whole(whole) => whole.execute(issuer, operation).await,
            }
        });
        boxed
    }
}

type Handle = Striped<SimEnv, Forwarded<SimEnv, Local<SimEnv, Served>>>;

fn whole_info() -> VolumeInfo {
    VolumeInfo { atomic_boundary_blocks: 4, ..info() }
}

fn components<V>(parts: Vec<V>, coordinator: Option<V>) -> Components<V> {
    Components { info: whole_info(), stripes: STRIPES, parts, coordinator, assembly_pool: assembly_pool() }
}

/// Serves the volume on the first node. Returns the handle of each node.
fn serve(nodes: &[Node<Served>; 3]) -> [Handle; 3] {
    let Node { env, owner, .. } = &nodes[0];
    let reservations = SharedReservations::of_parts(VOLUME, Reservations::default());
    let parts = [0, 1].map(|index| {
        let VolumeInfo { id, blocks, .. } = part_info(whole_info(), STRIPES, index);
        let (block_size, reservations) = (BlockSize::B512, reservations.clone());
        let settings = Settings { id, block_size, read_only: false, reservations, scratch: scratch_pool() };
        let disk = NoAllocDisk::new(blocks * 512, true);
        let part = Served::Part(BlockVolume::new(env.clone(), disk, settings, NoStore).unwrap());
        owner.serve_split(PartKey::part(VOLUME, index), part.clone(), part, 1)
    });
    let whole = owner.serve(Served::Whole(Striped::new(env.clone(), components(parts.to_vec(), None))), 1);
    [0, 1, 2].map(|at| {
        let node = &nodes[at];
        let route = |key, local: &Local<_, _>| {
            let (env, hosts) = (node.env.clone(), node.sessions.clone());
            let handle = Forwarded::new(env, BOOT, hosts, key, local.info(), Limits::default());
            let way = if at == 0 { Way::Local(local.clone()) } else { Way::Peer(node.link(0)) };
            handle.set_route(Route { epoch: 1, way });
            handle
        };
        let parts = (0..2).map(|index| route(PartKey::part(VOLUME, index), &parts[index])).collect();
        Striped::new(node.env.clone(), components(parts, Some(route(WHOLE, &whole))))
    })
}

/// Returns a compare-and-write of blocks `lba` and `lba + 1`.
fn swap_pair(lba: u64, from: u64, to: u64) -> Operation {
    let [expected, data] = [from, to].map(|value| Buf::from_heap(data(value, 0).repeat(2).into()));
    let range = BlockRange::new(Lba(lba), 2).unwrap();
    Operation::CompareAndWrite { range, expected, data, durability: Durability::Fua }
}

#[test]
fn a_compare_and_write_across_parts_needs_a_proof() {
    run(async |_, env, nodes| {
        let handles = serve(&nodes);
        for at in [0, 1] {
            Session::open(&env, &nodes[at], 1, 1).await;
            let result = handles[at].execute(issuer(1, 1), swap_pair(3, 0, 1)).await;
            assert_eq!((result.err(), read(&handles[at], 3).await), (Some(VolumeError::Unsupported), 0));
        }
    });
}

#[test]
fn compare_and_writes_across_parts_are_atomic_on_all_paths() {
    run(async |_, _, nodes| {
        let handles = serve(&nodes);
        // The second pair has its parts in the opposite order.
        let count = async |at: usize| {
            for lba in [3, 7].repeat(10) {
                loop {
                    let seen = read(&handles[at], lba).await;
                    match handles[at].execute(issuer(at as u8, 1), swap_pair(lba, seen, seen + 1)).await {
                        Ok(_) => break,
                        Err(error) => assert_eq!(error, VolumeError::Miscompare { at_bytes: 0 }),
                    }
                }
            }
        };
        zip(count(0), zip(count(1), count(2))).await;
        for lba in [3, 4, 7, 8] {
            assert_eq!(read(&handles[1], lba).await, 30);
        }
    });
}

#[test]
fn a_late_compare_and_write_across_parts_changes_neither() {
    for late in [0, 1] {
        run(async move |_, _, nodes| {
            let handles = serve(&nodes);
            handles[late].execute(issuer(1, 1), swap_pair(3, 0, 1)).await.unwrap();
            nodes[late].sessions.abandoned.borrow_mut().insert(1);
            // The successor writes only to the part that is not the coordinator's.
            handles[2].execute(issuer(2, 2), write(4, data(1, 0))).await.unwrap();
            let swapped = handles[late].execute(issuer(1, 1), swap_pair(3, 1, 2)).await;
            assert_eq!(swapped.err(), Some(VolumeError::NotServed));
            assert_eq!([read(&handles[2], 3).await, read(&handles[2], 4).await], [1, 1]);
        });
    }
}

#[test]
fn a_late_write_cannot_overwrite_a_compare_and_write_across_parts() {
    run(async |_, _, nodes| {
        let [_, paused, other] = serve(&nodes);
        paused.execute(issuer(1, 1), write(4, data(0, 0))).await.unwrap();
        nodes[1].sessions.abandoned.borrow_mut().insert(1);
        other.execute(issuer(1, 2), swap_pair(3, 0, 1)).await.unwrap();
        let late = paused.execute(issuer(1, 1), write(4, data(2, 0))).await;
        assert_eq!((late.err(), read(&other, 4).await), (Some(VolumeError::NotServed), 1));
    });
}

#[test]
fn a_compare_and_write_across_parts_waits_for_a_withdrawn_part() {
    run(async |_, env, nodes| {
        let [_, gateway, _] = serve(&nodes);
        nodes[0].owner.withdraw(PartKey::part(VOLUME, 1));
        let abort = async {
            sleep(&env, ms(500)).await;
            assert_eq!(read(&gateway, 3).await, 0);
            gateway.abort_queued(issuer(1, 1));
        };
        let (swapped, ()) = zip(gateway.execute(issuer(1, 1), swap_pair(3, 0, 1)), abort).await;
        assert_eq!(swapped.err(), Some(VolumeError::Aborted));
    });
}

/// The gateway may be paused. Each confirmation would then time out with the range locked.
#[test]
fn queued_compare_and_writes_of_a_suspended_gateway_are_rejected_without_a_confirmation() {
    run(async |_, env, nodes| {
        let [local, gateway, _] = serve(&nodes);
        let confirmations = &nodes[1].sessions.confirmations;
        let swap = async || gateway.execute(issuer(1, 1), swap_pair(3, 0, 0)).await.is_ok();
        let suspend = async {
            while confirmations.get() == 0 {
                sleep(&env, Duration::from_micros(1)).await;
            }
            nodes[0].owner.suspend_gateways([ashlar_peer::NodeId(2)].into());
            // This one is ordered after both commands of the gateway.
            local.execute(issuer(2, 2), swap_pair(3, 0, 1)).await.unwrap();
            assert_eq!(confirmations.get(), 1);
            nodes[0].owner.suspend_gateways([].into());
        };
        let ((first, second), ()) = zip(zip(swap(), swap()), suspend).await;
        assert_ne!(first, second, "the rejected command is sent again, and no longer matches");
    });
}
