//! Several groups, spread over all reactors of the node, on one device.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use super::fixture::{Fixture, TARGET, wait_for_devices};
use super::load::{Load, Shared, verify};
use super::model::{BLOCK_BYTES, Model};
use crate::harness::node::{Node, TRANSFER_BYTES, volume};

/// Volume names. Each volume has its own group.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// Size of each volume in blocks: 4 MiB.
const BLOCKS: u64 = 1024;
const KILLS: u64 = 10;
/// Size of the deleted volume, in device chunks.
const CHUNKS: u64 = 6;
const CHUNK_BYTES: u64 = 16 << 20;

/// Kills the node while it deletes the last volume of a group.
#[test]
fn partially_deleted_group_accepts_new_volumes() {
    let fixture = Fixture::new(62, BLOCKS).with_checkpoints_of(1 << 20);
    let mut node = fixture.start();
    wait_for_devices(&node, 1);
    let log = volume("db/log", Backing::Log { thick: false }, Some(CHUNKS * CHUNK_BYTES));
    for kill in 0..3 {
        node.client.create_volume(&log).unwrap();
        node.target(&format!("t{kill}"), &["db/log"]);
        let mut host = node.connect(&format!("t{kill}"));
        let data: Vec<u8> = (0..TRANSFER_BYTES).map(|at| (at >> 4) as u8 | 1).collect();
        for at in 0..CHUNKS * CHUNK_BYTES / TRANSFER_BYTES as u64 {
            let blocks = TRANSFER_BYTES as u32 / 512;
            let write = io::write(1, at * u64::from(blocks), blocks, false);
            assert_eq!(host.call(write, Data::ToController(TRANSFER_BYTES as u32), &data).0, Status::SUCCESS);
        }
        drop(host);
        node.client.detach_volume(&format!("t{kill}"), "db/log").unwrap();
        let client = node.client.clone();
        let deletion = std::thread::spawn(move || client.delete_volume("db/log"));
        // The volume is removed from the control state before it is removed from the devices.
        node.wait_until("the volume is deleted", || node.client.volume("db/log").is_err());
        node.crash();
        let _ = deletion.join().unwrap();
        node = fixture.start();
    }
    node.client.create_volume(&log).unwrap();
    node.stop();
}

fn verify_all(node: &Node, models: &[Shared]) {
    for (nsid, model) in (1..).zip(models) {
        verify(node, TARGET, nsid, model);
    }
}

#[test]
fn groups_of_all_reactors_survive_kills() {
    let mut fixture = Fixture::new(61, BLOCKS).with_checkpoints_of(1 << 20);
    let models: Vec<Shared> = (0..4).map(|at| Arc::new(Mutex::new(Model::new(BLOCKS, 61 + at)))).collect();
    let mut node = fixture.start();
    wait_for_devices(&node, 1);
    for name in NAMES {
        let log = Backing::Log { thick: false };
        node.client.create_volume(&volume(name, log, Some(BLOCKS * BLOCK_BYTES as u64))).unwrap();
    }
    node.target(TARGET, &NAMES);
    for _ in 0..KILLS {
        let loads: Vec<_> = (1..)
            .zip(&models)
            .map(|(nsid, model)| Load::start(node.host(TARGET), nsid, model, fixture.random.next_u64()))
            .collect();
        loads.iter().for_each(|load| load.wait_for(1));
        std::thread::sleep(Duration::from_millis(fixture.random.below(200)));
        node.crash();
        let answered: u64 = loads.into_iter().map(Load::join).sum();
        assert!(answered > 0);
        node = fixture.start();
        verify_all(&node, &models);
    }
    // With several reactors, the groups are spread over more than one.
    let log = node.log();
    let cores = std::thread::available_parallelism().unwrap().get();
    for reactor in 0..cores.min(2) {
        let reactor = format!("reactor={}", cores - 1 - reactor);
        assert!(log.contains(&reactor), "no group with {reactor}: {log}");
    }
    // Deleting a group on one reactor does not affect the others.
    node.client.detach_volume(TARGET, "b").unwrap();
    node.client.delete_volume("b").unwrap();
    node.crash();
    let node = fixture.start();
    for (nsid, model) in (1..).zip(&models).filter(|(nsid, _)| *nsid != 2) {
        verify(&node, TARGET, nsid, model);
    }
    node.stop();
}
