//! The cluster and healing scenarios with encrypted groups.
//!
//! In addition to all other faults, nodes restart with a missing or wrong master key, and the master key rotates. The
//! previous key is destroyed after each rotation, so the final cold start proves that no group still needs it. No disk
//! that a node has ever had may contain plaintext of a host.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_sim::check::stamp::{SECTOR_BYTES, Stamp};
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, Failure, Prng, Report};
use ashlar_state::NodeRole::{Gateway, Storage};
use ashlar_state::{Compression, KeyId};
use futures_lite::future::zip;

use super::directed::{Measured, run_adjusted};
use super::healing::admin::Event;
use super::healing::plan::HealingPlan;
use super::healing::simulate_plan;
use super::nemesis::Nemesis;
use super::plan::{Agenda, Plan};
use super::run_plan;
use super::testbed::Testbed;
use crate::agenda::row_of;
use crate::nodes::Planted;
use crate::nodes::keys::{KeyFault, master_key};
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// Coverage marks of [`run`].
pub const MARKS: &[&str] = &[
    "clones: in a new group",
    "damage: read and repaired",
    "dedup: blocks shared",
    "keys: devices searched",
    "keys: fault on all nodes",
    "keys: owner restarted",
    "keys: restarted with Missing",
    "keys: restarted with Wrong",
    "keys: rotated",
    "nemesis: failover",
];
/// Coverage marks of [`run_healing`] and of [`run_with_keyless_storage`].
pub const HEALING_MARKS: &[&str] = &[
    "damage: read and repaired",
    "dedup: blocks shared",
    "erasure: parity checked",
    "keys: devices searched",
    "keys: rotated",
    "move: Heal",
];

const HEALING_AGENDAS: [Agenda; 1] =
    [Agenda { healing: &[Event::Outage { is_long: false }], ..Agenda::NONE }];

/// The number of a cluster's first master key.
pub(super) const FIRST_KEY: u8 = 1;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const PAGE_BYTES: usize = 4096;

/// Adds clones and a dedup domain by the two low bits of `seed`, and a random compression.
fn with_data_reduction(mut plan: Plan, seed: u64) -> Plan {
    let rng = &mut Prng::split(seed, "compression", 0);
    for group in &mut plan.groups {
        group.compression = Compression::ALL[rng.index(Compression::ALL.len())];
    }
    let plan = if seed & 1 == 0 { plan } else { plan.with_dedup(seed) };
    if seed & 2 == 0 { plan } else { plan.with_clones() }
}

fn cluster_plan(seed: u64) -> Plan {
    // Seed 0 has both clones and a dedup domain.
    with_data_reduction(Plan::with_tour(seed), !seed).with_encryption(&[Gateway, Storage])
}

/// Runs one seed of the cluster scenario.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64) -> Result<Report, Failure> {
    run_plan("encrypted_groups_under_faults", seed, cluster_plan(seed), Planted::default())
}

/// Runs one seed without faults, in which hosts accept no error while the master key rotates.
///
/// # Errors
/// Returns the first checker failure.
pub fn run_without_faults(seed: u64) -> Result<Report, Failure> {
    run_plan(
        "encrypted_groups_without_faults",
        seed,
        cluster_plan(!seed).without_faults(),
        Planted::default(),
    )
}

/// Runs one seed of the healing scenario. In 2 of 3 seeds, the groups are erasure-coded.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run_healing(seed: u64) -> Result<Report, Failure> {
    let mut plan = if seed % 3 == 2 { HealingPlan::random(seed) } else { HealingPlan::erasure_coded(seed) };
    plan.cluster.agenda = row_of(&HEALING_AGENDAS, seed);
    // The lowest bit already selects disk faults. Seed 0 has a dedup domain.
    plan.cluster = with_data_reduction(plan.cluster, seed / 2 + 1).with_encryption(&[Gateway, Storage]);
    simulate_plan("encrypted_healing", seed, plan)
}

/// Runs one seed of the healing scenario, with storage nodes that never have a master key.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run_with_keyless_storage(seed: u64) -> Result<Report, Failure> {
    let mut plan = HealingPlan::keyless_storage(seed, seed.is_multiple_of(3));
    plan.cluster.agenda = row_of(&HEALING_AGENDAS, seed);
    plan.cluster = with_data_reduction(plan.cluster, seed / 2 + 1);
    simulate_plan("encrypted_keyless_storage", seed, plan)
}

/// Runs the cluster scenario with master keys, but with unencrypted groups that use `compression`.
///
/// # Errors
/// Always, because the search must find the stamped sectors.
pub fn run_unencrypted(compression: Compression) -> Result<Report, Failure> {
    let mut plan = Plan { encrypts: false, reserved_group: None, ..cluster_plan(3).without_faults() };
    plan.groups.iter_mut().for_each(|group| (group.compression, group.steps) = (compression, 1));
    run_plan("plaintext_is_found", 0, plan, Planted::default())
}

/// Runs the healing scenario with master keys, but with unencrypted groups.
///
/// # Errors
/// Always, because the search must find the filler.
pub fn run_with_unencrypted_filler() -> Result<Report, Failure> {
    let mut plan = HealingPlan::keyless_storage(0, false);
    plan.cluster.encrypts = false;
    plan.filler.iter_mut().for_each(|(_, bytes)| *bytes = 64 << 10);
    simulate_plan("plaintext_is_found", 0, plan)
}

/// Restarts all 3 replica nodes of a group without the master key, out of 5. Another node must take the group over,
/// with all its data, before any key source is repaired.
///
/// # Errors
/// Returns the first checker failure.
pub fn replicas_without_key(test: &str, seed: u64) -> Measured {
    let adjust = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        for node in nodes {
            (node.master_key, node.placement.rebalance) = (Some(FIRST_KEY), false);
        }
    };
    run_adjusted(test, seed, 5, Planted::default(), adjust, async |script| {
        let bed = &script.bed;
        script.fill(&script.owner(), 50).await;
        let victims: Vec<_> = script.replicas().into_iter().chain([script.owner()]).collect();
        for machine in &victims {
            machine.keys.set_fault(Some(KeyFault::Missing));
            machine.crash(Crash::Power);
        }
        bed.sleep_below(RETRY_INTERVAL).await;
        victims.iter().for_each(|machine| machine.start());
        let has_moved = || {
            let owner = bed.owner_of(script.tenant.name());
            owner.is_some_and(|owner| victims.iter().all(|victim| victim.id != owner.id))
        };
        bed.in_time("the move to a node with the key", bed.wait_until(has_moved)).await;
        script.audit().await;
        script.fill(&script.owner(), 10).await;
        victims.iter().for_each(|machine| machine.keys.set_fault(None));
        bed.await_health().await;
        script.audit().await;
        Duration::ZERO
    })
}

/// Rotates the master key and injects key faults at the same time, if the plan has encrypted groups.
pub(super) async fn disturb_keys(bed: &Testbed, plan: &Plan, nemesis: &Nemesis<'_>) {
    if !plan.encrypts {
        return;
    }
    let rotations = async {
        for old in FIRST_KEY..=FIRST_KEY + bed.env.random_below(3) as u8 {
            nemesis.wait_for_activity().await;
            rotate(bed, old, !plan.faults.is_empty()).await;
        }
    };
    let faults = async {
        let is_tour = plan.agenda.is_tour;
        let count = if is_tour { 1 } else { bed.env.random_below(4) };
        for _ in 0..if plan.faults.is_empty() { 0 } else { count } {
            bed.wait_until(|| {
                !is_tour || bed.state().is_some_and(|state| !state.catalog().groups().is_empty())
            })
            .await;
            bed.sleep_below(Duration::from_secs(4)).await;
            let mut victims = bed.members();
            victims.retain(|machine| machine.plan.master_key.is_some());
            match bed.env.random_below(if is_tour { 1 } else { 4 }) {
                0 => bed.env.marks().hit("keys: fault on all nodes"),
                1 => victims = Vec::from_iter(bed.choose(victims)),
                _ => {
                    victims =
                        Vec::from_iter(bed.choose(victims.into_iter().filter(|it| nemesis.groups_of(it) > 0)))
                }
            }
            let faults = [KeyFault::Missing, KeyFault::Wrong].into_iter().cycle();
            let faults = victims.iter().zip(faults.skip(bed.env.random_below(2) as usize));
            join_all(faults.map(|(machine, fault)| restart_without_key(bed, nemesis, machine, fault))).await;
        }
    };
    zip(rotations, faults).await;
}

/// Replaces the master key `old` by its successor, and then removes it from all sources.
pub(super) async fn rotate(bed: &Testbed, old: u8, may_force: bool) {
    let holders = || bed.machines.iter().filter(|machine| machine.plan.master_key.is_some());
    holders().for_each(|machine| machine.keys.list(&[old, old + 1]));
    let new = KeyId::of(&master_key(old + 1));
    while bed.state().is_none_or(|state| state.master_keys().current() != Some(new)) {
        bed.sleep_below(RETRY_INTERVAL).await;
        let Some(machine) = bed.any_ready() else { continue };
        // A lost node never reports the new key.
        let force = may_force && bed.env.random_below(4) == 0;
        let result =
            machine.call(async move |control| control.rotate_master_key(Some(new), force).await.map(drop));
        let result = result.await;
        machine.log(format_args!("rotate to {new}; force: {force}: {result:?}"));
    }
    bed.wait_until(|| bed.state().is_some_and(|state| state.master_keys().used() == [new])).await;
    holders().for_each(|machine| machine.keys.list(&[old + 1]));
    bed.env.marks().hit("keys: rotated");
}

/// Restarts a node with a faulty key source, and later repairs the source without a restart.
async fn restart_without_key(bed: &Testbed, nemesis: &Nemesis<'_>, machine: &Rc<Machine>, fault: KeyFault) {
    nemesis.reserve(machine).await;
    if !machine.is_member() {
        return nemesis.release(machine);
    }
    let _disruption = bed.disrupt();
    machine.log(format_args!("key source: {fault:?}"));
    machine.keys.set_fault(Some(fault));
    bed.sleep_below(Duration::from_secs(1)).await;
    bed.env.marks().hit(&format!("keys: restarted with {fault:?}"));
    ashlar_sim::sometimes!(bed.env.marks(), nemesis.groups_of(machine) > 0, "keys: owner restarted");
    machine.crash(Crash::Power);
    bed.sleep_below(RETRY_INTERVAL).await;
    machine.start();
    nemesis.release(machine);
    bed.sleep_below(Duration::from_secs(10)).await;
    machine.log("key source: repaired");
    machine.keys.set_fault(None);
}

/// Fails the run if the cluster has master keys, and any of its present or former disks has plaintext of a host.
pub(super) fn check_devices(bed: &Testbed) {
    if !bed.has_master_keys() {
        return;
    }
    let mut stamped = [0; SECTOR_BYTES];
    Stamp { volume: 0, writer: 0, sequence: 1, attempt: 0, epoch: 0 }.fill(0, &mut stamped);
    for machine in &bed.machines {
        for disk in machine.bays.all_disks() {
            let image = bed.control.image(disk);
            for offset in (0..image.size_bytes).step_by(PAGE_BYTES) {
                if let Some(kind) = plaintext_in(&image.read(offset, PAGE_BYTES), &stamped[..8]) {
                    return bed
                        .env
                        .fail("plaintext", format!("{disk:?} of {} has {kind} at {offset}", machine.name));
                }
            }
        }
    }
    bed.env.marks().hit("keys: devices searched");
}

/// Recognizes both kinds of data that hosts write, at any alignment: sectors that begin with `magic`, and
/// repetitions of a 64-bit word.
fn plaintext_in(page: &[u8], magic: &[u8]) -> Option<&'static str> {
    static ZEROS: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
    let repeats = |part: &[u8]| part[8..] == part[..part.len() - 8] && !ZEROS.starts_with(part);
    if page == ZEROS {
        None
    } else if page.windows(magic.len()).any(|window| window[0] == magic[0] && window == magic) {
        Some("a stamped sector")
    } else {
        page.chunks(SECTOR_BYTES / 2).any(repeats).then_some("a repeated word")
    }
}
