//! `ashlar debug` on the device of a stopped node and of a running node.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use ashlar_api::{Severity, codes};
use ashlar_engine::format::checkpoint::{Checkpoint, SegmentRecord};
use ashlar_engine::ids::SegmentKind;
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;
use uuid::Uuid;

use crate::harness::binary;
use crate::harness::node::{NodeDir, TIMEOUT, cli_ok, volume};
use crate::harness::slots::chunks_on;

/// Runs `ashlar debug` with `arguments`. Returns the exit code and the output.
fn debug(arguments: &[&str], device: &Path) -> (i32, String) {
    let mut command = Command::new(binary::path());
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
fn offline_check_and_dump_do_not_modify_the_store() {
    let dir = NodeDir::new();
    let node = dir.start();
    let disk = dir.path("disk0");
    let (code, output) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    assert_eq!(code, 0, "{output}");
    let (code, output) = node.cli(&["volume", "create", "db", "--size", "1GiB"]);
    assert_eq!(code, 0, "{output}");
    let (code, output) = node.cli(&["snapshot", "create", "db@a"]);
    assert_eq!(code, 0, "{output}");
    let (code, output) = debug(&["check"], &disk);
    assert!(code == 4 && output.contains("in use"), "device of a running node: {code} {output}");
    node.stop();

    let changed = || disk.metadata().unwrap().modified().unwrap();
    let before = changed();
    let (code, output) = debug(&["check"], &disk);
    assert!(code == 0 && output.contains("1 volume, 1 snapshot"), "{code} {output}");
    assert!(output.ends_with("no corruption found\n"), "{output}");
    let (code, slots) = debug(&["dump", "slots"], &disk);
    assert!(code == 0 && slots.contains("(log)"), "{code} {slots}");
    let segment = slots.lines().find(|line| line.contains("(log)")).unwrap();
    let segment = segment.split_whitespace().nth(2).unwrap();
    let (code, output) = debug(&["dump", "record", segment, "0"], &disk);
    assert!(code == 0 && output.contains("marker: epoch"), "{code} {output}");
    // The creation of the volume follows the marker of the lane's first checkpoint.
    let (_, records) = debug(&["dump", "segment", segment], &disk);
    let second = records.lines().filter_map(|line| line.trim().strip_prefix("byte ")).nth(1).unwrap();
    let (code, output) = debug(&["dump", "record", segment, second.split_once(',').unwrap().0.trim()], &disk);
    assert!(code == 0 && output.contains("Create"), "{code} {output}");
    let group = segment.rsplit_once('/').unwrap().0;
    let (code, output) = debug(&["dump", "checkpoint", group], &disk);
    assert!(
        code == 0 && output.contains("snapshot 1") && output.contains("root of level"),
        "{code} {output}"
    );
    let (code, output) = debug(&["dump", "page", segment, "0"], &disk);
    assert!(code == 3 && output.contains("no map page with the virtual address"), "{code} {output}");
    let (code, output) = debug(&["dump", "slot", "99999"], &disk);
    assert_eq!(code, 3, "{output}");
    assert_eq!(changed(), before, "nothing was written");

    flip(&disk, 40);
    let (code, output) = debug(&["check", "--output", "json"], &disk);
    let report: serde_json::Value = serde_json::from_str(&output).unwrap();
    assert_eq!((code, &report["healthy"]), (1, &serde_json::Value::Bool(false)), "{output}");
    let damage = &report["corruptions"][0];
    assert!(damage["description"].as_str().unwrap().contains("superblock"), "{output}");
    assert_eq!(report["corruptions"].as_array().unwrap().len(), 1, "{output}");
    let (code, output) = debug(&["dump", "superblock"], &disk);
    assert!(code == 0 && output.contains("checksum mismatch"), "{code} {output}");

    let (code, output) = debug(&["check"], &dir.path("none"));
    assert!(code == 3 && output.contains("no such file"), "{code} {output}");
}

/// Rewrites the newest checkpoint of the group of volume `id`, with a valid checksum, so that it lacks the
/// segments that hold the volume's data.
fn erase_segments(device: &Path, id: Uuid) {
    let file = std::fs::OpenOptions::new().read(true).write(true).open(device).unwrap();
    let mut found = Vec::new();
    for (start, label) in
        chunks_on(device).into_iter().filter(|(_, it)| it.id.kind == SegmentKind::Checkpoint)
    {
        let mut bytes = vec![0; 4 << 20];
        file.read_exact_at(&mut bytes, start).unwrap();
        for at in (0..bytes.len()).step_by(512) {
            let state = Checkpoint::decode(&bytes[at..], label.secret.at(at as u32));
            let is_its = |state: &Checkpoint| state.volumes.iter().any(|volume| volume.id.0 == id);
            found.extend(state.filter(is_its).map(|state| ((start + at as u64, label.secret), state)));
        }
    }
    let newest = found.iter().map(|(_, state)| state.sequence).max().unwrap();
    for ((at, secret), mut state) in found.into_iter().filter(|(_, state)| state.sequence == newest) {
        let has_data = |segment: &&mut SegmentRecord| segment.kind == SegmentKind::Log && segment.live > 0;
        state.segments.iter_mut().filter(has_data).for_each(|segment| segment.id.0 += 1000);
        file.write_all_at(&state.encode(secret), at).unwrap();
    }
}

#[test]
fn group_with_corrupt_map_is_reported_and_others_are_served() {
    let dir = NodeDir::new();
    let node = dir.start();
    let disk = dir.path("disk0");
    cli_ok(&node, &["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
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
    erase_segments(&disk, id);

    let node = dir.start();
    let mut host = node.connect("vm");
    // The overwritten block is released by the next full checkpoint, which the clone requires.
    assert_eq!(host.write(1, 0, &[8; 4096]), Status::SUCCESS);
    cli_ok(&node, &["snapshot", "create", "db@a"]);
    let (code, output) = node.cli(&["volume", "clone", "db@a", "db/copy"]);
    assert!(code != 0 && output.contains("stored data is corrupt: "), "{code} {output}");
    let remedy = node.await_remedy(&codes::integrity::GROUP_METADATA_CORRUPT, 1);
    assert_eq!(
        (remedy.finding.subject.name.as_str(), remedy.finding.severity),
        ("db", Severity::Unavailable)
    );
    assert_ne!(host.write(1, 0, &[9; 4096]), Status::SUCCESS);
    assert_eq!(host.write(2, 8, &[9; 4096]), Status::SUCCESS);
    assert!(host.read(2, 0, 4096) == [7; 4096] && host.read(2, 8, 4096) == [9; 4096]);

    let rescued = host.read(1, 0, 4096);
    cli_ok(&node, &["volume", "create", "new", "--size", "1MiB", "--block-size", "4096"]);
    cli_ok(&node, &["target", "attach", "vm", "new"]);
    assert_eq!(host.write(3, 0, &rescued), Status::SUCCESS);
    cli_ok(&node, &["group", "delete", "db", "--force", "--yes"]);
    remedy.follow(&node, &[]);
    assert!(host.read(3, 0, 4096) == [8; 4096] && host.read(2, 0, 4096) == [7; 4096]);
}

#[test]
fn corrupt_group_is_reopened_when_a_device_returns() {
    let dir = NodeDir::new();
    let node = dir.start();
    let [first, second, away] = ["disk0", "disk1", "away"].map(|name| dir.path(name));
    for disk in [&first, &second] {
        cli_ok(&node, &["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    }
    let request = volume("db", Backing::Log { thick: false }, Some(1 << 20));
    let request =
        ashlar_api::CreateVolumeRequest { block_size_bytes: Some(4096), replicas: Some(2), ..request };
    let id = node.client.create_volume(&request).unwrap().id;
    node.target("vm", &["db"]);
    assert_eq!(node.connect("vm").write(1, 0, &[7; 4096]), Status::SUCCESS);
    node.stop();
    erase_segments(&first, id);
    std::fs::rename(&second, &away).unwrap();

    let node = dir.start();
    // After this write, the clone finds the corruption, unless a checkpoint in the background finds it before.
    let _ = node.connect("vm").write(1, 0, &[8; 4096]);
    let (code, mut output) = node.cli(&["snapshot", "create", "db@a"]);
    if code == 0 {
        output = node.cli(&["volume", "clone", "db@a", "db/copy"]).1;
    }
    assert!(output.contains("stored data is corrupt: "), "{output}");
    let openings = || node.log().matches("opened group group=db").count();
    let before = openings();
    std::fs::rename(&away, &second).unwrap();
    node.wait_until("the group is reopened", || openings() > before);
}

#[test]
fn scrub_finds_corruption_and_status_reports_it() {
    let dir = NodeDir::new();
    let node = dir.start();
    let disk = dir.path("disk0");
    let (code, output) = node.cli(&["device", "add", disk.to_str().unwrap(), "--size", "1GiB"]);
    assert_eq!(code, 0, "{output}");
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
    let at = starts.find(|at| bytes[*at..*at + 4096] == data[..]).expect("the block is stored contiguously");
    flip(&disk, at as u64 + 100);

    let node = dir.start();
    let deadline = std::time::Instant::now() + TIMEOUT;
    let finding = node.await_finding(&codes::integrity::BLOCKS_CORRUPT);
    assert!(finding.impact[0].starts_with("Volume db, block 3 of 4 KiB: block checksum"), "{finding}");
    // No host has tried to read the block yet.
    assert_ne!(node.cli(&["status", "--exit-code"]).0, 0);
    assert_eq!(node.client.group("db").unwrap().health, ashlar_api::Health::Unavailable);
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
