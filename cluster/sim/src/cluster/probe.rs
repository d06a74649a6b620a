//! Hosts with one path each, which measure how long their commands take.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_sim::conformance::join_all;
use futures_lite::future::or;

use super::testbed::Testbed;
use crate::host::{Host, Link, Multipath, Path, Protocol, Volume};
use crate::nodes::machine::Machine;
use crate::nodes::tenant::Tenant;

/// The pause of a host between two commands.
const INTERVAL: Duration = Duration::from_millis(25);
/// Longer than any bound that a test asserts, so that the test reports the actual time.
const TIMEOUT: Duration = Duration::from_secs(30);

/// One host on each of some gateways. Each writes a block of its own, and reads the blocks of the others. Any
/// error or lost connection fails the run.
pub struct Probes<'a> {
    bed: &'a Testbed,
    hosts: Vec<(Host, Path, u64)>,
    rounds: Vec<Cell<u64>>,
    longest: Cell<Duration>,
}

impl<'a> Probes<'a> {
    pub async fn new(
        bed: &'a Testbed,
        tenant: &Tenant,
        volume: &Rc<Volume>,
        gateways: &[Rc<Machine>],
    ) -> Self {
        // Both sides of the stripe boundary, if the group has several lanes.
        let extent = volume.extents()[0].clone();
        let blocks = [extent.start, extent.end - 1, extent.start + 1, extent.end - 2, extent.start + 2];
        let first = usize::from(tenant.any_protocol() == Protocol::Nvme);
        let mut hosts = Vec::new();
        for (index, gateway) in gateways.iter().enumerate() {
            let protocol = [Protocol::Nvme, Protocol::Iscsi][(first + index) % 2];
            let host = tenant.new_host_on(bed.env.clone(), protocol, volume).await;
            let host = host.with(Multipath { timeout: Some(TIMEOUT), ..Multipath::default() });
            hosts.push((host, Path { node: gateway.id, network: 0 }, blocks[index]));
        }
        Self { bed, rounds: vec![Cell::new(0); hosts.len()], hosts, longest: Cell::default() }
    }

    /// Runs `script` while the hosts issue commands. Returns the duration of the slowest command.
    pub async fn during(&self, script: impl Future<Output = ()>) -> Duration {
        let is_over = Cell::new(false);
        let hosts = join_all(self.hosts.iter().zip(&self.rounds).map(async |((host, path, lba), rounds)| {
            let link = connect(self.bed, host, *path).await;
            while !is_over.get() {
                let (.., other) = self.bed.choose(&self.hosts).expect("there is a host");
                for (is_write, lba) in [(true, *lba), (false, *other)] {
                    let began = self.bed.now();
                    let result = if is_write { link.write(lba).await } else { link.read(lba).await };
                    let took = Duration::from_nanos(self.bed.now().0 - began.0);
                    if let Err(answer) = result {
                        let message =
                            format!("{answer:?} after {took:?} at {}; write: {is_write}", path.node.ip(0));
                        return self.bed.fail("status", message).await;
                    }
                    self.longest.update(|longest| longest.max(took));
                    self.bed.sleep(INTERVAL).await;
                }
                rounds.update(|rounds| rounds + 1);
            }
        }));
        let script = async {
            self.progress().await;
            self.longest.take();
            script.await;
            self.progress().await;
            is_over.set(true);
            std::future::pending().await
        };
        or(hosts, script).await;
        self.longest.take()
    }

    /// Waits until every host has completed a write that began after this call.
    pub async fn progress(&self) {
        let before: Vec<_> = self.rounds.iter().map(Cell::get).collect();
        let advanced = || self.rounds.iter().zip(&before).all(|(rounds, before)| rounds.get() >= before + 2);
        self.bed.in_time("waiting for I/O", self.bed.wait_until(advanced)).await;
    }
}

/// Connects `host` over `path`, as soon as that node exports the volume.
pub async fn connect<'h>(bed: &Testbed, host: &'h Host, path: Path) -> Link<'h> {
    loop {
        if let Some(link) = host.link(path).await
            && link.read(0).await.is_ok()
        {
            return link;
        }
        bed.sleep(INTERVAL).await;
    }
}
