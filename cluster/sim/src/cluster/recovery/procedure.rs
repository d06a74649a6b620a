//! The procedures of the manual's chapter on recovery, as an operator follows them.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_control::service::Startup;
use ashlar_env::Rng;
use ashlar_member::testing::MemoryDisk;
use ashlar_sim::Crash;
use ashlar_sim::conformance::join_all;
use ashlar_state::{Action, RecoveryAction, SnapshotName};
use futures_lite::future::zip;

use crate::cluster::testbed::Testbed;
use crate::nodes::disks::DiskAdmin;
use crate::nodes::machine::Machine;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Cuts the power of `machine`, unless it is off. Its next process may fail to start.
pub fn power_off(bed: &Testbed, machine: &Machine) {
    machine.set_member(false);
    if bed.control.is_up(machine.id) {
        machine.crash(Crash::Power);
    }
}

/// Destroys the data directory of a machine that is off.
pub fn wipe(machine: &Machine) {
    machine.log("the data directory is lost");
    machine.replace_control_store(MemoryDisk::default());
    // A node without a control state trusts only the disks that the operator lists.
    machine.lists_disks.set(true);
}

/// Returns true if the node has got as far as it can by itself.
fn has_started(machine: &Machine) -> bool {
    matches!(machine.phase(), Some(Phase::Recovering | Phase::Ready))
}

/// Starts `machine` until it has started, with an option from `startup` that is renewed after each refusal. Up to
/// `crashes` of its processes are interrupted.
async fn start(bed: &Testbed, machine: &Rc<Machine>, crashes: u64, startup: impl AsyncFn() -> Startup) {
    power_off(bed, machine);
    machine.start_as(startup().await);
    for _ in 0..crashes {
        bed.sleep_below(Duration::from_millis(2 << bed.env.random_below(10))).await;
        bed.env.marks().hit("recovery: a step was interrupted");
        power_off(bed, machine);
        machine.start();
    }
    loop {
        bed.wait_until(|| has_started(machine) || !machine.is_running()).await;
        if machine.is_running() {
            return;
        }
        power_off(bed, machine);
        bed.sleep(POLL_INTERVAL).await;
        machine.start_as(startup().await);
    }
}

/// Begins a recovery on `first`. An interrupted attempt is repeated.
pub async fn begin(bed: &Testbed, first: &Rc<Machine>, startup: Startup, crashes: u64) {
    // Only a node that has completed its recovery refuses the option.
    let unused = std::cell::Cell::new(Some(startup));
    start(bed, first, crashes, async || unused.take().unwrap_or(Startup::Normal)).await;
    first.set_startup(Startup::Normal);
}

/// Tries to let `survivor` join the recovery on `first`, which has found no state, and follows the advice of the refusal.
pub async fn begin_elsewhere(bed: &Testbed, first: &Machine, survivor: &Rc<Machine>, crashes: u64) {
    bed.env.marks().hit("recovery: begun again elsewhere");
    survivor.start_as(join_option(bed, first).await);
    bed.wait_until(|| !survivor.is_running()).await;
    power_off(bed, first);
    begin(bed, survivor, Startup::Rebuild, crashes).await;
}

async fn join_option(bed: &Testbed, through: &Machine) -> Startup {
    loop {
        match through.create_join_token().await {
            Some(token) => return Startup::Join(token),
            None => bed.sleep(POLL_INTERVAL).await,
        }
    }
}

/// Lets `machines` join through `through` at the same time, with their names and disks.
pub async fn join(bed: &Testbed, through: &Machine, machines: &[Rc<Machine>], crashes: u64) {
    let token = async || join_option(bed, through).await;
    join_all(machines.iter().map(async |machine| {
        bed.sleep_below(Duration::from_millis(300)).await;
        start(bed, machine, bed.env.random_below(crashes + 1), &token).await;
    }))
    .await;
}

/// Ends the recovery without the devices that it waits for, unless it has ended.
pub async fn resume(bed: &Testbed, machine: &Machine) {
    while machine.phase() == Some(Phase::Recovering) {
        machine.log("resume the cluster");
        machine
            .call_early(async |control| control.submit(Action::Recovery(RecoveryAction::Resume)).await)
            .await;
        bed.sleep(POLL_INTERVAL).await;
    }
}

/// Adds the disk that `from` has given to `to`, whose node crashes meanwhile. Then gives `from` a new disk.
pub async fn finish_move(bed: &Testbed, from: &mut DiskAdmin, to: &mut DiskAdmin, crashes: u64) {
    bed.env.marks().hit("recovery: a disk was moved");
    let machine = Rc::clone(to.operator().machine());
    let interrupt = async {
        for _ in 0..crashes {
            bed.sleep_below(Duration::from_millis(1 << bed.env.random_below(11))).await;
            machine.crash(Crash::Power);
            machine.start();
            bed.wait_until(|| machine.is_ready()).await;
        }
    };
    zip(to.add_arrived_devices(), interrupt).await;
    from.add_device().await;
    from.machine().set_faulty_disks(0);
}

/// Waits until `machines` are ready, and expects them to run from then on.
pub async fn await_ready(bed: &Testbed, machines: &[Rc<Machine>]) {
    bed.wait_until(|| machines.iter().all(|machine| machine.is_ready())).await;
    for machine in machines {
        machine.set_member(true);
        machine.lists_disks.set(false);
    }
}

/// Waits until the devices were compared with the state, and deletes what commands that the disaster has interrupted
/// have left there.
pub async fn clean_up(bed: &Testbed) {
    loop {
        bed.sleep(POLL_INTERVAL).await;
        let Some(state) = bed.state() else { continue };
        let is_found = |name: &str| name.contains("lost-found");
        let snapshots = state.catalog().groups().iter().flat_map(|(group, it)| {
            let found = it.snapshots.values().filter(|it| is_found(it.name.as_str()));
            found.map(|it| SnapshotName { group: group.clone(), snapshot: it.name.clone() })
        });
        let volumes = state.catalog().volumes().values().filter(|it| is_found(it.name.as_str()));
        let deletions = snapshots.map(|snapshot| Action::DeleteSnapshot { snapshot });
        let deletions: Vec<_> =
            deletions.chain(volumes.map(|it| Action::DeleteVolume { volume: it.name.clone() })).collect();
        let is_confirmed = state.catalog().groups().values().all(|group| !group.is_unconfirmed)
            && state.membership().nodes().keys().all(|node| !state.history().is_pool_unconfirmed(*node));
        let with_lanes = state.history().unlisted_lanes().keys().find_map(|node| bed.machine_of(*node));
        if !deletions.is_empty() {
            bed.env.marks().hit("recovery: lost-found");
            for deletion in deletions {
                bed.submit(deletion).await;
            }
        } else if let Some(machine) = with_lanes {
            let _disruption = bed.disrupt();
            machine.crash(Crash::Process);
            machine.drop_newer_once();
            machine.start();
            bed.wait_until(|| machine.is_ready()).await;
        } else if is_confirmed {
            return;
        }
    }
}
