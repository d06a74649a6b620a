//! Checks that reads and writes do not allocate once a session has reached its queue depth, along the whole
//! path through server, session, device server and volume. Everything runs on the test thread, and the
//! initiator's PDUs are encoded in advance. `fairness.rs` uses the same setup to check time slicing between
//! connections.

mod fairness;
mod host;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::bytes::Digests;
use ashlar_env::Volume;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_iscsi::limits::Limits;
use ashlar_iscsi::scsi::Shared;
use ashlar_iscsi::server::Server;
use ashlar_iscsi::server::message::Message;
use ashlar_iscsi::view::{Access, Portal, Target, Targets, Unit};
use ashlar_sim::script::{ADDRESS, NoAllocDisk, ScriptEnv, SingleReactorMesh};
use ashlar_volume::{BlockVolume, NoStore, Null, Reservations, Settings, scratch_pool};
use host::{Host, Kind};

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
const BLOCKS: u64 = 8192;
/// Commands of one batch, all in flight at once.
const DEPTH: u32 = 32;
const ROUNDS: usize = 20;

/// Maps a command's index in a batch to its kind and its block count.
type Mix = fn(u32) -> (Kind, u32);

const READS: Mix = |n| (Kind::Read, if n.is_multiple_of(2) { 8 } else { 64 });
const IMMEDIATE: Mix = |_| (Kind::Immediate, 8);
const SOLICITED: Mix = |_| (Kind::Solicited, 64);
const MIXED: Mix = |n| match n % 4 {
    0 => (Kind::Immediate, 8),
    1 => (Kind::Solicited, 64),
    2 => (Kind::Read, 8),
    _ => (Kind::Read, 256),
};

/// Serves `volume`.
fn serve<V: Volume>(env: &ScriptEnv, volume: &V) {
    let (limits, shared) = (Limits::default(), Arc::new(Shared::default()));
    let server = Server::<_, _, Message<usize>, _>::new(
        env.clone(),
        SingleReactorMesh,
        limits,
        SingleReactorMesh::HERE,
        shared,
        1,
    );
    ashlar_sim::run_to_end(server.set_targets(&Arc::new(targets(volume)), |_| Some(volume.clone())));
    server.listen(ADDRESS).unwrap();
}

/// Runs the same load twice and returns the number of allocations during the second run.
fn allocations<V: Volume>(volume: impl FnOnce(&ScriptEnv) -> V, digests: Digests, mix: Mix) -> u64 {
    let env = ScriptEnv::no_alloc();
    serve(&env, &volume(&env));
    let mut host = Host::log_in(&env, "iqn.host", digests);
    let mut batch = host.batch((0..DEPTH).map(mix), BLOCKS);
    let mut load = || {
        for _ in 0..ROUNDS {
            host.run(&mut batch);
        }
    };
    load();
    allocation_counter::measure(load).count_total
}

fn targets(volume: &impl Volume) -> Targets {
    let unit = Unit { volume: volume.info(), name: "one".into(), port_group: 1, shares_space: false };
    let target = Target {
        name: host::TARGET.into(),
        alias: String::new(),
        access: Access::any_host(),
        listen: BTreeSet::new(),
        units: BTreeMap::from([(1, unit)]),
        ports: BTreeMap::new(),
        port_groups: BTreeMap::new(),
        remote_nodes: Vec::new(),
        project: None,
    };
    let portal = Portal { tag: 1, listen: ADDRESS, advertise: None };
    Targets { targets: [(host::TARGET.into(), target)].into(), portals: vec![portal] }
}

fn null(_: &ScriptEnv) -> Null {
    Null::new(VOLUME, BlockSize::B512, BLOCKS).unwrap()
}

fn memory(env: &ScriptEnv, deferred: bool) -> BlockVolume<ScriptEnv, NoAllocDisk> {
    let settings = Settings {
        id: VOLUME,
        block_size: BlockSize::B512,
        read_only: false,
        reservations: Reservations::default().into(),
        scratch: scratch_pool(),
    };
    BlockVolume::new(env.clone(), NoAllocDisk::new(BLOCKS * 512, deferred), settings, NoStore).unwrap()
}

#[test]
fn the_allocation_counter_works() {
    assert_eq!(allocation_counter::measure(|| drop(std::hint::black_box(Box::new(1)))).count_total, 1);
}

#[test]
fn on_the_null_volume() {
    for (name, mix) in [("reads", READS), ("immediate", IMMEDIATE), ("R2T", SOLICITED), ("mixed", MIXED)] {
        assert_eq!(allocations(null, Digests::default(), mix), 0, "{name}");
    }
}

#[test]
fn with_digests() {
    assert_eq!(allocations(null, Digests { header: true, data: true }, MIXED), 0);
}

#[test]
fn on_memory_with_immediate_and_deferred_completion() {
    for deferred in [false, true] {
        assert_eq!(
            allocations(|env| memory(env, deferred), Digests::default(), MIXED),
            0,
            "deferred: {deferred}"
        );
    }
}
