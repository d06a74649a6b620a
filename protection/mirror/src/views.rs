//! The status of remotes and mirrors, as this node sees it.

use std::collections::BTreeSet;
use std::time::Duration;

use ashlar_api::{
    InactiveTargetView, MirrorExportsView, MirrorList, MirrorState, MirrorView, RemoteList, RemoteView,
};
use ashlar_env::timeout::with_deadline;
use ashlar_state::MirrorRole::{Demoting, HandingOver, Primary, Replica, Suspended};
use ashlar_state::{ApiError, Iqn, Mirror, Name, Nqn, Reason, State, TargetCopy};
use futures_util::future::join_all;

use crate::service::MirrorService;
use crate::wire::{Request, Response, Side};

/// The lowest lag that causes a warning. Shorter intervals cannot cover the failover of a node.
const LAG_LIMIT_MS_MIN: u64 = 20_000;
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of groups that the warnings name.
const WARNINGS_MAX: usize = 10;

/// All remotes and mirrors according to the last probes.
#[derive(Debug, Clone, Default)]
pub struct Overview {
    /// The remotes, without their health.
    pub remotes: Vec<RemoteView>,
    /// The mirrors.
    pub mirrors: Vec<MirrorView>,
}

impl Overview {
    /// Returns the warnings for the status of the cluster.
    pub fn warnings(&self) -> Vec<String> {
        let unused = self.remotes.iter().filter(|remote| remote.mirrors == 0);
        let mut warnings: Vec<_> = unused.filter_map(|remote| remote.error.clone()).collect();
        let mut affected: Vec<_> = self.mirrors.iter().filter(|it| it.state != MirrorState::Ok).collect();
        affected.sort_by_key(|it| it.state != MirrorState::SplitBrain);
        for view in affected.iter().take(WARNINGS_MAX) {
            let lag = view.lag_ms.map(|lag_ms| format!(" (lag {} s)", lag_ms / 1000)).unwrap_or_default();
            let detail = view.detail.as_deref().unwrap_or_default();
            warnings.push(format!("mirror of group {}{lag}: {detail}", view.group));
        }
        if affected.len() > WARNINGS_MAX {
            let count = affected.len() - WARNINGS_MAX;
            warnings.push(format!("{count} more mirrors are not ok; see `ashlar mirror list`"));
        }
        let mut outdated =
            self.mirrors.iter().filter_map(|it| Some((&it.group, it.exports.failure.as_ref()?)));
        if let Some((group, cause)) = outdated.next() {
            let others = match outdated.count() {
                0 => String::new(),
                count => format!(" and {count} more"),
            };
            warnings.push(format!("cannot copy the targets and hosts of group {group}{others}: {cause}"));
        }
        warnings
    }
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
        let (progress, side) = (&own.progress, self.remotes.recent_side(own));
        let other = side.as_ref().ok().and_then(Option::as_ref);
        let point = other.and_then(|other| crate::worker::common_point(own, other));
        // The report of the other side may be older than the record, so only an empty replica overrides that.
        let is_lost = own.role == Primary && other.is_some_and(|other| other.points.is_empty());
        let point = point.or(progress.points.first().filter(|_| progress.is_confirmed && !is_lost));
        let lag_ms = point.map(|point| self.runtime.now_ms().saturating_sub(point.time_ms));
        let (state, detail) = condition(group, own, &side, lag_ms);
        MirrorView {
            group: group.to_string(),
            remote: own.remote.to_string(),
            role: own.role,
            remote_role: other.map(|other| other.role),
            state,
            detail: (state != MirrorState::Ok).then_some(detail),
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
            None => (Nqn::of_copied_target(name, cluster), Iqn::of_copied_target(name, cluster)),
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

/// Returns the most serious condition that applies, and its explanation.
fn condition(
    group: &Name,
    own: &Mirror,
    other: &Result<Option<Side>, Reason>,
    lag_ms: Option<u64>,
) -> (MirrorState, String) {
    use MirrorState::{
        BothPrimary, Failed, Initializing, Lagging, Paused, SplitBrain, Switching, Unreachable,
    };
    let (remote, progress) = (&own.remote, &own.progress);
    let demote = format!("`ashlar mirror demote {group}`");
    if own.role == Suspended {
        let promote = format!("`ashlar mirror promote {group} --force`");
        return (
            Failed,
            format!(
                "it is suspended, because the control state was rolled back; run {promote} if this \
                                 side had been promoted, or else {demote}"
            ),
        );
    }
    // The failures of a replica include those of the link, which the other conditions explain better.
    if let Some(failure) = progress.failure.as_ref().filter(|_| other.is_ok() || own.role != Replica) {
        return (Failed, failure.clone());
    }
    let other = match other {
        Ok(Some(other)) => other,
        Ok(None) => {
            return (Failed, format!("remote {remote} does not mirror it; enable it again, or disable it"));
        }
        Err(reason) => return (Unreachable, reason.cause.clone()),
    };
    let is_split = match (own.role, other.role) {
        (Primary, Primary) => progress.has_diverged && other.has_diverged,
        (HandingOver | Demoting, _) => progress.has_diverged,
        (_, HandingOver | Demoting) => other.has_diverged,
        _ => false,
    };
    if is_split {
        return (
            SplitBrain,
            format!(
                "split brain: this side and remote {remote} have diverged, and neither is \
                                     overwritten; run {demote} with --discard on the side to abandon"
            ),
        );
    }
    if let Some(failure) = &other.failure {
        return (Failed, format!("on remote {remote}: {failure}"));
    }
    match (own.role, other.role) {
        (Primary, Primary) => {
            (BothPrimary, format!("remote {remote} is a primary too; run {demote} on the outdated side"))
        }
        (_, Suspended) => (Failed, format!("it is suspended on remote {remote}")),
        (Replica | Demoting, Replica | Demoting) => {
            (Failed, "neither side is a primary; promote one".to_owned())
        }
        _ if own.is_paused => (Paused, "it is paused".to_owned()),
        _ if other.is_paused => (Paused, format!("it is paused on remote {remote}")),
        (Primary, Replica) | (Replica, Primary) => match lag_ms {
            None => (Initializing, "the full copy is not complete yet".to_owned()),
            Some(lag_ms) if lag_ms > lag_limit_ms(own) => {
                (Lagging, format!("the lag exceeds {} s", lag_limit_ms(own) / 1000))
            }
            Some(_) => (MirrorState::Ok, String::new()),
        },
        _ => (Switching, "the roles are changing".to_owned()),
    }
}
