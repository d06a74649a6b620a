//! Losses of nodes and devices, and changes of the cluster's nodes.
//!
//! The events overlap with the moves that earlier ones have caused, and with the faults of the nemesis. Data is
//! destroyed only if every write needs 2 replicas, and only after the previous destruction has been repaired.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_env::{Clock, Rng};
use ashlar_sim::Crash;
use ashlar_state::{Action, ApiErrorKind, DeviceClass, Group, NodeId, NodeRole, State, store_mask};

use super::checks::{redundancy_problem, replicas_per_domain};
use super::plan::HealingPlan;
use crate::agenda::turns;
use crate::cluster::classes::{SHUNNED, set_devices, shun};
use crate::cluster::damage::prepare_loss;
use crate::cluster::nemesis::Nemesis;
use crate::cluster::stores::has_replica;
use crate::cluster::testbed::{Cut, Testbed};
use crate::nodes::disks::DiskAdmin;
use crate::nodes::machine::Machine;
use crate::nodes::plan::Membership;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the administrator waits for something that other faults may prevent.
const WAIT_MAX: Duration = Duration::from_secs(12);

/// Something that happens to the nodes of a cluster.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// The operator may declare the loss by a forced removal.
    NodeLoss {
        is_declared: bool,
    },
    DeviceLoss,
    /// A long outage lasts until the node's replicas have been rebuilt.
    Outage {
        is_long: bool,
    },
    Join,
    Drain {
        is_cancelled: bool,
    },
    Maintenance,
    Pin,
}

pub struct Admin<'a> {
    bed: &'a Testbed,
    plan: &'a HealingPlan,
    nemesis: &'a Nemesis<'a>,
    /// One for each member that has the storage role.
    disks: &'a mut Vec<DiskAdmin>,
    spares: Vec<Rc<Machine>>,
    /// Whether the current event is scripted, and must therefore hit a node on which it has an effect.
    is_scripted: bool,
}

/// Removes the node of `machine`, which is no longer a member, from the cluster.
pub async fn remove(bed: &Testbed, machine: &Machine, force: bool) {
    machine.log(format_args!("remove; force: {force}"));
    loop {
        if let Some(via) = bed.any_ready() {
            let Some(node) = via.state().and_then(|state| id_in(&state, machine)) else { return };
            match via.call(async move |control| control.remove_node(node, force).await).await {
                Some(Ok(())) => return,
                // Like the CLI.
                Some(Err(error)) if error.kind == ApiErrorKind::InUse => {
                    bed.submit(Action::DrainNode { node, draining: true }).await;
                }
                Some(Err(error)) => via.log(format_args!("failed: {error}")),
                None => {}
            }
        }
        bed.sleep(POLL_INTERVAL).await;
    }
}

/// Returns the node of `machine`, unless that is not in the cluster.
pub fn id_in(state: &State, machine: &Machine) -> Option<NodeId> {
    state.membership().find_node(&machine.name).ok().filter(|node| !node.removed).map(|node| node.node_id)
}

impl<'a> Admin<'a> {
    pub fn new(
        bed: &'a Testbed,
        plan: &'a HealingPlan,
        nemesis: &'a Nemesis<'a>,
        disks: &'a mut Vec<DiskAdmin>,
    ) -> Self {
        let spares =
            bed.machines.iter().filter(|it| it.plan.membership == Membership::Spare).cloned().collect();
        Self { bed, plan, nemesis, disks, spares, is_scripted: false }
    }

    pub async fn run(mut self) {
        let plan = &self.plan.cluster;
        for scripted in turns(plan.agenda.healing, plan.admin_events) {
            self.bed.sleep_below(Duration::from_secs(4)).await;
            if self.plan.has_classes() {
                self.change_classes().await;
            }
            self.is_scripted = scripted.is_some();
            match scripted.unwrap_or_else(|| self.any_event()) {
                Event::NodeLoss { is_declared } => self.lose_node(is_declared).await,
                Event::DeviceLoss => self.lose_device().await,
                Event::Outage { is_long } => self.outage(is_long).await,
                Event::Join => self.join().await,
                Event::Drain { is_cancelled } => self.drain(is_cancelled).await,
                Event::Maintenance => self.maintenance().await,
                Event::Pin => self.pin().await,
            }
        }
    }

    fn any_event(&self) -> Event {
        let may_destroy = self.plan.groups().all(|group| group.min_replicas > 1);
        match self.bed.env.random_below(14) {
            0..3 if may_destroy => Event::NodeLoss { is_declared: self.one_in(3) },
            3 | 4 if may_destroy => Event::DeviceLoss,
            0..8 => Event::Outage { is_long: self.one_in(3) },
            8 => Event::Join,
            9..12 => Event::Drain { is_cancelled: self.one_in(3) },
            12 => Event::Maintenance,
            _ => Event::Pin,
        }
    }

    /// Chooses one of `machines`. For a scripted event, that is one with the most replicas.
    fn choose(&self, machines: impl IntoIterator<Item = Rc<Machine>>) -> Option<Rc<Machine>> {
        let Some(state) = self.bed.state().filter(|_| self.is_scripted) else {
            return self.bed.choose(machines);
        };
        machines.into_iter().max_by_key(|machine| {
            let node = id_in(&state, machine)?;
            Some(state.catalog().groups().values().filter(|group| group.is_replica_node(node)).count())
        })
    }

    fn hit(&self, mark: &str) {
        self.bed.env.marks().hit(mark);
    }

    fn one_in(&self, count: u64) -> bool {
        self.bed.env.random_below(count) == 0
    }

    /// Waits until a running node's state satisfies `condition`.
    async fn await_state<T>(&self, condition: impl Fn(&State) -> Option<T>) -> T {
        loop {
            if let Some(value) = self.bed.state().and_then(|state| condition(&state)) {
                return value;
            }
            self.bed.sleep(POLL_INTERVAL / 5).await;
        }
    }

    /// Waits until the moves of replicas have led to a state that satisfies `condition`.
    async fn await_moves(&self, condition: impl Fn(&State) -> bool) {
        while !self.bed.state().is_some_and(|state| condition(&state)) {
            self.bed.sleep(POLL_INTERVAL / 5).await;
        }
    }

    async fn id_of(&self, machine: &Machine) -> NodeId {
        self.await_state(|state| id_in(state, machine)).await
    }

    /// Submits `action` until it succeeds, or is refused. Returns true in the first case.
    async fn submit(&self, action: Action) -> bool {
        loop {
            match self.bed.submit(action.clone()).await {
                Some(Ok(())) => return true,
                Some(Err(error)) if error.kind != ApiErrorKind::Unavailable => return false,
                _ => self.bed.sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Returns the number of disks with which a node can store any group.
    fn disks_needed(&self) -> usize {
        1 + usize::from(self.plan.has_classes())
    }

    /// Returns true if `machines` can hold all replicas, all shards and 3 votes, without the devices of `excluded`.
    fn suffice(&self, machines: &[Rc<Machine>], excluded: Option<&Rc<Machine>>) -> bool {
        let replicas = self.plan.groups().map(|group| group.replicas).max().expect("there is a group");
        let width = self.plan.codes.iter().map(|code| code.shards()).fold(replicas, u8::max);
        let mut domains = BTreeMap::<_, usize>::new();
        for machine in machines.iter().filter(|it| excluded.is_none_or(|excluded| excluded.id != it.id)) {
            let has_disks = !machine.is_member() || machine.bays.disks().len() >= self.disks_needed();
            if machine.plan.roles.contains(&NodeRole::Storage) && has_disks {
                *domains.entry(machine.plan.label).or_default() += 1;
            }
        }
        let places = |(label, nodes): (Option<_>, usize)| match label {
            Some(_) => nodes.min(replicas_per_domain(replicas)),
            None => nodes,
        };
        domains.into_iter().map(places).sum::<usize>() >= width.into()
            && machines.iter().filter(|it| it.plan.roles.contains(&NodeRole::Control)).count() >= 3
    }

    fn members_but(&self, excluded: &Machine) -> Vec<Rc<Machine>> {
        self.bed.members().into_iter().filter(|it| it.id != excluded.id).collect()
    }

    /// Chooses a member that the cluster can do without, once the spares have joined.
    fn any_dispensable(&self) -> Option<Rc<Machine>> {
        self.choose(self.bed.members().into_iter().filter(|machine| {
            machine.plan.membership != Membership::Permanent
                && self.suffice(&[self.members_but(machine), self.spares.clone()].concat(), None)
        }))
    }

    fn any_storage_node(&self) -> Rc<Machine> {
        self.choose(self.bed.with_role(NodeRole::Storage)).expect("there is a storage node")
    }

    /// Waits until the cluster can lose any node.
    async fn await_redundancy(&self) {
        // A node looks at its devices once per second, so one report may predate a loss.
        let mut good_reports = 0;
        while good_reports < 4 {
            self.bed.sleep(POLL_INTERVAL).await;
            let has_votes = self.bed.voters().await.is_some_and(|all| all.iter().all(|it| it.is_member()));
            let is_good = has_votes && redundancy_problem(self.bed).await.is_none();
            good_reports = if is_good { good_reports + 1 } else { 0 };
        }
    }

    async fn lose_node(&mut self, is_declared: bool) {
        let Some(machine) = self.any_dispensable() else { return };
        let _suspension = prepare_loss(self.bed).await;
        self.await_redundancy().await;
        self.nemesis.reserve(&machine).await;
        if self.bed.voters().await.is_some_and(|voters| voters.iter().any(|it| it.id == machine.id)) {
            self.hit("healing: voter lost");
        }
        self.hit("healing: node lost");
        machine.log("lost for good");
        self.retire(&machine);
        machine.crash(Crash::Power);
        self.replenish(None).await;
        if is_declared {
            self.bed.sleep_below(Duration::from_secs(8)).await;
            remove(self.bed, &machine, true).await;
            self.hit("healing: node declared lost");
        }
        // A group at its minimum takes no writes until the replica has a new node.
        self.await_moves(|state| {
            let node = id_in(state, &machine);
            let mut groups = state.catalog().groups().values();
            groups.all(|group| node.is_none_or(|node| !group.is_replica_node(node)))
        })
        .await;
        self.nemesis.release(&machine);
    }

    fn retire(&mut self, machine: &Machine) {
        machine.set_member(false);
        self.disks.retain(|admin| admin.machine().id != machine.id);
    }

    async fn lose_device(&mut self) {
        let machine = self.any_storage_node();
        let all = [self.bed.members(), self.spares.clone()].concat();
        let disks = machine.bays.disks().len();
        // An encrypted group needs a replica on a node with the master key.
        let holds_scarce_key = machine.plan.master_key.is_some()
            && self.bed.with_role(NodeRole::Storage).iter().any(|it| it.plan.master_key.is_none());
        if disks < self.disks_needed()
            || (disks == self.disks_needed() && (holds_scarce_key || !self.suffice(&all, Some(&machine))))
        {
            return;
        }
        let _suspension = prepare_loss(self.bed).await;
        self.await_redundancy().await;
        self.hit("healing: device lost");
        let admin = self.disks.iter_mut().find(|admin| admin.machine().id == machine.id);
        admin.expect("a storage node has an administrator").lose_disk();
        drop(self.bed.disrupt());
        self.replenish(None).await;
        self.bed.wait_until(|| machine.bays.stale_handles() == 0).await;
        self.await_redundancy().await;
        machine.set_faulty_disks(0);
    }

    /// Keeps a node down or cut off until its replicas have been given to other nodes.
    async fn outage(&self, is_long: bool) {
        let machine = self.any_storage_node();
        let (node, victims) = (self.id_of(&machine).await, std::slice::from_ref(&machine));
        self.nemesis.reserve(&machine).await;
        // The end of another partition also reconnects this node, and a scripted long outage must not end early.
        let is_cut_off = self.one_in(3) && !(self.is_scripted && is_long);
        if is_cut_off {
            self.bed.set_cut(victims, Some(Cut::Both));
        } else {
            machine.crash(Crash::Power);
        }
        let is_leaving = |state: &State| {
            state.catalog().groups().values().flat_map(Group::layouts).any(|layout| {
                let sources = store_mask(layout.moves.iter().filter(|it| it.to.is_some()).map(|it| it.from));
                sources & layout.stores_on(node) != 0
            })
        };
        let replaced = self.await_state(|state| is_leaving(state).then_some(()));
        // A script must reach its goal even if the nemesis takes the quorum away meanwhile.
        let wait_max = if self.is_scripted { 5 * WAIT_MAX } else { WAIT_MAX };
        if within(&self.bed.env, wait_max, replaced).await.is_some() {
            if is_long {
                let vacated = self.await_state(|state| (!is_leaving(state)).then_some(()));
                within(&self.bed.env, wait_max, vacated).await;
            } else if !self.is_scripted {
                self.bed.sleep_below(Duration::from_secs(2)).await;
            }
            self.hit(match self.bed.state().is_none_or(|state| is_leaving(&state)) {
                true => "healing: returned during the move",
                false => "healing: returned after the move",
            });
        }
        if is_cut_off {
            self.bed.set_cut(victims, None);
        } else {
            machine.start();
        }
        self.nemesis.release(&machine);
    }

    /// Lets spares join until the members other than `leaving` suffice.
    async fn replenish(&mut self, leaving: Option<&Machine>) {
        let bed = self.bed;
        while !self.suffice(&leaving.map_or_else(|| bed.members(), |it| self.members_but(it)), None) {
            bed.sleep_below(Duration::from_secs(6)).await;
            self.join().await;
        }
    }

    async fn join(&mut self) {
        let Some(machine) = self.spares.pop() else { return };
        while !machine.is_ready() {
            let token = match self.bed.any_ready() {
                Some(issuer) => issuer.create_join_token().await,
                None => None,
            };
            let Some(token) = token else {
                self.bed.sleep(POLL_INTERVAL).await;
                continue;
            };
            machine.join(token);
            if within(&self.bed.env, WAIT_MAX, self.bed.wait_until(|| machine.is_ready())).await.is_none() {
                machine.crash(Crash::Process);
            }
        }
        machine.set_member(true);
        let mut admin = self.bed.disk_admin(&machine);
        admin.add_initial_devices().await;
        self.disks.push(admin);
        self.hit("healing: node joined");
    }

    /// Drains a node, and then either removes it or cancels the drain.
    async fn drain(&mut self, is_cancelled: bool) {
        let Some(machine) = self.any_dispensable() else { return };
        let node = self.id_of(&machine).await;
        self.replenish(Some(&machine)).await;
        if !self.submit(Action::DrainNode { node, draining: true }).await {
            return self.hit("healing: drain refused");
        }
        if is_cancelled {
            self.bed.sleep_below(Duration::from_secs(5)).await;
            self.submit(Action::DrainNode { node, draining: false }).await;
            return self.hit("healing: drain cancelled");
        }
        self.await_moves(|state| state.catalog().stored_group_count(node) == 0).await;
        // The votes of lost nodes must have moved, too.
        while !self.bed.voters().await.is_some_and(|voters| voters.iter().all(|it| it.is_member())) {
            self.bed.sleep(POLL_INTERVAL).await;
        }
        self.nemesis.reserve(&machine).await;
        self.retire(&machine);
        remove(self.bed, &machine, false).await;
        machine.crash(Crash::Process);
        self.nemesis.release(&machine);
        self.hit("healing: node removed");
    }

    /// Takes a node down for longer than the grace period. Its maintenance is then ended, or expires.
    async fn maintenance(&self) {
        let machine = self.any_storage_node();
        let node = self.id_of(&machine).await;
        let downtime = machine.plan.repair.grace + Duration::from_secs(2);
        let until_ms = Some(self.bed.env.wall_ms() + 2 * downtime.as_millis() as u64);
        if !self.submit(Action::SetMaintenance { node, until_ms }).await {
            return self.hit("healing: maintenance refused");
        }
        self.bed.sleep_below(Duration::from_secs(3)).await;
        self.nemesis.reserve(&machine).await;
        machine.crash(Crash::Process);
        self.bed.sleep(downtime).await;
        machine.start();
        self.nemesis.release(&machine);
        if self.one_in(2) {
            self.submit(Action::SetMaintenance { node, until_ms: None }).await;
        }
        self.hit("healing: maintenance");
    }

    /// Changes the class of a group. Then lets two devices exchange their classes, or bars the group from a node for a while.
    async fn change_classes(&mut self) {
        let group = self.await_state(|state| self.bed.choose(state.catalog().groups().keys().cloned())).await;
        let class =
            self.bed.choose([DeviceClass::HDD, DeviceClass::HDD, DeviceClass::FLASH, DeviceClass::ANY]);
        if self.submit(set_devices(&group, class, Some(SHUNNED))).await {
            self.hit("healing: class changed");
        }
        let machine = self.any_storage_node();
        if self.one_in(2) {
            let admin = self.disks.iter_mut().find(|admin| admin.machine().id == machine.id);
            for action in admin.expect("a storage node has an administrator").swap_classes() {
                self.submit(action).await;
                self.bed.sleep_below(Duration::from_secs(2)).await;
            }
        } else {
            let node = self.id_of(&machine).await;
            self.submit(shun(node, true)).await;
            self.bed.sleep_below(Duration::from_secs(6)).await;
            self.submit(shun(node, false)).await;
        }
    }

    async fn pin(&self) {
        let group = self.await_state(|state| self.bed.choose(state.catalog().groups().keys().cloned())).await;
        let mut nodes = Vec::new();
        for machine in self.bed.with_role(NodeRole::Storage) {
            nodes.push(self.id_of(&machine).await);
        }
        let placed = self.bed.group(&group).filter(|_| self.is_scripted);
        let outsider = placed.and_then(|it| nodes.iter().copied().find(|node| !has_replica(&it, *node)));
        let node = outsider.or_else(|| self.bed.choose(nodes));
        if self.submit(Action::PinGroup { group, node }).await {
            self.hit("healing: group pinned");
        }
    }
}
