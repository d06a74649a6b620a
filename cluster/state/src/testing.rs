//! Helpers for tests of the state machine.

#![allow(missing_docs)]

use super::*;

/// The cluster version that only test builds support.
pub const NEXT_VERSION: u16 = *CLUSTER_VERSIONS.end();

pub const TIME_MS: u64 = 1_790_000_000_000;
pub const N1: NodeId = NodeId(1);
pub const N2: NodeId = NodeId(2);
pub const N3: NodeId = NodeId(3);

pub fn name(text: &str) -> Name {
    Name::parse(text).unwrap()
}

pub fn volume_name(text: &str) -> VolumeName {
    VolumeName::parse(text).unwrap()
}

pub fn command(action: Action) -> Command {
    Command { time_ms: TIME_MS, action }
}

/// Returns a record with a run for each bit mask of `replicas`, in the segments 1, 2 and so on. The last run is open.
pub fn lane_record(epoch: u64, revision: u64, replicas: &[u64]) -> LaneRecord {
    let end = |segment| match segment == replicas.len() as u64 {
        true => LaneRunEnd::Open { floor: 1, limit: None },
        false => LaneRunEnd::Ended { segment, length: 4096 },
    };
    let runs =
        (1..).zip(replicas).map(|(first, &replicas)| LaneRun { epoch, first, replicas, end: end(first) });
    let root = LaneRoot { sequence: 1, segment: 0, offset: 0, replay_start: 1 };
    LaneRecord { version: LaneVersion { epoch, revision }, root: Some(root), runs: runs.collect() }
}

/// Returns a 1 MiB memory volume whose UUID is derived from its name.
pub fn new_volume(text: &str) -> NewVolume {
    NewVolume {
        id: VolumeId(id_of(text)),
        name: volume_name(text),
        backing: Backing::Memory,
        size_bytes: Some(1 << 20),
        block_size_bytes: None,
        read_only: false,
        compression: None,
        replicas: None,
        erasure_code: None,
        min_replicas: None,
        failure_domain: None,
        class: None,
        node_selector: None,
        lanes: None,
        dedup: None,
        limits: QosLimits::default(),
        labels: Labels::default(),
        lazy: false,
        force: false,
        identity: Default::default(),
        parent: None,
        encrypt: false,
        data_key: None,
    }
}

/// Returns a thin log-structured volume of 1 MiB.
pub fn log_volume(text: &str) -> NewVolume {
    NewVolume { backing: Backing::Log { thick: false }, ..new_volume(text) }
}

/// Returns a 1 TiB device whose UUID is derived from its path.
pub fn new_device(path: &str) -> NewDevice {
    NewDevice {
        id: id_of(path),
        path: path.into(),
        size_bytes: Some(1 << 40),
        class: None,
        force: false,
        identity: Default::default(),
        secret_hash: None,
        replaces: None,
    }
}

/// Returns the report of a node whose devices are all of the class `ssd`, and can hold `bytes`.
pub fn ssd_capacity(bytes: u64) -> Option<std::collections::BTreeMap<DeviceClass, u64>> {
    Some([(DeviceClass::SSD, bytes)].into())
}

/// Returns an action that changes only the compression of a group.
pub fn set_compression(group: &str, compression: Option<Compression>) -> Action {
    Action::SetGroupPolicy {
        group: name(group),
        compression,
        replicas: None,
        erasure_code: None,
        min_replicas: None,
        failure_domain: None,
    }
}

/// Returns the report that all lanes of `group` have vacated the stores in the bit mask `stores`.
#[cfg(test)]
pub fn vacate(state: &State, group: &str, stores: u64) -> Action {
    let layout_version = state.catalog().groups()[&name(group)].layout.version;
    Action::Report(NodeReport::VacateStores {
        group: name(group),
        kind: StoreKind::Replicas,
        layout_version,
        stores,
        lanes: u32::MAX,
    })
}

#[cfg(test)]
impl Group {
    pub fn first_copyset(&self) -> Vec<NodeId> {
        self.replica_nodes().collect()
    }

    /// Returns the nodes of each copyset.
    pub fn all_copysets(&self) -> Vec<Vec<NodeId>> {
        (0..self.layout.copysets.len())
            .map(|position| self.layout.copyset_nodes(position).collect())
            .collect()
    }

    /// Returns the node and the number of each store that is leaving.
    pub fn leaving(&self) -> Vec<(NodeId, u8)> {
        self.layout.stores.iter().filter(|it| it.is_leaving()).map(|it| (it.node, it.number)).collect()
    }
}

pub fn snapshot_name(text: &str) -> SnapshotName {
    SnapshotName::parse(text).unwrap()
}

pub fn new_target(text: &str) -> NewTarget {
    NewTarget {
        id: id_of(text),
        name: name(text),
        nqn: None,
        iqn: None,
        listen: Default::default(),
        any_host: false,
        read_only: false,
    }
}

pub fn new_host(text: &str) -> NewHost {
    let nqn = Nqn::parse(&format!("nqn.2014-08.org.example:{text}")).unwrap();
    NewHost {
        id: id_of(text),
        name: name(text),
        nqn: Some(nqn),
        iqn: None,
        chap: None,
        limits: QosLimits::default(),
    }
}

/// Returns a host with only an IQN, and one-way CHAP.
pub fn chap_host(text: &str, secret: &str) -> NewHost {
    let iqn = Iqn::parse(&format!("iqn.1998-01.com.vmware:{text}")).unwrap();
    let chap = Chap { secret: ChapSecret::parse(secret).unwrap().into(), mutual: None, user: None };
    NewHost {
        id: id_of(text),
        name: name(text),
        nqn: None,
        iqn: Some(iqn),
        chap: Some(chap),
        limits: QosLimits::default(),
    }
}

pub fn id_of(text: &str) -> Uuid {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, text.as_bytes())
}

/// Applies actions that must succeed, and returns the events of the last one.
pub fn run(state: &mut State, actions: impl IntoIterator<Item = Action>) -> Vec<Event> {
    let mut events = Vec::new();
    for action in actions {
        events = state.apply(&command(action.clone())).unwrap_or_else(|e| panic!("{action:?}: {e:?}"));
    }
    events
}

/// Applies an action that must be refused, and checks that the state is untouched.
pub fn expect_error(state: &mut State, action: Action) -> ApiError {
    let before = state.clone();
    let error = state.apply(&command(action.clone())).expect_err("the request must fail");
    assert_eq!(*state, before, "{action:?} failed but changed the state");
    assert_eq!(error.request, action.describe());
    assert!(!error.cause.is_empty());
    error
}

pub fn new_cluster(text: &str) -> Cluster {
    let ca_key = SecretKey::new(SecretHash::of(text.as_bytes()).0).into();
    Cluster { id: id_of(text), ca_certificate: text.into(), ca_key, rotations: Default::default() }
}

/// Returns a node with all roles, named `n` and its id.
pub fn new_node(node_id: NodeId) -> NewNode {
    let text = format!("n{node_id}");
    let public_key = PublicKey(SecretHash::of(text.as_bytes()).0);
    NewNode {
        node_id,
        id: id_of(&text),
        name: name(&text),
        public_key,
        profile: NodeProfile::default(),
        former_cluster: None,
    }
}

/// Returns a 1 TiB device whose UUID is derived from its node and path.
pub fn device_on(node: NodeId, path: &str) -> NewDevice {
    NewDevice { id: id_of(&format!("{node}{path}")), ..new_device(path) }
}

/// Returns a cluster of the nodes 1 to `count`.
pub fn cluster_of(count: u64) -> State {
    let mut state = State::default();
    state.bootstrap(new_cluster("cluster"), new_node(N1), TIME_MS).unwrap();
    for node in (2..=count).map(NodeId) {
        let hash = SecretHash::of(&node.0.to_le_bytes());
        perform(
            &mut state,
            N1,
            Action::CreateJoinToken { hash, expires_at_ms: TIME_MS + 1, reusable: false },
        );
        perform(&mut state, node, Action::JoinNode { token: hash, node: new_node(node) });
    }
    state
}

/// Returns a cluster of 3. Nodes 1 and 2 each have a device `/d` and a log-structured volume, `v1` and `v2`.
pub fn cluster_with_volumes() -> State {
    let mut state = cluster_of(3);
    for node in [N1, N2] {
        state.begin_incarnation(node, 1);
        perform(&mut state, node, Action::AddDevice(device_on(node, "/d")));
        perform(&mut state, node, Action::CreateVolume(log_volume(&format!("v{node}"))));
    }
    state
}

/// Returns a cluster of the nodes 1 to `count`, each with a device and a live incarnation.
pub fn storage_cluster_of(count: u64) -> State {
    let mut state = cluster_of(count);
    for node in (1..=count).map(NodeId) {
        state.begin_incarnation(node, 1);
        perform(&mut state, node, Action::AddDevice(device_on(node, "/d")));
    }
    state
}

/// Returns a thin volume whose group has the failure domain `domain`.
pub fn volume_in_domain(text: &str, domain: &str) -> NewVolume {
    NewVolume { failure_domain: Some(FailureDomain::parse(domain).unwrap()), ..log_volume(text) }
}

pub fn propose(state: &mut State, node: NodeId, change: Change) -> Result<Effects, ApiError> {
    state.apply_proposal(node, &Proposal { time_ms: TIME_MS, actor: None, change })
}

/// Submits `action` through `node`, which can reach all nodes.
pub fn submit(state: &mut State, node: NodeId, action: Action) -> Result<Effects, ApiError> {
    let placement = Placement {
        node: None,
        reachable: state.membership().nodes().keys().copied().collect(),
        spread: false,
    };
    propose(state, node, Change::submit(state, action, placement))
}

/// Returns the result that a node with a faultless data plane reports for `intent`.
pub fn result_of(state: &State, intent: &Intent) -> Change {
    let result = state.preview(intent).map(|_| state.provisional(intent.action.clone()));
    Change::Finish { intent: intent.id, epoch: state.epoch_of(&intent.action), result }
}

/// Finishes all intents, and returns the events.
pub fn finish_all(state: &mut State) -> Vec<Event> {
    let mut events = Vec::new();
    while let Some((_, &Intent { node, .. })) = state.intents().all().first_key_value() {
        let change = result_of(state, state.intents().next_of(node).unwrap());
        events.extend(propose(state, node, change).unwrap().events);
    }
    events
}

/// Submits an action that must succeed, finishes all intents, and returns the events of the action.
pub fn perform(state: &mut State, node: NodeId, action: Action) -> Vec<Event> {
    let mut events = submit(state, node, action).unwrap().events;
    events.extend(finish_all(state));
    events.retain(|event| match event {
        Event::IntentEnded { error: Some(error), .. } => panic!("{error:?}"),
        event => !matches!(event, Event::IntentQueued { .. } | Event::IntentEnded { .. }),
    });
    events
}

pub use uuid::Uuid;

/// Rebuilds the quorum around `survivor`, and ends the recovery without the other nodes.
pub fn recover_alone(state: &mut State, survivor: NodeId) {
    state.bootstrap(new_cluster("recovered"), new_node(survivor), TIME_MS).unwrap();
    state.begin_incarnation(survivor, 1);
    perform(state, survivor, Action::Recovery(RecoveryAction::Resume));
}
