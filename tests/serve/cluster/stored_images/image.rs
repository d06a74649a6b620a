//! The files of an image, the nodes that run on them, and a host for their volumes.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::super::master_keys::set_source;
use super::super::*;
use super::model::{PAGE_BYTES, Write};
use crate::harness::node::TRANSFER_BYTES;
use crate::harness::slots::{chunks_on, superblock_of};

pub const NAMES: [&str; 3] = ["a", "b", "c"];
/// The target that has all volumes.
pub const TARGET: &str = "all";
pub const ARCHIVE: &str = "cluster.tar.xz";
pub const SCRIPT: &str = "script.txt";
/// What the archive has in the folder of each node: the data directory, the device and the master key.
pub const NODE_FILES: [&str; 3] = ["data", "disk", "keys"];

/// The directories of a cluster, which differ in each run, as do the addresses of its nodes.
pub struct Site {
    pub dirs: [NodeDir; 3],
    /// The working directory of the nodes and of the script's commands, which has the backups.
    pub shared: tempfile::TempDir,
}

impl Site {
    /// Configures the nodes, with addresses from the host number `first_host` on, and with `cluster_keys`.
    pub fn new(first_host: usize, cluster_keys: &str) -> Self {
        let peers = [0, 1, 2].map(|index| fixed_address(first_host + index, 17_071));
        let dirs = [0, 1, 2].map(|index| {
            let (dir, any) = (NodeDir::new(), || "127.0.0.1:0".to_owned());
            configure_at(&dir, NAMES[index], "", &[any(), any(), any(), peers[index].clone()]);
            add_cluster_keys(&dir, &format!("peers = {peers:?}\n{cluster_keys}"));
            set_source(&dir, &format!("master_key_file = {:?}", dir.path("keys")));
            dir
        });
        Self { dirs, shared: tempfile::tempdir().unwrap() }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.shared.path().join(name)
    }

    /// Returns the command that starts the node `index`.
    pub fn serve(&self, index: usize, arguments: &[&str]) -> Command {
        let mut command = serve(&self.dirs[index], arguments);
        command.current_dir(self.shared.path());
        command
    }

    /// Packs the files of the stopped nodes and of the shared directory.
    pub fn pack(self, archive: &Path) {
        for (name, dir) in NAMES.iter().zip(&self.dirs) {
            tool(Command::new("fallocate").arg("--dig-holes").arg(dir.path("disk")));
            fs::create_dir(self.path(name)).unwrap();
            for file in NODE_FILES {
                fs::rename(dir.path(file), self.path(name).join(file)).unwrap();
            }
        }
        // The dictionary reaches from each replica to the previous one.
        let options =
            ["--sparse", "--sort=name", "--numeric-owner", "-I", "xz -T1 --lzma2=preset=6,dict=192MiB"];
        tool(
            Command::new("tar")
                .args(options)
                .arg("-cf")
                .arg(archive)
                .arg("-C")
                .arg(self.shared.path())
                .arg("."),
        );
    }

    pub fn unpack(&self, archive: &Path) {
        tool(
            Command::new("tar")
                .args(["--no-same-owner", "-xJf"])
                .arg(archive)
                .arg("-C")
                .arg(self.shared.path()),
        );
        for (name, dir) in NAMES.iter().zip(&self.dirs) {
            for file in NODE_FILES {
                fs::rename(self.path(name).join(file), dir.path(file)).unwrap();
            }
        }
    }
}

#[track_caller]
fn tool(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Returns the seeds of the pages that the chunks on the device of `dir` hold uncompressed and unencrypted.
pub fn readable_seeds(dir: &NodeDir) -> BTreeSet<u16> {
    let device = dir.path("disk");
    let (file, geometry) = (File::open(&device).unwrap(), superblock_of(&device).geometry);
    let mut chunk = vec![0; (geometry.slot_start(1) - geometry.data_start(0)) as usize];
    let mut seeds = BTreeSet::new();
    for (offset, _) in chunks_on(&device) {
        file.read_exact_at(&mut chunk, offset).unwrap();
        seeds.extend(chunk.chunks(PAGE_BYTES / 2).filter_map(Write::seed_at));
    }
    seeds
}

/// A host's connection to one volume of [`TARGET`].
pub struct Namespace<'a> {
    node: &'a Node,
    pub host: Host,
    nsid: u32,
}

impl<'a> Namespace<'a> {
    /// Connects as soon as `node` exports the namespace with `size_bytes`.
    pub fn connect(node: &'a Node, nsid: u32, size_bytes: usize) -> Self {
        node.wait_until(&format!("namespace {nsid} has {size_bytes} bytes"), || {
            let namespace =
                Host::connect(&node.host(TARGET)).and_then(|mut host| host.controller.namespace(nsid));
            namespace.is_ok_and(|it| it.blocks as usize * BLOCK_BYTES == size_bytes)
        });
        Self { node, host: node.connect(TARGET), nsid }
    }

    pub fn write(&mut self, write: &Write) {
        let offsets = (write.first * PAGE_BYTES..).step_by(TRANSFER_BYTES);
        for (offset, data) in offsets.zip(write.data().chunks(TRANSFER_BYTES)) {
            let (lba, blocks) = ((offset / BLOCK_BYTES) as u64, (data.len() / BLOCK_BYTES) as u32);
            let (sqe, direction, payload) = match write.seed {
                0 => (io::write_zeroes(self.nsid, lba, blocks), Data::None, &[][..]),
                _ => (io::write(self.nsid, lba, blocks, false), Data::ToController(data.len() as u32), data),
            };
            retry(self.node, &mut self.host, sqe, direction, payload);
        }
    }

    pub fn read(&mut self, size_bytes: usize) -> Vec<u8> {
        let (blocks, direction) = (TRANSFER_BYTES / BLOCK_BYTES, Data::FromController(TRANSFER_BYTES as u32));
        let read =
            |lba| retry(self.node, &mut self.host, io::read(self.nsid, lba, blocks as u32), direction, &[]);
        (0..(size_bytes / BLOCK_BYTES) as u64).step_by(blocks).map(read).collect::<Vec<_>>().concat()
    }
}
