//! Hosts with one path each, which never give up, and which record how long they have been waiting.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_state::Name;

use crate::cluster::testbed::Testbed;
use crate::host::{Answer, Host, Link, Multipath, Path, Volume};
use crate::nodes::machine::Machine;
use crate::nodes::tenant::Tenant;

/// The longest pause of a host between two commands.
const PAUSE_MAX: Duration = Duration::from_millis(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The default of Linux.
const TIMEOUT: Duration = Duration::from_secs(30);
const BLOCK_BYTES_MAX: u64 = 4096;
const GATEWAYS_MAX: u64 = 6;

/// The blocks of a volume that the hosts use.
#[derive(Clone)]
pub struct Blocks {
    /// Written once, so that their reads need a base, a block store or shards. They are in different lanes.
    pub cold: [u64; 2],
    /// One for each gateway's host to write, on both sides of a stripe boundary.
    hot: Vec<u64>,
}

impl Blocks {
    /// Chooses the blocks of a new volume of `size_bytes`, and has its audits read them.
    pub fn of(volume: &Volume, size_bytes: u64) -> Self {
        let lba = |bytes| bytes / u64::from(volume.block_bytes);
        let first_hot = size_bytes / 2 - GATEWAYS_MAX / 2 * BLOCK_BYTES_MAX;
        let hot: Vec<_> = (0..GATEWAYS_MAX).map(|index| lba(first_hot + index * BLOCK_BYTES_MAX)).collect();
        let cold = [0, lba(size_bytes) - 1];
        for &lba in cold.iter().chain(&hot) {
            if !volume.extents().iter().any(|extent| extent.contains(&lba)) {
                volume.add_extent(lba..lba + 1);
            }
        }
        Self { cold, hot }
    }
}

pub struct Observer<'a> {
    bed: &'a Testbed,
    pub group: Name,
    pub gateway: Rc<Machine>,
    host: Host,
    blocks: Blocks,
    own_block: u64,
    /// The true time at which it first sent the command that has yet to succeed, and whether that is a write.
    waiting: Cell<Option<(Instant, bool)>>,
    rounds: Cell<u64>,
}

impl<'a> Observer<'a> {
    /// Creates one host on each of `gateways`, for a `volume` of `group`.
    pub async fn on_each(
        bed: &'a Testbed,
        gateways: &[Rc<Machine>],
        tenant: &Tenant,
        (group, volume): (&Name, &Rc<Volume>),
        blocks: &Blocks,
    ) -> Vec<Self> {
        let mut observers = Vec::new();
        for (gateway, &own_block) in gateways.iter().zip(&blocks.hot) {
            let host = tenant.new_host_on(bed.env.clone(), tenant.any_protocol(), volume).await;
            let host = host.with(Multipath { timeout: Some(TIMEOUT), ..Multipath::default() });
            let (group, gateway, blocks) = (group.clone(), Rc::clone(gateway), blocks.clone());
            let (waiting, rounds) = Default::default();
            observers.push(Self { bed, group, gateway, host, blocks, own_block, waiting, rounds });
        }
        observers
    }

    /// Returns for how long its current command has not succeeded.
    pub fn wait(&self) -> Duration {
        self.waiting.get().map_or(Duration::ZERO, |(since, _)| self.bed.now().since(since))
    }

    pub fn is_writing(&self) -> bool {
        self.waiting.get().is_some_and(|(_, is_write)| is_write)
    }

    /// Returns how many times it has completed a write, a read of recent data and a read of old data.
    pub fn rounds(&self) -> u64 {
        self.rounds.get()
    }

    /// Writes the cold blocks.
    pub async fn write_cold(&self) {
        for lba in self.blocks.cold {
            self.complete(&mut None, true, lba).await;
        }
    }

    /// Issues commands until `is_over`, or until the gateway is lost for good.
    pub async fn run(&self, is_over: &Cell<bool>) {
        let mut link = None;
        while !is_over.get() && self.gateway.is_member() {
            let any = |blocks: &[u64]| *self.bed.choose(blocks).expect("there are blocks");
            let commands =
                [(true, self.own_block), (false, any(&self.blocks.hot)), (false, any(&self.blocks.cold))];
            for (is_write, lba) in commands {
                self.complete(&mut link, is_write, lba).await;
                self.bed.sleep_below(PAUSE_MAX).await;
            }
            self.rounds.update(|rounds| rounds + 1);
        }
    }

    /// Repeats a command, in a new session each time, until it succeeds.
    async fn complete<'h>(&'h self, link: &mut Option<Link<'h>>, is_write: bool, lba: u64) {
        self.waiting.set(Some((self.bed.now(), is_write)));
        while self.gateway.is_member() {
            if link.is_none() {
                *link = self.host.link(Path { node: self.gateway.id, network: 0 }).await;
            }
            if let Some(connected) = link {
                match if is_write { connected.write(lba).await } else { connected.read(lba).await } {
                    Ok(()) => break,
                    Err(Answer::Lost) => {}
                    Err(answer) => connected.check_failure(&answer),
                }
            }
            *link = None;
            self.bed.sleep(RETRY_INTERVAL).await;
        }
        self.waiting.set(None);
    }
}

impl std::fmt::Display for Observer<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let command = if self.is_writing() { "write" } else { "read" };
        write!(f, "a {command} of {} through {} has waited {:?}", self.group, self.gateway.name, self.wait())
    }
}
