//! `volume import` and `volume export`: formats, sparseness, hostile images, failures and interruptions.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::{Child, Command};

use ashlar_client::Reply;
use ashlar_image::{ExportOptions, ExportedImage, Monitor};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::image::{finish, noise, start, start_slow_import};
use crate::harness::node::{Host, Node, NodeDir};
use crate::harness::scratch_fs::ScratchFs;

/// A node, in whose directory the commands run.
struct Fixture {
    node: Node,
    dir: NodeDir,
}

impl Fixture {
    fn without_device() -> Self {
        let dir = NodeDir::new();
        Self { node: dir.start(), dir }
    }

    fn new() -> Self {
        let fixture = Self::without_device();
        fixture.add_device("disk0 --size 4GiB");
        fixture
    }

    /// Returns `None` if `qemu-img` is missing, which fails the gate.
    fn with_qemu() -> Option<Self> {
        if Command::new("qemu-img").arg("--version").output().is_err() {
            assert!(std::env::var_os("ASHLAR_GATE").is_none(), "the gate needs qemu-img");
            eprintln!("not tested: qemu-img is not installed");
            return None;
        }
        Some(Self::new())
    }

    /// Adds a device file. The command warns if the directory is in memory.
    fn add_device(&self, arguments: &str) {
        finish(start(&self.node, &self.dir.path(""), &format!("device add {arguments}")), 0, "");
    }

    /// Runs a command that must succeed without a warning.
    #[track_caller]
    fn run(&self, line: &str) {
        assert_eq!(finish(start(&self.node, &self.dir.path(""), line), 0, ""), "");
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, text: &str) {
        finish(start(&self.node, &self.dir.path(""), line), code, text);
    }

    #[track_caller]
    fn qemu_img(&self, line: &str) {
        let output =
            Command::new("qemu-img").args(line.split(' ')).current_dir(self.dir.path("")).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }

    fn write(&self, name: &str, offset: u64, data: &[u8]) {
        let file = File::options().write(true).create(true).truncate(false).open(self.dir.path(name));
        file.unwrap().write_all_at(data, offset).unwrap();
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.dir.path(name)).unwrap()
    }

    fn slow_import(&self, arguments: &str) -> (Child, String) {
        start_slow_import(&self.node, &self.dir.path(""), arguments)
    }

    /// Exports volume `db`, and runs `hook` before the first read. The hook returns true to cancel the export.
    fn export_with(&self, file: &str, hook: impl Fn() -> bool) -> Reply<ExportedImage> {
        let options = ExportOptions {
            source: "db".into(),
            file: self.dir.path(file),
            format: None,
            overwrite: false,
            no_snapshot: false,
            cleanup_after: std::time::Duration::from_secs(120),
        };
        ashlar_image::export(&self.node.client, &options, &BeforeCopy { hook, is_cancelled: false.into() })
    }

    /// Asserts that exactly `volumes` exist, and no temporary object or file.
    #[track_caller]
    fn assert_only(&self, volumes: &[&str]) {
        let client = &self.node.client;
        let names: Vec<_> = client.volumes().unwrap().volumes.into_iter().map(|volume| volume.name).collect();
        assert_eq!(names, volumes);
        let counts = client.status().unwrap().counts;
        assert_eq!((counts.snapshots, counts.targets, counts.hosts), (0, 0, 0));
        assert_no_partial_file(&self.dir.path(""));
    }
}

#[track_caller]
fn assert_no_partial_file(directory: &Path) {
    for entry in fs::read_dir(directory).unwrap() {
        assert_ne!(entry.unwrap().path().extension(), Some("partial".as_ref()));
    }
}

struct BeforeCopy<F> {
    hook: F,
    is_cancelled: std::cell::Cell<bool>,
}

impl<F: Fn() -> bool> Monitor for BeforeCopy<F> {
    fn begin(&self, step: &'static str, _: u64) {
        self.is_cancelled.set(step == "copying" && (self.hook)());
    }
    fn progress(&self, _: u64) {}
    fn warn(&self, message: String) {
        panic!("{message}");
    }
    fn is_cancelled(&self) -> bool {
        self.is_cancelled.get()
    }
}

#[test]
fn every_format_makes_a_sparse_round_trip() {
    let Some(it) = Fixture::with_qemu() else { return };
    it.write("in.raw", 0, &vec![0; 8 << 20]);
    for offset in [512, 3 << 20, (40 << 20) - 300_000] {
        it.write("in.raw", offset, &noise(300_000));
    }
    it.qemu_img("convert -c -O qcow2 in.raw in.qcow2");
    it.qemu_img("convert -O vmdk -o subformat=streamOptimized in.raw in.vmdk");
    it.qemu_img("convert -O vhdx in.raw in.vhdx");
    for format in ["raw", "qcow2", "vmdk", "vhdx"] {
        it.run(&format!("volume import in.{format} {format} --group vm --compress lz4 --scratch-dir ."));
        let volume = it.node.client.volume(&format!("vm/{format}")).unwrap();
        assert!(volume.size_bytes == 40 << 20 && volume.space.logical_bytes.unwrap() < 1 << 20, "{volume:?}");
        // QEMU would take this name for a protocol.
        it.run(&format!("volume export vm/{format} nbd:out.{format}"));
        it.qemu_img(&format!("compare -f raw -F {format} in.raw ./nbd:out.{format}"));
        let used_bytes = it.dir.path(&format!("nbd:out.{format}")).metadata().unwrap().blocks() * 512;
        assert!(used_bytes < 6 << 20, "{format}: {used_bytes}");
    }
    assert_eq!(it.node.client.group("vm").unwrap().compression, ashlar_state::Compression::Lz4);
    it.assert_only(&["vm/qcow2", "vm/raw", "vm/vhdx", "vm/vmdk"]);
}

#[test]
fn the_holes_of_a_large_volume_are_not_transferred() {
    let Some(it) = Fixture::with_qemu() else { return };
    for (name, lanes, end) in [("huge", 1, 3 << 40), ("striped", 3, 1 << 30)] {
        it.write(name, end / 3, &noise(5 << 20));
        it.write(name, end, &noise(512));
        it.run(&format!("volume import {name} {name} --lanes {lanes}"));
        it.run(&format!("volume export {name} out --force"));
        it.qemu_img(&format!("compare -f raw -F raw {name} out"));
    }
}

#[test]
fn the_last_block_is_padded_and_overwriting_needs_force() {
    let it = Fixture::new();
    let mut data = noise(5_000_001);
    it.write("in", 0, &data);
    it.fails("volume import in db --size 1MiB", 2, "5000001 bytes");
    it.fails("volume import missing db", 3, "No such file");
    it.run("volume import in db --block-size 4096");
    it.write("out", 0, b"precious");
    it.fails("volume import out db", 4, "already exists");
    it.fails("volume export db out", 4, "--force");
    it.fails("volume export missing out --force", 3, "missing");
    it.fails("volume export db data --force", 2, "not a regular file");
    assert_eq!(it.read("out"), b"precious");
    it.run("volume export db out --force");
    data.resize(data.len().next_multiple_of(4096), 0);
    assert!(it.read("out") == data);

    let raced = it.export_with("late", || {
        it.write("late", 0, b"precious");
        false
    });
    assert_eq!((raced.unwrap_err().exit_code, it.read("late")), (4, b"precious".into()));
    it.assert_only(&["db"]);
}

#[test]
fn images_that_refer_to_other_files_or_are_truncated_are_refused() {
    let Some(it) = Fixture::with_qemu() else { return };
    it.write("secret", 0, &noise(1 << 20));
    let secret = it.dir.path("secret").display().to_string();
    it.qemu_img(&format!("create -f qcow2 -F raw -b {secret} backed.qcow2"));
    it.fails("volume import backed.qcow2 db", 2, "a backing file");
    it.qemu_img(&format!("create -f qcow2 -o data_file={secret}.data external.qcow2 1M"));
    it.fails("volume import external.qcow2 db", 2, "an external data file");
    it.qemu_img("convert -O vmdk secret secret.vmdk");
    it.qemu_img(&format!("create -f vmdk -F vmdk -b {secret}.vmdk child.vmdk"));
    it.fails("volume import child.vmdk db", 2, "a backing file");

    let descriptor = format!(
        "version=1\nCID=1\nparentCID=ffffffff\ncreateType=\"monolithicFlat\"\nRW 2048 FLAT \"{secret}\" 0\n\0"
    );
    it.write("flat.vmdk", 0, descriptor.as_bytes());
    it.write("wrapped.vmdk", 0, &it.read("secret.vmdk")[..512]);
    it.write("wrapped.vmdk", 12, &[0; 8]);
    it.write("wrapped.vmdk", 512, descriptor.as_bytes());
    for name in ["flat.vmdk", "wrapped.vmdk"] {
        // QEMU itself reads the secret.
        it.qemu_img(&format!("compare -f raw -F vmdk secret {name}"));
        it.fails(&format!("volume import {name} db"), 2, "not a single-file VMDK");
    }

    for format in ["qcow2", "vmdk", "vhdx"] {
        it.qemu_img(&format!("convert -O {format} secret whole"));
        let whole = it.read("whole");
        it.write(&format!("short.{format}"), 0, &whole[..whole.len() / 2]);
        it.fails(&format!("volume import short.{format} db"), 1, "the image is complete");
    }
    it.assert_only(&[]);

    // A guest has written a qcow2 header to its raw disk.
    it.write("guest.img", 0, &it.read("backed.qcow2")[..4096]);
    it.fails("volume import guest.img db", 2, "looks like a qcow2 image");
    it.run("volume import guest.img db --format raw");
    it.run("volume export db guest.qcow2");
    it.qemu_img("compare -f raw -F qcow2 guest.img guest.qcow2");
}

#[test]
fn an_export_shows_one_instant() {
    let it = Fixture::new();
    it.run("volume create db --size 512B");
    it.node.target("t", &["db"]);
    let write = |fill| assert!(it.node.connect("t").write(1, 0, &[fill; 512]).is_success());
    write(1);
    let exported = it.export_with("first", || {
        write(2);
        it.run("snapshot create db@nightly");
        false
    });
    exported.unwrap();
    write(3);
    it.run("volume export db@nightly second");
    it.fails("volume export db third --no-snapshot", 4, "attached to target t");
    for line in ["target delete t --force -y", "host remove host -y", "snapshot delete db@nightly -y"] {
        it.run(line);
    }
    it.run("volume export db third --no-snapshot");
    assert_eq!(["first", "second", "third"].map(|name| it.read(name)), [[1; 512], [2; 512], [3; 512]]);

    it.run("volume create legacy --image first");
    it.fails("volume export legacy fourth", 4, "--no-snapshot");
    it.run("volume export legacy fourth --no-snapshot");
    assert_eq!(it.read("fourth"), [1; 512]);
    it.assert_only(&["db", "legacy"]);
}

#[test]
fn an_interrupted_transfer_leaves_nothing() {
    let it = Fixture::new();
    it.write("in", 0, &noise(1 << 20).repeat(16));
    let (import, partial) = it.slow_import("in db");
    assert_eq!(it.node.client.volume("db").unwrap_err().exit_code, 3);
    let target = it.node.client.volume(&partial).unwrap().attached.remove(0).target;
    assert!(Host::connect(&it.node.host(&target)).is_err(), "another host has access");
    kill_process(Pid::from_child(&import), Signal::INT).unwrap();
    finish(import, 1, "interrupted");
    it.assert_only(&[]);

    let (import, partial) = it.slow_import("in db");
    it.write("in", 0, b"changed");
    it.run(&format!("volume set {partial} --iops-max none"));
    finish(import, 4, "changed during the import");
    it.assert_only(&[]);

    it.run("volume import in db");
    assert_eq!(it.export_with("out", || true).unwrap_err().detail.cause, "interrupted");
    assert!(!it.dir.path("out").exists());
    it.assert_only(&["db"]);
}

#[test]
fn only_a_complete_import_labels_an_existing_group() {
    let it = Fixture::without_device();
    it.add_device("disk0 --size 1GiB");
    it.run("volume create db --size 1MiB --label old=1");
    it.write("in.raw", 0, &noise(4096));
    it.qemu_img("convert -O qcow2 in.raw in.qcow2");
    let labels = || it.node.client.group("db").unwrap().labels.len();
    let image = it.dir.path("in.qcow2");
    // The conversion fails after the temporary volume was created.
    let (code, output) = it.node.cli(&[
        "volume",
        "import",
        image.to_str().unwrap(),
        "db/a",
        "--label",
        "new=1",
        "--scratch-dir",
        "/proc/none",
    ]);
    assert!(code != 0 && labels() == 1, "{output}");
    it.fails("volume import in.raw db/a --label old=2", 4, "has the label old=1");
    it.run("volume import in.raw db/a --label new=1");
    assert_eq!(labels(), 2);
}

#[test]
fn a_full_pool_or_file_system_leaves_nothing() {
    let it = Fixture::without_device();
    let Some(small) = ScratchFs::mount(it.dir.path("small"), "24m") else { return };
    it.write("in", 0, &noise(1 << 20).repeat(32));
    it.run("volume create legacy --image in");
    it.fails("volume export legacy small/out --no-snapshot", 1, "No space left");
    assert_eq!(fs::read_dir(&small.0).unwrap().count(), 0);
    it.add_device("small/disk0 --size 1GiB");
    it.fails("volume import in db", 1, "the pool is full");
    it.assert_only(&["legacy"]);
}

#[test]
fn the_cluster_cleans_up_after_a_killed_import_and_export() {
    let it = Fixture::new();
    it.write("in", 0, &noise(1 << 20).repeat(16));
    it.run("volume import in acme.vm/db");
    let export = start(&it.node, &it.dir.path(""), "volume export acme.vm/db out --cleanup-after 3s");
    let client = &it.node.client;
    it.node.wait_until("the export has a snapshot", || {
        client.group("acme.vm").unwrap().snapshots > 0 || it.dir.path("out").exists()
    });
    let _ = kill_process(Pid::from_child(&export), Signal::KILL);
    let (import, partial) = it.slow_import("in acme.vm/new --cleanup-after 3s");
    assert!(client.volume(&partial).unwrap().attached[0].target.starts_with("acme.import-"));
    it.run("snapshot create acme.vm@meanwhile");
    kill_process(Pid::from_child(&import), Signal::KILL).unwrap();
    for mut child in [export, import] {
        child.wait().unwrap();
    }
    it.node.wait_until("the temporary objects are gone", || {
        let counts = client.status().unwrap().counts;
        (counts.volumes, counts.snapshots, counts.targets, counts.hosts) == (1, 1, 0, 0)
    });
    assert_eq!(client.snapshot("acme.vm@meanwhile").unwrap().volumes[0].volume, "acme.vm/db");
}
