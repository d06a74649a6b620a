//! Checks that reads and writes do not allocate once the queue has reached its depth, end to end through the
//! server, the transport and a volume. Everything runs on the test thread, and the host's PDUs are prebuilt.
//! `fairness.rs` uses the same setup to check the time slices of connections.

mod fairness;
mod host;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::bytes::Digests;
use ashlar_env::Volume;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_nvmeof::controller_manager::ManagerConfig;
use ashlar_nvmeof::limits::Limits;
use ashlar_nvmeof::server::Server;
use ashlar_nvmeof::server::message::Message;
use ashlar_nvmeof::view::{Access, AnaState, Fabric, Namespace, Port, Subsystem, Targets};
use ashlar_nvmeof::wire::sqe::io;
use ashlar_sim::script::{ADDRESS, NoAllocDisk, ScriptEnv, SingleReactorMesh};
use ashlar_volume::{BlockVolume, NoStore, Null, Reservations, Settings, scratch_pool};
use host::Host;

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));
const BLOCKS: u64 = 8192;
/// Commands of one batch, all in flight at once.
const DEPTH: u16 = 32;
const ROUNDS: usize = 20;

/// Maps a command's index in the batch to its opcode and block count.
type Mix = fn(u16) -> (u8, u32);

const READS: Mix = |n| (io::READ, if n % 2 == 0 { 8 } else { 64 });
const WRITES_IN_CAPSULE: Mix = |_| (io::WRITE, 8);
const WRITES_BY_R2T: Mix = |_| (io::WRITE, 64);
const MIXED: Mix = |n| match n % 4 {
    0 => (io::WRITE, 8),
    1 => (io::WRITE, 64),
    2 => (io::READ, 8),
    _ => (io::READ, 256),
};

/// Serves `volume`.
fn serve<V: Volume>(env: &ScriptEnv, volume: &V) {
    let manager = ManagerConfig {
        limits: Limits::default(),
        cntlid_min: 1,
        cntlid_max: 100,
        model: "test".into(),
        firmware: "1".into(),
        first_session: 1,
    };
    let server = Server::<_, _, Message<usize>, _>::new(
        env.clone(),
        SingleReactorMesh,
        Limits::default(),
        SingleReactorMesh::HERE,
        Some(manager),
    );
    ashlar_sim::run_to_end(server.set_targets(&Arc::new(targets(volume)), |_| Some(volume.clone())));
    server.listen(ADDRESS).unwrap();
}

/// Runs the same load twice and returns the number of allocations in the second run.
fn allocations<V: Volume>(volume: impl FnOnce(&ScriptEnv) -> V, digests: Digests, mix: Mix) -> u64 {
    let env = ScriptEnv::no_alloc();
    serve(&env, &volume(&env));
    let mut host = Host::connect(&env, digests, DEPTH + 1);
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
    let subsystem = Subsystem {
        serial: "1".into(),
        volatile_cache: false,
        access: Access::AnyHost,
        listen: BTreeSet::new(),
        namespaces: [(1, Namespace { volume: volume.info(), ana_group: 1 })].into(),
        ana_groups: [(1, AnaState::Optimized)].into(),
        remote_ports: Vec::new(),
        project: None,
        tls: Default::default(),
    };
    Targets {
        subsystems: [(host::NQN.to_owned(), subsystem)].into(),
        ports: vec![Port { id: 1, fabric: Fabric::Tcp, listen: ADDRESS, advertise: None }],
        ..Targets::default()
    }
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
    for (name, mix) in
        [("reads", READS), ("capsules", WRITES_IN_CAPSULE), ("R2T", WRITES_BY_R2T), ("mixed", MIXED)]
    {
        assert_eq!(allocations(null, Digests::NONE, mix), 0, "{name}");
    }
}

#[test]
fn with_digests() {
    assert_eq!(allocations(null, Digests::BOTH, MIXED), 0);
}

#[test]
fn on_memory_with_immediate_and_deferred_completion() {
    for deferred in [false, true] {
        assert_eq!(allocations(|env| memory(env, deferred), Digests::NONE, MIXED), 0, "deferred: {deferred}");
    }
}
