//! `ashlar debug check` on a running node: it reports corruption, does not interrupt hosts, and can be
//! stopped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ashlar_cluster::api::{CheckRequest, CreateHostRequest, OperationState};
use ashlar_cluster::state::Backing;
use ashlar_nvmeof::wire::Status;
use ashlar_perf::client::{Data, io};

use super::debug::flip;
use crate::harness::initiator::Initiator;
use crate::harness::node::{Host, Node, Place, TRANSFER_BYTES, done, volume};

const MIB: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 512;

/// Enough data for a rate-limited check to take at least 1 s.
const DATA_BYTES: u64 = 256 * MIB;

/// Starts a node with one device and the volume `db`, and connects a host.
fn start(place: &Place) -> (Node, PathBuf, Host) {
    let node = place.start();
    let disk = place.path("disk0");
    let (code, said) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    assert_eq!(code, 0, "{said}");
    // With several reactors, the second group is on a different reactor than the devices.
    for (name, size_bytes) in [("first", MIB), ("db", DATA_BYTES)] {
        node.client.create_volume(&volume(name, Backing::Log { thick: false }, Some(size_bytes))).unwrap();
    }
    node.target("vm", &["db"]);
    let host = node.connect("vm");
    (node, disk, host)
}

/// Writes 64 KiB of the byte `with` at byte offset `at`.
fn write(host: &mut Host, at: u64, with: u8) {
    let blocks = TRANSFER_BYTES as u64 / BLOCK_BYTES;
    let sqe = io::write(1, at / BLOCK_BYTES, blocks as u32, false);
    let (status, _) = host.call(sqe, Data::ToController(TRANSFER_BYTES as u32), &[with; TRANSFER_BYTES]);
    assert_eq!(status, Status::SUCCESS);
}

/// Returns the device offset, in bytes, of the first 4 KiB block filled with `with`.
fn find(disk: &Path, with: u8) -> u64 {
    use std::os::unix::fs::FileExt;
    let mut bytes = vec![0; 256 << 20];
    std::fs::File::open(disk).unwrap().read_exact_at(&mut bytes, 0).unwrap();
    let found = bytes.chunks_exact(4096).position(|block| block.iter().all(|byte| *byte == with));
    found.expect("it was written") as u64 * 4096
}

#[test]
fn a_running_node_names_what_rots_and_disturbs_nothing() {
    let place = Place::new();
    let (mut node, disk, mut host) = start(&place);
    write(&mut host, 0, 0xD7);
    write(&mut host, MIB, 0xD8);
    let (code, said) = node.cli(&["debug", "check"]);
    assert!(
        code == 0 && said.contains("group db: 32 blocks") && said.contains("no corruption found\n"),
        "{said}"
    );

    // Corrupt the first byte of the first block.
    let rotten = find(&disk, 0xD8);
    flip(&disk, rotten);
    // Hosts get a media error and no data.
    let (status, _) =
        host.call(io::read(1, MIB / BLOCK_BYTES, 1), Data::FromController(BLOCK_BYTES as u32), &[]);
    assert_eq!(status, Status::UNRECOVERED_READ);
    let iqn = "iqn.1991-05.com.microsoft:win1";
    let request = CreateHostRequest { name: "win1".into(), iqn: Some(iqn.into()), ..Default::default() };
    node.client.create_host(&request).unwrap();
    node.client.allow_host("vm", "win1").unwrap();
    let mut initiator =
        Initiator::login(&node.iscsi, iqn, Some(&crate::protocols::iscsi::iqn("vm"))).unwrap();
    initiator.clear_attention(1);
    let ended = initiator.try_read(1, (MIB / BLOCK_BYTES) as u32);
    // MEDIUM ERROR, UNRECOVERED READ ERROR
    assert_eq!(ended.sense, Some((3, 0x1100)), "{ended:?}");
    drop(initiator);
    let (code, said) = node.cli(&["debug", "check", "db"]);
    assert_eq!(code, 1, "{said}");
    let line = said.lines().find(|line| line.starts_with("corrupt: ")).expect("it is named");
    assert!(line.contains("volume db, block 256 of 4 KiB: it has a wrong checksum"), "{said}");
    assert!(line.contains(&format!("on {}, slot ", disk.display())), "{said}");
    assert!(said.contains("\n1 corruption found\n"), "{said}");
    let warnings = node.client.status().unwrap().warnings;
    assert!(warnings.iter().any(|said| said.starts_with("volume db, block 256")), "{warnings:?}");

    // All other blocks are readable, and overwriting the block repairs it.
    assert_eq!(host.read(1, 0, BLOCK_BYTES as u32), [0xD7; BLOCK_BYTES as usize]);
    assert_eq!(host.read(1, MIB / BLOCK_BYTES + 8, BLOCK_BYTES as u32), [0xD8; BLOCK_BYTES as usize]);
    write(&mut host, MIB, 0xD9);
    let (code, said) = node.cli(&["debug", "check", "--output", "json"]);
    // Progress messages precede and follow the JSON output.
    assert!(code == 0 && said.contains("\"healthy\": true"), "{code} {said}");
    assert_eq!(node.client.status().unwrap().warnings, [""; 0]);
    let (code, said) = node.cli(&["debug", "check", "none"]);
    assert!(code == 3 && said.contains("none"), "{code} {said}");
    node.assert_well();
    drop(host);
    node.stop();

    // The check finds the stopped node's devices through its control state. It verifies all data on them,
    // live or not.
    flip(&disk, rotten);
    let (code, said) = node_less(&["debug", "check", "--data", place.data().to_str().unwrap()]);
    assert!(code == 0 && said.ends_with("no corruption found\n"), "{code} {said}");
}

fn node_less(arguments: &[&str]) -> (i32, String) {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_ashlar")).args(arguments).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn a_check_goes_on_beside_writers_and_ends_when_it_is_told_to() {
    let place = Place::new();
    let (node, _, mut host) = start(&place);
    (0..DATA_BYTES).step_by(TRANSFER_BYTES).for_each(|at| write(&mut host, at, (at >> 16) as u8 | 1));
    let stop = Arc::new(AtomicBool::new(false));
    let load = std::thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            let mut written = 0_u64;
            while !stop.load(Ordering::Relaxed) {
                // Avoid zeros, which would not allocate a block.
                write(&mut host, written * 7 * TRANSFER_BYTES as u64 % DATA_BYTES, written as u8 | 1);
                written += 1;
            }
            written
        }
    });
    let all = CheckRequest::default();
    let begun = node.client.start_check(&all).unwrap();
    assert_eq!(begun.state, OperationState::Running);
    assert_eq!(node.client.start_check(&all).unwrap().id, begun.id, "it goes on");
    let other = node.client.start_check(&CheckRequest { group: Some("db".into()) });
    assert!(other.unwrap_err().to_string().contains("another check"));
    node.client.stop_operation(begun.id).unwrap();
    let state = |id: u64| node.client.operation(id).unwrap().state;
    node.wait_until("the check is stopped", || state(begun.id) == OperationState::Failed);
    assert_eq!(node.client.operation(begun.id).unwrap().failure.as_deref(), Some("it was stopped"));

    let whole = node.client.start_check(&all).unwrap();
    node.wait_until("the check ends", || state(whole.id) != OperationState::Running);
    let found = node.client.check(whole.id).unwrap();
    assert!(
        found.state == OperationState::Done && found.healthy && found.corruptions.is_empty(),
        "{found:?}"
    );
    let db = found.groups.iter().find(|group| group.group == "db").unwrap();
    assert!(db.blocks >= DATA_BYTES / 4096, "{found:?}");
    stop.store(true, Ordering::Relaxed);
    assert!(load.join().unwrap() > 0, "writers go on");

    // A running check does not block shutdown, and is still listed after the restart.
    let last = node.client.start_check(&all).unwrap();
    node.stop();
    let node = place.start();
    let failure = || node.client.operation(last.id).unwrap().failure;
    node.wait_until("it is ended", || failure().is_some());
    assert_eq!(failure().as_deref(), Some("it was interrupted by a shutdown of the node"));
    let (code, said) = node.cli(&["operation", "stop", &last.id.to_string()]);
    assert_eq!(code, 0, "what has ended need not be stopped: {said}");
    node.stop();
}

#[test]
fn what_another_copy_has_is_mended() {
    let place = Place::new();
    let node = place.start();
    let disks = [place.path("disk0"), place.path("disk1")];
    for disk in &disks {
        let (code, said) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
        assert_eq!(code, 0, "{said}");
    }
    let (code, said) = node.cli(&["volume", "create", "safe", "--size", "64MiB", "--replicas", "2"]);
    assert_eq!(code, 0, "{said}");
    node.target("vm", &["safe"]);
    write(&mut node.connect("vm"), 0, 0xD7);
    // Restart to seal the open segment, because a replica of an open segment cannot be rebuilt.
    node.stop();
    let node = place.start();
    flip(&disks[1], find(&disks[1], 0xD7));
    let (code, said) = node.cli(&["debug", "check", "safe"]);
    assert!(code == 0 && said.contains("repaired: volume safe, block 0 of 4 KiB: "), "{code} {said}");
    assert!(said.contains(&format!("on {}, slot ", disks[1].display())), "{said}");
    let (code, said) = node.cli(&["debug", "check", "safe"]);
    assert!(code == 0 && !said.contains("repaired"), "{code} {said}");
    node.stop();
}

/// Each device is missing in turn, so in one of the runs the remaining device holds all of the group's data.
#[test]
fn what_cannot_be_verified_is_not_called_sound() {
    let place = Place::new();
    let node = place.start();
    let disks = [place.path("disk0"), place.path("disk1")];
    for disk in &disks {
        done(&node, &["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    }
    done(&node, &["volume", "create", "db", "--size", "64MiB"]);
    // This puts the group on the devices.
    done(&node, &["snapshot", "create", "db@a"]);
    node.stop();
    for disk in &disks {
        let away = disk.with_extension("away");
        std::fs::rename(disk, &away).unwrap();
        let node = place.start();
        for arguments in [&["debug", "check"][..], &["debug", "check", "db"]] {
            let (code, said) = node.cli(arguments);
            assert_eq!(code, 1, "{said}");
            assert!(said.contains("group db is offline") && !said.contains("no corruption found"), "{said}");
        }
        node.stop();
        std::fs::rename(&away, disk).unwrap();
    }
    let node = place.start();
    let said = done(&node, &["debug", "check"]);
    assert!(said.contains("no corruption found\n"), "{said}");
    node.stop();
}
