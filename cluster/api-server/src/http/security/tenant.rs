//! Enforces the confinement of a token to its project. `auth.rs` has the policy.
//!
//! A foreign name is refused by its spelling before any handler runs, so the response cannot depend on the state.
//! Handlers filter their lists with [`Tenant::sees`]. The remaining foreign names in a response are those that an
//! unconfined token has linked to the project's objects, and [`confine`] hides them.

use std::collections::BTreeSet;
use std::sync::Arc;

use ashlar_api::{
    CapacityView, CountsView, Finding, Health, LastKnownClusterSpaceView, MirrorExportsView, MirrorView,
    ProjectView, Severity, SpaceView, StatusView, codes,
};
use ashlar_control::service::ControlHandle;
use ashlar_state::{self as state, ApiError, ApiErrorKind, LogEntry, ProjectName, Reason};
use axum::RequestExt;
use axum::body::Body;
use axum::extract::{Query, RawPathParams, Request, State};
use axum::http::header;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde_json::Value;

use crate::http::error::HttpError;

/// Replaces a foreign name in a response. It is not a valid name.
const HIDDEN: &str = "(hidden)";

/// The query parameters that name an object, and those that at most filter a list. A confined token may send no other.
pub const NAMING_PARAMETERS: &[&str] = &["group", "to", "volume"];
pub const PLAIN_PARAMETERS: &[&str] = &[
    "actor",
    "after",
    "before",
    "copy_bytes",
    "expired_under",
    "extents_max",
    "force",
    "id",
    "keep_volume",
    "lifetime_seconds",
    "limit",
    "names",
    "newest_first",
    "offset",
    "offset_bytes",
    "range",
    "search",
    "selector",
    "severity",
    "without_copy",
];

/// The fields of responses that never name an object of a project, but may have the same text as a foreign name.
/// Those that end in `node` or `nodes` are among them.
const PLAIN_FIELDS: &[&str] = &[
    "chap",
    "class",
    "code",
    "compression",
    "default_class",
    "effect",
    "failure_domain",
    "health",
    "kind",
    "labels",
    "leader",
    "name",
    "node_selector",
    "owner",
    "phase",
    "pinned",
    "project",
    "remote",
    "remote_role",
    "role",
    "roles",
    "severity",
    "state",
    "tls",
    "type",
];

/// The access of a confined token to a route, if its role suffices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confined {
    /// Nothing.
    Refused,
    /// Use it with the project's objects, of which each parameter of the path names one. The handler of a list omits
    /// the others.
    Own,
    /// Use it although no parameter of the path names an object of a project, except for a `{group}`. The handler
    /// omits what belongs to others.
    Shared,
    /// Use it if the path has the number of one of the project's operations.
    OwnOperation,
    /// Use it if the path names the project itself.
    OwnProject,
}

/// The project to which the token of a request is confined, if any. Each request with a token has it as an extension.
#[derive(Clone, Debug)]
pub struct Tenant(pub Option<ProjectName>);

impl Tenant {
    /// Returns the project, if the token is confined.
    pub fn project(&self) -> Option<&ProjectName> {
        self.0.as_ref()
    }

    /// Returns true if the caller may know the object `name`.
    pub fn sees(&self, name: &str) -> bool {
        self.project().is_none_or(|project| project.contains(name))
    }

    /// Checks that the caller may clone `source`: an object of its project, or a template. The error is the same for a
    /// foreign source and an unknown one.
    pub fn check_clone_source(&self, state: &state::State, source: &str) -> Result<(), Reason> {
        let is_template = || {
            state::SnapshotVolumeName::parse(source).is_ok_and(|it| state.tenancy().is_template(&it.snapshot))
        };
        self.project().filter(|_| !is_template()).map_or(Ok(()), |project| project.check_contains(source))
    }

    /// Returns true if the caller may know `entry`. A project gets the requests of its tokens. A revoked token may have
    /// had the same name as one of them.
    pub fn sees_event(&self, state: &state::State, entry: &LogEntry) -> bool {
        let token = entry.actor.as_ref().and_then(|actor| state.tokens().all().get(actor));
        self.0.is_none()
            || token.is_some_and(|it| it.project == self.0 && entry.time_ms >= Some(it.created_ms))
    }

    /// Returns `mirror` without the targets and hosts of the other cluster, if the caller is confined. They need not
    /// be in its project, and it cannot activate them.
    pub fn reduce_mirror(&self, mirror: MirrorView) -> MirrorView {
        if self.0.is_none() { mirror } else { MirrorView { exports: MirrorExportsView::default(), ..mirror } }
    }

    /// Returns `status` with the figures of the caller's project in place of those about other objects.
    pub fn reduce_status(&self, state: &state::State, status: StatusView) -> StatusView {
        let own = self.project().map(|name| (name, state.tenancy().projects().get(name)));
        let Some((name, project)) = own else { return status };
        let project = project.map(|project| ProjectView::of(state, name, project));
        let figure = |field: fn(&ProjectView) -> u64| project.as_ref().map_or(0, field);
        // Any of the cluster's findings may name objects of other projects, so one finding stands for all of them.
        let mut findings = Vec::new();
        if status.health != Health::Ok {
            let severity =
                if status.health == Health::Degraded { Severity::Degraded } else { Severity::Unavailable };
            let cause = format!("The cluster is {}. Project {name} may be affected.", status.health.as_str());
            findings.push(
                Finding::of_cluster(&codes::cluster::CLUSTER_NEEDS_ADMINISTRATOR, cause).at_least(severity),
            );
        }
        if project.as_ref().is_some_and(ProjectView::is_over_quota) {
            let cause = format!("Project {name} exceeds its quota.");
            findings.push(Finding::new(&codes::space::PROJECT_OVER_QUOTA, name, cause));
        }
        let (shares, share_count) = ashlar_api::ShareSummary::list(state, |volume| name.contains(volume));
        // Every field is listed, so that a new one needs a decision.
        StatusView {
            shares,
            node: status.node,
            leader: status.leader,
            cluster_version: status.cluster_version,
            nodes: status.nodes,
            health: Health::of(&findings),
            findings,
            counts: CountsView {
                volumes: figure(|it| it.volumes),
                snapshots: figure(|it| it.snapshots),
                targets: figure(|it| it.targets),
                hosts: figure(|it| it.hosts),
                devices: status.counts.devices,
                shares: share_count,
                ..CountsView::default()
            },
            capacity: CapacityView {
                provisioned_bytes: figure(|it| it.provisioned_bytes),
                ..status.capacity
            },
            space: SpaceView::ZERO,
            last_known: status
                .last_known
                .map(|last| LastKnownClusterSpaceView { space: SpaceView::ZERO, ..last }),
            dedup_domains: status.dedup_domains.into_iter().filter(|it| name.contains(&it.name)).collect(),
            has_full_redundancy: status.has_full_redundancy,
            omitted_findings: Vec::new(),
            scrub: None,
            rebuild: None,
            single_points_of_failure: Vec::new(),
        }
    }
}

/// Checks the path and the query of a confined token's request, and hides the foreign names in the response.
pub async fn confine(State(control): State<ControlHandle>, mut request: Request, next: Next) -> Response {
    let Some(Tenant(Some(project))) = request.extensions().get::<Tenant>().cloned() else {
        return next.run(request).await;
    };
    let before = control.state();
    let what = format!("{} {}", request.method(), request.uri().path());
    if let Err(reason) = check(&before, &project, &mut request).await {
        return HttpError::from(reason.into_error(what)).into_response();
    }
    let response = next.run(request).await;
    let mut linked = before.tenancy().linked_names(&project);
    let after = control.state();
    if !Arc::ptr_eq(&before, &after) {
        linked.extend(after.tenancy().linked_names(&project));
    }
    if linked.is_empty() {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, usize::MAX).await.ok();
    if bytes.as_ref().is_some_and(|bytes| bytes.is_empty()) {
        return Response::from_parts(parts, Body::empty());
    }
    let Some(mut value) = bytes.and_then(|bytes| serde_json::from_slice::<Value>(&bytes).ok()) else {
        let error = ApiError::new(ApiErrorKind::Failed, what, "the response cannot be confined to a project");
        return HttpError::from(error.outcome_unknown("a requested change may have been applied"))
            .into_response();
    };
    hide(&mut value, &linked);
    parts.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(parts, value.to_string().into())
}

async fn check(state: &state::State, project: &ProjectName, request: &mut Request) -> Result<(), Reason> {
    let malformed = || Reason::new(ApiErrorKind::Invalid, "the path or the query is malformed");
    let rule = request.extensions().get::<Confined>().copied().unwrap_or(Confined::Refused);
    if rule == Confined::Refused {
        return Err(project.forbid("make this request"));
    }
    let parameters = request.extract_parts::<RawPathParams>().await.map_err(|_| malformed())?;
    for (key, value) in &parameters {
        match rule {
            Confined::Shared if key != "group" => {}
            Confined::OwnProject if value == project.as_str() => {}
            Confined::OwnProject | Confined::Refused => return Err(project.forbid("see other projects")),
            Confined::Own | Confined::Shared => project.check_contains(value)?,
            Confined::OwnOperation => {
                state.tenancy().find_operation(project, value.parse().map_err(|_| malformed())?)?;
            }
        }
    }
    let Query(query) =
        Query::<Vec<(String, String)>>::try_from_uri(request.uri()).map_err(|_| malformed())?;
    for (key, value) in query {
        // That is a name within the group of the path.
        if key == "volume" && request.uri().path().ends_with("/diff") {
            continue;
        }
        if NAMING_PARAMETERS.contains(&key.as_str()) {
            project.check_contains(&value)?;
        } else if !PLAIN_PARAMETERS.contains(&key.as_str()) {
            return Err(project.forbid("use one of these query parameters"));
        }
    }
    Ok(())
}

/// Replaces the `linked` names in all strings of `value`.
fn hide(value: &mut Value, linked: &BTreeSet<String>) {
    match value {
        Value::String(text) => *text = hide_in_text(text, linked),
        Value::Array(items) => items.iter_mut().for_each(|item| hide(item, linked)),
        Value::Object(fields) => {
            let is_plain =
                |key: &str| PLAIN_FIELDS.contains(&key) || key.ends_with("node") || key.ends_with("nodes");
            fields.iter_mut().filter(|(key, _)| !is_plain(key)).for_each(|(_, field)| hide(field, linked));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Replaces each word that is a `linked` name, or the name of a volume or snapshot of such a group.
fn hide_in_text(text: &str, linked: &BTreeSet<String>) -> String {
    // An NQN may contain any visible character, and the case of an initiator's name varies.
    if linked.contains(text) || (text.contains(':') && linked.contains(&text.to_ascii_lowercase())) {
        return HIDDEN.to_owned();
    }
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"._-/@".contains(c);
    let hide_word = |piece: &str| {
        let word = piece.trim_end_matches(is_separator);
        let head = word.split(['/', '@']).next().unwrap_or_default();
        match linked.contains(head) || linked.contains(head.trim_end_matches('.')) {
            true => format!("{HIDDEN}{}", &piece[word.len()..]),
            false => piece.to_owned(),
        }
    };
    text.split_inclusive(is_separator).map(hide_word).collect()
}

#[cfg(test)]
mod tests {
    use ashlar_api::Phase;
    use ashlar_control::service::{Live, status_view};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_tenant_gets_the_last_known_capacity_without_the_space_of_others() {
        let state = state::State::default();
        let space = SpaceView { physical_bytes: Some(7), ..SpaceView::ZERO };
        let last = LastKnownClusterSpaceView {
            age_ms: Some(1),
            usable_free_bytes: Some(2),
            used_bytes: Some(3),
            space,
        };
        let status = StatusView {
            last_known: Some(last),
            ..status_view(&state, &Live::default(), None, Phase::Ready)
        };
        let reduced = Tenant(ProjectName::parse("acme").ok()).reduce_status(&state, status);
        assert_eq!(reduced.last_known, Some(LastKnownClusterSpaceView { space: SpaceView::ZERO, ..last }));
    }

    #[test]
    fn linked_names_are_hidden_as_whole_words() {
        let linked = ["gold", "ok", "iqn.2000-01.org:h"].map(String::from).into();
        let mut value = json!({
            "origin": "gold@v1", "clones": ["gold/a", "acme.gold", "golden"], "initiator": "IQN.2000-01.org:H",
            "hint": "detach it from `gold`, or delete gold.", "health": "ok", "node": "gold",
        });
        hide(&mut value, &linked);
        let expected = json!({
            "origin": HIDDEN, "clones": [HIDDEN, "acme.gold", "golden"], "initiator": HIDDEN,
            "hint": "detach it from `(hidden)`, or delete (hidden)", "health": "ok", "node": "gold",
        });
        assert_eq!(value, expected);
    }
}
