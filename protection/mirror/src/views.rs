//! The status of remotes and mirrors, as this node sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_api::codes::protection;
use ashlar_api::{
    Definition, Finding, InactiveTargetView, MirrorExportsView, MirrorList, MirrorState, MirrorView,
    RemoteList, RemoteView,
};
use ashlar_env::timeout::with_deadline;
use ashlar_state::MirrorRole::{Demoting, Primary, Replica, Suspended};
use ashlar_state::{ApiError, Mirror, Name, Reason, State, TargetCopy};
use futures_util::future::join_all;

use crate::service::MirrorService;
use crate::wire::{Request, Response, Side};
use crate::worker::is_split;

/// The lowest lag that causes a warning. Shorter intervals cannot cover the failover of a node.
const LAG_LIMIT_MS_MIN: u64 = 20_000;
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

/// All remotes and mirrors according to the last probes.
#[derive(Debug, Clone, Default)]
pub struct Overview {
    /// The remotes, without their health.
    pub remotes: Vec<RemoteView>,
    /// The mirrors.
    pub mirrors: Vec<MirrorView>,
}

impl Overview {
    /// Returns the findings for the status of the cluster. An unreachable remote gets one finding for all its mirrors.
    pub fn findings(&self) -> Vec<Finding> {
        let mut unreachable = BTreeMap::new();
        for remote in &self.remotes {
            let Some(error) = &remote.error else { continue };
            let mut finding = unreachable_remote(&remote.name, error);
            let impact = |lag_ms: u64| format!("The lag of its mirrors is up to {} s.", lag_ms / 1000);
            finding.impact.extend(remote.lag_ms.map(impact));
            unreachable.insert(&remote.name, finding);
        }
        let mut findings = Vec::new();
        for view in &self.mirrors {
            match &view.finding {
                // The remote of a mirror may have been removed by force.
                Some(finding) if view.state == MirrorState::Unreachable => {
                    unreachable.entry(&view.remote).or_insert_with(|| finding.clone());
                }
                finding => findings.extend(finding.clone()),
            }
            if let Some(failure) = view.exports.failure.as_ref().filter(|_| view.role == Replica) {
                let cause = format!("The targets and hosts of group {} cannot be copied.", view.group);
                findings.push(
                    Finding::new(&protection::MIRROR_TARGETS_OUTDATED, &view.group, cause).detail(failure),
                );
            }
        }
        findings.extend(unreachable.into_values());
        findings
    }
}

fn unreachable_remote(remote: &str, error: &str) -> Finding {
    let cause = format!("This node has no contact with remote {remote}.");
    Finding::new(&protection::REMOTE_UNREACHABLE, remote, cause).detail(error)
}

impl MirrorService {
    /// Returns the status without contacting any remote.
    pub fn overview(&self) -> Overview {
        let state = self.control.state();
        Overview {
            remotes: state.mirrors().remotes().keys().map(|name| self.remote_view(name)).collect(),
            mirrors: state.mirrors().all().iter().map(|(group, it)| self.view(group, it)).collect(),
        }
    }

    /// Returns all remotes with their current health.
    pub async fn remotes(&self) -> RemoteList {
        let state = self.control.state();
        RemoteList { remotes: join_all(state.mirrors().remotes().keys().map(|name| self.remote(name))).await }
    }

    /// Returns the current status of all mirrors.
    pub async fn mirrors(&self) -> MirrorList {
        let state = self.control.state();
        join_all(state.mirrors().remotes().keys().map(|name| self.verify_status(name))).await;
        MirrorList { mirrors: self.overview().mirrors }
    }

    /// Returns the current status of the mirror of `group`.
    pub async fn mirror(&self, group: &Name) -> Result<MirrorView, ApiError> {
        let fail = |reason: Reason| reason.into_error(format!("show the mirror of group {group}"));
        let state = self.current_state().await.map_err(fail)?;
        self.verify_status(&state.mirrors().find(group).map_err(fail)?.remote).await;
        Ok(self.view(group, self.control.state().mirrors().find(group).map_err(fail)?))
    }

    /// Probes a remote that counts as reachable. One that is known to be down must not delay the operator.
    async fn verify_status(&self, name: &Name) {
        if !self.remotes.has_failed(name) {
            self.remotes.refresh(name).await;
        }
    }

    pub(crate) async fn remote(&self, name: &Name) -> RemoteView {
        self.verify_status(name).await;
        let mut view = self.remote_view(name);
        if view.reachable
            && let Some(Ok(Response::Health(health))) =
                with_deadline(self.runtime.sleep(HEALTH_TIMEOUT), self.remotes.call(name, Request::Health))
                    .await
        {
            view.health = Some(health);
        }
        view
    }

    fn remote_view(&self, name: &Name) -> RemoteView {
        let state = self.control.state();
        let lags: Vec<_> =
            state.mirrors().with_remote(name).map(|(group, it)| self.view(group, it).lag_ms).collect();
        let error = self.remotes.status(name).err().map(|reason| reason.cause);
        let limits = state.mirrors().limits_of(name);
        RemoteView {
            name: name.to_string(),
            addresses: state
                .mirrors()
                .remotes()
                .get(name)
                .map(|remote| remote.addresses.clone())
                .unwrap_or_default(),
            reachable: error.is_none(),
            error,
            health: None,
            mirrors: lags.len(),
            lag_ms: lags.into_iter().flatten().max(),
            provisioned_bytes: state.tenancy().remote_bytes(name),
            quota_bytes: limits.quota_bytes,
            projects: limits.projects.iter().map(ToString::to_string).collect(),
        }
    }

    fn view(&self, group: &Name, own: &Mirror) -> MirrorView {
        let progress = &own.progress;
        let side = self.remotes.recent_side(own);
        let other = side.as_ref().ok().and_then(Option::as_ref);
        let point = other.and_then(|other| crate::worker::common_point(own, other));
        // The report of the other side may be older than the record, so only an empty replica overrides that.
        let is_lost = own.role == Primary && other.is_some_and(|other| other.points.is_empty());
        let point = point.or(progress.points.first().filter(|_| progress.is_confirmed && !is_lost));
        let lag_ms = point.map(|point| self.runtime.now_ms().saturating_sub(point.time_ms));
        let (state, finding) = condition(group, own, &side, lag_ms);
        MirrorView {
            group: group.to_string(),
            remote: own.remote.to_string(),
            role: own.role,
            remote_role: other.map(|other| other.role),
            state,
            finding,
            interval_ms: own.interval_ms,
            snapshot: point.map(|point| point.name.to_string()),
            lag_ms,
            lag_limit_ms: lag_limit_ms(own),
            sync_pending: progress.is_sync_pending,
            transfer_bytes: transfer_bytes(own).or(other.and_then(|other| other.transfer_bytes)),
            last_transfer_bytes: progress.last_transfer_bytes,
            received_bytes: progress.received_bytes,
            labels: self.labels_of(group).to_map(),
            exports: exports_view(&self.control.state(), group),
        }
    }
}

fn exports_view(state: &State, group: &Name) -> MirrorExportsView {
    let Some(record) = state.mirrors().exports_of(group) else { return MirrorExportsView::default() };
    let cluster = state.membership().cluster().map(|it| it.id).unwrap_or_default();
    let target_view = |(name, copy): (&Name, &TargetCopy)| {
        let (nqn, iqn) = match state.exports().targets().get(name) {
            Some(own) => (own.nqn.clone(), own.iqn.clone()),
            None => state.target_prefix().names_of_copy(name, cluster),
        };
        InactiveTargetView {
            name: name.to_string(),
            nqn: nqn.to_string(),
            iqn: iqn.to_string(),
            nsids: copy.volumes.keys().copied().collect(),
            hosts: copy.hosts.iter().map(Name::to_string).collect(),
        }
    };
    // A host with secrets of its own keeps them.
    let needs_secrets = |name: &Name| {
        let own = state.exports().hosts().get(name);
        own.is_none_or(|own| own.provenance.as_ref().is_some_and(|it| !it.is_edited))
    };
    let hosts = record.copy.iter().flat_map(|copy| copy.hosts.values());
    let hosts = hosts.filter(|host| needs_secrets(&host.name) && host.has_withheld_secret());
    let detached: BTreeSet<_> = record.detached.iter().map(|it| it.target.to_string()).collect();
    MirrorExportsView {
        copy_secrets: record.shares_secrets,
        inactive_targets: record.copy.iter().flat_map(|copy| &copy.targets).map(target_view).collect(),
        hosts_without_secrets: hosts.map(|host| host.name.to_string()).collect(),
        detached_from: detached.into_iter().collect(),
        failure: record.failure.clone(),
        conflicts: record.conflicts.clone(),
        notes: record.notes.clone(),
    }
}

pub(crate) fn transfer_bytes(own: &Mirror) -> Option<u64> {
    own.progress.incoming.as_ref().map(|incoming| incoming.cursor.unwrap_or_default().received_bytes)
}

fn lag_limit_ms(own: &Mirror) -> u64 {
    own.interval_ms.saturating_mul(2).max(LAG_LIMIT_MS_MIN)
}

/// Returns the most serious condition that applies, and its finding unless the condition is `ok`.
fn condition(
    group: &Name,
    own: &Mirror,
    other: &Result<Option<Side>, Reason>,
    lag_ms: Option<u64>,
) -> (MirrorState, Option<Finding>) {
    use MirrorState::{
        BothPrimary, Failed, Initializing, Lagging, Paused, SplitBrain, Switching, Unreachable,
    };
    let remote = &own.remote;
    let problem = |state: MirrorState, definition: &Definition, predicate: &str| {
        let cause = format!("The mirror of group {group} with remote {remote} {predicate}.");
        let mut finding = Finding::new(definition, group, cause);
        let impact = |lag_ms: u64| format!("The last mirrored snapshot is {} s old.", lag_ms / 1000);
        finding.impact.extend(lag_ms.map(impact));
        (state, Some(finding))
    };
    let failing = |definition: &Definition, predicate: &str, failure: &str| {
        (Failed, problem(Failed, definition, predicate).1.map(|finding| finding.detail(failure)))
    };
    let known_side = other.as_ref().ok().and_then(Option::as_ref);
    if own.role == Suspended {
        let predicate = "is suspended, because this cluster's control state was rolled back";
        return if known_side.is_some_and(|other| other.role == Replica) {
            problem(
                Failed,
                &protection::MIRROR_WITHOUT_PRIMARY,
                &format!("{predicate}. The other side is a replica"),
            )
        } else {
            problem(Failed, &protection::MIRROR_SUSPENDED, predicate)
        };
    }
    // A split brain is shown once it is recorded, so that no outage can hide it again.
    let is_seen = known_side.is_some_and(|other| is_split(own, other));
    if own.progress.is_split && (is_seen || other.is_err()) {
        let predicate = "has a split brain. The sides have diverged, and neither is overwritten";
        return problem(SplitBrain, &protection::MIRROR_SPLIT_BRAIN, predicate);
    }
    let failure = own.progress.failure.as_ref();
    let other = match (other, failure) {
        // The failures of a replica include those of the link, which the other conditions explain better.
        (_, Some(failure)) if known_side.is_some() || own.role != Replica => {
            return failing(&protection::MIRROR_FAILING, "is failing", failure);
        }
        (Ok(Some(other)), _) => other,
        (Ok(None), _) => {
            return problem(Failed, &protection::MIRROR_ONE_SIDED, "exists only in this cluster");
        }
        (Err(reason), _) => return (Unreachable, Some(unreachable_remote(remote.as_str(), &reason.cause))),
    };
    if let Some(failure) = &other.failure {
        return failing(&protection::MIRROR_STOPPED_ON_REMOTE, "is failing there", failure);
    }
    match (own.role, other.role) {
        (Primary, Primary) => problem(BothPrimary, &protection::MIRROR_BOTH_PRIMARY, "has two primaries"),
        (_, Suspended) => problem(Failed, &protection::MIRROR_STOPPED_ON_REMOTE, "is suspended there"),
        (Replica | Demoting, Replica | Demoting) => {
            problem(Failed, &protection::MIRROR_WITHOUT_PRIMARY, "has no primary")
        }
        _ if own.is_paused => problem(Paused, &protection::MIRROR_PAUSED, "is paused"),
        _ if other.is_paused => problem(Paused, &protection::MIRROR_STOPPED_ON_REMOTE, "is paused there"),
        (Primary, Replica) | (Replica, Primary) => match lag_ms {
            None => problem(Initializing, &protection::MIRROR_IN_TRANSITION, "is making a full copy"),
            Some(lag_ms) if lag_ms > lag_limit_ms(own) => {
                let predicate = format!("lags by more than {} s", lag_limit_ms(own) / 1000);
                problem(Lagging, &protection::MIRROR_LAGGING, &predicate)
            }
            Some(_) => (MirrorState::Ok, None),
        },
        _ => problem(Switching, &protection::MIRROR_IN_TRANSITION, "is changing its roles"),
    }
}
