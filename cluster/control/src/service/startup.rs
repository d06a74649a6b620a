//! Starting the Raft member, and bringing its state up to date before the node opens its storage.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::RangeInclusive;

use uuid::Uuid;

use super::reconciler::{RETRY_INTERVAL, interrupted, own_intents};
use super::recovery::take_part;
use super::replica::{ProposeError, Replica};
use super::security::master_keys::report_keys;
use super::upgrade::check_version;
use super::{HealingConfig, Storage};
use crate::machine::{ControlMachine, NodeDetails};
use crate::store::{self, Store};
use ashlar_env::{Env, Rng};
use ashlar_member::{ConnectionError, JoinToken, Member, Profile, Start, StartError};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, CLUSTER_VERSIONS, Change, KeyRing, Name, NodeChange, NodeProfile,
    NodeReport, NodeRole, State, TargetPrefix,
};

/// The labels that make up a node's failure domain when voters are chosen, outermost first.
const DOMAIN_LABELS: [&str; 3] = ["site", "zone", "rack"];

/// The configuration of a node, as far as the control plane needs it.
#[derive(Clone)]
pub struct NodeConfig {
    /// The node's name, unique in the cluster.
    pub name: Name,
    /// The iSCSI listen addresses.
    pub portals: Vec<SocketAddr>,
    /// The node's roles. With `None`, a new node gets all roles, and an existing node's are unchanged.
    pub roles: Option<BTreeSet<NodeRole>>,
    /// Labels to set at each startup. Other labels are unchanged.
    pub labels: BTreeMap<Name, String>,
    /// The prefix to set for the whole cluster at each startup. With `None`, the prefix is unchanged.
    pub target_prefix: Option<TargetPrefix>,
    /// The address at which clients reach the node's API.
    pub api_address: Option<SocketAddr>,
    /// The rules by which this node moves replicas while it is the leader.
    pub healing: HealingConfig,
    /// The cluster versions that the node supports: [`CLUSTER_VERSIONS`], or fewer to hold back an upgrade.
    pub versions: RangeInclusive<u16>,
    /// The master keys. The caller keeps them up to date.
    pub keys: KeyRing,
    /// The peer address, and parameters of Raft and the transport. The profile and details are ignored.
    pub member: ashlar_member::Config,
}

impl NodeConfig {
    /// Returns the configuration of a node that listens nowhere.
    pub fn new(name: Name) -> Self {
        let (portals, labels, healing, member) = Default::default();
        Self {
            name,
            portals,
            roles: None,
            target_prefix: None,
            labels,
            api_address: None,
            healing,
            versions: CLUSTER_VERSIONS,
            keys: KeyRing::default(),
            member,
        }
    }
}

/// How a node gets its control state.
#[derive(Clone)]
pub enum Startup {
    /// Restarts from the store, or creates a cluster of one node if the store is empty.
    Normal,
    /// Restarts if the store belongs to the quorum of the token, and otherwise joins that. A store of another quorum
    /// is replaced if that was one of the same cluster.
    Join(JoinToken),
    /// Begins a recovery in an empty store, with no state but the copies on the devices. All other nodes must be
    /// stopped, and then join this one. An unfinished recovery is resumed.
    Recover,
    /// Begins a recovery from the state in the store, after the permanent loss of a quorum.
    Rebuild,
    /// Like `Recover`, but begins with the state of [`ControlHandle::backup`].
    ///
    /// [`ControlHandle::backup`]: super::ControlHandle::backup
    Restore(Vec<u8>),
}

pub(super) async fn start_member<E: Env>(
    env: &E,
    store: Store,
    config: &NodeConfig,
    startup: Startup,
) -> Result<Member<E, ControlMachine>, ApiError> {
    let Store { executor, location } = store;
    let request = match startup {
        Startup::Normal => format!("open the control state in {location}"),
        Startup::Join(_) => "join the cluster".to_owned(),
        Startup::Recover => "recover the control state".to_owned(),
        Startup::Rebuild => "rebuild the quorum".to_owned(),
        Startup::Restore(_) => "restore the control state".to_owned(),
    };
    let token_addresses: Vec<_> = match &startup {
        Startup::Join(token) => token.addresses().map(|address| address.to_string()).collect(),
        _ => Vec::new(),
    };
    let start = match startup {
        Startup::Normal => Start::Create(
            ControlMachine::new(State::default().limited_to(*config.versions.end()))
                .with_keys(config.keys.clone()),
        ),
        Startup::Join(token) => Start::Join(token),
        Startup::Recover => {
            Start::Recover(ControlMachine::new(State::lost().limited_to(*config.versions.end())))
        }
        Startup::Rebuild => Start::Rebuild,
        Startup::Restore(backup) => Start::Restore(backup.into()),
    };
    let roles = config.roles.clone().unwrap_or_else(|| NodeProfile::default().roles);
    let profile =
        NodeProfile { roles: roles.clone(), labels: config.labels.clone(), ..NodeProfile::default() };
    profile.check().map_err(|reason| reason.into_error("start the node"))?;
    let details =
        NodeDetails { id: random_uuid(env), name: config.name.clone(), roles, former_cluster: None };
    let mut member_config = ashlar_member::Config {
        profile: voter_profile(&profile),
        details: details.encode(),
        ..config.member.clone()
    };
    member_config.transport.versions = config.versions.clone();
    Member::start(env.clone(), executor, member_config, start).await.map_err(|error| match error {
        StartError::Storage(error) => store::to_api_error(&error, request).impact(store::NOT_MODIFIED),
        StartError::Listen(..) => {
            ApiError::new(ApiErrorKind::InUse, "listen for other nodes", error.to_string())
                .hint("check [cluster] listen; `ss -ltnp` shows the ports that are in use")
        }
        StartError::Join(cause @ (ConnectionError::Net(_) | ConnectionError::ConnectTimeout)) => {
            ApiError::new(ApiErrorKind::Failed, request, cause.to_string()).hint(format!(
                "check that a member is running at {}, and that no firewall blocks that TCP port; then start this \
                 node again with the token",
                token_addresses.join(" or ")
            ))
        }
        StartError::Join(cause) => ApiError::new(ApiErrorKind::Failed, request, cause.to_string()),
        StartError::Invalid(_) => ApiError::new(ApiErrorKind::Invalid, request, error.to_string()),
        _ => ApiError::new(ApiErrorKind::Failed, request, error.to_string()),
    })
}

/// Waits until the local state is current and no proposal of an earlier process can change it any more. Then
/// cancels that process's intents, and records the configuration. Waits without a time limit for a quorum, and for
/// the end of a recovery.
///
/// # Errors
///
/// Fails if the name or the portals cannot be recorded.
pub(super) async fn catch_up<E: Env>(
    replica: &Replica<E>,
    config: &NodeConfig,
    storage: &dyn Storage,
) -> Result<(), ApiError> {
    // During a recovery of the control state, the node offers the copies on its devices. The state may be
    // replaced by one of them, so the node catches up again afterwards.
    while !until_current(replica, config).await? {
        replica.await_incarnation().await;
        take_part(replica, storage).await;
    }
    // The task that manages the keys retries after a failure.
    let _ = report_keys(replica).await;
    replica.await_incarnation().await;
    Ok(())
}

/// Repeats [`try_catch_up`] while it fails for lack of a quorum.
async fn until_current<E: Env>(replica: &Replica<E>, config: &NodeConfig) -> Result<bool, ApiError> {
    let mut has_warned = false;
    loop {
        let error = match try_catch_up(replica, config).await {
            Ok(is_done) => return Ok(is_done),
            Err(error) => error,
        };
        match error {
            ProposeError::Rejected(error) => return Err(error),
            // Waiting would hide a failure of the only store. A timeout, as after a pause, is not one.
            ProposeError::NotCommitted(error) | ProposeError::Unknown(error)
                if replica.is_sole_voter()
                    && (error.kind != ApiErrorKind::Unavailable
                        || replica.member().status().storage_error.is_some()) =>
            {
                return Err(error);
            }
            error if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(
                    "waiting for the cluster before opening storage: {}",
                    ApiError::from(error).cause
                );
            }
            _ => {}
        }
        replica.sleep(RETRY_INTERVAL).await;
    }
}

/// Makes one attempt at the steps of [`catch_up`]. Returns false if the cluster is being recovered, in which
/// case the configuration is not recorded.
async fn try_catch_up<E: Env>(replica: &Replica<E>, config: &NodeConfig) -> Result<bool, ProposeError> {
    let request = "start the node";
    check_version(&replica.state(), &config.versions).map_err(ProposeError::Rejected)?;
    if !replica.is_sole_voter() {
        // A read barrier is not enough, because a proposal of the previous process may still be in transit.
        // The first commit of this process invalidates it.
        replica.propose(Change::ClearTombstones { tombstones: Vec::new() }, request).await?;
    }
    let current = replica.read_barrier().await;
    let state = current.map_err(|reason| ProposeError::NotCommitted(reason.into_error(request)))?;
    // The cluster version may have risen while this node was down.
    check_version(&state, &config.versions).map_err(ProposeError::Rejected)?;
    if state.history().is_recovering() {
        return Ok(false);
    }
    let submit = async |action: Action| {
        let request = action.describe();
        let change = replica.submission(action, None);
        if replica.preview(&change).map_err(ProposeError::Rejected)?.1.is_empty() {
            return Ok(());
        }
        replica.propose(change, &request).await.map(drop)
    };
    submit(Action::Report(NodeReport::RenameNode { name: config.name.clone() })).await?;
    if !state.has_portals(&config.portals) {
        submit(Action::Report(NodeReport::SetPortals { listen: config.portals.clone() })).await?;
    }
    if let Some(prefix) = &config.target_prefix {
        submit(Action::SetTargetPrefix(prefix.clone())).await?;
    }
    // A full disk must not prevent startup, so the remaining steps may fail. The reconciler fails the
    // intents that are left.
    for intent in own_intents(&state) {
        let change = match intent.action {
            // It cannot be cancelled. Repeating it could discard writes that followed the first attempt.
            Action::RestoreSnapshot { .. } => {
                let epoch = state.epoch_of(&intent.action);
                Change::Finish { intent: intent.id, epoch, result: Err(interrupted(&state, intent)) }
            }
            _ => Change::Cancel { intent: intent.id },
        };
        let request = intent.action.describe();
        tracing::warn!(request, "cancelling a request that the restart interrupted");
        let _ = replica.propose(change, &request).await;
    }
    let change = NodeChange {
        api_address: config.api_address,
        roles: config.roles.clone(),
        labels: config.labels.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect(),
        version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        cluster_versions: Some(config.versions.clone()),
        ..NodeChange::default()
    };
    match submit(Action::UpdateNode { node: replica.id(), change }).await {
        Err(error @ ProposeError::Rejected(_)) => return Err(error),
        Err(error) => {
            tracing::warn!("cannot record the node's configuration: {}", ApiError::from(error).cause)
        }
        Ok(()) => {}
    }
    Ok(true)
}

/// Returns the properties of a node by which voters are chosen. Nodes without these labels share one
/// failure domain.
pub(super) fn voter_profile(node: &NodeProfile) -> Profile {
    let value =
        |label: &str| node.labels.iter().find(|(key, _)| key.as_str() == label).map(|(_, value)| &**value);
    let values: Vec<_> = DOMAIN_LABELS.into_iter().filter_map(value).collect();
    let mut domain = values.join("/");
    domain.truncate(domain.floor_char_boundary(255));
    Profile { domain, eligible: node.roles.contains(&NodeRole::Control) }
}

pub(super) fn random_uuid(rng: &impl Rng) -> Uuid {
    let bits = u128::from(rng.random_u64()) << 64 | u128::from(rng.random_u64());
    uuid::Builder::from_random_bytes(bits.to_le_bytes()).into_uuid()
}
