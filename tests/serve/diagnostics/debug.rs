//! `ashlar debug` on the device of a stopped node and of a running node.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use ashlar_cluster::state::Backing;
use ashlar_engine::format::checkpoint::{Checkpoint, SegmentRecord};
use ashlar_engine::ids::SegmentKind;
use ashlar_nvmeof::wire::Status;
use uuid::Uuid;

use crate::harness::node::{PATIENCE, Place, done, volume};

/// Runs `ashlar debug` with `arguments`. Returns the exit code and the output.
fn debug(arguments: &[&str], device: &Path) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ashlar"));
    command.arg("debug").args(&arguments[..1]).arg("--device").arg(device).args(&arguments[1..]);
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap(), String::from_utf8(text).unwrap())
}

pub fn flip(device: &Path, at: u64) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(device).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

#[test]
fn a_stopped_store_is_verified_and_printed_and_stays_as_it_is() {
    let place = Place::new();
    let node = place.start();
    let disk = place.path("disk0");
    let (code, said) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    assert_eq!(code, 0, "{said}");
    let (code, said) = node.cli(&["volume", "create", "db", "--size", "1GiB"]);
    assert_eq!(code, 0, "{said}");
    let (code, said) = node.cli(&["snapshot", "create", "db@a"]);
    assert_eq!(code, 0, "{said}");
    let (code, said) = debug(&["check"], &disk);
    assert!(code == 4 && said.contains("in use"), "a running node's: {code} {said}");
    node.stop();

    let changed = || disk.metadata().unwrap().modified().unwrap();
    let before = changed();
    let (code, said) = debug(&["check"], &disk);
    assert!(code == 0 && said.contains("1 volume, 1 snapshot"), "{code} {said}");
    assert!(said.ends_with("no corruption found\n"), "{said}");
    let (code, slots) = debug(&["dump", "slots"], &disk);
    assert!(code == 0 && slots.contains("(log)"), "{code} {slots}");
    let segment = slots.lines().find(|line| line.contains("(log)")).unwrap();
    let segment = segment.split_whitespace().nth(2).unwrap();
    let (code, said) = debug(&["dump", "record", segment, "0"], &disk);
    assert!(code == 0 && said.contains("Create"), "{code} {said}");
    let group = segment.rsplit_once('/').unwrap().0;
    let (code, said) = debug(&["dump", "checkpoint", group], &disk);
    assert!(code == 0 && said.contains("snapshot 1") && said.contains("root of level"), "{code} {said}");
    let (code, said) = debug(&["dump", "page", segment, "0"], &disk);
    assert!(code == 3 && said.contains("no map page with the virtual address"), "{code} {said}");
    let (code, said) = debug(&["dump", "slot", "99999"], &disk);
    assert_eq!(code, 3, "{said}");
    assert_eq!(changed(), before, "nothing was written");

    flip(&disk, 40);
    let (code, said) = debug(&["check", "--output", "json"], &disk);
    let report: serde_json::Value = serde_json::from_str(&said).unwrap();
    assert_eq!((code, &report["healthy"]), (1, &serde_json::Value::Bool(false)), "{said}");
    let damage = &report["corruptions"][0];
    assert!(damage["description"].as_str().unwrap().contains("superblock"), "{said}");
    assert_eq!(report["corruptions"].as_array().unwrap().len(), 1, "{said}");
    let (code, said) = debug(&["dump", "superblock"], &disk);
    assert!(code == 0 && said.contains("checksum mismatch"), "{code} {said}");

    let (code, said) = debug(&["check"], &place.path("none"));
    assert!(code == 3 && said.contains("no such file"), "{code} {said}");
}

/// Rewrites the newest checkpoint of the group of volume `id`, with a valid checksum, so that it lacks the
/// segments that hold the volume's data.
fn forget_segments(device: &Path, id: Uuid) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(device).unwrap();
    let (mut found, mut bytes) = (Vec::new(), vec![0; 16 << 20]);
    for start in (0..file.metadata().unwrap().len()).step_by(bytes.len()) {
        let len = file.read_at(&mut bytes, start).unwrap();
        for at in (0..len).step_by(512).filter(|at| bytes[*at..].starts_with(b"ASHLchk")) {
            let state = Checkpoint::decode(&bytes[at..len]);
            let is_its = |state: &Checkpoint| state.volumes.iter().any(|volume| volume.id.0 == id);
            found.extend(state.filter(is_its).map(|state| (start + at as u64, state)));
        }
    }
    let newest = found.iter().map(|(_, state)| state.sequence).max().unwrap();
    for (at, mut state) in found.into_iter().filter(|(_, state)| state.sequence == newest) {
        let has_data = |segment: &&mut SegmentRecord| segment.kind == SegmentKind::Log && segment.live > 0;
        state.segments.iter_mut().filter(has_data).for_each(|segment| segment.id.0 += 1000);
        file.write_all_at(&state.encode(), at).unwrap();
    }
}

#[test]
fn a_group_with_a_damaged_map_is_named_and_others_are_served() {
    let place = Place::new();
    let node = place.start();
    let disk = place.path("disk0");
    done(&node, &["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    for name in ["db", "web"] {
        let mut request = volume(name, Backing::Log { thick: false }, Some(1 << 20));
        request.block_size_bytes = Some(4096);
        node.client.create_volume(&request).unwrap();
    }
    node.target("vm", &["db", "web"]);
    let mut host = node.connect("vm");
    for nsid in [1, 2] {
        assert_eq!(host.write(nsid, 0, &[7; 4096]), Status::SUCCESS);
    }
    drop(host);
    let id = node.client.volume("db").unwrap().id;
    node.stop();
    forget_segments(&disk, id);

    let node = place.start();
    let mut host = node.connect("vm");
    // The overwritten block is released by the next full checkpoint, which the clone requires.
    assert_eq!(host.write(1, 0, &[8; 4096]), Status::SUCCESS);
    done(&node, &["snapshot", "create", "db@a"]);
    let (code, said) = node.cli(&["volume", "clone", "db@a", "copy"]);
    assert!(code != 0 && said.contains("stored data is damaged: "), "{code} {said}");
    let warnings = node.client.status().unwrap().warnings;
    let is_named = |said: &String| said.starts_with("group db is read-only: stored data is damaged");
    assert!(warnings.iter().any(is_named), "{warnings:?}");
    assert_ne!(host.write(1, 0, &[9; 4096]), Status::SUCCESS);
    assert_eq!(host.write(2, 8, &[9; 4096]), Status::SUCCESS);
    assert!(host.read(2, 0, 4096) == [7; 4096] && host.read(2, 8, 4096) == [9; 4096]);
}

#[test]
fn rot_is_found_by_scrubbing_and_named_by_status() {
    let place = Place::new();
    let node = place.start();
    let disk = place.path("disk0");
    let (code, said) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    assert_eq!(code, 0, "{said}");
    node.client.create_volume(&volume("db", Backing::Log { thick: false }, Some(1 << 20))).unwrap();
    node.target("vm", &["db"]);
    let mut host = node.connect("vm");
    // Write a unique pattern to the fourth 4 KiB block.
    let mut data = vec![0xD7; 4096];
    data[..8].copy_from_slice(b"rot test");
    for (at, sector) in data.chunks(512).enumerate() {
        assert_eq!(host.write(1, 24 + at as u64, sector), Status::SUCCESS);
    }
    drop(host);
    // Unsealed segments are not scrubbed. The next startup seals this one.
    node.stop();
    let mut bytes = vec![0; 64 << 20];
    std::fs::File::open(&disk).unwrap().read_exact_at(&mut bytes, 0).unwrap();
    let mut starts = (0..bytes.len() - 4096).step_by(64);
    let at =
        starts.find(|at| bytes[*at..*at + 4096] == data[..]).expect("the block was written whole at last");
    flip(&disk, at as u64 + 100);

    let node = place.start();
    let deadline = std::time::Instant::now() + PATIENCE;
    let said = loop {
        let warnings = node.client.status().unwrap().warnings;
        if let Some(said) = warnings.into_iter().find(|said| said.contains("db")) {
            break said;
        }
        assert!(std::time::Instant::now() < deadline, "scrubbing found nothing");
        std::thread::sleep(std::time::Duration::from_millis(50));
    };
    assert!(said.starts_with("volume db, block 3 of 4 KiB: a block has a wrong checksum"), "{said}");
    loop {
        let metrics = node.metrics();
        if metrics.contains("ashlar_scrub_corruptions 1\n") {
            let read = metrics.lines().find_map(|line| line.strip_prefix("ashlar_scrub_read_bytes_total "));
            assert!(read.unwrap().parse::<u64>().unwrap() >= 4096, "{metrics}");
            assert!(metrics.contains("\nashlar_scrub_running "), "{metrics}");
            break;
        }
        assert!(std::time::Instant::now() < deadline, "{metrics}");
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    let scrubbed = loop {
        let scrub = node.client.status().unwrap().scrub.expect("there is a group to scrub");
        if scrub.last_pass_age_ms.is_some() {
            break scrub;
        }
        assert!(std::time::Instant::now() < deadline, "{scrub:?}");
        std::thread::sleep(std::time::Duration::from_millis(50));
    };
    assert_eq!((scrubbed.running, scrubbed.corruptions), (false, 1));
    assert_eq!(node.client.group("db").unwrap().scrub.map(|scrub| scrub.corruptions), Some(1));
    node.stop();
}
