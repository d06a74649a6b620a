//! A scripted run that counts the messages between the reactors of a node.

use std::time::Duration;

use ashlar_sim::conformance::join_all;
use ashlar_sim::{Prng, Profile};

use super::directed::{Measured, group_plan};
use super::probe::connect;
use super::testbed::simulate;
use crate::host::{Path, Protocol, Tolerance};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The writes, and then the reads, that [`shared_nothing`] sends to each group.
const COMMANDS_PER_GROUP: u64 = 40;

/// The counters of a node, by reactor.
#[derive(Debug)]
struct Counts {
    device_writes: Vec<u64>,
    replica_requests: Vec<u64>,
    io_requests: Vec<u64>,
    io_replies: Vec<u64>,
    pool_messages: Vec<u64>,
}

impl Counts {
    /// Returns the counts of `machine`, less those of an `earlier` time.
    fn since(machine: &Machine, earlier: Option<&Self>) -> Self {
        let delta = |counter, field: fn(&Self) -> &Vec<u64>| {
            let now = machine.by_reactor(counter).into_iter().enumerate();
            now.map(|(reactor, count)| count - earlier.map_or(0, |it| field(it)[reactor])).collect()
        };
        Self {
            device_writes: delta(|it| &it.device_writes, |it| &it.device_writes),
            replica_requests: delta(|it| &it.replica_requests, |it| &it.replica_requests),
            io_requests: delta(|it| &it.messages.io_requests, |it| &it.io_requests),
            io_replies: delta(|it| &it.messages.io_replies, |it| &it.io_replies),
            pool_messages: delta(|it| &it.messages.pool_messages, |it| &it.pool_messages),
        }
    }

    /// Returns the rule that a node with 8 reactors and 4 devices has broken during `commands` writes or reads.
    fn broken_rule(&self, commands: u64, is_write: bool) -> Option<&'static str> {
        let sum = |counts: &[u64]| counts.iter().sum::<u64>();
        let (requests, writes) = (&self.io_requests, &self.device_writes);
        let rules = [
            (sum(&self.pool_messages) * 4 < commands, "the pool gets no message per command"),
            (sum(&requests[..4]) == 0, "only drivers get appends and reads"),
            (
                sum(requests).max(sum(&self.io_replies)) <= commands * 5 / 4,
                "a command takes one message each way",
            ),
            (
                !is_write || (4..8).all(|at| requests[at] <= writes[at]),
                "a driver gets only the appends to its device",
            ),
            (!is_write || sum(requests) * 4 > commands, "most appends come from other reactors"),
            (!is_write || sum(writes) >= commands, "every write reaches a device"),
            (!is_write || writes.iter().filter(|count| **count > 0).count() > 1, "several drivers write"),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map(|(_, rule)| rule)
    }
}

/// Writes to 16 groups with a replica on each of two nodes with 8 reactors and 4 devices, and then reads them. Checks
/// that neither the lanes nor the requests of the other node cause a message to the pool's reactor per append or read.
///
/// # Errors
/// Returns the first checker failure.
pub fn shared_nothing(test: &str, seed: u64) -> Measured {
    let rng = &mut Prng::split(seed, "plan", 0);
    let nodes = [(); 2].map(|()| {
        let mut plan = NodePlan { devices: 4, ..NodePlan::without_groups(rng, 8) };
        // Checkpoints and compaction create and delete chunks, which is the pool's work.
        (plan.lanes.checkpoint_bytes, plan.lanes.free_share_min) = (plan.lanes.checkpoint_bytes_max, 1);
        plan
    });
    let report =
        simulate(test, seed, &Profile::fault_free(), nodes.into(), Planted::default(), async move |bed| {
            bed.form().await;
            let mut hosts = Vec::new();
            for number in 0..16 {
                let plan = GroupPlan { is_thin: true, ..group_plan(2, 2, 1) };
                // The write of a smaller block is preceded by a read.
                let mut tenant =
                    bed.tenant(&format!("g{number}"), plan, Tolerance::default()).with_block_bytes(4096);
                let volume = bed.in_time("creating the group", tenant.set_up()).await;
                let host = tenant.new_host_on(bed.env.clone(), Protocol::Nvme, &volume).await;
                hosts.push((
                    host,
                    volume.extents()[0].start,
                    bed.owner_of(tenant.name()).expect("the group exists").id,
                ));
            }
            let mut links = Vec::new();
            for (host, lba, node) in &hosts {
                let link = connect(&bed, host, Path { node: *node, network: 0 }).await;
                // The first write creates the lane.
                link.write(*lba).await.expect("there are no faults");
                links.push((link, *lba));
            }
            for is_write in [true, false] {
                let before: Vec<_> =
                    bed.machines.iter().map(|machine| Counts::since(machine, None)).collect();
                join_all(links.iter().map(async |(link, lba)| {
                    for _ in 0..COMMANDS_PER_GROUP {
                        let result = if is_write { link.write(*lba).await } else { link.read(*lba).await };
                        result.expect("there are no faults");
                    }
                }))
                .await;
                for (machine, before) in bed.machines.iter().zip(&before) {
                    let counts = Counts::since(machine, Some(before));
                    machine.log(format_args!("write: {is_write}, {counts:?}"));
                    let from_peer =
                        hosts.iter().filter(|(.., owner)| is_write && *owner != machine.id).count() as u64;
                    let is_served =
                        counts.replica_requests.iter().sum::<u64>() >= from_peer * COMMANDS_PER_GROUP;
                    let broken = counts.broken_rule(16 * COMMANDS_PER_GROUP, is_write);
                    if let Some(rule) = broken.or((!is_served).then_some("the peer's appends arrive")) {
                        bed.env.fail(
                            "reactors",
                            format!("{}, write: {is_write}: not true that {rule}: {counts:?}", machine.name),
                        );
                    }
                }
            }
        })?;
    Ok((report, Duration::ZERO))
}
