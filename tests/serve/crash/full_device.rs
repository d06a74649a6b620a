//! Behaviour on a full device.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use ashlar_api::{AddDeviceRequest, DeviceState};
use ashlar_load::client::{Controller, Data, Queue, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use super::fixture::{DEVICE_BYTES, Fixture, Killer, TARGET, wait_for_devices};
use super::load::{deallocate, range_of};
use super::model::BLOCK_BYTES;
use crate::harness::initiator::{GOOD, Initiator};
use crate::harness::node::{Node, NodeDir, volume};
use crate::harness::random::Random;
use crate::harness::scratch_fs::{ScratchFs, set_failing};

const MIB: u64 = 1 << 20;
const SECTORS: u64 = MIB / 512;
/// A write may wait for compaction rounds, which are slow in an unoptimized build on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of kills during compaction.
const KILLS: u8 = 8;

pub(super) struct Writer {
    _controller: Controller,
    queue: Queue,
    nsid: u32,
    data: Vec<u8>,
}

impl Writer {
    pub fn new(node: &Node) -> Self {
        Self::for_namespace(node, 1)
    }

    fn for_namespace(node: &Node, nsid: u32) -> Self {
        let mut controller = Controller::connect(&node.host(TARGET)).unwrap();
        controller.request_io_queues(1).unwrap();
        let queue = controller.io_queue(1, 4, MIB as usize, true).unwrap();
        let mut random = Random::new(9);
        let data = (0..MIB / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect();
        Self { _controller: controller, queue, nsid, data }
    }

    /// Stamps the buffer for MiB number `mib` and `round`, so that every block is unique.
    fn stamp(&mut self, mib: u64, round: u8) {
        for (index, block) in self.data.chunks_mut(BLOCK_BYTES).enumerate() {
            block[..8].copy_from_slice(&(mib << 8 | index as u64).to_le_bytes());
            block[8] = round;
        }
    }

    pub fn write(&mut self, mib: u64, round: u8) -> Status {
        self.try_write(mib, round).unwrap()
    }

    fn try_write(&mut self, mib: u64, round: u8) -> ashlar_load::client::Result<Status> {
        self.stamp(mib, round);
        let write = io::write(self.nsid, mib * SECTORS, SECTORS as u32, false);
        let sent = self.queue.call(write, Data::ToController(MIB as u32), &self.data, TIMEOUT)?;
        Ok(sent.completion.status)
    }

    fn read(&mut self, mib: u64) -> Vec<u8> {
        let read = io::read(self.nsid, mib * SECTORS, SECTORS as u32);
        let read = self.queue.call(read, Data::FromController(MIB as u32), &[], TIMEOUT).unwrap();
        assert_eq!(read.completion.status, Status::SUCCESS, "MiB {mib}");
        read.data
    }

    pub fn verify(&mut self, mib: u64, round: u8) {
        let found = self.read(mib);
        self.stamp(mib, round);
        assert!(found == self.data, "MiB {mib} is not what was written in round {round}");
    }

    /// Asserts that each block of MiB `mib` is from round `before` or `after`. Leaves the buffer stamped for
    /// `after`.
    fn settle(&mut self, mib: u64, before: u8, after: u8) {
        let found = self.read(mib);
        let [before, after] = [before, after].map(|round| {
            self.stamp(mib, round);
            self.data.clone()
        });
        for (index, block) in found.chunks(BLOCK_BYTES).enumerate() {
            let at = index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES;
            assert!(block == &before[at.clone()] || block == &after[at], "block {index} of MiB {mib}");
        }
    }

    fn unmap(&mut self, mib: u64) {
        let range = range_of(mib * SECTORS, SECTORS as u32);
        let unmapped =
            self.queue.call(deallocate(self.nsid), Data::ToController(16), &range, TIMEOUT).unwrap();
        assert_eq!(unmapped.completion.status, Status::SUCCESS, "MiB {mib}");
    }
}

pub(super) fn is_full(status: Status) -> bool {
    // Capacity Exceeded
    (status.sct(), status.sc()) == (0, 0x81)
}

/// Logs in an iSCSI session and clears its pending unit attentions.
fn log_in(node: &Node) -> Initiator {
    node.client.set_any_host(TARGET, true).unwrap();
    let target = format!("iqn.2026-11.io.ashlar:{TARGET}");
    let mut initiator = Initiator::login(&node.iscsi, "iqn.2014-08.org.example:a", Some(&target)).unwrap();
    initiator.clear_attention(1);
    initiator
}

/// Asserts that the initiator gets a low-space unit attention once the node has checked its space, and that a
/// write without space fails with the sense code that makes ESXi and Windows pause a guest rather than fail
/// it.
fn assert_initiator_is_notified(initiator: &mut Initiator, data: &[u8], lba: u64) {
    const SOFT_THRESHOLD_REACHED: (u8, u16) = (6, 0x3807);
    const SPACE_ALLOCATION_FAILED: (u8, u16) = (7, 0x2707);
    let deadline = Instant::now() + TIMEOUT;
    let warned = loop {
        let ended = initiator.command(1, &[0; 6], &[], 0);
        if ended.status != GOOD {
            break ended;
        }
        assert!(Instant::now() < deadline, "no warning");
        std::thread::sleep(Duration::from_millis(20));
    };
    assert_eq!(warned.sense, Some(SOFT_THRESHOLD_REACHED), "{warned:?}");
    // A write smaller than 1 MiB may still fit.
    let refused = data.chunks(64 << 10).enumerate().find_map(|(index, data)| {
        let at = lba as u32 + index as u32 * 128;
        let mut write = [0x2A, 0, 0, 0, 0, 0, 0, 0, 128, 0];
        write[2..6].copy_from_slice(&at.to_be_bytes());
        Some(initiator.command(1, &write, data, 0)).filter(|ended| ended.status != GOOD)
    });
    assert_eq!(refused.expect("a full device accepted a write").sense, Some(SPACE_ALLOCATION_FAILED));
}

#[test]
fn full_device_rejects_writes_until_space_is_freed() {
    let fixture = Fixture::new(7, 1);
    let node = fixture.start();
    wait_for_devices(&node, 1);
    let log = Backing::Log { thick: false };
    node.client.create_volume(&volume("big", log, Some(4 * DEVICE_BYTES))).unwrap();
    node.target(TARGET, &["big"]);
    let mut initiator = log_in(&node);
    let mut writer = Writer::new(&node);
    let mut written = 0;
    let status = loop {
        match writer.write(written, 1) {
            Status::SUCCESS => written += 1,
            status => break status,
        }
        assert!(written * MIB < DEVICE_BYTES, "the device accepted more than its capacity");
    };
    assert!(is_full(status), "{status:?} after {written} MiB");
    assert!(written * MIB > DEVICE_BYTES / 10 * 7, "full after {written} MiB");
    // The device stays full, serves reads, and does not fail permanently.
    assert!(is_full(writer.write(written + 5, 1)));
    assert_initiator_is_notified(&mut initiator, &writer.data, (written + 10) * SECTORS);
    drop(initiator);
    // Status, metrics and the log also report it.
    assert!(node.is_space_low(), "{}", node.diagnosis());
    assert!(node.metrics().contains("ashlar_space_low 1\n"), "{}", node.metrics());
    assert_eq!(node.log().matches("space is low").count(), 1, "{}", node.log());
    for mib in (0..written).step_by(37) {
        writer.verify(mib, 1);
    }
    assert!(node.client.status().unwrap().counts.connections > 0);

    // A full node also serves the volume after a restart.
    drop(writer);
    node.crash();
    let node = fixture.start();
    let mut writer = Writer::new(&node);
    writer.verify(0, 1);
    writer.verify(written - 1, 1);

    // Leave one third of each segment live.
    let (kept, freed): (Vec<u64>, Vec<u64>) = (0..written).partition(|mib| mib % 3 == 0);
    freed.iter().for_each(|&mib| writer.unmap(mib));
    let mut rounds: BTreeMap<u64, u8> = kept.into_iter().map(|mib| (mib, 1)).collect();
    let deadline = Instant::now() + TIMEOUT;
    for &mib in freed.iter().take(freed.len() / 8) {
        write_retrying_on_full(&node, &mut writer, mib, 2, deadline);
        rounds.insert(mib, 2);
    }
    rounds.iter().step_by(9).for_each(|(&mib, &round)| writer.verify(mib, round));
    println!("full after {written} MiB");
    drop(writer);
    kill_during_compaction(&fixture, node, rounds);
}

#[test]
fn thick_reservation_holds_when_a_thin_volume_fills_the_pool() {
    let fixture = Fixture::new(17, 1);
    let node = fixture.start();
    wait_for_devices(&node, 1);
    // The error for an oversized request states the maximum size.
    let create = |size: &str| node.cli(&["volume", "create", "most", "--size", size, "--thick"]);
    let (code, output) = create("1TiB");
    let largest = output.split_once("request a size of at most ").and_then(|(_, rest)| rest.split_once(';'));
    let largest = largest.unwrap_or_else(|| panic!("{code}: {output}")).0.replace(' ', "");
    let (code, output) = create(&largest);
    assert_eq!(code, 0, "{largest}: {output}");
    node.client.delete_volume("most").unwrap();
    let thick_mib = 192;
    let thick = volume("thick", Backing::Log { thick: true }, Some(thick_mib * MIB));
    assert_eq!(node.client.create_volume(&thick).unwrap().space.reserved_bytes, Some(thick_mib * MIB));
    node.client
        .create_volume(&volume("thin", Backing::Log { thick: false }, Some(4 * DEVICE_BYTES)))
        .unwrap();
    node.target(TARGET, &["thick", "thin"]);
    let fill = |node: &Node| {
        let mut thin = Writer::for_namespace(node, 2);
        (0..).find(|&mib| !matches!(thin.write(mib, 1), Status::SUCCESS)).expect("the device is full")
    };
    assert!(fill(&node) > 64, "the thin volume can use the unreserved space");
    let refused = |arguments: &[&str]| {
        let (code, output) = node.cli(arguments);
        assert!(
            code != 0 && output.contains("MiB must be reserved") && output.contains("nothing was changed"),
            "{output}"
        );
    };
    refused(&["volume", "create", "thick/more", "--size", "512MiB", "--thick"]);
    refused(&["volume", "resize", "thick", "--size", "1GiB"]);
    assert_eq!(node.client.volume("thick").unwrap().size_bytes, thick_mib * MIB);
    for round in 1..3 {
        let mut writer = Writer::for_namespace(&node, 1);
        for mib in 0..thick_mib {
            assert_eq!(
                writer.write(mib, round),
                Status::SUCCESS,
                "MiB {mib} in round {round}: {}",
                node.log()
            );
        }
        fill(&node);
    }
    // A snapshot would need space in addition to the data that overwrites it.
    refused(&["snapshot", "create", "thick@full"]);
    assert_eq!(node.client.volume("thick").unwrap().space.reserved_bytes, Some(0));

    node.crash();
    let node = fixture.start();
    fill(&node);
    let mut writer = Writer::for_namespace(&node, 1);
    (0..thick_mib).rev().for_each(|mib| assert_eq!(writer.write(mib, 3), Status::SUCCESS, "MiB {mib}"));
    (0..thick_mib).step_by(17).for_each(|mib| writer.verify(mib, 3));
    drop(writer);
    node.stop();
}

/// Snapshots and volumes can be deleted however full the device is, and their space is reclaimed.
#[test]
fn deletion_reclaims_space_on_a_full_device() {
    let fixture = Fixture::new(29, 1);
    let node = fixture.start();
    wait_for_devices(&node, 1);
    let log = || Backing::Log { thick: false };
    let other_mib = 96;
    node.client.create_volume(&volume("other", log(), Some(other_mib * MIB))).unwrap();
    node.client.create_volume(&volume("big", log(), Some(4 * DEVICE_BYTES))).unwrap();
    node.target(TARGET, &["other", "big"]);
    let mut other = Writer::for_namespace(&node, 1);
    (0..other_mib).for_each(|mib| assert_eq!(other.write(mib, 1), Status::SUCCESS));
    node.client.create_snapshot("other@before").unwrap();
    (0..other_mib).for_each(|mib| assert_eq!(other.write(mib, 2), Status::SUCCESS));
    let mut big = Writer::for_namespace(&node, 2);
    let mut end = 0;
    let mut fill = |big: &mut Writer, least: u64| {
        let (begun, deadline) = (end, Instant::now() + TIMEOUT);
        loop {
            match big.write(end, 1) {
                Status::SUCCESS => end += 1,
                status if end >= begun + least => break assert!(is_full(status), "{status:?}"),
                _ => assert!(Instant::now() < deadline, "no space was reclaimed: {}", node.log()),
            }
        }
    };
    fill(&mut big, 1);
    node.client.delete_snapshot("other@before").unwrap();
    fill(&mut big, other_mib / 2);
    (0..other_mib).step_by(13).for_each(|mib| other.verify(mib, 2));
    drop(other);
    node.client.detach_volume(TARGET, "other").unwrap();
    node.client.delete_volume("other").unwrap();
    fill(&mut big, other_mib / 2);
    (0..end).step_by(37).for_each(|mib| big.verify(mib, 1));
    drop(big);
    node.stop();
}

/// Two devices fill up with overwritten data, as all devices eventually do. The live data still fits on one
/// of them.
#[test]
fn device_removal_compacts_to_free_space() {
    let fixture = Fixture::new(23, 1);
    let node = fixture.start();
    wait_for_devices(&node, 1);
    let path = fixture.dir.path("disk1").to_str().unwrap().to_owned();
    node.client
        .add_device(&AddDeviceRequest { path, size_bytes: Some(DEVICE_BYTES), ..Default::default() })
        .unwrap();
    let live_mib = DEVICE_BYTES / MIB * 3 / 8;
    let log = Backing::Log { thick: false };
    node.client.create_volume(&volume("db", log, Some(live_mib * MIB))).unwrap();
    node.target(TARGET, &["db"]);
    let (mut writer, mut random) = (Writer::new(&node), Random::new(23));
    let mut rounds: Vec<u8> = vec![1; live_mib as usize];
    (0..live_mib).for_each(|mib| assert_eq!(writer.write(mib, 1), Status::SUCCESS));
    let free = || {
        let devices = node.client.devices().unwrap().devices;
        devices.iter().map(|device| device.space.free_bytes.unwrap_or(0)).max().unwrap()
    };
    for round in 2.. {
        for _ in 0..live_mib / 4 {
            let mib = random.below(live_mib);
            assert_eq!(writer.write(mib, round), Status::SUCCESS, "MiB {mib} in round {round}");
            rounds[mib as usize] = round;
        }
        if free() < DEVICE_BYTES / 8 {
            break;
        }
    }
    let first = fixture.dir.path("disk0");
    let (code, output) = node.cli(&["device", "remove", first.to_str().unwrap(), "--yes", "--watch"]);
    assert_eq!(code, 0, "{output}\n{}", node.log());
    (0..live_mib).for_each(|mib| writer.verify(mib, rounds[mib as usize]));
    assert_eq!(writer.write(0, 1), Status::SUCCESS);
    drop(writer);
    node.stop();
}

/// Writes 80 MiB from `from` on, then makes `disk` fail. Returns the MiB whose write failed.
fn write_until_error(writer: &mut Writer, disk: &Path, from: u64) -> u64 {
    let end = from + 80;
    (from..end).for_each(|mib| assert_eq!(writer.write(mib, 1), Status::SUCCESS));
    set_failing(disk, true);
    assert_ne!(writer.write(end, 1), Status::SUCCESS);
    end
}

fn wait_for_device(node: &Node, state: DeviceState) {
    let deadline = Instant::now() + TIMEOUT;
    while node.client.devices().unwrap().devices[0].state != state {
        assert!(Instant::now() < deadline, "the device does not become {}: {}", state.as_str(), node.log());
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn failed_device_is_reused_after_it_recovers() {
    let dir = NodeDir::new();
    let Some(scratch) = ScratchFs::ext4(dir.path("small"), 1200) else { return };
    let disk = scratch.0.join("disk0");
    let fixture = Fixture::with_disk(19, 1, dir, &disk);
    let node = fixture.start();
    wait_for_devices(&node, 1);
    node.client.create_volume(&volume("db", Backing::Log { thick: false }, Some(DEVICE_BYTES))).unwrap();
    node.target(TARGET, &["db"]);
    let mut writer = Writer::new(&node);
    let mut end = write_until_error(&mut writer, &disk, 0);
    wait_for_device(&node, DeviceState::Failed);
    writer.verify(0, 1);
    drop(writer);

    // The operator removes the cause and adds the device again.
    set_failing(&disk, false);
    let (code, output) = node.cli(&["device", "add", disk.to_str().unwrap()]);
    assert_eq!(code, 0, "{output}\n{}", node.log());
    assert_eq!(node.client.devices().unwrap().devices[0].state, DeviceState::Active);
    node.wait_until("the group is open", || node.client.volume("db").unwrap().fault.is_none());
    let mut writer = Writer::new(&node);
    (0..end).for_each(|mib| writer.verify(mib, 1));
    assert_eq!(writer.write(end, 1), Status::SUCCESS, "{}", node.log());

    // After the second failure, a restart brings the device back.
    end = write_until_error(&mut writer, &disk, end);
    wait_for_device(&node, DeviceState::Failed);
    node.crash();
    set_failing(&disk, false);
    let node = fixture.start();
    let mut writer = Writer::new(&node);
    (0..end).for_each(|mib| writer.verify(mib, 1));
    assert_eq!(writer.write(end, 1), Status::SUCCESS, "{}", node.log());
    wait_for_device(&node, DeviceState::Active);
    drop(writer);
    node.stop();
}

/// Bringing the device back would require closing it while it still holds data that has not been moved.
#[test]
fn draining_device_cannot_be_added_again() {
    let dir = NodeDir::new();
    let Some(scratch) = ScratchFs::ext4(dir.path("small"), 1200) else { return };
    let disk = scratch.0.join("disk0");
    let fixture = Fixture::with_disk(31, 1, dir, &disk);
    let node = fixture.start();
    wait_for_devices(&node, 1);
    node.client.create_volume(&volume("db", Backing::Log { thick: false }, Some(DEVICE_BYTES))).unwrap();
    node.target(TARGET, &["db"]);
    let end = write_until_error(&mut Writer::new(&node), &disk, 0);
    wait_for_device(&node, DeviceState::Failed);
    set_failing(&disk, false);
    let add = |path: &Path| {
        let path = path.to_str().unwrap().to_owned();
        node.client.add_device(&AddDeviceRequest {
            path,
            size_bytes: Some(DEVICE_BYTES),
            ..Default::default()
        })
    };
    add(&fixture.dir.path("disk1")).unwrap();
    let id = node
        .client
        .devices()
        .unwrap()
        .devices
        .iter()
        .find(|device| Path::new(&device.path) == disk)
        .unwrap()
        .id;
    node.client.remove_device(&id.to_string(), None).unwrap();
    let early = add(&disk);
    let state = || node.client.device(&id.to_string()).unwrap().state;
    node.wait_until("the drain has finished", || state() != DeviceState::Draining);
    if let Err(error) = early {
        assert!(error.to_string().contains("is being drained"), "{error}");
        assert_eq!(state(), DeviceState::Removed, "{}", node.log());
    }
    let mut writer = Writer::new(&node);
    (0..end).for_each(|mib| writer.verify(mib, 1));
    assert_eq!(writer.write(end, 1), Status::SUCCESS, "{}", node.log());
    drop(writer);
    node.crash();
    let node = fixture.start();
    let mut writer = Writer::new(&node);
    (0..=end).for_each(|mib| writer.verify(mib, 1));
    drop(writer);
    node.stop();
}

pub(super) fn write_retrying_on_full(
    node: &Node,
    writer: &mut Writer,
    mib: u64,
    round: u8,
    deadline: Instant,
) {
    loop {
        match writer.write(mib, round) {
            Status::SUCCESS => return,
            status => {
                assert!(
                    is_full(status) && Instant::now() < deadline,
                    "{status:?} at MiB {mib}: {}",
                    node.log()
                );
                std::thread::sleep(Duration::from_millis(20));
            }
        }
    }
}

/// Repeatedly overwrites existing data until the node is killed, while compaction reclaims space. `rounds`
/// maps each MiB to the round that last wrote it.
fn kill_during_compaction(fixture: &Fixture, mut node: Node, mut rounds: BTreeMap<u64, u8>) {
    let mut random = Random::new(8);
    let there: Vec<u64> = rounds.keys().copied().collect();
    let mut overwritten = 0;
    for kill in 0..KILLS {
        let round = 3 + kill;
        let mut writer = Writer::new(&node);
        let killer = Killer::after(&node, Duration::from_millis(random.between(100, 600)));
        let mut touched = BTreeSet::new();
        let open = loop {
            let mib = there[random.below(there.len() as u64) as usize];
            match writer.try_write(mib, round) {
                Ok(Status::SUCCESS) => {
                    rounds.insert(mib, round);
                    overwritten += 1;
                }
                Ok(status) => assert!(is_full(status), "{status:?}"),
                Err(error) => {
                    assert!(error.is_path_failure(), "{error}");
                    break mib;
                }
            }
            touched.insert(mib);
        };
        killer.join();
        node.crash();
        node = fixture.start();
        let mut writer = Writer::new(&node);
        writer.settle(open, rounds[&open], round);
        write_retrying_on_full(&node, &mut writer, open, round, Instant::now() + TIMEOUT);
        rounds.insert(open, round);
        touched.iter().for_each(|&mib| writer.verify(mib, rounds[&mib]));
    }
    let mut writer = Writer::new(&node);
    for &mib in there.iter().step_by(5) {
        writer.verify(mib, rounds[&mib]);
    }
    println!("{KILLS} kills, {overwritten} MiB overwritten");
    drop(writer);
    node.stop();
}
