//! Disks that change or fill up under a running node. The affected volume reports the fault, and the node
//! keeps running.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use ashlar_api::UpdateVolumeRequest;
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use crate::harness::node::{Node, NodeDir, cli_ok, volume};
use crate::harness::scratch_fs::ScratchFs;

const MIB: u64 = 1 << 20;

#[test]
fn shrunk_or_missing_image_faults_only_its_own_volume() {
    let dir = NodeDir::new();
    let node = dir.start();
    let images = ["shrunk", "gone", "fine"].map(|name| dir.image(name, MIB));
    for (name, image) in ["shrunk", "gone", "fine"].iter().zip(&images) {
        node.image(name, image);
    }
    node.target("vm", &["shrunk", "gone", "fine"]);
    node.stop();
    File::options().write(true).open(&images[0]).unwrap().set_len(MIB / 2).unwrap();
    std::fs::remove_file(&images[1]).unwrap();

    let node = dir.start();
    let (code, output) = node.cli(&["volume", "show", "shrunk"]);
    let bytes = |n: u64| n.to_string();
    assert!(code == 0 && output.contains(&bytes(MIB / 2)) && output.contains(&bytes(MIB)), "{output}");
    let (code, output) = node.cli(&["volume", "show", "gone"]);
    assert!(code == 0 && output.contains("no such file"), "{output}");
    let remedy = node.await_remedy(&ashlar_api::codes::data::PASS_THROUGH_UNUSABLE, 1);
    assert_eq!(remedy.finding.subject.name, "shrunk");
    let mut host = node.connect("vm");
    let block = host.controller.namespace(3).unwrap().block_bytes;
    assert_eq!(host.write(3, 0, &vec![3; block as usize]), Status::SUCCESS);
    assert_eq!(host.read(3, 0, block), vec![3; block as usize]);
    for nsid in [1, 2] {
        assert!(host.controller.namespace(nsid).is_err());
    }
    File::options().write(true).open(&images[0]).unwrap().set_len(MIB).unwrap();
    drop(host);
    remedy.follow(&node, &[]);
    node.wait_until("the volume is online", || node.connect("vm").controller.namespace(1).is_ok());
    assert_eq!(node.client.volume("shrunk").unwrap().fault, None);
    assert_eq!(node.connect("vm").controller.namespace(1).unwrap().blocks * u64::from(block), MIB);
    node.stop();
}

/// The node polls for a missing image, as it does for devices.
#[test]
fn image_that_appears_after_startup_is_served() {
    let dir = NodeDir::new();
    let node = dir.start();
    let image = dir.image("late", MIB);
    node.image("late", &image);
    node.target("vm", &["late"]);
    node.stop();
    let moved = dir.path("away");
    std::fs::rename(&image, &moved).unwrap();
    let node = dir.start();
    assert!(node.client.volume("late").unwrap().fault.is_some());
    std::fs::rename(&moved, &image).unwrap();
    // Targets are updated shortly after the volume becomes available.
    node.wait_until("the volume is online", || node.connect("vm").controller.namespace(1).is_ok());
    assert_eq!(node.client.volume("late").unwrap().fault, None);
    let mut host = node.connect("vm");
    let block = host.controller.namespace(1).unwrap().block_bytes;
    assert_eq!(host.read(1, 0, block), vec![0; block as usize]);
    drop(host);
    // Reopening a healthy volume changes nothing. Reopening one that has no disk of its own is an error.
    let (code, output) = node.cli(&["volume", "reopen", "late"]);
    assert!(code == 0 && output.contains("reopened late"), "{output}");
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    let (code, output) = node.cli(&["volume", "reopen", "ram"]);
    assert!(code == 4 && output.contains("not a pass-through volume"), "{output}");
    node.stop();
}

/// A file system that blocks opening an image while frozen, like an unresponsive disk. It is thawed and
/// unmounted when dropped.
struct FreezableFs(PathBuf);

impl FreezableFs {
    /// Mounts the file system. Returns `None` if this process may not mount, as for [`ScratchFs`].
    fn mount(dir: &NodeDir) -> Option<Self> {
        // Probe for the permission to mount.
        drop(ScratchFs::mount(dir.path("small"), "1m")?);
        let (disk, at) = (dir.image("ext4", 16 * MIB), dir.path("freezing"));
        std::fs::create_dir(&at).unwrap();
        assert!(Command::new("mkfs.ext4").arg("-q").arg(&disk).status().unwrap().success());
        assert!(Command::new("mount").args(["-o", "loop"]).args([&disk, &at]).status().unwrap().success());
        Some(Self(at))
    }

    fn freeze(&self) {
        assert!(Command::new("fsfreeze").arg("--freeze").arg(&self.0).status().unwrap().success());
    }

    fn thaw(&self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0).output();
    }
}

impl Drop for FreezableFs {
    fn drop(&mut self) {
        self.thaw();
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Returns the threads of the node that are in uninterruptible sleep, each with its count of context switches.
/// An entry that two calls return belongs to a thread that has not run in between.
fn blocked_threads(node: &Node) -> BTreeSet<(PathBuf, String)> {
    let blocked = |thread: PathBuf| {
        let status = std::fs::read_to_string(thread.join("status")).ok()?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let switches = field("voluntary_ctxt_switches:")?.to_owned();
        field("State:")?.starts_with('D').then_some((thread, switches))
    };
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.id())).unwrap();
    threads.filter_map(|thread| blocked(thread.ok()?.path())).collect()
}

#[test]
fn unresponsive_image_does_not_block_other_requests() {
    let dir = NodeDir::new();
    let Some(disk) = FreezableFs::mount(&dir) else { return };
    let (image, link) = (dir.image("freezing/image", MIB), dir.path("link"));
    symlink(&image, &link).unwrap();
    let node = dir.start();
    node.image("late", &link);
    node.stop();
    std::fs::remove_file(&link).unwrap();
    let node = dir.start();
    assert!(node.client.volume("late").unwrap().fault.is_some());
    // Drop the disk before the node, which cannot exit while it is blocked.
    let disk = disk;
    disk.freeze();
    symlink(&image, &link).unwrap();
    // Other threads also sleep uninterruptibly for a moment, for example while they sync the control state.
    node.wait_until("a request is answered while the image is being opened", || {
        let before = blocked_threads(&node);
        assert!(node.client.status().is_ok());
        !before.is_disjoint(&blocked_threads(&node))
    });
    disk.thaw();
    node.wait_until("the volume is online", || node.client.volume("late").unwrap().fault.is_none());
    node.stop();
}

#[test]
fn hung_image_fails_its_io_and_commands_until_it_responds() {
    let dir = NodeDir::new();
    let Some(disk) = FreezableFs::mount(&dir) else { return };
    let config = std::fs::read_to_string(dir.config()).unwrap();
    std::fs::write(dir.config(), config + "[repair]\ndevice_timeout = \"1s\"\n").unwrap();
    let node = dir.start();
    let block = node.image("legacy", &dir.image("freezing/image", MIB)).block_size_bytes;
    node.target("vm", &["legacy"]);
    let mut host = node.connect("vm");
    let (old, new) = (vec![1; block as usize], vec![2; block as usize]);
    // Drop the disk before the node, which cannot exit while it is blocked.
    let disk = disk;
    disk.freeze();
    let is_path_error = |status: Status| status.sct() == 3;
    assert!(is_path_error(host.write(1, 0, &old)));
    // That write may still take effect, so nothing else may succeed.
    assert!(is_path_error(host.write(1, 0, &new)));
    assert!(is_path_error(host.call(io::read(1, 0, 1), Data::FromController(block), &[]).0));
    let larger = UpdateVolumeRequest { size_bytes: Some(2 * MIB), ..UpdateVolumeRequest::default() };
    assert!(node.client.update_volume("legacy", &larger).is_err());
    node.client.create_volume(&volume("another", Backing::Null, Some(MIB))).unwrap();
    node.wait_until("a warning names the volume", || {
        node.findings().iter().any(|it| it.subject.name == "legacy")
    });

    disk.thaw();
    node.wait_until("a write succeeds", || host.write(1, 0, &new) == Status::SUCCESS);
    assert_eq!(host.read(1, 0, block), new);
    node.client.update_volume("legacy", &larger).unwrap();
    drop(host);
    node.stop();
}

#[test]
fn hung_image_does_not_delay_another_disk() {
    let dir = NodeDir::new();
    let Some(disk) = FreezableFs::mount(&dir) else { return };
    let config = std::fs::read_to_string(dir.config()).unwrap();
    std::fs::write(dir.config(), config + "[reactors]\ncores = 1\n[repair]\ndevice_timeout = \"1h\"\n")
        .unwrap();
    let node = dir.start();
    // More than the kernel's default number of workers. It would run the writes to one file on one worker.
    let count = (4 * std::thread::available_parallelism().unwrap().get() + 1).min(40);
    let names = Vec::from_iter((0..=count).map(|number| format!("v{number}")));
    node.image(&names[0], &dir.image("healthy", MIB));
    for name in &names[1..] {
        node.image(name, &dir.image(&format!("freezing/{name}"), 64 << 10));
    }
    node.target("vm", &Vec::from_iter(names.iter().map(String::as_str)));
    let (hosts, mut other) = (Vec::from_iter((0..count).map(|_| node.connect("vm"))), node.connect("vm"));
    let block = |nsid| vec![1; other.controller.namespace(nsid).unwrap().block_bytes as usize];
    let [healthy, hung] = &[1, 2].map(block);
    std::thread::scope(|scope| {
        let disk = disk;
        disk.freeze();
        for (nsid, mut host) in (2..).zip(hosts) {
            scope.spawn(move || assert_eq!(host.write(nsid, 0, hung), Status::SUCCESS));
        }
        node.wait_until("all writes are blocked", || blocked_threads(&node).len() >= count);
        assert_eq!((other.write(1, 0, healthy), other.flush(1)), (Status::SUCCESS, Status::SUCCESS));
        disk.thaw();
    });
    drop(other);
    node.stop();
}

/// A loop device over a file. It is detached when dropped.
pub struct LoopDevice(pub PathBuf);

impl LoopDevice {
    /// Attaches a loop device. Returns `None` if this process lacks the permission, as for [`ScratchFs`].
    pub fn over(dir: &NodeDir, file: &Path) -> Option<Self> {
        drop(ScratchFs::mount(dir.path("small"), "1m")?);
        let made = Command::new("losetup").args(["--find", "--show"]).arg(file).output().unwrap();
        assert!(made.status.success(), "{made:?}");
        Some(Self(String::from_utf8(made.stdout).unwrap().trim().into()))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}

/// The underlying disk never changes its size.
#[test]
fn volume_smaller_than_its_disk_keeps_its_size() {
    let dir = NodeDir::new();
    let Some(disk) = LoopDevice::over(&dir, &dir.image("backing", 4 * MIB)) else { return };
    let node = dir.start();
    node.image("disk", &disk.0);
    node.target("vm", &["disk"]);
    let smaller =
        UpdateVolumeRequest { size_bytes: Some(MIB), allow_shrink: true, ..UpdateVolumeRequest::default() };
    node.client.update_volume("disk", &smaller).unwrap();
    let bytes = |node: &Node| {
        let seen = node.connect("vm").controller.namespace(1).unwrap();
        seen.blocks * u64::from(seen.block_bytes)
    };
    assert_eq!(bytes(&node), MIB);
    node.stop();
    let node = dir.start();
    assert_eq!(bytes(&node), MIB);
    // The volume can grow back to the size of the disk.
    let larger = UpdateVolumeRequest { size_bytes: Some(4 * MIB), ..UpdateVolumeRequest::default() };
    node.client.update_volume("disk", &larger).unwrap();
    assert_eq!(bytes(&node), 4 * MIB);
    node.stop();
}

/// As with `/dev/disk/by-id`, the link's target may have a different name at the next startup.
#[test]
fn disk_path_keeps_the_given_symlink() {
    let dir = NodeDir::new();
    let node = dir.start();
    let [image, device] = [("image", MIB), ("device", 2 << 30)].map(|(name, size)| dir.image(name, size));
    let [image_link, device_link] = [("by-id-1", &image), ("by-id-2", &device)].map(|(name, disk)| {
        symlink(disk, dir.path(name)).unwrap();
        dir.path(name).to_str().unwrap().to_owned()
    });
    cli_ok(&node, &["volume", "create", "lab", "--image", &image_link]);
    cli_ok(&node, &["device", "add", &device_link]);
    cli_ok(&node, &["volume", "create", "db", "--size", "1MiB", "--block-size", "512"]);
    // The same disk is recognized under a second name.
    for disk in [&image, &device] {
        let (code, output) = node.cli(&["volume", "create", "twin", "--image", disk.to_str().unwrap()]);
        assert!(code == 4 && output.contains("by-id"), "{output}");
    }
    node.target("t", &["lab", "db"]);
    let mut host = node.connect("t");
    let block = host.controller.namespace(1).unwrap().block_bytes;
    for nsid in [1, 2] {
        assert_eq!(host.write(nsid, 0, &vec![nsid as u8; block as usize]), Status::SUCCESS);
    }
    drop(host);
    node.stop();

    for (disk, link) in [(&image, &image_link), (&device, &device_link)] {
        let other = disk.with_extension("moved");
        std::fs::rename(disk, &other).unwrap();
        // A different disk now has the old name.
        File::create(disk).unwrap().set_len(2 << 30).unwrap();
        std::fs::remove_file(link).unwrap();
        symlink(other, link).unwrap();
    }
    let node = dir.start();
    let mut host = node.connect("t");
    for nsid in [1, 2] {
        assert_eq!(host.read(nsid, 0, block), vec![nsid as u8; block as usize]);
    }
    drop(host);
    node.stop();
}

/// Writes to a volume whose disk is full from byte `full_at`, and expects Capacity Exceeded (generic 81h)
/// there. Earlier data stays intact, and other volumes and the control plane keep working.
fn assert_survives_full(mut node: Node, image: &Path, full_at: u64) {
    let block = node.image("disk", image).block_size_bytes;
    node.client.create_volume(&volume("ram", Backing::Memory, Some(MIB))).unwrap();
    node.target("vm", &["disk", "ram"]);
    let mut host = node.connect("vm");
    let data = vec![0x5A; block as usize];
    let full_at = full_at / u64::from(block);
    let before = full_at.saturating_sub(300);
    let fits = (before..full_at).take_while(|&lba| host.write(1, lba, &data) == Status::SUCCESS).count();
    assert!(fits > 0);
    for lba in [full_at, full_at + 100] {
        let status = host.write(1, lba, &data);
        assert_eq!((status.sct(), status.sc()), (0, 0x81), "{status:?}");
    }
    let other = vec![0xA5; block as usize];
    assert_eq!(host.write(1, before, &other), Status::SUCCESS);
    assert_eq!(host.flush(1), Status::SUCCESS);
    assert_eq!(host.read(1, before, block), other);
    let other_block = host.controller.namespace(2).unwrap().block_bytes as usize;
    assert_eq!(host.write(2, 0, &data[..other_block]), Status::SUCCESS);
    node.assert_running();
    node.client.create_volume(&volume("another", Backing::Null, Some(MIB))).unwrap();
    assert_eq!(
        node.client.volume("disk").unwrap().io.unwrap().errors,
        2 + u64::from((fits as u64) < full_at - before)
    );
    drop(host);
    node.stop();
}

/// The kernel also sends SIGXFSZ here, which by default kills the process.
#[test]
fn file_size_limit_returns_capacity_exceeded() {
    let dir = NodeDir::new();
    let image = dir.image("disk.raw", 24 * MIB);
    let plain = dir.command();
    let mut limited = Command::new("prlimit");
    limited.arg(format!("--fsize={}", 16 * MIB)).arg(plain.get_program()).args(plain.get_args());
    assert_survives_full(dir.start_with(limited), &image, 16 * MIB);
}

#[test]
fn full_file_system_returns_capacity_exceeded() {
    let dir = NodeDir::new();
    let Some(mounted) = ScratchFs::mount(dir.path("small"), "1m") else { return };
    let image = dir.image("small/disk.raw", 4 * MIB);
    assert_survives_full(dir.start(), &image, MIB);
    drop(mounted);
}
