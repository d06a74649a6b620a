//! A volume striped over several reactors behaves like any other volume for hosts and operators.

use std::path::PathBuf;

use ashlar_api::{AttachVolumeRequest, Backing, CreateVolumeRequest, UpdateVolumeRequest};
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{Host, NodeDir, TRANSFER_BYTES, cli_ok, volume};

const MIB: u64 = 1 << 20;
const BLOCK: u32 = 4096;
const LANES: u8 = 3;
/// Stripe size, in blocks.
const STRIPE: u64 = 2 * MIB / BLOCK as u64;

/// Fills one transfer's worth of blocks starting at `lba`. The transfer may span two lanes.
#[track_caller]
pub(super) fn fill(host: &mut Host, nsid: u32, lba: u64, with: u8) {
    let (blocks, data) = (TRANSFER_BYTES as u32 / BLOCK, vec![with; TRANSFER_BYTES]);
    let write = io::write(nsid, lba, blocks, false);
    assert_eq!(host.call(write, Data::ToController(data.len() as u32), &data).0, Status::SUCCESS);
}

#[track_caller]
pub(super) fn assert_filled(host: &mut Host, nsid: u32, lba: u64, with: u8) {
    let read = io::read(nsid, lba, TRANSFER_BYTES as u32 / BLOCK);
    let (status, data) = host.call(read, Data::FromController(TRANSFER_BYTES as u32), &[]);
    assert_eq!(status, Status::SUCCESS);
    assert!(data == [with; TRANSFER_BYTES], "data from block {lba} differs from the pattern {with:#x}");
}

/// Returns the start LBAs of the transfers: one inside each stripe and one across each stripe boundary.
pub(super) fn test_lbas() -> impl Iterator<Item = u64> {
    (0..7).flat_map(|stripe| [stripe * STRIPE + 100, (stripe + 1) * STRIPE - 5])
}

#[test]
fn striped_volume_behaves_like_any_other() {
    let dir = NodeDir::new();
    let node = dir.start();
    cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "4GiB"]);
    let request = CreateVolumeRequest {
        block_size_bytes: Some(BLOCK),
        lanes: Some(LANES),
        ..volume("vm/data", Backing::Log { thick: false }, Some(64 * MIB))
    };
    node.client.create_volume(&request).unwrap();
    assert_eq!(node.client.group("vm").unwrap().lanes, LANES);
    node.target("t", &["vm/data"]);
    let mut host = node.connect("t");
    test_lbas().for_each(|lba| fill(&mut host, 1, lba, 0xA1));
    cli_ok(&node, &["snapshot", "create", "vm@a"]);
    test_lbas().step_by(2).for_each(|lba| fill(&mut host, 1, lba, 0xB2));
    let output = cli_ok(&node, &["snapshot", "diff", "vm@a/data"]);
    assert!(output.ends_with("vm/data: 448 KiB in 7 extents\n"), "{output}");
    cli_ok(&node, &["volume", "clone", "vm@a/data", "vm/copy"]);
    let attach = AttachVolumeRequest { volume: "vm/copy".into(), nsid: Some(2) };
    node.client.attach_volume("t", &attach).unwrap();
    test_lbas().for_each(|lba| assert_filled(&mut host, 2, lba, 0xA1));
    let stored = || node.client.group("vm").unwrap().space.logical_bytes;
    node.wait_until("written data is not accounted for", || {
        // Each of the two volumes has 14 non-overlapping transfers.
        stored() == Some(2 * 14 * TRANSFER_BYTES as u64)
    });
    let metrics = node.metrics();
    let mut rows: Vec<_> =
        metrics.lines().filter_map(|line| line.rsplit_once(' ')).map(|(row, _)| row).collect();
    let all = rows.len();
    rows.sort_unstable();
    rows.dedup();
    assert_eq!(rows.len(), all, "duplicate metric row");
    drop(host);
    node.crash();

    let node = dir.start();
    let larger = UpdateVolumeRequest { size_bytes: Some(65 * MIB), ..UpdateVolumeRequest::default() };
    node.client.update_volume("vm/data", &larger).unwrap();
    let mut host = node.connect("t");
    let seen = host.controller.namespace(1).unwrap();
    assert_eq!(seen.blocks * u64::from(seen.block_bytes), 65 * MIB);
    let end = 65 * MIB / u64::from(BLOCK);
    fill(&mut host, 1, end - 16, 0xC3);
    let beyond = io::read(1, end - 15, 16);
    assert_ne!(host.call(beyond, Data::FromController(TRANSFER_BYTES as u32), &[]).0, Status::SUCCESS);
    test_lbas().step_by(2).for_each(|lba| assert_filled(&mut host, 1, lba, 0xB2));
    let checked = cli_ok(&node, &["debug", "check", "vm"]);
    assert!(checked.contains("group vm: ") && checked.contains("no corruption found"), "{checked}");
    cli_ok(&node, &["snapshot", "restore", "vm@a", "--force", "--yes"]);
    test_lbas().for_each(|lba| assert_filled(&mut host, 1, lba, 0xA1));
    let zeros = io::write_zeroes(1, STRIPE - 8, 16);
    assert_eq!(host.call(zeros, Data::None, &[]).0, Status::SUCCESS);
    assert_filled(&mut host, 1, STRIPE - 8, 0);
    drop(host);
    node.stop();

    let node = dir.start();
    let shown = cli_ok(&node, &["volume", "show", "vm/data"]);
    assert!(shown.contains("64 MiB"), "{shown}");
    cli_ok(&node, &["target", "delete", "t", "--force", "--yes"]);
    for arguments in
        [["volume", "delete", "vm/copy"], ["snapshot", "delete", "vm@a"], ["volume", "delete", "vm/data"]]
    {
        cli_ok(&node, &[&arguments[..], &["--yes"]].concat());
    }
    node.wait_until("the space was not reclaimed", || {
        node.client.devices().unwrap().devices[0].space.used_bytes == Some(0)
    });
    node.stop();
}

#[test]
fn eight_unpinned_reactors_each_serve_a_lane() {
    const REACTORS: u8 = 8;
    let dir = NodeDir::new();
    let config = std::fs::read_to_string(dir.config()).unwrap();
    let reactors = format!("[reactors]\ncores = {REACTORS}\npin = false\nspin = \"0s\"\n");
    std::fs::write(dir.config(), config + &reactors).unwrap();
    let node = dir.start();
    let allowed_cores = |status: PathBuf| {
        let status = std::fs::read_to_string(status).ok()?;
        let cores = status.lines().find(|line| line.starts_with("Cpus_allowed_list"))?.to_owned();
        Some((status.starts_with("Name:\treactor-"), cores))
    };
    let (_, own) = allowed_cores("/proc/self/status".into()).unwrap();
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.id())).unwrap();
    let threads = threads.filter_map(|thread| allowed_cores(thread.ok()?.path().join("status")));
    let of_reactors: Vec<_> = threads.filter_map(|(is_reactor, cores)| is_reactor.then_some(cores)).collect();
    assert!(
        of_reactors.len() >= usize::from(REACTORS) && of_reactors.iter().all(|it| *it == own),
        "{of_reactors:?}"
    );

    cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "4GiB"]);
    let request = CreateVolumeRequest {
        block_size_bytes: Some(BLOCK),
        lanes: Some(REACTORS),
        ..volume("vm/data", Backing::Log { thick: false }, Some(64 * MIB))
    };
    node.client.create_volume(&request).unwrap();
    node.target("t", &["vm/data"]);
    let mut host = node.connect("t");
    for _ in 0..10 {
        test_lbas().for_each(|lba| fill(&mut host, 1, lba, 0xC3));
    }
    test_lbas().for_each(|lba| assert_filled(&mut host, 1, lba, 0xC3));
    let metrics = node.metrics();
    let rows = metrics.lines().filter(|line| line.starts_with("ashlar_reactor_volume_operations_total"));
    let counts: Vec<u64> = rows.map(|row| row.rsplit(' ').next().unwrap().parse().unwrap()).collect();
    assert!(
        counts.len() == usize::from(REACTORS) && counts.iter().all(|count| (10..60).contains(count)),
        "{counts:?}"
    );
}
