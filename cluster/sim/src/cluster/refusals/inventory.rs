//! Everything about an idle cluster that a refused request must leave as it was.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_control::service::Scope;
use ashlar_state::State;
use serde_json::Value;

use crate::cluster::testbed::Testbed;
use crate::nodes::machine::Machine;

/// The parts of the control state that are not compared. `*` stands for any key.
const BOOKKEEPING: &[&[&str]] = &[
    // The counters and the logs of changes, which include failed intents.
    &["applied"],
    &["assignment_version"],
    &["event_log"],
    &["history"],
    &["last_intent"],
    // What the engines report on their own.
    &["capacities"],
    &["groups", "*", "usage"],
    &["lane_cuts"],
    &["lane_reservations"],
    &["lane_writers"],
    &["lanes"],
];

/// Facts about the control state and the nodes, by name.
#[derive(Default)]
pub(super) struct Inventory(BTreeMap<String, String>);

impl Inventory {
    /// Waits until the nodes have no work left from earlier requests, and takes the inventory.
    pub async fn take(bed: &Testbed) -> Self {
        let is_idle = |state: &State| {
            state.intents().all().is_empty() && state.tombstones().of(state.local_node()).next().is_none()
        };
        let are_all_idle = || {
            let applied = bed.state().map(|state| state.applied());
            bed.machines
                .iter()
                .all(|it| it.state().is_some_and(|state| Some(state.applied()) == applied && is_idle(&state)))
        };
        bed.in_time("undoing the work of requests", bed.wait_until(are_all_idle)).await;
        let state = bed.state().expect("the nodes are up");
        let mut inventory = Self::default();
        inventory.add_state(&[], &serde_json::from_slice(&state.encode()).expect("the state is JSON"));
        for machine in &bed.machines {
            inventory.add_node(bed, &state, machine).await;
        }
        inventory
    }

    /// Returns the facts that have changed since this inventory, and stay so. An engine releases space in the background.
    pub async fn lasting_changes(&self, bed: &Testbed) -> Vec<String> {
        const POLLS_MAX: usize = 10;
        let mut changes = Vec::new();
        for _ in 0..POLLS_MAX {
            let now = Self::take(bed).await;
            let names: BTreeSet<_> = self.0.keys().chain(now.0.keys()).collect();
            let changed = names.into_iter().filter(|name| self.0.get(*name) != now.0.get(*name));
            changes = changed
                .map(|name| format!("{name}: {:?} became {:?}", self.0.get(name), now.0.get(name)))
                .collect();
            if changes.is_empty() {
                break;
            }
            bed.sleep(Duration::from_millis(200)).await;
        }
        changes
    }

    /// Adds the leaves of the encoded state, so that a new field is compared without a change here.
    fn add_state(&mut self, path: &[&str], value: &Value) {
        let is_at = |pattern: &&[&str]| {
            pattern.len() == path.len()
                && pattern.iter().zip(path).all(|(wanted, key)| *wanted == "*" || wanted == key)
        };
        match value {
            _ if BOOKKEEPING.iter().any(is_at) => {}
            Value::Object(fields) => {
                for (key, field) in fields {
                    self.add_state(&[path, &[key.as_str()]].concat(), field);
                }
            }
            leaf => drop(self.0.insert(path.join("."), leaf.to_string())),
        }
    }

    async fn add_node(&mut self, bed: &Testbed, state: &State, machine: &Machine) {
        let objects = machine.objects().await.expect("the node is up");
        let live =
            machine.call(async |control| control.live_without_timeout(&control.state(), Scope::All).await);
        let live = live.await.flatten().expect("the node is up");
        let mut add = |name: &str, fact: String| self.0.insert(format!("{} {name}", machine.name), fact);
        for (key, lane) in &objects.open_lanes {
            for volume in &lane.volumes {
                // Not the usage, which counts some earlier writes only at a checkpoint. Hosts verify the contents.
                let fact = (volume.size_bytes, volume.thick);
                add(&format!("{key:?} {:?}", volume.id), format!("{fact:?}"));
            }
            let snapshots: Vec<_> =
                lane.snapshots.iter().filter(|it| !it.deleted).map(|it| it.number).collect();
            add(&format!("{key:?}"), format!("{:?} {snapshots:?}", lane.compression));
        }
        add("stored lanes", format!("{:?}", objects.stored_lanes));
        add("devices", format!("{:?}", objects.devices));
        add("open disks", format!("{:?}", live.storage.backends.keys()));
        add("served volumes", format!("{:?}", objects.served_volumes));
        add("listeners", format!("{:?} {:?}", live.nvme_listen, live.iscsi_listen));
        add("exports", objects.exports);
        // Pool devices change with every checkpoint. Hosts verify the data on those.
        let state = state.seen_from(machine.state().expect("the node is up").local_node());
        for disk in machine.bays.disks() {
            let path = machine.bays.path_of(disk);
            if state.device_at(&path).is_none() {
                add(&path, format!("{:x}", bed.control.image(disk).hash()));
            }
        }
    }
}
