//! The longest reactor steps of a node whose targets change, by the number of its volumes and connections.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_sim::conformance::join_all;
use ashlar_sim::{Failure, Report};
use ashlar_state::testing::{log_volume, name, new_target, volume_name};
use ashlar_state::{Action, NewTarget};

use super::directed::{Script, run_adjusted};
use crate::host::Protocol;
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

/// The most [visits](ashlar_env::spawn::count_visit) in one step of each kind of reactor.
#[derive(Clone, Copy, Debug, Default)]
pub struct Steps {
    /// Of the data reactor.
    pub data: u64,
    /// Of the control reactor.
    pub control: u64,
}

/// The steps of a gateway during three changes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Figures {
    /// One more volume is attached to a target that has many.
    pub attachment: Steps,
    /// The path state of all those volumes changes.
    pub path_change: Steps,
    /// Another target changes, while many hosts are connected.
    pub other_target: Steps,
}

/// Attaches `volumes` volumes to one target, and connects `hosts` hosts of both protocols to another.
///
/// # Errors
/// Returns the first checker failure.
pub fn target_changes(
    test: &str,
    seed: u64,
    volumes: u32,
    hosts: usize,
) -> Result<(Report, Figures), Failure> {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        (group.replicas, group.min_replicas, group.lanes, group.is_thin) = (1, 1, 1, true);
        nodes.iter_mut().for_each(|node| (node.reactors, node.placement.rebalance) = (1, false));
    };
    let figures = Rc::new(Cell::new(Figures::default()));
    let result = Rc::clone(&figures);
    let (report, _) = run_adjusted(test, seed, 2, Planted::default(), adjust, async move |script| {
        let (script, gateway) = (&*script, script.all_but(&[script.owner()]).remove(0));
        for target in ["large", "small"] {
            script.submit(Action::CreateTarget(NewTarget { any_host: true, ..new_target(target) })).await;
        }
        let volume = |number| format!("g/many{number}");
        let attach = |number| Action::AttachVolume {
            target: name("large"),
            volume: volume_name(&volume(number)),
            nsid: None,
        };
        for number in 0..=volumes {
            script.submit(Action::CreateVolume(log_volume(&volume(number)))).await;
        }
        // Concurrent commands share their updates of the targets.
        for batch in Vec::from_iter(0..volumes).chunks(32) {
            join_all(batch.iter().map(|number| script.submit(attach(*number)))).await;
        }
        let attachment = measure(script, &gateway, attach(volumes)).await;
        let state = ashlar_state::AnaState::Inaccessible;
        let path_change =
            measure(script, &gateway, Action::SetAnaState { target: name("large"), group: name("g"), state })
                .await;

        let (mut connected, mut links) = (Vec::new(), Vec::new());
        for protocol in [Protocol::Nvme, Protocol::Iscsi].into_iter().cycle().take(hosts) {
            connected.push(script.host_of(protocol).await);
        }
        for host in &connected {
            links.push(script.link(host, &gateway).await);
        }
        let other_target =
            measure(script, &gateway, Action::SetAnyHost { target: name("small"), any_host: false }).await;
        for link in &links {
            script.ensure("status", link.read(0).await.is_ok(), "a host has lost its connection").await;
        }
        result.set(Figures { attachment, path_change, other_target });
        Duration::ZERO
    })?;
    Ok((report, figures.get()))
}

/// Submits `action`, and returns the longest steps of `machine` until all nodes have applied it.
async fn measure(script: &Script, machine: &Machine, action: Action) -> Steps {
    let longest = |reactor| script.bed.control.take_longest_step(machine.id, reactor);
    let steps = || Steps { data: longest(0), control: longest(machine.plan.reactors) };
    script.bed.sleep(Duration::from_millis(100)).await;
    steps();
    script.submit(action).await;
    steps()
}
