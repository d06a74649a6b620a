//! A load generator that runs until the node dies or the load is stopped.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ashlar_load::client::{Data, HostOptions, Queue, RX_BYTES, fabrics, io};
use ashlar_load::load::Fault;
use ashlar_nvmeof::wire::Status;
use zerocopy::little_endian::U32;

use super::model::{BLOCK_BYTES, BLOCKS_MAX, Kind, Model, Op, SECTOR_BYTES, SnapshotModel};
use crate::harness::node::{Host, Node, TIMEOUT};
use crate::harness::random::Random;

/// Number of commands in flight, equal to the queue depth of [`Host`].
const DEPTH: usize = 16;

/// A model shared between the hosts and the test.
pub type Shared = Arc<Mutex<Model>>;

/// A running load.
pub struct Load {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl Load {
    /// Starts random I/O on namespace `nsid` of the target in `options`, tracked in `model`.
    pub fn start(options: HostOptions, nsid: u32, model: &Shared, seed: u64) -> Self {
        let (stop, completed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (stopped, count, model) = (Arc::clone(&stop), Arc::clone(&completed), Arc::clone(model));
        let thread = std::thread::spawn(move || {
            let mut host = Host::connect(&options).unwrap();
            let mut random = Random::new(seed);
            let mut running = Running { nsid, ops: vec![const { None }; DEPTH], completed: &count };
            loop {
                let ending = stopped.load(Ordering::Acquire);
                if ending && host.queue.free_slots() == DEPTH {
                    return;
                }
                match running.poll(&mut host.queue, &model, &mut random, !ending) {
                    Ok(true) => {}
                    Ok(false) => std::thread::sleep(Duration::from_micros(100)),
                    Err(error) => {
                        assert!(error.is_path_failure(), "{error}");
                        return;
                    }
                }
            }
        });
        Self { stop, completed, thread }
    }

    /// Waits until `commands` commands have completed.
    pub fn wait_for(&self, commands: u64) {
        let deadline = Instant::now() + TIMEOUT;
        while self.completed.load(Ordering::Relaxed) < commands {
            assert!(Instant::now() < deadline && !self.thread.is_finished(), "the load makes no progress");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Stops the load and drains the commands in flight. Returns the number of completed commands.
    pub fn end(self) -> u64 {
        self.stop.store(true, Ordering::Release);
        self.join()
    }

    /// Waits for the load to exit after its node has died. Returns the number of completed commands.
    pub fn join(self) -> u64 {
        if let Err(panic) = self.thread.join() {
            std::panic::resume_unwind(panic);
        }
        self.completed.load(Ordering::Relaxed)
    }
}

struct Running<'a> {
    nsid: u32,
    ops: Vec<Option<Op>>,
    completed: &'a AtomicU64,
}

impl Running<'_> {
    /// Fills the queue if `more` is true, and processes completions. Returns true if any command completed.
    fn poll(
        &mut self,
        queue: &mut Queue,
        model: &Shared,
        random: &mut Random,
        more: bool,
    ) -> ashlar_load::client::Result<bool> {
        let mut model = model.lock().expect("no other thread panics");
        while let Some(slot) = queue.next_slot().filter(|_| more) {
            let Some(op) = model.plan(random) else { break };
            if op.kind == Kind::Write {
                model.fill(&op, queue.payload_mut(slot));
            }
            let (sqe, data) = command(self.nsid, &op, random.below(16) == 0);
            if op.kind == Kind::Deallocate {
                queue.payload_mut(slot)[..16].copy_from_slice(&range(&op));
            }
            queue.submit(sqe, data).expect("a slot is free");
            self.ops[usize::from(slot)] = Some(op);
        }
        queue.flush()?;
        let (mut buffer, mut completed) = (vec![0; RX_BYTES], Vec::new());
        let received = queue.poll(&mut buffer, &mut completed);
        for completion in &completed {
            let op = self.ops[usize::from(completion.slot)].take().expect("a command in flight");
            assert_eq!(completion.status, Status::SUCCESS, "{op:?}");
            let data = &queue.payload(completion.slot)[..op.bytes()];
            model.complete(&op, data).unwrap_or_else(|fault| panic!("{op:?}: {fault}"));
            self.completed.fetch_add(1, Ordering::Relaxed);
        }
        received.map(|_| !completed.is_empty())
    }
}

/// Builds the NVMe command for `op`. `special` sets FUA on a write and DEAC on Write Zeroes.
fn command(nsid: u32, op: &Op, special: bool) -> (ashlar_nvmeof::wire::Sqe, Data) {
    let blocks = (op.bytes() / SECTOR_BYTES) as u32;
    let (first, bytes) = (op.sectors.start, op.bytes() as u32);
    match op.kind {
        Kind::Read => (io::read(nsid, first, blocks), Data::FromController(bytes)),
        Kind::Write => (io::write(nsid, first, blocks, special), Data::ToController(bytes)),
        Kind::Zeroes => {
            let mut sqe = io::write_zeroes(nsid, first, blocks);
            // DEAC
            sqe.cdw12 = U32::new(sqe.cdw12.get() | u32::from(special) << 25);
            (sqe, Data::None)
        }
        Kind::Deallocate => (deallocate(nsid), Data::ToController(16)),
    }
}

/// Builds a Dataset Management command that deallocates one range.
pub fn deallocate(nsid: u32) -> ashlar_nvmeof::wire::Sqe {
    let mut sqe = fabrics::command(ashlar_nvmeof::wire::sqe::io::DATASET_MANAGEMENT, nsid);
    sqe.cdw11 = U32::new(1 << 2);
    sqe
}

/// Encodes the range list of a [`deallocate`] command for `op`.
fn range(op: &Op) -> [u8; 16] {
    range_of(op.sectors.start, (op.bytes() / SECTOR_BYTES) as u32)
}

/// Encodes one Dataset Management range of logical blocks.
pub fn range_of(first: u64, blocks: u32) -> [u8; 16] {
    let mut range = [0; 16];
    range[4..8].copy_from_slice(&blocks.to_le_bytes());
    range[8..].copy_from_slice(&first.to_le_bytes());
    range
}

/// Reads all blocks of a namespace, and passes each piece to `check_data` with the number of its first block.
fn read_all(
    node: &Node,
    target: &str,
    nsid: u32,
    blocks: u64,
    mut check_data: impl FnMut(u64, &[u8]) -> Result<(), Fault>,
) {
    let mut host = node.connect(target);
    for first in (0..blocks).step_by(BLOCKS_MAX as usize) {
        let bytes = (blocks - first).min(BLOCKS_MAX) as usize * BLOCK_BYTES;
        let lba = first * (BLOCK_BYTES / SECTOR_BYTES) as u64;
        let read = io::read(nsid, lba, (bytes / SECTOR_BYTES) as u32);
        let (status, data) = host.call(read, Data::FromController(bytes as u32), &[]);
        assert_eq!(status, Status::SUCCESS, "block {first}: {}", node.log());
        check_data(first, &data).unwrap_or_else(|fault| panic!("namespace {nsid}: {fault}\n{}", node.log()));
    }
}

/// Asserts that every acknowledged write is present, and that every other write is atomic per block.
pub fn verify(node: &Node, target: &str, nsid: u32, model: &Shared) {
    let mut model = model.lock().expect("no other thread panics");
    read_all(node, target, nsid, model.blocks(), |first, data| model.settle(first, data));
}

/// Asserts that a clone matches the permitted contents of the snapshot `expected`.
pub fn verify_snapshot_data(node: &Node, target: &str, nsid: u32, model: &Shared, expected: &SnapshotModel) {
    let model = model.lock().expect("no other thread panics");
    read_all(node, target, nsid, model.blocks(), |first, data| model.check_snapshot(expected, first, data));
}

/// Asserts that the restored volume matches the snapshot `expected`, and updates the model to its contents.
pub fn verify_restored(node: &Node, target: &str, nsid: u32, model: &Shared, expected: &SnapshotModel) {
    let mut model = model.lock().expect("no other thread panics");
    read_all(node, target, nsid, model.blocks(), |first, data| model.restored(expected, first, data));
}
