//! Host models: NVMe/TCP and iSCSI initiators that are written from the specifications, independently of the
//! targets.
//!
//! A [`Host`] issues random commands to one [`Volume`] and records them in its checker. When a connection
//! fails, the host connects over another path and retries the commands that were not completed. A retried
//! write carries new data, because the first attempt may take effect at any time until it is fenced.
//!
//! The hosts of the targets scenario are thorough (`thorough.rs`). The others draw none of their random numbers.

mod disruptions;
mod iscsi;
mod link;
mod nvme;
mod socket;
pub(crate) mod thorough;
mod volume;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Instant, Rng};
use ashlar_sim::SimEnv;
use ashlar_sim::check::stamp::{SECTOR_BYTES, Stamp};
use ashlar_sim::check::updates::{Tick, Update};
use ashlar_sim::check::volume::WriteEnd;
use ashlar_sim::check::{self, Value};
use ashlar_sim::conformance::sleep;

pub use disruptions::{Disruption, Disruptions};
pub use iscsi::PORT as ISCSI_PORT;
pub use link::{Answer, Link, Request};
pub use nvme::PORT as NVME_PORT;
use thorough::Target;
pub use volume::{Export, Path, Tolerance, Volume};

/// The largest usual command, in blocks.
const COMMAND_BLOCKS_MAX: u64 = 16;
/// Number of retries of one command. Under some fault profiles a large transfer never completes.
const RETRIES_MAX: u8 = 2;

/// The protocol that a host speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// NVMe/TCP.
    Nvme,
    /// iSCSI.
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

/// How a host uses its paths.
#[derive(Clone, Debug, Default)]
pub struct Multipath {
    /// The only path that the host uses. By default it uses all.
    pub only: Option<Path>,
    /// How long the host waits for a reply before it abandons the session. By default 30 s or more.
    pub timeout: Option<Duration>,
    /// Whether the host retries on another path without a delay.
    pub retries_at_once: bool,
    /// Whether the host looks for a path that ANA or ALUA reports as optimized.
    pub follows_path_states: bool,
    /// The longest pause after a command. Pauses spread the commands over the duration of a failover.
    pub pause_max: Duration,
    /// Distinguishes the concurrent sessions of one host, each of which is a [`Host`] with the same number.
    pub channel: u8,
    /// Whether the host answers no probes: it requests no asynchronous events, and ignores pings.
    pub ignores_probes: bool,
}

/// A read or compare in flight.
struct ReadTicket {
    ticket: check::volume::ReadTicket,
    lba: u64,
    began: Tick,
    /// Whether it is the first half of a compare-and-write.
    is_swap: bool,
}

/// An update in flight.
struct WriteTicket {
    ticket: check::volume::WriteTicket,
    began: Tick,
}

/// A simulated host.
pub struct Host {
    env: SimEnv,
    protocol: Protocol,
    /// Determines the host's names, and identifies its writes in the checker.
    number: u32,
    volume: Rc<Volume>,
    export: Export,
    multipath: Multipath,
    /// Set if the host is thorough.
    target: Option<Rc<Target>>,
    /// The same host for each other namespace of `target`.
    siblings: Vec<Host>,
    /// Number of new commands still to issue, together with the siblings.
    left: Rc<Cell<u64>>,
    /// The NVMe command IDs that were outstanding on closed connections.
    lost_cids: Rc<RefCell<BTreeSet<u16>>>,
    retries: RefCell<VecDeque<Command>>,
    /// The path of the latest connection, and the true time at which the host began to open it.
    current: Cell<Option<(Path, Instant)>>,
    has_path_failed: Cell<bool>,
    /// Number of consecutive attempts to connect that have failed.
    failed_connects: Cell<u32>,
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

    /// Sends one command without involving the checker.
    async fn send(&self, connection: &Self::Connection, request: &Request) -> Answer;

    /// Returns true if the path is active/optimized, and `None` if the target does not say.
    async fn is_optimized(&self, connection: &Self::Connection) -> Option<bool>;
}

impl Host {
    /// Creates host `number` (below 2^16) on the machine of `env`.
    pub fn new(env: SimEnv, protocol: Protocol, number: u32, volume: Rc<Volume>) -> Self {
        Self {
            env,
            protocol,
            number,
            export: volume.export.clone(),
            volume,
            multipath: Multipath::default(),
            target: None,
            siblings: Vec::new(),
            left: Rc::default(),
            lost_cids: Rc::default(),
            retries: RefCell::default(),
            current: Cell::new(None),
            has_path_failed: Cell::new(false),
            failed_connects: Cell::new(0),
            acknowledged_writes: Cell::new(0),
        }
    }

    /// Sets how the host uses its paths.
    pub fn with(self, multipath: Multipath) -> Self {
        Self { multipath, ..self }
    }

    /// Returns the same host, for one more concurrent session.
    pub fn second_session(&self) -> Self {
        let multipath = Multipath { channel: self.multipath.channel + 1, ..self.multipath.clone() };
        Self::new(self.env.clone(), self.protocol, self.number, Rc::clone(&self.volume)).with(multipath)
    }

    /// Returns the number that determines the host's names.
    pub fn number(&self) -> u32 {
        self.number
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
        let mut paths =
            self.multipath.only.map_or_else(|| self.volume.export.paths.clone(), |only| vec![only]);
        let failed = self.current.get().filter(|_| self.has_path_failed.get()).map(|(path, _)| path);
        if failed.is_some() {
            if !self.multipath.retries_at_once || self.failed_connects.get() > 1 {
                sleep(&self.env, Duration::from_micros(self.random_below(500_000))).await;
            }
            if paths.len() > 1 {
                paths.retain(|path| Some(*path) != failed);
            }
        }
        // A search that has run into a dead node would do so again.
        let seeks_optimized = self.multipath.follows_path_states && self.failed_connects.get() == 0;
        loop {
            let path = paths[self.random_below(paths.len() as u64) as usize];
            self.current.set(Some((path, self.env.true_time())));
            let connection = initiator.connect(path).await;
            self.has_path_failed.set(connection.is_none());
            self.failed_connects.update(|count| if connection.is_none() { count + 1 } else { 0 });
            let connection = connection?;
            paths.retain(|other| other.node != path.node);
            if !seeks_optimized || paths.is_empty() {
                return Some(connection);
            }
            if initiator.is_optimized(&connection).await == Some(true) {
                self.env.marks().hit("host: found the optimized path");
                return Some(connection);
            }
        }
    }

    /// Pauses after a command, if the host does that.
    async fn think(&self) {
        let pause_us_max = self.multipath.pause_max.as_micros() as u64;
        if pause_us_max > 0 {
            sleep(&self.env, Duration::from_micros(self.random_below(pause_us_max))).await;
        }
    }

    fn random_below(&self, bound: u64) -> u64 {
        self.env.random_below(bound)
    }

    fn bytes_of(&self, blocks: u64) -> usize {
        blocks as usize * self.volume.block_bytes as usize
    }

    fn blocks_in(&self, data: &[u8]) -> u64 {
        data.len() as u64 / u64::from(self.volume.block_bytes)
    }

    /// Returns the next command to retry, or else a new one, unless the host has issued all.
    fn next_command(&self) -> Option<Command> {
        if let Some(command) = self.retries.borrow_mut().pop_front() {
            self.env.marks().hit("host: command retried");
            return Some(command);
        }
        self.left.set(self.left.get().checked_sub(1)?);
        self.volume.commands.increment();
        let (lba, blocks) = self.random_range();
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

    /// Returns the first block and the length of a range in one of the volume's extents.
    fn random_range(&self) -> (u64, u64) {
        let blocks_max = match &self.target {
            Some(target) if self.random_below(4) == 0 => target.transfer_bytes_max / self.bytes_of(1) as u64,
            _ => COMMAND_BLOCKS_MAX,
        };
        let extents = self.volume.extents();
        let extent = &extents[self.random_below(extents.len() as u64) as usize];
        let len = extent.end - extent.start;
        let blocks = 1 + self.random_below(len.min(blocks_max));
        (extent.start + self.random_below(len - blocks + 1), blocks)
    }

    /// Records that `command` was not completed on the current connection, which the caller must give up.
    fn retry(&self, command: Command) {
        self.has_path_failed.set(true);
        // A compare-and-write whose outcome is unknown must never be resent.
        if command.kind != Kind::Compare && command.retries < RETRIES_MAX {
            self.retries.borrow_mut().push_back(Command { retries: command.retries + 1, ..command });
        }
    }

    /// Handles an error status that a host would pass on to its application.
    fn check_error(&self, error: String) {
        if self.volume.is_redundant && !self.volume.is_retired() {
            self.fail("status", error);
        } else {
            self.require_impairment(error);
        }
    }

    /// Fails the run with `error`, unless the volume is impaired.
    fn require_impairment(&self, error: String) {
        let (_, opened) = self.current.get().expect("a status arrives on a connection");
        if self.volume.may_fail_since(opened) {
            self.env.marks().hit("host: error from an impaired volume");
        } else {
            self.fail("status", error);
        }
    }

    /// Handles a status that tells the host to try another path.
    fn check_path_error(&self, error: String) {
        if !self.volume.tolerance.get().path_errors {
            return self.require_impairment(error);
        }
        match self.volume.disruptions.objection(self.env.true_time()) {
            None => self.env.marks().hit("host: path error"),
            Some(when) => self.require_impairment(format!("a path error {when}: {error}")),
        }
    }

    /// Returns true if the target on the current path need not have the volume.
    fn may_lack_volume(&self) -> bool {
        let (path, opened) = self.current.get().expect("a reply arrives on a connection");
        self.volume.is_retired() || self.volume.may_be_unknown(path.node, opened)
    }

    /// Handles the status for a namespace or logical unit that does not exist.
    fn check_unknown_volume(&self, error: String) {
        if !self.may_lack_volume() {
            self.check_error(error);
        }
    }

    /// Handles the status for a block beyond the end of the volume.
    fn check_out_of_range(&self, error: String) {
        if !self.volume.may_seem_smaller() {
            self.check_error(error);
        }
    }

    fn fail(&self, check: &str, message: impl std::fmt::Display) {
        let Export { nqn, nsid, .. } = &self.export;
        let path = self.current.get().map(|(path, _)| path.node.ip(path.network));
        self.env.fail(check, format!("host {} at {path:?}, {nqn}, namespace {nsid}: {message}", self.number));
    }

    /// Runs `fetch`, which reads or compares `blocks` blocks at `lba`, and checks the data that it returns.
    async fn check_read(
        &self,
        lba: u64,
        blocks: u64,
        fetch: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let ticket = self.begin_read(lba, blocks);
        let data = fetch.await;
        self.end_read(ticket, data.as_deref());
        data
    }

    fn begin_read(&self, lba: u64, blocks: u64) -> ReadTicket {
        let began = self.volume.updates.borrow_mut().tick();
        ReadTicket { ticket: self.volume.checker().begin_read(lba, blocks), lba, began, is_swap: false }
    }

    /// Records the end of a read or compare, with the data that the blocks are now known to have held.
    fn end_read(&self, ReadTicket { ticket, lba, began, is_swap }: ReadTicket, data: Option<&[u8]>) {
        let Some(data) = data.filter(|_| !self.volume.tolerance.get().stale_reads) else {
            return self.volume.checker().drop_read(ticket);
        };
        let (path, _) = self.current.get().expect("data arrives on a connection");
        self.volume.record_service(path.node, self.env.true_time());
        let values = match self.volume.checker().end_read(ticket, data) {
            Ok(values) => values,
            Err(error) => return self.fail("register", error),
        };
        let updates = self.volume.updates.borrow();
        for (lba, value) in (lba..).zip(values) {
            if updates.is_superseded(lba, value, began) {
                self.fail("late write", format!("lba={lba}: read {value:?}, which its host had replaced"));
            }
            if is_swap && self.namespace().is_some_and(|it| !it.record_swap(lba, value, began)) {
                self.fail("compare-and-write", format!("lba={lba}: {value:?} was replaced twice"));
            }
        }
    }

    /// Begins a write at `lba`, and fills `data` with its payload.
    fn begin_write(&self, lba: u64, data: &mut [u8], is_durable: bool) -> WriteTicket {
        self.resendable(self.begin_stamped(lba, data, is_durable))
    }

    /// Tells the checker if a gateway may resend `write`.
    fn resendable(&self, write: WriteTicket) -> WriteTicket {
        if self.volume.tolerance.get().resent_writes {
            self.volume.checker().allow_resending(&write.ticket);
        }
        write
    }

    /// Begins both halves of a compare-and-write, and fills `data` with its payload.
    fn begin_compare_and_write(
        &self,
        lba: u64,
        data: &mut [u8],
        is_durable: bool,
    ) -> (ReadTicket, WriteTicket) {
        let read = ReadTicket { is_swap: true, ..self.begin_read(lba, self.blocks_in(data)) };
        (read, self.begin_stamped(lba, data, is_durable))
    }

    fn begin_stamped(&self, lba: u64, data: &mut [u8], is_durable: bool) -> WriteTicket {
        let ticket = self.volume.checker().begin_write(self.number, lba, data, is_durable);
        let value = Stamp::parse(&data[..SECTOR_BYTES]).expect("the checker has stamped it").0.value();
        let blocks = lba..lba + (data.len() / self.bytes_of(1)) as u64;
        let began = self.volume.updates.borrow_mut().begin(Update { host: self.number, blocks, value });
        WriteTicket { ticket, began }
    }

    fn begin_zeroes(&self, lba: u64, blocks: u64, is_durable: bool) -> WriteTicket {
        let ticket = self.volume.checker().begin_zeroes(lba, blocks, is_durable);
        let update = Update { host: self.number, blocks: lba..lba + blocks, value: Value::ZERO };
        let began = self.volume.updates.borrow_mut().begin(update);
        self.resendable(WriteTicket { ticket, began })
    }

    /// Begins a copy of the blocks `from`, which all hold `value`.
    fn begin_copy(&self, from: Range<u64>, value: Value, to: u64, is_durable: bool) -> WriteTicket {
        let sources: Vec<_> = from.map(|lba| (lba, value)).collect();
        let ticket = self.volume.checker().begin_copy(&sources, to, is_durable);
        let update = Update { host: self.number, blocks: to..to + sources.len() as u64, value };
        WriteTicket { ticket, began: self.volume.updates.borrow_mut().begin(update) }
    }

    /// Records the end of an update. Without a reply, the host must close the session before its next await.
    fn end_write(&self, WriteTicket { ticket, began }: WriteTicket, end: WriteEnd) {
        self.acknowledged_writes.set(self.acknowledged_writes.get() + u64::from(end == WriteEnd::Done));
        let mut updates = self.volume.updates.borrow_mut();
        match end {
            WriteEnd::Done => {
                if updates.complete(began) {
                    self.env.marks().hit("host: abandoned write replaced");
                }
            }
            WriteEnd::Unknown | WriteEnd::Failed if self.volume.refuses_late_writes => updates.abandon(began),
            _ => drop(updates.end(began)),
        }
        if let Err(violation) = self.volume.checker().end_write(ticket, end) {
            self.fail("register", violation);
        }
    }
}
