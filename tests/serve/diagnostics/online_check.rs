//! `ashlar debug check` on a running node: it reports corruption, does not interrupt hosts, and can be
//! stopped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ashlar_api::{CheckRequest, CreateHostRequest, OperationState, codes};
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use super::debug::flip;
use crate::harness::binary;
use crate::harness::initiator::Initiator;
use crate::harness::node::{Host, Node, NodeDir, TRANSFER_BYTES, cli_ok, volume};

const MIB: u64 = 1 << 20;
const BLOCK_BYTES: u64 = 512;

/// Enough data for a rate-limited check to take at least 1 s.
const DATA_BYTES: u64 = 256 * MIB;

/// Starts a node with one device and the volume `db`, and connects a host.
fn start(dir: &NodeDir) -> (Node, PathBuf, Host) {
    let node = dir.start();
    let disk = dir.path("disk0");
    let (code, output) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    assert_eq!(code, 0, "{output}");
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
    let found = bytes.as_chunks::<4096>().0.iter().position(|block| block.iter().all(|byte| *byte == with));
    found.expect("the pattern is on the device") as u64 * 4096
}

#[test]
fn online_check_reports_corruption_without_disrupting_hosts() {
    let dir = NodeDir::new();
    let (mut node, disk, mut host) = start(&dir);
    write(&mut host, 0, 0xD7);
    write(&mut host, MIB, 0xD8);
    let (code, output) = node.cli(&["debug", "check"]);
    assert!(
        code == 0 && output.contains("group db: 32 blocks") && output.contains("no corruption found\n"),
        "{output}"
    );

    // Corrupt the first byte of the first block.
    let corrupt_offset = find(&disk, 0xD8);
    flip(&disk, corrupt_offset);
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
    let medium_errors = node.await_remedy(&codes::data::IO_MEDIUM_ERRORS, 1);
    drop(initiator);
    // The two reads are I/O errors. The unit attention after the login and a failed comparison are not.
    let mut compare = io::write(1, 0, 1, false);
    compare.opcode = ashlar_nvmeof::wire::sqe::io::COMPARE;
    let (status, _) = host.call(compare, Data::ToController(BLOCK_BYTES as u32), &[0; BLOCK_BYTES as usize]);
    assert_eq!(status, Status::COMPARE_FAILURE);
    assert_eq!(node.client.volume("db").unwrap().io.unwrap().errors, 2);
    let (code, output) = node.cli(&["debug", "check", "db"]);
    assert_eq!(code, 1, "{output}");
    let line =
        output.lines().find(|line| line.starts_with("corrupt: ")).expect("status reports the corruption");
    assert!(line.contains("volume db, block 256 of 4 KiB: checksum mismatch"), "{output}");
    assert!(line.contains(&format!("on {}, slot ", disk.display())), "{output}");
    assert!(output.contains("\n1 corruption found\n"), "{output}");
    let remedy = node.await_remedy(&codes::integrity::BLOCKS_CORRUPT, 1);
    assert!(remedy.finding.impact[0].starts_with("Volume db, block 256"), "{}", remedy.finding);

    let (code, output) = node.cli(&["group", "optimize", "db", "--watch"]);
    assert!(code == 1 && output.contains("has 1 corruption"), "{output}");
    node.wait_until("the log and the events have the corruption", || {
        let texts = ["medium errors from volume db", "corrupt data was found in group db"];
        [node.log(), cli_ok(&node, &["events"])].iter().all(|it| texts.iter().all(|text| it.contains(text)))
    });

    // All other blocks are readable, and overwriting the block repairs it.
    assert_eq!(host.read(1, 0, BLOCK_BYTES as u32), [0xD7; BLOCK_BYTES as usize]);
    assert_eq!(host.read(1, MIB / BLOCK_BYTES + 8, BLOCK_BYTES as u32), [0xD8; BLOCK_BYTES as usize]);
    write(&mut host, MIB, 0xD9);
    remedy.follow(&node, &[]);
    let (code, output) = node.cli(&["debug", "check", "--output", "json"]);
    // Progress messages precede and follow the JSON output.
    assert!(code == 0 && output.contains("\"healthy\": true"), "{code} {output}");
    // The failed read is reported for some seconds.
    medium_errors.follow(&node, &[]);
    node.wait_until("the findings end", || node.findings().is_empty());
    let (code, output) = node.cli(&["debug", "check", "none"]);
    assert!(code == 3 && output.contains("none"), "{code} {output}");
    node.assert_running();
    drop(host);
    node.stop();

    // The check finds the stopped node's devices through its control state. It verifies all data on them,
    // live or not.
    flip(&disk, corrupt_offset);
    let (code, output) = offline_cli(&["debug", "check", "--data", dir.data().to_str().unwrap()]);
    assert!(code == 0 && output.ends_with("no corruption found\n"), "{code} {output}");
}

fn offline_cli(arguments: &[&str]) -> (i32, String) {
    let output = std::process::Command::new(binary::path()).args(arguments).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn check_runs_concurrently_with_writers_and_can_be_cancelled() {
    let dir = NodeDir::new();
    let (node, _, mut host) = start(&dir);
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
    assert_eq!(node.client.start_check(&all).unwrap().id, begun.id, "the check makes progress");
    let other = node.client.start_check(&CheckRequest { group: Some("db".into()) });
    assert!(other.unwrap_err().to_string().contains("another check"));
    node.client.cancel_operation(begun.id).unwrap();
    let state = |id: u64| node.client.operation(id).unwrap().state;
    assert_eq!(state(begun.id), OperationState::Cancelled);
    assert!(!node.client.check(begun.id).unwrap().healthy);

    let whole = node.client.start_check(&all).unwrap();
    node.wait_until("the check finishes", || state(whole.id) != OperationState::Running);
    let found = node.client.check(whole.id).unwrap();
    assert!(
        found.state == OperationState::Done && found.healthy && found.corruptions.is_empty(),
        "{found:?}"
    );
    let db = found.groups.iter().find(|group| group.group == "db").unwrap();
    assert!(db.blocks >= DATA_BYTES / 4096, "{found:?}");
    stop.store(true, Ordering::Relaxed);
    assert!(load.join().unwrap() > 0, "the writers make progress");

    // A running check does not block shutdown, and is still listed after the restart.
    let last = node.client.start_check(&all).unwrap();
    node.stop();
    let node = dir.start();
    let failure = || node.client.operation(last.id).unwrap().failure;
    node.wait_until("it is ended", || failure().is_some());
    assert_eq!(
        failure().as_deref(),
        Some("group db was reopened, after a restart or a move; repeat the check")
    );
    let (code, output) = node.cli(&["operation", "cancel", &last.id.to_string()]);
    assert_eq!(code, 0, "cancelling a finished check changes nothing: {output}");
    node.stop();
}

#[test]
fn check_repairs_from_another_replica() {
    let dir = NodeDir::new();
    let node = dir.start();
    let disks = [dir.path("disk0"), dir.path("disk1")];
    for disk in &disks {
        let (code, output) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
        assert_eq!(code, 0, "{output}");
    }
    let (code, output) = node.cli(&["volume", "create", "safe", "--size", "64MiB", "--replicas", "2"]);
    assert_eq!(code, 0, "{output}");
    node.target("vm", &["safe"]);
    write(&mut node.connect("vm"), 0, 0xD7);
    flip(&disks[1], find(&disks[1], 0xD7));
    let (code, output) = node.cli(&["debug", "check", "safe"]);
    assert!(code == 0 && output.contains("repaired: volume safe, block 0 of 4 KiB: "), "{code} {output}");
    assert!(output.contains(&format!("on {}, slot ", disks[1].display())), "{output}");
    let (code, output) = node.cli(&["debug", "check", "safe"]);
    assert!(code == 0 && !output.contains("repaired"), "{code} {output}");

    // A replica is not rebuilt while another block of its segment is damaged in all replicas.
    write(&mut node.connect("vm"), MIB, 0xD8);
    write(&mut node.connect("vm"), 2 * MIB, 0xD9);
    let on_first_disk = find(&disks[0], 0xD9);
    flip(&disks[0], on_first_disk);
    [0xD8, 0xD9].into_iter().for_each(|with| flip(&disks[1], find(&disks[1], with)));
    let (code, output) = node.cli(&["debug", "check", "safe"]);
    assert!(code == 1 && output.contains("No data is lost"), "{code} {output}");
    flip(&disks[0], on_first_disk);
    node.await_remedy(&codes::integrity::REPLICA_CORRUPT, 1).follow(&node, &[]);
    assert_eq!(
        node.connect("vm").read(1, MIB / BLOCK_BYTES, BLOCK_BYTES as u32),
        [0xD8; BLOCK_BYTES as usize]
    );
    node.stop();
}

#[test]
fn a_missing_disk_is_not_given_up_while_the_other_replica_is_corrupt() {
    let dir = NodeDir::new();
    let node = dir.start();
    let paths = ["corrupt", "intact", "away", "new"].map(|name| dir.path(name));
    let [corrupt, intact, away, new] = paths.each_ref().map(|path| path.to_str().unwrap());
    for disk in [corrupt, intact] {
        cli_ok(&node, &["device", "add", disk, "--size", "1GiB"]);
    }
    cli_ok(&node, &["volume", "create", "db", "--size", "64MiB", "--replicas", "2"]);
    node.target("vm", &["db"]);
    write(&mut node.connect("vm"), 0, 0xD7);
    node.stop();
    std::fs::rename(intact, away).unwrap();
    let node = dir.start();
    flip(&paths[0], find(&paths[0], 0xD7));
    let (_, check) = node.cli(&["debug", "check", "db"]);
    let (code, output) = node.cli(&["device", "replace", intact, new, "--size", "1GiB", "--yes"]);
    assert!(code != 0 && output.contains("may be lost: a corruption is unrepaired"), "{output}");
    assert!(check.contains("First bring back any missing node or device"), "{check}");
    cli_ok(&node, &["device", "reopen", intact, "--path", away, "--yes"]);
    node.wait_until("the block is repaired", || node.cli(&["debug", "check", "db"]).0 == 0);
    assert_eq!(node.connect("vm").read(1, 0, BLOCK_BYTES as u32), [0xD7; BLOCK_BYTES as usize]);
}

/// Each device is missing in turn, so in one of the runs the remaining device holds all of the group's data.
#[test]
fn unverifiable_data_is_not_reported_healthy() {
    let dir = NodeDir::new();
    let node = dir.start();
    let disks = [dir.path("disk0"), dir.path("disk1")];
    for disk in &disks {
        cli_ok(&node, &["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    }
    cli_ok(&node, &["volume", "create", "db", "--size", "64MiB"]);
    // This puts the group on the devices.
    cli_ok(&node, &["snapshot", "create", "db@a"]);
    node.stop();
    for disk in &disks {
        let moved = disk.with_extension("away");
        std::fs::rename(disk, &moved).unwrap();
        let node = dir.start();
        for arguments in [&["debug", "check"][..], &["debug", "check", "db"]] {
            let (code, output) = node.cli(arguments);
            assert_eq!(code, 1, "{output}");
            assert!(
                output.contains("group db is offline") && !output.contains("no corruption found"),
                "{output}"
            );
        }
        node.stop();
        std::fs::rename(&moved, disk).unwrap();
    }
    let node = dir.start();
    let output = cli_ok(&node, &["debug", "check"]);
    assert!(output.contains("no corruption found\n"), "{output}");
    node.stop();
}
