//! The entry points of the planner: one pass; a forecast, which runs passes on a copy of the state until no
//! move is left; and the checks of operators' requests that use a forecast.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::balance::WINDOW_NODES;

use super::pass::Pass;
use super::{Move, Observations, PlannerSettings};
use crate::{
    Action, ApiErrorKind, DEVICE_BYTES_MIN, DeviceClass, DeviceFilter, FULL_PERCENT, FailureDomain, Group,
    Name, NewDevice, Node, NodeId, NodeLoad, Reason, State, Store, StoreKind, StoreRole,
};

/// The rules that decide which nodes can take a replica: the failure domain, the size of a copyset, the
/// number of its stores that one domain may have, and the class and selector.
type CopysetRules<'a> = (&'a FailureDomain, usize, usize, DeviceFilter<'a>);

/// Maximum number of passes of a forecast. The planner terminates, so this only bounds the time.
const PASSES_MAX: usize = 100_000;

/// A hypothetical change of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scenario {
    /// No change.
    Current,
    /// A storage node joins.
    Add {
        /// The size of its devices, in bytes.
        capacity_bytes: u64,
        /// Its labels.
        labels: BTreeMap<Name, String>,
        /// The class of its devices; by default the most common one.
        class: Option<DeviceClass>,
    },
    /// A node is drained.
    Drain(NodeId),
    /// A node is lost for good.
    Lose(NodeId),
}

/// The moves that the planner would make in a [`Scenario`], if no data were written and the nodes that are down stayed down.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The new moves, in order.
    pub moves: Vec<Move>,
    /// The data that they copy, in bytes.
    pub bytes: u64,
    /// The effect on each node that has capacity or data.
    pub nodes: BTreeMap<NodeId, NodeForecast>,
    /// The id that stands for the node of [`Scenario::Add`].
    pub added: Option<NodeId>,
    /// The groups that would be without redundancy for a time, or could not be repaired or moved.
    pub at_risk: Vec<Risk>,
}

/// The effect of a [`Scenario`] on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeForecast {
    /// Its load now.
    pub before: NodeLoad,
    /// Its load at the end.
    pub after: NodeLoad,
    /// The data that it would receive, in bytes.
    pub received_bytes: u64,
    /// The data that it would send, in bytes.
    pub sent_bytes: u64,
}

/// A group that a [`Scenario`] endangers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Risk {
    /// The group.
    pub group: Name,
    /// Its complete replicas right after the change.
    pub replicas_left: u8,
    /// Human-readable description of the risk.
    pub reason: String,
}

fn risk(name: &Name, replicas_left: u8, reason: &str) -> (Name, Risk) {
    (name.clone(), Risk { group: name.clone(), replicas_left, reason: reason.to_owned() })
}

impl State {
    /// Returns the next moves, most urgent first. Those of one group are adjacent and must be submitted in order. Those of
    /// different groups are independent. None repeats a move that is in flight. Without work to do,
    /// takes time in proportion to the number of nodes.
    pub fn plan(&self, seen: &Observations, settings: &PlannerSettings) -> Vec<Move> {
        Pass::run(self, seen, settings).moves
    }

    /// Returns what the planner would do in `scenario` with the default settings.
    ///
    /// # Errors
    /// If the scenario names an unknown node or describes an invalid one.
    pub fn forecast(&self, scenario: &Scenario) -> Result<Forecast, Reason> {
        self.forecast_with(scenario, &PlannerSettings::default())
    }

    /// Returns what the planner would do in `scenario` with `settings`, once all grace periods have passed.
    ///
    /// # Errors
    /// If the scenario names an unknown node or describes an invalid one.
    pub fn forecast_with(&self, scenario: &Scenario, settings: &PlannerSettings) -> Result<Forecast, Reason> {
        let mut state = self.clone();
        let mut forecast = Forecast::default();
        // No node acts on this copy, so unfinished work would keep its groups from ever becoming idle.
        state.finish_reassignments();
        state.complete_pending_work();
        let mut risks = BTreeMap::new();
        match *scenario {
            Scenario::Current => {}
            Scenario::Add { capacity_bytes, ref labels, class } => {
                forecast.added = Some(state.add_hypothetical_node(capacity_bytes, labels, class)?);
            }
            Scenario::Drain(node) => drop(state.membership.change_service(node, |it| it.draining = true)?),
            Scenario::Lose(node) => {
                state.membership.change_service(node, |it| it.maintenance_until_ms = None)?;
                state.end_incarnation(node);
                state.finish_reassignments();
                risks.extend(
                    state
                        .catalog
                        .stored_groups_of(node)
                        .filter_map(|(name, it)| state.risk_of_loss(name, it)),
                );
            }
        }
        if let Scenario::Drain(node) | Scenario::Lose(node) = *scenario {
            risks.extend(
                state.immovable_groups(node).map(|(name, _)| risk(name, 0, "all its data is on this node")),
            );
        }
        // A risk states the replicas that are left right after the change, before the planner has repaired
        // any.
        let start = state.clone();
        // No time passes in a forecast, so a grace period would never end.
        let settings = PlannerSettings { grace_ms: 0, settle_ms: 0, ..*settings };
        for (name, reason) in state.run_planner(&settings, &mut forecast) {
            risks.extend([risk(
                &name,
                start.placer().complete_replicas(&start.catalog.groups()[&name]),
                reason,
            )]);
        }
        // The planner skips a group that cannot change, without marking it as stuck. Such a group would still
        // keep the drain from ending.
        if let Scenario::Drain(node) = *scenario {
            for (name, group) in state
                .catalog
                .stored_groups_of(node)
                .filter(|(name, it)| it.is_placed_on(node) && state.catalog.has_log_volume(name))
            {
                let (name, stranded) =
                    risk(name, state.placer().complete_replicas(group), "the group is unavailable");
                risks.entry(name).or_insert(stranded);
            }
        }
        forecast.at_risk = risks.into_values().collect();
        for &node in state.membership.nodes().keys() {
            let before = self.placer().node_load(node);
            let after = state.placer().node_load(node);
            if (before, after) != Default::default() {
                let effect = forecast.nodes.entry(node).or_default();
                (effect.before, effect.after) = (before, after);
            }
        }
        Ok(forecast)
    }

    fn risk_of_loss(&self, name: &Name, group: &Group) -> Option<(Name, Risk)> {
        let spare = self.placer().redundancy_left(group, StoreKind::Shards);
        let reason = match self.placer().complete_replicas(group) {
            0 => "no complete replica is left",
            _ if spare.is_none() => "too few complete shards are left",
            left if left < group.policy.min_replicas => "writes wait until a replica has been replaced",
            1 => "it has no redundancy until it has been rebuilt",
            _ if spare == Some(0) => "its stripes have no redundancy until they have been rebuilt",
            _ => return None,
        };
        Some(risk(name, self.placer().complete_replicas(group), reason))
    }

    fn add_hypothetical_node(
        &mut self,
        capacity_bytes: u64,
        labels: &BTreeMap<Name, String>,
        class: Option<DeviceClass>,
    ) -> Result<NodeId, Reason> {
        let count = |class: &DeviceClass| self.devices.all().values().filter(|it| it.class == *class).count();
        let class = class.or(self.devices.classes().max_by_key(count)).unwrap_or(DeviceClass::SSD);
        let node_id = self.membership.add_hypothetical_member(labels)?;
        // The new node is assumed to set aside the same share of its devices as the others.
        let reported =
            self.membership.capacities().iter().filter(|(_, bytes)| bytes.values().any(|it| *it > 0));
        let (usable, raw) = reported.fold((1, 1), |(usable, raw), (node, _)| {
            (
                usable + u128::from(self.placer().node_load(*node).capacity_bytes),
                raw + self.devices.capacity_bytes(*node),
            )
        });
        let share = (usable << 16) / raw;
        self.membership
            .set_capacity(node_id, [(class, ((u128::from(capacity_bytes) * share) >> 16) as u64)].into());
        let device = NewDevice {
            id: Uuid::max(),
            path: "/new".into(),
            size_bytes: Some(capacity_bytes.max(DEVICE_BYTES_MIN)),
            class: Some(class),
            force: false,
            identity: Default::default(),
            secret_hash: None,
            replaces: None,
        };
        self.set_local_node(node_id);
        self.add_device(&device, 0)?;
        Ok(node_id)
    }

    /// Applies the planner's moves until it has none, and returns the groups that are stuck.
    fn run_planner(
        &mut self,
        settings: &PlannerSettings,
        forecast: &mut Forecast,
    ) -> BTreeMap<Name, &'static str> {
        let mut seen = Observations::default();
        let mut idle_passes = 0;
        for _ in 0..PASSES_MAX {
            let proposed = Pass::run(self, &seen, settings);
            let mut has_changed = false;
            for step in proposed.moves {
                let senders = self.senders_of(&step);
                if self.dispatch(&step.action, 0).is_err() {
                    continue;
                }
                has_changed = true;
                if let (Some(_), Some(to)) = (&step.group, step.to) {
                    for sender in &senders {
                        let sent_bytes = &mut forecast.nodes.entry(*sender).or_default().sent_bytes;
                        *sent_bytes = sent_bytes.saturating_add(step.bytes / senders.len() as u64);
                    }
                    let add = |total: &mut u64| *total = total.saturating_add(step.bytes);
                    add(&mut forecast.nodes.entry(to).or_default().received_bytes);
                    add(&mut forecast.bytes);
                }
                forecast.moves.push(step);
            }
            // The rebuilds complete only when the planner has no further move, as if copying were slow. A
            // pass examines only one window of the nodes, so the end needs an idle pass for every window.
            if has_changed || self.complete_rebuilds() {
                idle_passes = 0;
            } else if idle_passes >= self.membership.nodes().len() / WINDOW_NODES {
                return proposed.stuck;
            } else {
                (idle_passes, seen.pass) = (idle_passes + 1, seen.pass + 1);
            }
        }
        BTreeMap::new()
    }

    /// Returns the nodes that share the sending of the data of `step`: those of the copyset for replicas, and the owner for shards.
    fn senders_of(&self, step: &Move) -> Vec<NodeId> {
        let Some(group) = step.group.as_ref().and_then(|name| self.catalog.groups().get(name)) else {
            return Vec::new();
        };
        let Action::ReplaceStore { kind: StoreKind::Replicas, from, skip, .. } = step.action else {
            return vec![group.owner];
        };
        let position = group.layout.copysets_with(from).nth(skip.into()).unwrap_or(0);
        group.layout.copyset_nodes(position).filter(|node| self.placer().is_working(*node)).collect()
    }

    /// Does what the owners would: fills the new stores, and reports the leaving ones as vacated. Returns false if no
    /// move can be completed.
    pub(crate) fn complete_rebuilds(&mut self) -> bool {
        let mut has_changed = false;
        let names: Vec<_> = self.catalog.moving_groups().map(|(name, _)| name.clone()).collect();
        for name in &names {
            for kind in StoreKind::ALL {
                has_changed |= self.complete_store_moves(name, kind);
            }
        }
        self.complete_pending_work();
        has_changed
    }

    /// Ends the moves of one `kind` of a group, if the stores that receive them work. Returns true if there were any.
    fn complete_store_moves(&mut self, name: &Name, kind: StoreKind) -> bool {
        let group = &self.catalog.groups()[name];
        let layout = group.layout_of(kind);
        let regular = layout.mask_of(|store| store.role == StoreRole::Regular);
        let sources =
            crate::store_mask(layout.moves.iter().map(|it| it.from)) | layout.mask_of(Store::is_leaving);
        let working = self.placer().working_stores(group, kind);
        let receiving = layout.receiving_stores();
        let broken: Vec<_> = layout.copyset_masks().filter(|copyset| copyset & !working != 0).collect();
        let is_stalled = match kind {
            // A segment keeps its former replica until it is on a whole copyset. Each shard moves by itself.
            StoreKind::Replicas => {
                broken.len() == layout.copysets.len() || broken.iter().any(|it| it & receiving != 0)
            }
            StoreKind::Shards => receiving & !working != 0,
        };
        if sources == 0 || is_stalled || group.is_unconfirmed {
            return false;
        }
        self.spill(name, kind);
        self.catalog.reindex_group(name, |group| {
            group.layout_mut(kind).remove_stores(sources & !regular);
            group.layout_mut(kind).moves.clear();
            *group.usage.incomplete_mut(kind) &= !working;
            group.settle_usage();
        });
        true
    }

    /// Models how the lanes avoid a full node: assigns the data that does not fit on a node of one copyset to
    /// the group's other copysets.
    fn spill(&mut self, name: &Name, kind: StoreKind) {
        let count = self.catalog.groups()[name].layout_of(kind).copysets.len();
        for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
            let group = &self.catalog.groups()[name];
            let placer = self.placer();
            let layout = group.layout_of(kind);
            // A node that is in both copysets keeps its replica, so only the other nodes gain or lose data.
            let only_in = |one, other| {
                let nodes = layout.copyset_nodes(one);
                nodes
                    .filter(move |node| layout.copyset_nodes(other).all(|it| it != *node))
                    .map(|node| placer.class_load(node, group.class))
            };
            let excess =
                only_in(from, to).map(|load| load.bytes.saturating_sub(load.bytes_at(FULL_PERCENT))).max();
            let room =
                only_in(to, from).map(|load| load.bytes_at(FULL_PERCENT).saturating_sub(load.bytes)).min();
            let works = layout.copyset_nodes(to).all(|node| placer.works_for(node, group.class));
            let bytes = excess
                .min(room)
                .filter(|_| works)
                .unwrap_or(0)
                .min(self.catalog.copyset_bytes(group, kind, from));
            self.catalog.shift_usage(name, kind, from, to, bytes);
        }
    }

    /// Checks that all data of `node` could be moved to other nodes.
    ///
    /// # Errors
    /// If it could not. The error names a group and the reason.
    pub fn check_drain(&self, node: NodeId) -> Result<(), Reason> {
        self.check_no_immovable_group(node)?;
        let settings = PlannerSettings { heal: false, balance: false, ..PlannerSettings::default() };
        let mut forecast = self.forecast_with(&Scenario::Drain(node), &settings)?;
        // A group whose misplaced store has nowhere to go is no concern of other nodes.
        let is_unrelated = |it: &Group| it.misplaced_stores().next().is_some() && !it.is_stored_on(node);
        forecast.at_risk.retain(|risk| !self.catalog.groups().get(&risk.group).is_some_and(is_unrelated));
        let Some(Risk { group, reason, .. }) = forecast.at_risk.first() else { return Ok(()) };
        let others = match forecast.at_risk.len() - 1 {
            0 => String::new(),
            others => format!(" and of {others} more"),
        };
        let cause = format!("the replica of group {group}{others} cannot be moved: {reason}");
        Err(Reason::new(ApiErrorKind::Conflict, cause)
            .hint("first add a node or devices, or lower the replica count with `ashlar group set`"))
    }

    /// Checks that all groups stay writable while `node` is down.
    ///
    /// # Errors
    /// If one would not. The error names it.
    pub fn check_maintenance(&self, node: NodeId) -> Result<(), Reason> {
        self.check_no_immovable_group(node)?;
        let mut after = self.clone();
        for (name, group) in self.catalog.stored_groups_of(node) {
            // Nodes that are already in maintenance may stop at any time, even if they are up now.
            let is_absent = |other: &NodeId| {
                *other == node || self.membership.nodes()[other].maintenance_until_ms.is_some()
            };
            for other in group.nodes().filter(is_absent) {
                after.membership.set_incarnation(other, None);
            }
            let left = after.placer().complete_replicas(group);
            let needed = group.policy.min_replicas;
            let shards = after.placer().complete_count(group, StoreKind::Shards);
            let data = group.stores_needed_for_reads(StoreKind::Shards);
            let cause = if left < needed {
                format!("group {name} would have {left} complete replicas, but writes need {needed}")
            } else if shards < data {
                format!("group {name} would have {shards} complete shards, but reads need {data}")
            } else if after.placer().redundancy_left(group, StoreKind::Shards).is_none() {
                format!("group {name} could not read the stripes that still have its earlier erasure code")
            } else {
                continue;
            };
            let hint = match group.policy.replicas - 1 {
                0 => format!("first add a replica with `ashlar group set {name} --replicas 2`"),
                others if others < needed => format!(
                    "first let writes continue without one replica: `ashlar group set {name} --min-replicas {others}`"
                ),
                _ => "wait until `ashlar status` is ok, and no other node is in maintenance".to_owned(),
            };
            return Err(Reason::new(ApiErrorKind::Conflict, cause).hint(hint));
        }
        Ok(())
    }

    /// Checks that `node` has no data.
    ///
    /// # Errors
    /// If it has. The error says how to move the data.
    pub fn check_removal(&self, node: NodeId) -> Result<(), Reason> {
        self.check_no_immovable_group(node)?;
        match self.catalog.stored_group_count(node) {
            0 => Ok(()),
            groups => {
                Err(Reason::new(ApiErrorKind::InUse, format!("it still has replicas (groups: {groups})"))
                    .hint("run `ashlar node drain` first, or use --force if it is lost for good"))
            }
        }
    }

    /// Returns the groups of `node` whose failure domain admits no other node.
    pub fn immovable_groups(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Group)> {
        self.catalog.groups_of(node).filter(|(_, group)| group.failure_domain.is_device())
    }

    fn check_no_immovable_group(&self, node: NodeId) -> Result<(), Reason> {
        self.membership.check_member(node)?;
        let Some((name, group)) = self.immovable_groups(node).next() else { return Ok(()) };
        let owner = self.membership.node_name(node);
        let cause = format!("all data of group {name} is on node {owner}");
        Err(Reason::new(ApiErrorKind::InUse, cause).hint(group.admits_only(name, &owner).hint))
    }

    /// Returns the node with the most data of a class, and the bytes of it for which the others would have no space after its
    /// loss; or `None` if they have enough in each class. Ignores the data that no amount of space could heal, as on 3 nodes with
    /// 3 replicas. For each class, takes time in proportion to the number of nodes and to the groups of that node.
    pub fn loss_shortfall(&self) -> Option<(NodeId, DeviceClass, u64)> {
        self.catalog
            .group_classes()
            .filter_map(|class| self.class_shortfall(class))
            .max_by_key(|(.., bytes)| *bytes)
    }

    /// Computes [`Self::loss_shortfall`] for one class. This is an estimate from sums of free space, which is
    /// much cheaper than a forecast.
    fn class_shortfall(&self, class: DeviceClass) -> Option<(NodeId, DeviceClass, u64)> {
        let placer = self.placer();
        let nodes = placer.suitable_nodes(DeviceFilter::of_class(class));
        let nodes: Vec<_> = nodes.map(|node| (node, placer.class_load(node.node_id, class))).collect();
        let (largest, _) = nodes.iter().max_by_key(|(_, load)| load.bytes)?;
        let lost = largest.node_id;
        // The data on the lost node, summed over the groups that have the same rules for their copysets.
        let mut needs: Vec<(CopysetRules<'_>, u64)> = Vec::new();
        // The data that each node cannot take, because it already stores the group.
        let mut barred: BTreeMap<NodeId, u64> = BTreeMap::new();
        let groups = self
            .catalog
            .stored_groups_of(lost)
            .filter(|(_, it)| !it.failure_domain.is_device() && class.includes(it.class));
        for (group, kind) in groups.flat_map(|(_, group)| group.store_kinds().map(move |kind| (group, kind)))
        {
            let layout = group.layout_of(kind);
            let Some(position) = layout.copyset_with(lost) else { continue };
            let shape = (
                &group.failure_domain,
                group.copyset_size(kind).into(),
                group.stores_per_domain(kind),
                group.filter(),
            );
            let bytes = self.catalog.share_bytes(group, kind, lost);
            for node in layout.copyset_nodes(position) {
                let total = barred.entry(node).or_default();
                *total = total.saturating_add(bytes);
            }
            match needs.iter_mut().find(|need| need.0 == shape) {
                Some(need) => need.1 = need.1.saturating_add(bytes),
                None => needs.push((shape, bytes)),
            }
        }
        let barred_of = |node: NodeId| barred.get(&node).copied().unwrap_or(0);
        // A node helps with its free space, but only for the groups that it does not store yet. The lost node
        // is barred from all of its data, so `barred_of(lost)` is the total.
        let usable_bytes = |node: NodeId, load: &NodeLoad| {
            let free_bytes = load.bytes_at(FULL_PERCENT).saturating_sub(load.bytes);
            free_bytes.min(barred_of(lost) - barred_of(node))
        };
        let free_bytes = |is_candidate: &dyn Fn(&Node) -> bool| {
            let others = nodes.iter().filter(|(node, _)| node.node_id != lost && is_candidate(node));
            let free = others.map(|(node, load)| {
                match node.draining || self.membership.incarnation_of(node.node_id).is_none() {
                    true => 0,
                    false => usable_bytes(node.node_id, load),
                }
            });
            free.reduce(u64::saturating_add)
        };
        let mut total_bytes = 0_u64;
        let mut shortfall = 0;
        for ((domain, size, per_domain, filter), bytes) in needs {
            let domains: BTreeSet<_> =
                placer.suitable_nodes(filter).filter_map(|node| domain.of(node)).collect();
            // If the stores of a copyset fill all domains, each must stay in its own.
            let is_confined = domains.len() * per_domain <= size;
            let is_candidate = |node: &Node| {
                placer.suits(node.node_id, filter)
                    && domain.of(node).is_some_and(|own| !is_confined || Some(own) == domain.of(largest))
            };
            // More space would not make up for a node that is down.
            let is_up =
                |node: &Node| node.node_id == lost || self.membership.incarnation_of(node.node_id).is_some();
            let candidates = nodes.iter().filter(|(node, _)| is_candidate(node) && is_up(node)).count();
            // Count the data only if a node is left that could take it. Otherwise the cluster lacks a node,
            // not space.
            if candidates > if is_confined { per_domain } else { size } {
                total_bytes = total_bytes.saturating_add(bytes);
                shortfall = shortfall.max(bytes.saturating_sub(free_bytes(&is_candidate).unwrap_or(0)));
            }
        }
        // Each kind of copyset was compared with the free space alone, but all kinds compete for that space.
        let shortfall = shortfall.max(total_bytes.saturating_sub(free_bytes(&|_| true).unwrap_or(0)));
        (shortfall > 0).then_some((lost, class, shortfall))
    }
}
