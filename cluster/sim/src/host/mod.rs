//! Host models: NVMe/TCP and iSCSI initiators that are written from the specifications, independently of the
//! targets.
//!
//! A [`Host`] issues random commands to one [`Volume`] and records them in its checker. When a connection
//! fails, the host connects over another path and retries the commands that were not completed. A retried
//! write carries new data, because the first attempt may take effect at any time until it is fenced.

#[allow(dead_code, reason = "shared with tests that use more of it")]
#[path = "../../../../target-iscsi/tests/common/bytes.rs"]
mod bytes;
mod iscsi;
mod nvme;
mod volume;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Instant, Rng};
use ashlar_sim::SimEnv;
use ashlar_sim::check::volume::{ReadTicket, WriteEnd, WriteTicket};
use ashlar_sim::conformance::sleep;

pub use iscsi::PORT as ISCSI_PORT;
pub use nvme::PORT as NVME_PORT;
pub use volume::{Export, Path, Volume};

/// The largest command, in blocks.
const COMMAND_BLOCKS_MAX: u64 = 16;
/// Number of retries of one command. Under some fault profiles a large transfer never completes.
const RETRIES_MAX: u8 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Nvme,
    Iscsi,
}

/// Returns the NQN of host `number`.
pub fn nqn_of(number: u32) -> String {
    format!("nqn.2014-08.org.nvmexpress:host-{number}")
}

/// Returns the iSCSI initiator name of host `number`.
pub fn iqn_of(number: u32) -> String {
    format!("iqn.2026-11.org.example:host-{number}")
}

/// A simulated host.
pub struct Host {
    env: SimEnv,
    protocol: Protocol,
    /// Determines the host's names, and identifies its writes in the checker.
    number: u32,
    volume: Rc<Volume>,
    /// Number of new commands still to issue.
    left: Cell<u64>,
    retries: RefCell<VecDeque<Command>>,
    /// The path of the latest connection, and the true time at which the host began to open it.
    current: Cell<Option<(Path, Instant)>>,
    has_path_failed: Cell<bool>,
    acknowledged_writes: Cell<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Command {
    kind: Kind,
    lba: u64,
    blocks: u64,
    retries: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    WriteZeroes,
    Deallocate,
    Flush,
    /// Compares a block with the data of an earlier read, and usually writes it if it is unchanged.
    Compare,
}

/// The protocol-specific part of a host.
trait Initiator {
    type Connection;

    /// Connects over `path`. Returns `None` if the network fails or the target refuses.
    async fn connect(&self, path: Path) -> Option<Self::Connection>;

    /// Issues the host's commands until the connection fails or the host chooses to close it.
    async fn run_workload(&self, connection: Self::Connection);

    /// Reads blocks without involving the checker. Returns `None` if the read does not succeed.
    async fn fetch(&self, connection: &Self::Connection, lba: u64, blocks: u64) -> Option<Vec<u8>>;
}

impl Host {
    /// Creates host `number` (below 2^16) on the machine of `env`.
    pub fn new(env: SimEnv, protocol: Protocol, number: u32, volume: Rc<Volume>) -> Self {
        Self {
            env,
            protocol,
            number,
            volume,
            left: Cell::new(0),
            retries: RefCell::default(),
            current: Cell::new(None),
            has_path_failed: Cell::new(false),
            acknowledged_writes: Cell::new(0),
        }
    }

    /// Issues `commands` random commands, reconnecting as often as necessary.
    pub async fn work(&self, commands: u64) {
        self.left.set(commands);
        match self.protocol {
            Protocol::Nvme => self.work_with(nvme::NvmeInitiator::new(self)).await,
            Protocol::Iscsi => self.work_with(iscsi::IscsiInitiator::new(self)).await,
        }
    }

    /// Issues commands until a write has been acknowledged.
    pub async fn write_once(&self) {
        let before = self.acknowledged_writes.get();
        while self.acknowledged_writes.get() == before && !self.volume.is_retired() {
            self.work(4).await;
        }
    }

    /// Reads and checks every block of the volume's extents, retrying until each read succeeds.
    pub async fn audit(&self) {
        self.read_extents(true).await;
    }

    /// Returns the contents of the volume's extents, in their order, without involving the checker.
    pub async fn dump(&self) -> Vec<u8> {
        self.read_extents(false).await
    }

    async fn read_extents(&self, is_checked: bool) -> Vec<u8> {
        match self.protocol {
            Protocol::Nvme => self.read_extents_with(nvme::NvmeInitiator::new(self), is_checked).await,
            Protocol::Iscsi => self.read_extents_with(iscsi::IscsiInitiator::new(self), is_checked).await,
        }
    }

    async fn work_with(&self, initiator: impl Initiator) {
        while (self.left.get() > 0 || !self.retries.borrow().is_empty()) && !self.volume.is_retired() {
            if let Some(connection) = self.connect(&initiator).await {
                initiator.run_workload(connection).await;
            }
        }
    }

    async fn read_extents_with<I: Initiator>(&self, initiator: I, is_checked: bool) -> Vec<u8> {
        let mut left: VecDeque<Range<u64>> = self.volume.extents().iter().cloned().collect();
        let mut contents = Vec::new();
        // Halved after each failure, so that reads complete even if the network resets most transfers.
        let mut blocks_max = COMMAND_BLOCKS_MAX;
        while !left.is_empty() {
            let Some(connection) = self.connect(&initiator).await else { continue };
            while let Some(extent) = left.front_mut() {
                let (lba, blocks) = (extent.start, blocks_max.min(extent.end - extent.start));
                let fetch = initiator.fetch(&connection, lba, blocks);
                let data = if is_checked { self.check_read(lba, blocks, fetch).await } else { fetch.await };
                let Some(data) = data else {
                    self.has_path_failed.set(true);
                    blocks_max = blocks_max.div_ceil(2);
                    break;
                };
                contents.extend(data);
                extent.start += blocks;
                if extent.is_empty() {
                    left.pop_front();
                }
            }
        }
        contents
    }

    /// Makes one attempt to connect. After a failure, waits briefly and avoids the path that failed.
    async fn connect<I: Initiator>(&self, initiator: &I) -> Option<I::Connection> {
        let mut paths = self.volume.export.paths.clone();
        let failed = self.current.get().filter(|_| self.has_path_failed.get()).map(|(path, _)| path);
        if failed.is_some() {
            sleep(&self.env, Duration::from_micros(self.random_below(500_000))).await;
            if paths.len() > 1 {
                paths.retain(|path| Some(*path) != failed);
            }
        }
        let path = paths[self.random_below(paths.len() as u64) as usize];
        self.current.set(Some((path, self.env.true_time())));
        let connection = initiator.connect(path).await;
        self.has_path_failed.set(connection.is_none());
        connection
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.env.random_below(bound)
    }

    fn bytes_of(&self, blocks: u64) -> usize {
        blocks as usize * self.volume.block_bytes as usize
    }

    /// Returns the next command to retry, or else a new one, unless the host has issued all.
    fn next_command(&self) -> Option<Command> {
        if let Some(command) = self.retries.borrow_mut().pop_front() {
            self.env.marks().hit("host: command retried");
            return Some(command);
        }
        self.left.set(self.left.get().checked_sub(1)?);
        self.volume.commands.increment();
        let extents = self.volume.extents();
        let extent = &extents[self.random_below(extents.len() as u64) as usize];
        let len = extent.end - extent.start;
        let blocks = 1 + self.random_below(len.min(COMMAND_BLOCKS_MAX));
        let lba = extent.start + self.random_below(len - blocks + 1);
        let kind = match self.random_below(16) {
            0..5 => Kind::Read,
            5..10 => Kind::Write,
            10 => Kind::WriteZeroes,
            11 => Kind::Deallocate,
            12 => Kind::Flush,
            _ => Kind::Compare,
        };
        Some(Command { kind, lba, blocks, retries: 0 })
    }

    /// Records that `command` was not completed on the current connection, which the caller must give up.
    fn retry(&self, command: Command) {
        self.has_path_failed.set(true);
        // A compare-and-write whose outcome is unknown must never be resent.
        if command.kind != Kind::Compare && command.retries < RETRIES_MAX {
            self.retries.borrow_mut().push_back(Command { retries: command.retries + 1, ..command });
        }
    }

    /// Handles an error status, which fails the run unless the volume is impaired.
    fn check_error(&self, error: String) {
        let (_, opened) = self.current.get().expect("a status arrives on a connection");
        if self.volume.may_fail_since(opened) {
            self.env.marks().hit("host: error from an impaired volume");
        } else {
            self.fail("status", error);
        }
    }

    fn fail(&self, check: &str, message: impl std::fmt::Display) {
        let Export { nqn, nsid, .. } = &self.volume.export;
        self.env.fail(check, format!("host {}, {nqn}, namespace {nsid}: {message}", self.number));
    }

    /// Runs `fetch`, which reads or compares `blocks` blocks at `lba`, and checks the data that it returns.
    async fn check_read(
        &self,
        lba: u64,
        blocks: u64,
        fetch: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let ticket = self.volume.checker().begin_read(lba, blocks);
        let data = fetch.await;
        self.end_read(ticket, data.as_deref());
        data
    }

    /// Records the end of a read or compare, with the data that the blocks are now known to have held.
    fn end_read(&self, ticket: ReadTicket, data: Option<&[u8]>) {
        let Some(data) = data else { return self.volume.checker().drop_read(ticket) };
        if let Err(error) = self.volume.checker().end_read(ticket, data) {
            self.fail("register", error);
        }
    }

    fn end_write(&self, ticket: WriteTicket, end: WriteEnd) {
        self.acknowledged_writes.set(self.acknowledged_writes.get() + u64::from(end == WriteEnd::Done));
        if let Err(violation) = self.volume.checker().end_write(ticket, end) {
            self.fail("register", violation);
        }
    }
}
