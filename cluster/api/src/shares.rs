//! Shares: volumes whose file system one machine serves to several others.

use ashlar_state::{LeaseStep, LeaseTerms, MemberKey, Share, State, Volume};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

/// Maximum number of shares in a status.
const SUMMARIES_MAX: usize = 20;

/// A volume that machines may mount as a share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShareView {
    /// Name of the volume.
    pub volume: String,
    /// UUID of the volume.
    pub volume_id: Uuid,
    /// Size of the volume, in bytes.
    pub size_bytes: u64,
    /// Rises with each change of the lease. A lease step must name the current value.
    pub version: u64,
    /// The machines that may mount the share, in the order of their names.
    pub members: Vec<ShareMemberView>,
    /// The member that holds the lease; null if none does.
    pub server: Option<ShareServerView>,
    /// The member that has last failed as the server; null if a server has answered its clients since.
    pub failed_server: Option<String>,
}

/// A machine that may mount a share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShareMemberView {
    /// Name of its host.
    pub host: String,
    /// Its Ed25519 public key, in hexadecimal.
    #[schema(value_type = String)]
    pub key: MemberKey,
}

/// The member that serves a share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShareServerView {
    /// Name of its host.
    pub host: String,
    /// Its key. A project cannot find that key by the name, if the names of several members are hidden from it.
    #[schema(value_type = String)]
    pub key: MemberKey,
    /// What it has declared.
    pub terms: LeaseTerms,
    /// True if a member has reported that the server does not answer, and the server has not objected yet.
    pub is_challenged: bool,
    /// True if an operator has deleted the target of the lease.
    pub is_fenced: bool,
}

impl ShareView {
    fn of(state: &State, volume: &Volume, share: &Share) -> Self {
        let member = |(host, key): (&_, &_)| ShareMemberView { host: ToString::to_string(host), key: *key };
        Self {
            volume: volume.name.to_string(),
            volume_id: volume.id.0,
            size_bytes: volume.size_bytes,
            version: share.version,
            members: share.members.iter().map(member).collect(),
            failed_server: share.failed_server.as_ref().map(ToString::to_string),
            server: share.lease.as_ref().map(|lease| ShareServerView {
                host: lease.host.to_string(),
                key: share.members[&lease.host],
                terms: lease.terms.clone(),
                is_challenged: lease.is_challenged,
                is_fenced: !state.exports().targets().contains_key(&lease.terms.target),
            }),
        }
    }

    /// Returns the share of the volume `id`, if that volume has members.
    pub fn find(state: &State, id: Uuid) -> Option<Self> {
        let id = ashlar_state::VolumeId(id);
        Some(Self::of(state, state.catalog().volumes().get(&id)?, state.exports().shares().get(&id)?))
    }

    /// Returns the key of the member `host`.
    pub fn key_of(&self, host: &str) -> Option<MemberKey> {
        self.members.iter().find(|member| member.host == host).map(|member| member.key)
    }
}

/// All shares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShareList {
    /// The shares, in the order of their names.
    pub shares: Vec<ShareView>,
}

/// A share in the status of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ShareSummary {
    /// Name of the volume.
    pub volume: String,
    /// The host that serves the share; null if none does.
    pub server: Option<String>,
    /// True if a member has reported that the server does not answer.
    pub is_challenged: bool,
    /// The number of machines that may mount the share.
    pub members: u64,
}

impl ShareSummary {
    /// Returns the first 20 of the shares whose names satisfy `is_visible`, the challenged ones first, and the number of all.
    pub fn list(state: &State, is_visible: impl Fn(&str) -> bool) -> (Vec<Self>, u64) {
        let summary = |(id, share): (_, &Share)| {
            let volume = state.catalog().volumes().get(id).filter(|it| is_visible(it.name.as_str()))?;
            Some(Self {
                volume: volume.name.to_string(),
                server: share.lease.as_ref().map(|lease| lease.host.to_string()),
                is_challenged: share.lease.as_ref().is_some_and(|lease| lease.is_challenged),
                members: share.members.len() as u64,
            })
        };
        let mut all: Vec<_> = state.exports().shares().iter().filter_map(summary).collect();
        all.sort_by(|a, b| (!a.is_challenged, &a.volume).cmp(&(!b.is_challenged, &b.volume)));
        let count = all.len() as u64;
        all.truncate(SUMMARIES_MAX);
        (all, count)
    }
}

/// Makes a host a member of a share.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AllowMemberRequest {
    /// The Ed25519 public key of the machine, in hexadecimal.
    #[schema(value_type = String)]
    pub key: MemberKey,
}

/// What a member asks of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MemberCommand {
    /// Change the lease.
    Lease {
        /// The version of the share on which the step is based.
        version: u64,
        /// The step.
        step: LeaseStep,
    },
    /// As the server, get access to the volume once the previous server has been fenced on all gateways.
    Attach {
        /// The target of the member's lease.
        target: String,
    },
}

impl MemberCommand {
    /// Returns the bytes that the member `host` of the share of `volume_id` signs.
    pub fn signed_bytes(&self, volume_id: Uuid, host: &str) -> Vec<u8> {
        serde_json::to_vec(&("ashlar share command", volume_id, host, self))
            .expect("it has no fallible values")
    }
}

/// A command with the proof that it comes from a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MemberRequest {
    /// The command.
    pub command: MemberCommand,
    /// In hexadecimal, the member's Ed25519 signature of the compact JSON array `["ashlar share command", VOLUME-UUID, HOST,
    /// COMMAND]`.
    #[serde(with = "hex")]
    #[schema(value_type = String)]
    pub signature: Vec<u8>,
}
