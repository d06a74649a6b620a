//! Authentication and authorization. This file contains the whole access policy.
//!
//! [`authorize`] runs before any handler, and so before a request's body is read. A route that [`POLICY`] does
//! not list is restricted to admins. A body can only raise the required role; see [`RequestBody`].
//!
//! Each route and each body also says what a token that is confined to a project may do with it.

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ashlar_api::{self as api, Backing, Role, TokenSecret};
use ashlar_control::service::AUDIT_TARGET;
use ashlar_state::{ApiError, ApiErrorKind, ErrorCode, MirrorRole, Name, ProjectName};
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{ContentBuilder, OpenApi, Ref, ResponseBuilder};

use super::error::HttpError;
use super::keyring::Keyring;
use super::protection::mirror::link;
use super::security::tenant::Confined::{self, Own, OwnOperation, OwnProject, Refused, Shared};
use super::security::tenant::Tenant;

/// The longest time for which a waiting request outlasts its token.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The properties of a connection. Each request carries them as an extension.
#[derive(Clone, Copy, Debug, Default)]
pub struct Transport {
    /// True if both ends have a loopback address.
    pub is_loopback: bool,
    pub is_tls: bool,
    /// The client's address.
    pub source: Option<SocketAddr>,
    /// The address at which the client reached this node.
    pub local_address: Option<IpAddr>,
}

/// The name of the token that a request has presented.
#[derive(Clone, Debug)]
pub struct Actor(pub Name);

/// The callers that a route admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Public,
    /// Public on loopback, and for all roles elsewhere.
    Local,
    /// Paired clusters, and holders of a pairing token. No API token is accepted.
    Remote,
    AtLeast(Role),
}

const MONITOR: Access = Access::AtLeast(Role::Monitor);
const VIEWER: Access = Access::AtLeast(Role::Viewer);
const OPERATOR: Access = Access::AtLeast(Role::Operator);
const ADMIN: Access = Access::AtLeast(Role::Admin);

/// The method, path and access of every route, and what a confined token may do with it.
const POLICY: &[(&str, &str, Access, Confined)] = &[
    ("GET", "/", Access::Public, Shared),
    ("GET", "/console/{*file}", Access::Public, Shared),
    ("GET", "/healthz", Access::Public, Shared),
    ("GET", "/readyz", Access::Public, Shared),
    ("GET", "/v1/openapi.json", Access::Public, Shared),
    ("GET", "/metrics", Access::Local, Refused),
    ("GET", "/v1/status", MONITOR, Shared),
    ("GET", "/v1/whoami", MONITOR, Shared),
    ("GET", "/v1/load", VIEWER, Shared),
    ("GET", "/v1/load/history", VIEWER, Refused),
    ("GET", "/v1/events", VIEWER, Shared),
    ("GET", "/v1/nodes", VIEWER, Shared),
    ("GET", "/v1/nodes/{name}", VIEWER, Shared),
    ("PATCH", "/v1/nodes/{name}", ADMIN, Refused),
    ("DELETE", "/v1/nodes/{name}", ADMIN, Refused),
    ("GET", "/v1/nodes/{name}/sole-paths", VIEWER, Refused),
    ("PUT", "/v1/nodes/{name}/drain", ADMIN, Refused),
    ("DELETE", "/v1/nodes/{name}/drain", ADMIN, Refused),
    ("PUT", "/v1/nodes/{name}/maintenance", ADMIN, Refused),
    ("DELETE", "/v1/nodes/{name}/maintenance", ADMIN, Refused),
    ("GET", "/v1/master-key", VIEWER, Refused),
    ("POST", "/v1/master-key/rotate", ADMIN, Refused),
    ("POST", "/v1/master-key/abandon", ADMIN, Refused),
    ("GET", "/v1/cluster/ca", VIEWER, Shared),
    ("GET", "/v1/cluster/rotation", VIEWER, Refused),
    ("POST", "/v1/cluster/ca/rotation", ADMIN, Refused),
    ("POST", "/v1/nodes/{name}/rotate-key", ADMIN, Refused),
    ("GET", "/v1/plan", VIEWER, Refused),
    ("GET", "/v1/cluster/join-tokens", ADMIN, Refused),
    ("POST", "/v1/cluster/join-tokens", ADMIN, Refused),
    ("DELETE", "/v1/cluster/join-tokens/{id}", ADMIN, Refused),
    ("GET", "/v1/cluster/backup", ADMIN, Refused),
    ("POST", "/v1/cluster/resume", ADMIN, Refused),
    ("POST", "/v1/groups/{name}/salvage", ADMIN, Refused),
    ("GET", "/v1/volumes", VIEWER, Own),
    ("POST", "/v1/volumes", OPERATOR, Own),
    ("GET", "/v1/volumes/{name}", VIEWER, Own),
    ("PATCH", "/v1/volumes/{name}", OPERATOR, Own),
    ("DELETE", "/v1/volumes/{name}", OPERATOR, Own),
    ("GET", "/v1/volumes/{name}/load", VIEWER, Own),
    ("POST", "/v1/volumes/{name}/reopen", OPERATOR, Refused),
    ("POST", "/v1/volumes/{name}/flatten", OPERATOR, Own),
    ("GET", "/v1/volumes/{name}/explanation", VIEWER, Own),
    ("POST", "/v1/clones", OPERATOR, Own),
    ("GET", "/v1/groups", VIEWER, Own),
    ("GET", "/v1/groups/{name}", VIEWER, Own),
    ("PATCH", "/v1/groups/{name}", OPERATOR, Own),
    ("DELETE", "/v1/groups/{name}", OPERATOR, Own),
    ("PUT", "/v1/groups/{name}/temporaries/{tag}", OPERATOR, Own),
    ("POST", "/v1/groups/{name}/temporaries/{tag}", OPERATOR, Own),
    ("DELETE", "/v1/groups/{name}/temporaries/{tag}", OPERATOR, Own),
    ("POST", "/v1/groups/{name}/rename", OPERATOR, Own),
    ("POST", "/v1/groups/{name}/move", OPERATOR, Own),
    ("POST", "/v1/groups/{name}/optimize", OPERATOR, Own),
    ("PUT", "/v1/groups/{name}/pin", OPERATOR, Refused),
    ("DELETE", "/v1/groups/{name}/pin", OPERATOR, Refused),
    ("PUT", "/v1/groups/{name}/schedule", OPERATOR, Own),
    ("DELETE", "/v1/groups/{name}/schedule", OPERATOR, Own),
    ("GET", "/v1/schedules", VIEWER, Own),
    ("PUT", "/v1/groups/{name}/protection", OPERATOR, Own),
    ("DELETE", "/v1/groups/{name}/protection", OPERATOR, Own),
    ("PUT", "/v1/snapshots/{name}/protection", OPERATOR, Own),
    ("DELETE", "/v1/snapshots/{name}/protection", OPERATOR, Own),
    ("PUT", "/v1/templates/{name}", ADMIN, Refused),
    ("DELETE", "/v1/templates/{name}", ADMIN, Refused),
    ("GET", "/v1/templates", VIEWER, Shared),
    ("GET", "/v1/snapshots", VIEWER, Own),
    ("POST", "/v1/snapshots", OPERATOR, Own),
    ("GET", "/v1/snapshots/{name}", VIEWER, Own),
    ("DELETE", "/v1/snapshots/{name}", OPERATOR, Own),
    ("POST", "/v1/snapshots/{name}/restore", OPERATOR, Own),
    ("GET", "/v1/snapshots/{name}/diff", VIEWER, Own),
    ("GET", "/v1/backup/repositories", VIEWER, Shared),
    ("POST", "/v1/backup/repositories", ADMIN, Refused),
    ("DELETE", "/v1/backup/repositories/{name}", ADMIN, Refused),
    ("GET", "/v1/backup/repositories/{name}/backups", VIEWER, Shared),
    ("PUT", "/v1/backup/repositories/{name}/schedules", ADMIN, Refused),
    ("DELETE", "/v1/backup/repositories/{name}/schedules", ADMIN, Refused),
    ("PUT", "/v1/backup/repositories/{name}/schedules/{group}", ADMIN, Refused),
    ("DELETE", "/v1/backup/repositories/{name}/schedules/{group}", OPERATOR, Shared),
    ("POST", "/v1/backup/repositories/{name}/jobs", OPERATOR, Shared),
    ("GET", "/v1/devices", VIEWER, Refused),
    ("POST", "/v1/devices", ADMIN, Refused),
    ("GET", "/v1/devices/{device}", VIEWER, Refused),
    ("PATCH", "/v1/devices/{device}", ADMIN, Refused),
    ("DELETE", "/v1/devices/{device}", ADMIN, Refused),
    ("GET", "/v1/devices/{device}/loss", VIEWER, Refused),
    ("POST", "/v1/devices/{device}/replace", ADMIN, Refused),
    ("POST", "/v1/devices/{device}/reopen", ADMIN, Refused),
    ("GET", "/v1/disks/{path}/loss", ADMIN, Refused),
    ("GET", "/v1/nodes/{name}/loss", VIEWER, Refused),
    ("GET", "/v1/operations", VIEWER, Own),
    ("GET", "/v1/operations/{number}", VIEWER, OwnOperation),
    ("DELETE", "/v1/operations/{number}", OPERATOR, OwnOperation),
    ("POST", "/v1/checks", OPERATOR, Own),
    ("GET", "/v1/checks/{number}", VIEWER, OwnOperation),
    ("GET", "/v1/targets", VIEWER, Own),
    ("POST", "/v1/targets", OPERATOR, Own),
    ("GET", "/v1/targets/{name}", VIEWER, Own),
    ("GET", "/v1/targets/{name}/connect-help", VIEWER, Own),
    ("PATCH", "/v1/targets/{name}", OPERATOR, Own),
    ("DELETE", "/v1/targets/{name}", OPERATOR, Own),
    ("POST", "/v1/targets/{name}/volumes", OPERATOR, Own),
    ("POST", "/v1/targets/{name}/snapshots", OPERATOR, Own),
    ("DELETE", "/v1/targets/{name}/volumes/{volume}", OPERATOR, Own),
    ("POST", "/v1/targets/{name}/hosts", OPERATOR, Own),
    ("DELETE", "/v1/targets/{name}/hosts/{host}", OPERATOR, Own),
    ("PUT", "/v1/targets/{name}/ana/{group}", OPERATOR, Own),
    ("GET", "/v1/hosts", VIEWER, Own),
    ("POST", "/v1/hosts", OPERATOR, Own),
    ("GET", "/v1/hosts/{name}", VIEWER, Own),
    ("PATCH", "/v1/hosts/{name}", OPERATOR, Own),
    ("DELETE", "/v1/hosts/{name}", OPERATOR, Own),
    ("PUT", "/v1/hosts/{name}/chap", OPERATOR, Own),
    ("DELETE", "/v1/hosts/{name}/chap", OPERATOR, Own),
    ("PATCH", "/v1/hosts/{name}/nvme-keys", OPERATOR, Own),
    ("DELETE", "/v1/hosts/{name}/nvme-keys/previous", OPERATOR, Own),
    ("DELETE", "/v1/hosts/{name}/nvme-keys/dhchap", OPERATOR, Own),
    ("DELETE", "/v1/hosts/{name}/nvme-keys/tls", OPERATOR, Own),
    ("PUT", "/v1/targets/{name}/tls", OPERATOR, Own),
    ("GET", "/v1/shares", VIEWER, Own),
    ("PUT", "/v1/shares/{volume}/members/{host}", OPERATOR, Own),
    ("DELETE", "/v1/shares/{volume}/members/{host}", OPERATOR, Own),
    // The only change that a viewer can request. The handler also demands the signature of the member.
    ("POST", "/v1/shares/{volume}/members/{host}/commands", VIEWER, Own),
    ("POST", "/v1/pairing-tokens", ADMIN, Refused),
    ("GET", "/v1/remotes", VIEWER, Refused),
    ("POST", "/v1/remotes", ADMIN, Refused),
    ("PATCH", "/v1/remotes/{name}", ADMIN, Refused),
    ("DELETE", "/v1/remotes/{name}", ADMIN, Refused),
    ("GET", "/v1/mirrors", VIEWER, Own),
    ("POST", "/v1/mirrors", ADMIN, Refused),
    ("GET", "/v1/mirrors/{group}", VIEWER, Own),
    ("DELETE", "/v1/mirrors/{group}", OPERATOR, Own),
    ("POST", "/v1/mirrors/{group}/commands", OPERATOR, Own),
    ("POST", "/v1/mirrors/{group}/test", OPERATOR, Own),
    ("POST", link::PATH, Access::Remote, Refused),
    ("GET", "/v1/projects", VIEWER, Shared),
    ("POST", "/v1/projects", ADMIN, Refused),
    ("GET", "/v1/projects/{name}", VIEWER, OwnProject),
    ("PATCH", "/v1/projects/{name}", ADMIN, Refused),
    ("DELETE", "/v1/projects/{name}", ADMIN, Refused),
    ("GET", "/v1/tokens", ADMIN, Refused),
    ("POST", "/v1/tokens", ADMIN, Refused),
    ("DELETE", "/v1/tokens/{name}", ADMIN, Refused),
];

/// Returns the policy of a route. One that is not listed is for admins.
fn policy_of(method: &str, route: &str) -> (Access, Confined) {
    let row = POLICY.iter().find(|row| (row.0, row.1) == (method, route));
    row.map_or((ADMIN, Refused), |row| (row.2, row.3))
}

/// The groups, volumes, snapshots, backups, targets, hosts and dedup domains that a body names; or its effect that no
/// confined token may have.
pub type Reach<'a> = Result<Vec<&'a String>, &'static str>;

/// A JSON request body. No handler can receive a type that has not been classified here.
pub trait RequestBody {
    /// Returns what the request reaches, for a token that is confined to a project. An implementation lists all
    /// fields, so that a new one needs a decision.
    fn reach(&self) -> Reach<'_>;

    /// Returns true if the request makes the node open a file or disk. The node does so with its own
    /// privileges, so only an admin may send such a request.
    fn names_node_path(&self) -> bool {
        false
    }

    /// Returns the effect of the request that is reserved for admins, if it has one.
    fn admin_effect(&self) -> Option<&'static str> {
        self.names_node_path().then_some("name a file or disk of a node")
    }
}

/// The reach of a body whose route refuses confined tokens.
const CLUSTER_WIDE: Reach<'static> = Err("make this request");

/// Classifies bodies that only the routes for unconfined tokens have.
macro_rules! cluster_wide {
    ($($body:ty,)*) => {$(
        impl RequestBody for $body {
            fn reach(&self) -> Reach<'_> {
                CLUSTER_WIDE
            }
        }
    )*};
}

/// Classifies bodies by all their fields: first those that name an object, then the others.
macro_rules! naming {
    ($($body:ty { $($name:ident),* ; $($other:ident),* })*) => {$(
        impl RequestBody for $body {
            fn reach(&self) -> Reach<'_> {
                let Self { $($name,)* $($other: _,)* } = self;
                let names: Vec<Option<&String>> = vec![$($name.into()),*];
                Ok(names.into_iter().flatten().collect())
            }
        }
    )*};
}

cluster_wide! {
    ashlar_state::BackupSchedule,
    api::RotateCaRequest,
    api::AbandonMasterKeyRequest,
    api::AddRemoteRequest,
    api::CreateJoinTokenRequest,
    api::CreatePairingTokenRequest,
    api::CreateProjectRequest,
    api::CreateTokenRequest,
    api::SelectorScheduleRequest,
    api::EnableMirrorRequest,
    api::MaintenanceRequest,
    api::PinGroupRequest,
    api::RotateMasterKeyRequest,
    api::SalvageRequest,
    api::UpdateDeviceRequest,
    api::UpdateNodeRequest,
    api::UpdateProjectRequest,
    api::UpdateRemoteRequest,
    link::LinkRequest,
}

naming! {
    api::AllowMemberRequest { ; key }
    api::AnaStateRequest { ; state }
    api::AttachVolumeRequest { volume; nsid }
    api::ChapRequest { ; chap_secret, mutual_chap_secret, chap_user }
    // The handler checks `from`, which may be a template.
    api::CloneVolumeRequest {
        name, dedup;
        from, replicas, node, preferred_node, erasure_code, failure_domain, class, node_selector, read_only, encrypt,
        compression, labels
    }
    api::CreateHostRequest { name; nqn, iqn, chap_secret, mutual_chap_secret, chap_user, node, limits }
    api::CreateSnapshotRequest { name; }
    // The rules of the control state confine the name of a lease's target.
    api::MemberRequest { ; command, signature }
    api::MoveGroupRequest { ; to }
    api::NvmeKeysRequest { ; dhchap_key, dhchap_ctrl_key, dhchap_hash, dhchap_group, tls_key, compromised }
    api::RenameGroupRequest { to; }
    api::RestoreSnapshotRequest { ; volume, force }
    api::SetScheduleRequest { ; interval_seconds, retention }
    api::TestFailoverRequest { group; }
    api::TlsPolicyRequest { ; policy }
    api::UpdateGroupRequest {
        dedup; compression, replicas, erasure_code, min_replicas, failure_domain, class, node_selector, any_node, labels
    }
    api::UpdateHostRequest { ; limits, nqn, iqn, node }
    api::UpdateVolumeRequest { name; size_bytes, allow_shrink, limits }
}

impl RequestBody for api::ReplaceDeviceRequest {
    fn reach(&self) -> Reach<'_> {
        CLUSTER_WIDE
    }

    fn names_node_path(&self) -> bool {
        true
    }
}

impl RequestBody for api::ReopenDeviceRequest {
    fn reach(&self) -> Reach<'_> {
        CLUSTER_WIDE
    }

    fn names_node_path(&self) -> bool {
        true
    }
}

impl RequestBody for api::AddDeviceRequest {
    fn reach(&self) -> Reach<'_> {
        CLUSTER_WIDE
    }

    fn names_node_path(&self) -> bool {
        true
    }
}

impl RequestBody for api::AllowHostRequest {
    fn reach(&self) -> Reach<'_> {
        let Self { host, hosts } = self;
        Ok(host.iter().chain(hosts).collect())
    }
}

impl RequestBody for api::CreateVolumeRequest {
    fn reach(&self) -> Reach<'_> {
        #[rustfmt::skip]
        let Self {
            name, dedup, backing, size_bytes: _, block_size_bytes: _, read_only: _, compression: _, replicas: _,
            erasure_code: _, min_replicas: _, failure_domain: _, lanes: _, encrypt: _, limits: _, force: _, node: _,
            preferred_node: _, labels: _, class: _, node_selector: _,
        } = self;
        match backing {
            Backing::Log { .. } => Ok(dedup.iter().chain([name]).collect()),
            Backing::Image { .. } | Backing::Memory | Backing::Null => {
                Err("create volumes that are not log-structured")
            }
        }
    }

    fn names_node_path(&self) -> bool {
        !matches!(self.backing, Backing::Log { .. } | Backing::Memory | Backing::Null)
    }
}

impl RequestBody for api::ReopenVolumeRequest {
    fn reach(&self) -> Reach<'_> {
        CLUSTER_WIDE
    }

    fn names_node_path(&self) -> bool {
        self.image.is_some()
    }
}

impl RequestBody for api::CreateTargetRequest {
    fn reach(&self) -> Reach<'_> {
        match self {
            Self { name, nqn: None, iqn: None, listen, any_host: false, read_only: _ }
                if listen.is_empty() =>
            {
                Ok(vec![name])
            }
            // Other projects' hosts would discover it.
            Self { any_host: true, .. } => Err("admit any host"),
            // It could take the default names of another project's target.
            _ => Err("choose the NQN, the IQN or the addresses of a target"),
        }
    }
}

impl RequestBody for api::UpdateTargetRequest {
    fn reach(&self) -> Reach<'_> {
        match self {
            Self { any_host: None | Some(false), listen: None } => Ok(Vec::new()),
            Self { any_host: Some(true), .. } => Err("admit any host"),
            _ => Err("choose the addresses of a target"),
        }
    }
}

impl RequestBody for api::CheckRequest {
    fn reach(&self) -> Reach<'_> {
        let Self { group } = self;
        group.as_ref().map(|group| vec![group]).ok_or("verify all groups")
    }
}

impl RequestBody for api::MirrorCommand {
    fn reach(&self) -> Reach<'_> {
        match self {
            Self::Sync => Ok(Vec::new()),
            // These also decide what the other cluster stores and serves.
            _ => Err("pause a mirror or change its roles"),
        }
    }
}

impl RequestBody for api::AddRepositoryRequest {
    fn reach(&self) -> Reach<'_> {
        CLUSTER_WIDE
    }

    fn names_node_path(&self) -> bool {
        true
    }
}

impl RequestBody for api::BackupJobRequest {
    fn reach(&self) -> Reach<'_> {
        match self {
            Self::Create { source, full: _ } => Ok(vec![source]),
            Self::Restore {
                backup,
                to,
                replicas: _,
                erasure_code: _,
                min_replicas: _,
                failure_domain: _,
                class: _,
                node_selector: _,
                any_node: _,
                compression: _,
                thick: _,
                no_dedup: _,
                no_limits: _,
                no_labels: _,
                labels: _,
                skip_damaged: _,
                encrypt: _,
            } => Ok(to.iter().chain([backup]).collect()),
            Self::Verify { backup } => Ok(vec![backup]),
            Self::Delete { .. } | Self::Prune { .. } | Self::Repair { .. } => Err("delete backups"),
        }
    }

    fn admin_effect(&self) -> Option<&'static str> {
        match self {
            // Backups must survive the theft of a token that can delete the volumes.
            Self::Delete { .. } | Self::Prune { .. } | Self::Repair { .. } => Some("delete backups"),
            Self::Restore { encrypt: Some(false), .. } => Some("turn off the encryption of a restored group"),
            Self::Create { .. } | Self::Restore { .. } | Self::Verify { .. } => None,
        }
    }
}

/// Checks that a caller with `role`, confined to `project` if there is one, may send `body` in the request `what`.
pub fn authorize_body(
    role: Option<Role>,
    project: Option<&ProjectName>,
    body: &impl RequestBody,
    what: &str,
) -> Result<(), ApiError> {
    if let Some(project) = project {
        let names = body.reach().map_err(|effect| project.forbid(effect));
        let checked = names.and_then(|names| names.iter().try_for_each(|name| project.check_contains(name)));
        checked.map_err(|reason| reason.into_error(what))?;
    }
    if let Some(effect) = body.admin_effect().filter(|_| role != Some(Role::Admin)) {
        let cause = format!("only the admin role may {effect}");
        return Err(ApiError::new(ApiErrorKind::Forbidden, what, cause).hint("use an admin token"));
    }
    Ok(())
}

/// Checks that a caller with `role` may end the `side` of a mirror. One that may delete a group must be able to end its
/// mirror, which leaves the replica intact. Ending the other side would unprotect that.
pub fn authorize_mirror_end(role: Role, side: MirrorRole, what: &str) -> Result<(), ApiError> {
    if role != Role::Admin && side != MirrorRole::Primary {
        let cause = "only the admin role may end a mirror anywhere but on its primary";
        return Err(ApiError::new(ApiErrorKind::Forbidden, what, cause).hint("use an admin token"));
    }
    Ok(())
}

/// Rejects a request unless the policy admits it. Adds the caller's [`Role`], [`Actor`] and [`Tenant`] as
/// extensions, and the route's [`Confined`].
pub async fn authorize(State(keyring): State<Arc<Keyring>>, mut request: Request, next: Next) -> Response {
    let source = request.extensions().get::<Transport>().and_then(|transport| transport.source);
    let route = request.extensions().get::<MatchedPath>().cloned();
    let token = bearer_token(request.headers());
    let what = format!("{} {}", request.method(), request.uri().path());
    // The log gets the route, because the path is the client's text and may contain a secret.
    let record = |reason: &'static str, cause: &str| {
        let route = route.as_ref().map_or("an unknown path", MatchedPath::as_str);
        let source = source.map(|source| source.to_string()).unwrap_or_default();
        keyring.record_refusal(reason, &format!("a request for {route} from {source}: {cause}"));
    };
    let checked = check(&keyring, &request);
    let (role, actor, tenant, confined) = match checked {
        Ok(Some(caller)) => caller,
        Ok(None) => return next.run(request).await,
        Err(error) => {
            let reason = match error.kind {
                ApiErrorKind::Forbidden => "forbidden",
                ApiErrorKind::Invalid => "plaintext",
                _ if error.code == ErrorCode::TokenExpired => "expired",
                _ => "unauthenticated",
            };
            record(reason, &error.cause);
            return HttpError::from(error).into_response();
        }
    };
    // The event log has no addresses. This line precedes those of the request's events.
    if !request.method().is_safe() {
        let source = source.map(|it| it.to_string());
        let route = route.as_ref().map(MatchedPath::as_str);
        let actor = actor.0.as_str();
        let method = request.method().as_str();
        tracing::info!(target: AUDIT_TARGET, actor, source = source.as_deref(), method, route, "request");
    }
    request.extensions_mut().insert(actor);
    request.extensions_mut().insert(role);
    request.extensions_mut().insert(tenant);
    request.extensions_mut().insert(confined);
    // These requests may revoke their own token, and have no body that a client could delay.
    let may_revoke = request.method() == Method::DELETE
        && route.as_ref().is_some_and(|it| ["/v1/tokens/{name}", "/v1/nodes/{name}"].contains(&it.as_str()));
    let Some(token) = token.ok().filter(|_| !may_revoke) else { return next.run(request).await };
    tokio::select! {
        // The token is checked before every step of the handler.
        biased;
        () = invalidated(&keyring, &token) => {
            let cause = "the token expired or was revoked during the request";
            record("interrupted", cause);
            let error = ApiError::new(ApiErrorKind::Unavailable, what, cause)
                .outcome_unknown("a requested change may still be applied; earlier changes are intact")
                .hint("check the current state with another token");
            HttpError::from(error).into_response()
        }
        response = next.run(request) => {
            if response.status() == axum::http::StatusCode::FORBIDDEN {
                record("forbidden", "it exceeds the role or the project of its token");
            }
            response
        }
    }
}

/// Completes once `token` is no longer valid.
async fn invalidated(keyring: &Keyring, token: &TokenSecret) {
    let mut ticks =
        tokio::time::interval_at(tokio::time::Instant::now() + RECHECK_INTERVAL, RECHECK_INTERVAL);
    poll_fn(|cx| {
        while ticks.poll_tick(cx).is_ready() {}
        if keyring.identify(token).is_some() { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
}

/// Returns the caller's role, name and project with the route's rule for projects, or `None` if the request
/// needs no token.
fn check(keyring: &Keyring, request: &Request) -> Result<Option<(Role, Actor, Tenant, Confined)>, ApiError> {
    let error = |code: ErrorCode, cause: &str| {
        ApiError::new(code, format!("{} {}", request.method(), request.uri().path()), cause)
    };
    let transport = request.extensions().get::<Transport>().copied().unwrap_or_default();
    if !transport.is_loopback && !transport.is_tls {
        return Err(error(ErrorCode::Invalid, "the API accepts only HTTPS on this address").hint(
            "use https:// with the certificate in ca.pem of the node's data directory; if the request had a \
             token, revoke it, because it was sent unencrypted",
        ));
    }
    // The router answers HEAD with the handler of GET.
    let method = if request.method() == Method::HEAD { "GET" } else { request.method().as_str() };
    let route = request.extensions().get::<MatchedPath>();
    let (access, confined) = policy_of(method, route.map_or("", MatchedPath::as_str));
    let required = match access {
        Access::Public => return Ok(None),
        Access::Local if transport.is_loopback => return Ok(None),
        Access::Remote => {
            let is_known = link::secret_of(request.headers()).is_some_and(|it| keyring.is_remote(&it));
            let cause = "the caller is not paired with it, and has no valid and unused pairing token";
            return if is_known { Ok(None) } else { Err(error(ErrorCode::Unauthenticated, cause)) };
        }
        Access::Local => Role::Monitor,
        Access::AtLeast(role) => role,
    };
    let (role, name, project) = bearer_token(request.headers())
        .map_err(|cause| (ErrorCode::Unauthenticated, cause))
        .and_then(|token| {
            keyring.identify(&token).ok_or_else(|| {
                if keyring.has_expired(&token) {
                    (ErrorCode::TokenExpired, "the token has expired")
                } else {
                    (ErrorCode::Unauthenticated, "the token is unknown or has been revoked")
                }
            })
        })
        .map_err(|(code, cause)| {
            error(code, cause).hint(
                "send the header `Authorization: Bearer TOKEN`, with a token from `ashlar token create` or \
                 from admin.token in the node's data directory",
            )
        })?;
    // A confined token cannot get the admin role, so it gets no such hint.
    if let Some(project) = project.as_ref().filter(|_| confined == Refused) {
        let reason = project.forbid("make this request");
        return Err(error(reason.code, &reason.cause).hint(reason.hint));
    }
    if role < required {
        let role = role.as_str();
        let required = required.as_str();
        let cause = format!("the token has the role {role}, but the request requires {required}");
        let hint = format!("ask an admin for a token from `ashlar token create --role {required}`");
        return Err(error(ErrorCode::Forbidden, &cause).hint(hint));
    }
    Ok(Some((role, Actor(name), Tenant(project), confined)))
}

/// Returns true if the local state knows the request's credentials. That state may be stale, so the result only
/// prioritizes the request.
pub fn is_known(keyring: &Keyring, headers: &HeaderMap) -> bool {
    bearer_token(headers).is_ok_and(|token| keyring.identify(&token).is_some())
        || link::secret_of(headers).is_some_and(|secret| keyring.is_remote(&secret))
}

/// Returns the project to which the request's token is confined. Like [`is_known`], it only prioritizes the request.
pub fn project_of(keyring: &Keyring, headers: &HeaderMap) -> Option<ProjectName> {
    keyring.identify(&bearer_token(headers).ok()?)?.2
}

/// Parses the `Authorization` header (RFC 6750, section 2.1). Errors never quote it.
fn bearer_token(headers: &HeaderMap) -> Result<TokenSecret, &'static str> {
    let value = headers.get(header::AUTHORIZATION).ok_or("the request has no token")?;
    let token = match value.as_bytes().split_at_checked("Bearer ".len()) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case(b"Bearer ") => token.trim_ascii(),
        _ => return Err("the Authorization header does not use the Bearer scheme"),
    };
    TokenSecret::parse(token).map_err(|_| "the token is malformed")
}

/// Adds the policy to the OpenAPI document: each operation's minimum role, and its 401 and 403 responses.
pub fn describe(document: &mut OpenApi) {
    const SCHEME: &str = "token";
    let bearer = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    document.components.get_or_insert_default().add_security_scheme(SCHEME, bearer);
    for (route, item) in &mut document.paths.paths {
        let operations = [&mut item.get, &mut item.put, &mut item.post, &mut item.delete, &mut item.patch];
        for (method, operation) in ["GET", "PUT", "POST", "DELETE", "PATCH"].into_iter().zip(operations) {
            let Some(operation) = operation else { continue };
            let requirement = |role: Role| SecurityRequirement::new(SCHEME, [role.as_str()]);
            operation.security = Some(match policy_of(method, route).0 {
                Access::Public | Access::Remote => continue,
                Access::Local => vec![SecurityRequirement::default(), requirement(Role::Monitor)],
                Access::AtLeast(role) => vec![requirement(role)],
            });
            for status in ["401", "403"] {
                let body = ContentBuilder::new().schema(Some(Ref::from_schema_name("ErrorBody"))).build();
                let response = ResponseBuilder::new().content("application/json", body).build();
                operation.responses.responses.insert(status.into(), response.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::http::security::tenant::{NAMING_PARAMETERS, PLAIN_PARAMETERS};

    #[test]
    fn the_policy_lists_exactly_the_documented_routes() {
        let document: serde_json::Value = serde_json::from_str(&crate::http::openapi_json()).unwrap();
        let mut routes = BTreeSet::from(
            ["GET /", "GET /console/{*file}", "GET /v1/openapi.json", "POST /v1/link"].map(str::to_owned),
        );
        for (path, item) in document["paths"].as_object().unwrap() {
            let methods = item.as_object().unwrap().keys();
            routes.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
        }
        let listed: BTreeSet<_> =
            POLICY.iter().map(|(method, path, ..)| format!("{method} {path}")).collect();
        assert_eq!(listed.symmetric_difference(&routes).collect::<Vec<_>>(), [""; 0]);
        assert_eq!(listed.len(), POLICY.len());
    }

    /// Parses `json` as a body of type `B`. Returns whether an operator may send it, and whether an operator of the project
    /// `acme` may.
    fn permissions<B: RequestBody + serde::de::DeserializeOwned>(json: &str) -> [bool; 2] {
        let body: B = serde_json::from_str(json).unwrap();
        authorize_body(Some(Role::Admin), None, &body, "").unwrap();
        [None, Some(&ProjectName::parse("acme").unwrap())]
            .map(|project| authorize_body(Some(Role::Operator), project, &body, "").is_ok())
    }

    #[test]
    fn bodies_that_name_a_path_or_reach_beyond_a_project_need_more_rights() {
        let (admins, unconfined, all) = ([false, false], [true, false], [true, true]);
        assert_eq!(permissions::<api::AddDeviceRequest>(r#"{"path":"/dev/sda"}"#), admins);
        assert_eq!(permissions::<api::ReplaceDeviceRequest>(r#"{"path":"/dev/sda"}"#), admins);
        assert_eq!(permissions::<api::ReopenDeviceRequest>(r#"{"path":"/dev/sda"}"#), admins);
        assert_eq!(
            permissions::<api::AddRepositoryRequest>(r#"{"name":"r","location":{"url":"file:///r"}}"#),
            admins
        );
        assert_eq!(permissions::<api::MirrorCommand>(r#"{"command":"sync"}"#), all);
        assert_eq!(permissions::<api::MirrorCommand>(r#"{"command":"pause"}"#), unconfined);
        assert_eq!(permissions::<api::CreateTargetRequest>(r#"{"name":"acme.t"}"#), all);
        assert_eq!(permissions::<api::CreateTargetRequest>(r#"{"name":"t"}"#), unconfined);
        assert_eq!(permissions::<api::UpdateTargetRequest>(r#"{"any_host":false}"#), all);
        for (field, effect) in
            [(r#""any_host":true"#, "any host"), (r#""listen":["10.0.0.1:4420"]"#, "addresses")]
        {
            let create: api::CreateTargetRequest =
                serde_json::from_str(&format!(r#"{{"name":"acme.t",{field}}}"#)).unwrap();
            let update: api::UpdateTargetRequest = serde_json::from_str(&format!("{{{field}}}")).unwrap();
            assert!(
                [create.reach(), update.reach()]
                    .iter()
                    .all(|it| it.as_ref().is_err_and(|it| it.contains(effect)))
            );
        }
    }

    #[test]
    fn only_an_admin_ends_a_mirror_on_the_replica() {
        let may_end = |role| {
            [MirrorRole::Primary, MirrorRole::Replica]
                .map(|side| authorize_mirror_end(role, side, "").is_ok())
        };
        assert_eq!([Role::Operator, Role::Admin].map(may_end), [[true, false], [true, true]]);
    }

    #[test]
    fn confined_tokens_may_send_exactly_the_query_parameters_of_their_routes() {
        let document: serde_json::Value = serde_json::from_str(&crate::http::openapi_json()).unwrap();
        let mut documented = BTreeSet::new();
        for (method, path, access, rule) in POLICY {
            if matches!(access, Access::Public) || *rule == Refused {
                continue;
            }
            let parameters = document["paths"][*path][method.to_lowercase()]["parameters"].as_array();
            let query = parameters.into_iter().flatten().filter(|it| it["in"] == "query");
            documented.extend(query.map(|it| it["name"].as_str().unwrap()));
        }
        let listed: BTreeSet<&str> = NAMING_PARAMETERS.iter().chain(PLAIN_PARAMETERS).copied().collect();
        assert_eq!(listed.symmetric_difference(&documented).copied().collect::<Vec<_>>(), [""; 0]);
    }
}
