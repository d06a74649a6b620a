//! vhost-user-blk with real sockets, shared memory and eventfds, and the front end of the load generator.

use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use ashlar_api::{CreateVolumeRequest, codes};
use ashlar_env::ipc::SharedMemory;
use ashlar_load::load::{Options, run};
use ashlar_load::vhost::{Device, Guest, Socket};
use ashlar_nvmeof::wire::Status;
use ashlar_nvmeof::wire::sqe::io as opcode;
use ashlar_runtime::sealed_memory;
use ashlar_state::Backing;
use ashlar_vhost::block::kind;
use ashlar_vhost::driver::{Descriptor, DriverQueue, Layout};
use ashlar_vhost::wire::{EventKind, Region, Request};
use clap::Parser;
use rustix::event::{EventfdFlags, eventfd};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, fstat, ftruncate, memfd_create};

use super::iscsi::reserve;
use crate::harness::node::{Node, NodeDir, TIMEOUT, cli_ok, volume};

const BLOCK: usize = 4096;
const VOLUME_BYTES: u64 = 32 << 20;
const LAYOUT: Layout = Layout { queues: 1, depth: 8, payload_bytes: 64 << 10 };

#[derive(Parser)]
struct Load {
    #[command(flatten)]
    options: Options,
}

fn cli(node: &Node, line: &str) -> String {
    cli_ok(node, &line.split(' ').collect::<Vec<_>>())
}

fn append_config(dir: &NodeDir, text: &str) {
    std::fs::write(dir.config(), std::fs::read_to_string(dir.config()).unwrap() + text).unwrap();
}

/// Starts a node whose target "vm" has the thin volume "db".
fn serve(dir: &NodeDir) -> Node {
    serve_with(dir, dir.command(), "")
}

/// Like [`serve`], with another `command`, and further `keys` of the table `[vhost]`.
fn serve_with(dir: &NodeDir, command: Command, keys: &str) -> Node {
    append_config(dir, &format!("[vhost]\ndirectory = {:?}\n{keys}", dir.path("v")));
    let node = dir.start_with(command);
    cli(&node, &format!("device add {} --size 1GiB", dir.path("disk0").display()));
    let request = volume("db", Backing::Log { thick: false }, Some(VOLUME_BYTES));
    node.client
        .create_volume(&CreateVolumeRequest { block_size_bytes: Some(BLOCK as u32), ..request })
        .unwrap();
    node.target("vm", &["db"]);
    node
}

/// Returns the socket of `host` for "db", once it accepts connections.
fn socket_of(dir: &NodeDir, node: &Node, host: &str) -> PathBuf {
    socket_for(dir, node, host, "db")
}

fn socket_for(dir: &NodeDir, node: &Node, host: &str, volume: &str) -> PathBuf {
    let path = dir.path(&format!("v/{host}/{}.sock", node.client.volume(volume).unwrap().id));
    let answers = || Socket::connect(&path).and_then(|socket| socket.geometry()).is_ok();
    node.wait_until("the socket answers", answers);
    path
}

/// A virtual machine with one queue.
struct Vm {
    guest: Guest,
    device: Device,
    queue: DriverQueue,
}

impl Vm {
    fn start(socket: &Path) -> Self {
        let guest = Guest::new(LAYOUT).unwrap();
        Self { device: guest.connect(socket).unwrap(), guest, queue: DriverQueue::new(LAYOUT, 0) }
    }

    /// Fills a slot's buffer, and returns the descriptors of a write of it to `block`.
    fn prepare_write(&self, slot: u16, block: u64, data: &[u8]) -> [Descriptor; 3] {
        self.guest.memory.write(LAYOUT.payload(0, slot), data).unwrap();
        self.queue.prepare(&self.guest.memory, slot, (kind::WRITE, 8 * block, data.len() as u32))
    }

    fn submit(&mut self, slot: u16, table: [Descriptor; 3]) {
        self.queue.submit(&self.guest.memory, slot, &table);
        if self.queue.needs_kick(&self.guest.memory) {
            self.guest.kick(0).unwrap();
        }
    }

    /// Returns the slot and the status of the next completion.
    fn reap(&mut self) -> (u16, u8) {
        loop {
            if let Some(completion) = self.queue.reap(&self.guest.memory) {
                return completion;
            }
            assert!(self.guest.await_event(0, EventKind::Call, TIMEOUT), "no interrupt has arrived");
        }
    }

    fn write(&mut self, block: u64, byte: u8) -> u8 {
        let table = self.prepare_write(0, block, &[byte; BLOCK]);
        self.submit(0, table);
        self.reap().1
    }

    fn read(&mut self, block: u64) -> Vec<u8> {
        let table = self.queue.prepare(&self.guest.memory, 0, (kind::READ, 8 * block, BLOCK as u32));
        self.submit(0, table);
        assert_eq!(self.reap(), (0, 0));
        let mut data = vec![0; BLOCK];
        self.guest.memory.read(LAYOUT.payload(0, 0), &mut data).unwrap();
        data
    }

    /// Frees the pages of the first slot's buffer, as a balloon does, and starts a read of `block` into them. The node must
    /// close the connection, and neither allocate a page nor complete the read.
    fn read_into_a_hole(&mut self, node: &Node, block: u64) {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&self.guest.file, punch, LAYOUT.payload(0, 0), LAYOUT.payload_bytes.into()).unwrap();
        let blocks_before = fstat(&self.guest.file).unwrap().st_blocks;
        let table = self.queue.prepare(&self.guest.memory, 0, (kind::READ, 8 * block, BLOCK as u32));
        self.submit(0, table);
        node.wait_until("the connection is closed", || {
            assert_eq!(self.queue.reap(&self.guest.memory), None);
            self.device.socket.check_idle().is_err()
        });
        assert_eq!(fstat(&self.guest.file).unwrap().st_blocks, blocks_before);
        assert!(!self.guest.take_event(0, EventKind::Error));
    }
}

#[test]
fn a_guest_shares_its_volume_with_other_protocols_and_follows_a_resize() {
    let dir = NodeDir::new();
    let node = serve(&dir);
    let path = socket_of(&dir, &node, "host");
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);
    let help = cli(&node, "target connect-help vm");
    for part in [format!("path={},reconnect-ms", path.display()), format!("path='{}'", path.display())] {
        assert!(help.contains(&part), "{part} in {help}");
    }

    let (mut vm, mut host) = (Vm::start(&path), node.connect("vm"));
    assert_eq!((vm.write(5, 0xa5), host.write(1, 6, &[0x3c; BLOCK])), (0, Status::SUCCESS));
    assert!(host.read(1, 5, BLOCK as u32) == [0xa5; BLOCK] && vm.read(6) == [0x3c; BLOCK]);
    let io = node.client.volume("db").unwrap().io.unwrap();
    assert_eq!((io.reads, io.writes, io.read_bytes, io.written_bytes), (2, 2, 8192, 8192));
    let metrics = node.metrics();
    for line in ["ashlar_vhost_reads_total 1\n", "ashlar_copied_bytes_total{path=\"guest_memory\"} 8192\n"] {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }
    assert!(cli(&node, "target show vm").contains("1: host on node test, 1 queue, up "));

    cli(&node, "volume resize db --size 64MiB");
    vm.device.channel.receive().unwrap();
    assert_eq!(vm.device.socket.geometry().unwrap(), (2 * VOLUME_BYTES, BLOCK as u32));
    assert_eq!(vm.write(VOLUME_BYTES / BLOCK as u64, 1), 0);

    let line = "load --connections 3 --mix 50 --zero-percent 10 --flush-every 50 --block-size 16KiB --verify \
                --seconds 0.3 --warm-up 0 --sleep --vhost";
    let Load { options } = Load::parse_from(line.split(' ').chain(path.to_str()));
    assert!(run(&options).unwrap().sectors_verified > 0);
    node.stop();
    assert!(vm.device.socket.check_idle().is_err());
}

#[test]
fn throttled_requests_outlast_a_kill_of_the_node() {
    let dir = NodeDir::new();
    let node = serve(&dir);
    cli(&node, "volume set db --iops-max 1 --iops-burst 1");
    let mut vm = Vm::start(&socket_of(&dir, &node, "host"));
    let last = LAYOUT.depth - 1;
    for slot in 0..LAYOUT.depth {
        // The last is invalid, and overtakes the others. The used index thus does not tell which are unfinished.
        let block = if slot == last { VOLUME_BYTES / BLOCK as u64 } else { slot.into() };
        let table = vm.prepare_write(slot, block, &[slot as u8 + 1; BLOCK]);
        vm.submit(slot, table);
    }
    let mut completed: Vec<_> =
        std::iter::repeat_with(|| vm.reap()).take_while(|(slot, _)| *slot != last).collect();
    node.crash();
    completed.extend(std::iter::from_fn(|| vm.queue.reap(&vm.guest.memory)));
    assert!(completed.len() < usize::from(last), "the limit has held back none");

    let node = dir.start();
    cli(&node, "volume set db --iops-max none");
    vm.device = vm.guest.connect(&socket_of(&dir, &node, "host")).unwrap();
    while completed.len() < usize::from(last) {
        completed.push(vm.reap());
    }
    for (slot, status) in completed {
        assert!(status == 0 && vm.read(slot.into()) == [slot as u8 + 1; BLOCK], "slot {slot}");
    }
    node.stop();
}

#[test]
fn guests_obey_reservations_and_revocations() {
    const WRITE_EXCLUSIVE: u32 = 1 << 8;
    const UNREGISTER: u32 = 1;
    let dir = NodeDir::new();
    let node = serve(&dir);
    cli(&node, "host add other --nqn nqn.2026-11.io.example:other");
    cli(&node, "target allow vm other");
    let paths = ["host", "other"].map(|host| socket_of(&dir, &node, host));
    let (mut first, mut other, mut host) = (Vm::start(&paths[0]), Vm::start(&paths[1]), node.connect("vm"));
    reserve(&mut host, opcode::RESERVATION_REGISTER, 0, [0, 1]);
    reserve(&mut host, opcode::RESERVATION_ACQUIRE, WRITE_EXCLUSIVE, [1, 0]);
    assert_eq!((host.write(1, 0, &[1; BLOCK]), other.write(0, 2)), (Status::SUCCESS, 1));
    assert!(other.read(0) == [1; BLOCK]);
    reserve(&mut host, opcode::RESERVATION_REGISTER, UNREGISTER, [1, 0]);
    assert_eq!(other.write(0, 2), 0);

    cli(&node, "target deny vm other --yes");
    assert!(
        other.device.socket.check_idle().is_err() && Guest::new(LAYOUT).unwrap().connect(&paths[1]).is_err()
    );
    node.wait_until("the socket is removed", || !paths[1].exists());
    assert_eq!(first.write(0, 3), 0);
    cli(&node, "target detach vm db --yes");
    assert!(first.device.socket.check_idle().is_err());
    node.stop();
}

#[test]
fn a_hostile_front_end_harms_only_itself() {
    let dir = NodeDir::new();
    let node = serve(&dir);
    let path = socket_of(&dir, &node, "host");
    let (mut bystander, half) = (Vm::start(&path), Socket::connect(&path).unwrap());
    half.send(&Request::GetFeatures.encode()[..7], &[]).unwrap();

    let unsealed = memfd_create("guest", MemfdFlags::empty()).unwrap();
    ftruncate(&unsealed, LAYOUT.memory_bytes()).unwrap();
    let add = Request::AddRegion(LAYOUT.region());
    assert!(Socket::connect(&path).unwrap().call(&add, &[unsealed.as_fd()]).is_err());
    node.wait_until("the log says why", || node.log().contains("not sealed against shrinking"));
    let kick = Request::SetEvent(0, EventKind::Kick, true);
    assert!(Socket::connect(&path).unwrap().call(&kick, &[unsealed.as_fd()]).is_err());

    // A write to this eventfd would block.
    let (mut vm, full) = (Vm::start(&path), eventfd(0, EventfdFlags::empty()).unwrap());
    rustix::io::write(&full, &(u64::MAX - 1).to_le_bytes()).unwrap();
    vm.device.socket.call(&Request::SetEvent(0, EventKind::Call, true), &[full.as_fd()]).unwrap();
    for round in 0..50_u8 {
        let table = vm.prepare_write(0, 16 * u64::from(round), &[round; 16 * BLOCK]);
        vm.submit(0, table);
        let mut offsets = (0..16 * BLOCK as u64).step_by(509).cycle().zip((0..=u8::MAX).cycle());
        while vm.queue.reap(&vm.guest.memory).is_none() {
            let (offset, byte) = offsets.next().unwrap();
            vm.guest.memory.write(LAYOUT.payload(0, 0) + offset, &[byte]).unwrap();
        }
    }
    let mut table = vm.queue.prepare(&vm.guest.memory, 0, (kind::READ, 0, BLOCK as u32));
    table[2].next = Some(1);
    vm.submit(0, table);
    assert!(vm.guest.await_event(0, EventKind::Error, TIMEOUT));

    // Each read verifies the checksum of a block whose source has changed during its write.
    (0..16 * 50).for_each(|block| drop(bystander.read(block)));
    assert!(cli(&node, "debug check").contains("no corruption found"));
    node.stop();
}

#[test]
fn a_read_into_a_missing_page_waits_until_the_node_may_allocate() {
    let dir = NodeDir::new();
    let node = serve(&dir);
    let path = socket_of(&dir, &node, "host");
    let mut vm = Vm::start(&path);
    assert_eq!(vm.write(5, 0xa5), 0);
    vm.read_into_a_hole(&node, 5);
    // The node logs one warning a second.
    node.wait_until("the log says why the guest is refused", || {
        assert!(vm.guest.connect(&path).is_err());
        node.log().contains("the memory is not preallocated")
    });
    node.stop();

    append_config(&dir, "require_prealloc = false\n");
    let node = dir.start();
    vm.device = vm.guest.connect(&socket_of(&dir, &node, "host")).unwrap();
    assert_eq!(vm.reap(), (0, 0));
    let mut data = [0; BLOCK];
    vm.guest.memory.read(LAYOUT.payload(0, 0), &mut data).unwrap();
    assert!(data == [0xa5; BLOCK]);
    node.stop();
}

/// Returns a connection on which the node has granted as many of `requests` as it will, and their number.
fn take_most(node: &Node, path: &Path, requests: &[Request], descriptor: BorrowedFd<'_>) -> (Socket, usize) {
    let take = |requests: &[Request]| {
        let socket = Socket::connect(path).unwrap();
        let count = requests.iter().take_while(|it| socket.call(it, &[descriptor]).is_ok()).count();
        (socket, count)
    };
    let mut taken = take(requests);
    let most = taken.1;
    if most < requests.len() {
        // The refusal has closed the connection. Its resources return a little later.
        node.wait_until("the node grants as much again", || {
            taken = take(&requests[..most]);
            taken.1 == most
        });
    }
    taken
}

#[test]
fn missing_sockets_appear_after_their_remedies() {
    let dir = NodeDir::new();
    let node = serve_with(&dir, dir.command(), "max_sockets = 2\n");
    assert_eq!(node.connect("vm").write(1, 0, &[7; BLOCK]), Status::SUCCESS);
    let allow = |host: &str| {
        cli(&node, &format!("host add {host} --nqn nqn.2026-11.io.example:{host}"));
        cli(&node, &format!("target allow vm {host}"));
    };

    let long_name = "x".repeat(70);
    allow(&long_name);
    let remedy = node.await_remedy(&codes::node::VHOST_PATH_TOO_LONG, 1);
    // This file takes the place of the new host's directory.
    std::fs::write(dir.path("v/short"), "").unwrap();
    allow("short");
    node.client.deny_host("vm", &long_name).unwrap();
    remedy.follow(&node, &[]);

    let remedy = node.await_remedy(&codes::node::VHOST_SOCKET_FAILED, 1);
    std::fs::remove_file(dir.path("v/short")).unwrap();
    remedy.follow(&node, &[]);
    socket_of(&dir, &node, "short");

    allow("third");
    let remedy = node.await_remedy(&codes::node::VHOST_SOCKET_LIMIT, 1);
    node.stop();
    let config = std::fs::read_to_string(dir.config()).unwrap();
    std::fs::write(dir.config(), config.replace("max_sockets = 2", "max_sockets = 3")).unwrap();
    let node = dir.start();
    socket_of(&dir, &node, "third");
    remedy.follow(&node, &[]);
    assert!(node.connect("vm").read(1, 0, BLOCK as u32) == [7; BLOCK]);
}

/// Creates `project` with the volume `PROJECT.v`, and gives the hosts `PROJECT.0` and so on access to it.
fn create_project(node: &Node, project: &str, hosts: usize) {
    cli(node, &format!("project create {project}"));
    cli(node, &format!("volume create {project}.v --size 1MiB --block-size {BLOCK}"));
    cli(node, &format!("target create {project}.t"));
    cli(node, &format!("target attach {project}.t {project}.v"));
    for host in (0..hosts).map(|number| format!("{project}.{number}")) {
        cli(node, &format!("host add {host} --nqn nqn.2026-11.io.example:{host}"));
        node.client.allow_host(&format!("{project}.t"), &host).unwrap();
    }
}

#[test]
fn a_project_that_takes_all_it_can_of_vhost_leaves_another_working() {
    const REGION_BYTES: u64 = 24 << 20;
    let dir = NodeDir::new();
    // vhost-user-blk gets 8 GiB of address space, and about 3500 open files.
    let (plain, mut limited) = (dir.command(), Command::new("prlimit"));
    limited.arg("--nofile=8192").arg(format!("--as={}", 16_u64 << 30));
    limited.arg(plain.get_program()).args(plain.get_args()).env_remove("ASHLAR_LOG");
    let node = serve_with(&dir, limited, "max_sockets = 16\n");

    create_project(&node, "acme", 9);
    let paths: Vec<_> = (0..8).map(|it| socket_for(&dir, &node, &format!("acme.{it}"), "acme.v")).collect();
    node.await_finding(&codes::node::VHOST_SOCKET_LIMIT);

    Vm::start(&paths[0]).read_into_a_hole(&node, 0);

    let memory = sealed_memory(REGION_BYTES).unwrap();
    let add_region = |_| Request::AddRegion(Region { bytes: REGION_BYTES, ..LAYOUT.region() });
    let regions: Vec<_> = (0..64).map(add_region).collect();
    let mappers: Vec<_> = paths.iter().map(|path| take_most(&node, path, &regions, memory.as_fd())).collect();
    let mappings: usize = mappers.iter().map(|(_, count)| count).sum();
    // Half of the address space, at 8 MiB more than the size of each.
    assert!((100..=128).contains(&mappings), "{mappings} mappings");

    let event = eventfd(0, EventfdFlags::empty()).unwrap();
    let set_events = |queue| [EventKind::Call, EventKind::Error].map(|it| Request::SetEvent(queue, it, true));
    let events: Vec<_> = (0..64).flat_map(set_events).collect();
    let connections = paths.iter().flat_map(|path| [path; 3]);
    let holders: Vec<_> = connections.map(|path| take_most(&node, path, &events, event.as_fd())).collect();
    let files: usize = holders.iter().map(|(_, count)| count).sum();
    // Less than half of the open files, because a socket needs room for 253 to pass one.
    assert!((400..1750).contains(&files), "{files} open files");

    create_project(&node, "shop", 1);
    let mut vm = Vm::start(&socket_for(&dir, &node, "shop.0", "shop.v"));
    assert!(vm.write(3, 0x5a) == 0 && vm.read(3) == [0x5a; BLOCK]);
    drop((mappers, holders));
    node.stop();
}
