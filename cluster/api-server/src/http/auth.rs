//! Authentication and authorization. This file contains the whole access policy.
//!
//! [`authorize`] runs before any handler, and so before a request's body is read. A route that [`POLICY`] does
//! not list is restricted to admins. A body can only raise the required role; see [`RequestBody`].

use std::future::poll_fn;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ashlar_api::{self as api, Backing, Role, TOKEN_EXPIRED, TokenSecret};
use ashlar_state::{ApiError, ApiErrorKind, Name};
use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{ContentBuilder, OpenApi, Ref, ResponseBuilder};

use super::error::HttpError;
use super::keyring::Keyring;
use super::protection::mirror::link;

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
    /// Public on loopback, and for viewers elsewhere.
    Local,
    /// Paired clusters, and holders of a pairing token. No API token is accepted.
    Remote,
    AtLeast(Role),
}

const VIEWER: Access = Access::AtLeast(Role::Viewer);
const OPERATOR: Access = Access::AtLeast(Role::Operator);
const ADMIN: Access = Access::AtLeast(Role::Admin);

/// The method, path and access of every route.
const POLICY: &[(&str, &str, Access)] = &[
    ("GET", "/", Access::Public),
    ("GET", "/console/{*file}", Access::Public),
    ("GET", "/healthz", Access::Public),
    ("GET", "/readyz", Access::Public),
    ("GET", "/v1/openapi.json", Access::Public),
    ("GET", "/metrics", Access::Local),
    ("GET", "/v1/status", VIEWER),
    ("GET", "/v1/whoami", VIEWER),
    ("GET", "/v1/load", VIEWER),
    ("GET", "/v1/load/history", VIEWER),
    ("GET", "/v1/events", VIEWER),
    ("GET", "/v1/nodes", VIEWER),
    ("GET", "/v1/nodes/{name}", VIEWER),
    ("PATCH", "/v1/nodes/{name}", ADMIN),
    ("DELETE", "/v1/nodes/{name}", ADMIN),
    ("GET", "/v1/nodes/{name}/sole-paths", VIEWER),
    ("PUT", "/v1/nodes/{name}/drain", ADMIN),
    ("DELETE", "/v1/nodes/{name}/drain", ADMIN),
    ("PUT", "/v1/nodes/{name}/maintenance", ADMIN),
    ("DELETE", "/v1/nodes/{name}/maintenance", ADMIN),
    ("GET", "/v1/master-key", VIEWER),
    ("POST", "/v1/master-key/rotate", ADMIN),
    ("POST", "/v1/master-key/abandon", ADMIN),
    ("GET", "/v1/plan", VIEWER),
    ("GET", "/v1/cluster/join-tokens", ADMIN),
    ("POST", "/v1/cluster/join-tokens", ADMIN),
    ("DELETE", "/v1/cluster/join-tokens/{id}", ADMIN),
    ("GET", "/v1/cluster/backup", ADMIN),
    ("POST", "/v1/cluster/resume", ADMIN),
    ("POST", "/v1/groups/{name}/salvage", ADMIN),
    ("GET", "/v1/volumes", VIEWER),
    ("POST", "/v1/volumes", OPERATOR),
    ("GET", "/v1/volumes/{name}", VIEWER),
    ("PATCH", "/v1/volumes/{name}", OPERATOR),
    ("DELETE", "/v1/volumes/{name}", OPERATOR),
    ("GET", "/v1/volumes/{name}/load", VIEWER),
    ("POST", "/v1/volumes/{name}/reopen", OPERATOR),
    ("POST", "/v1/volumes/{name}/flatten", OPERATOR),
    ("GET", "/v1/volumes/{name}/explanation", VIEWER),
    ("POST", "/v1/clones", OPERATOR),
    ("GET", "/v1/groups", VIEWER),
    ("GET", "/v1/groups/{name}", VIEWER),
    ("PATCH", "/v1/groups/{name}", OPERATOR),
    ("POST", "/v1/groups/{name}/rename", OPERATOR),
    ("POST", "/v1/groups/{name}/move", OPERATOR),
    ("POST", "/v1/groups/{name}/optimize", OPERATOR),
    ("PUT", "/v1/groups/{name}/pin", OPERATOR),
    ("DELETE", "/v1/groups/{name}/pin", OPERATOR),
    ("PUT", "/v1/groups/{name}/schedule", OPERATOR),
    ("DELETE", "/v1/groups/{name}/schedule", OPERATOR),
    ("GET", "/v1/schedules", VIEWER),
    ("GET", "/v1/snapshots", VIEWER),
    ("POST", "/v1/snapshots", OPERATOR),
    ("GET", "/v1/snapshots/{name}", VIEWER),
    ("DELETE", "/v1/snapshots/{name}", OPERATOR),
    ("POST", "/v1/snapshots/{name}/restore", OPERATOR),
    ("GET", "/v1/snapshots/{name}/diff", VIEWER),
    ("GET", "/v1/backup/repositories", VIEWER),
    ("POST", "/v1/backup/repositories", ADMIN),
    ("DELETE", "/v1/backup/repositories/{name}", ADMIN),
    ("GET", "/v1/backup/repositories/{name}/backups", VIEWER),
    ("PUT", "/v1/backup/repositories/{name}/schedules/{group}", ADMIN),
    ("DELETE", "/v1/backup/repositories/{name}/schedules/{group}", ADMIN),
    ("POST", "/v1/backup/repositories/{name}/jobs", OPERATOR),
    ("GET", "/v1/devices", VIEWER),
    ("POST", "/v1/devices", ADMIN),
    ("GET", "/v1/devices/{device}", VIEWER),
    ("DELETE", "/v1/devices/{device}", ADMIN),
    ("GET", "/v1/operations", VIEWER),
    ("GET", "/v1/operations/{number}", VIEWER),
    ("DELETE", "/v1/operations/{number}", OPERATOR),
    ("POST", "/v1/checks", OPERATOR),
    ("GET", "/v1/checks/{number}", VIEWER),
    ("GET", "/v1/targets", VIEWER),
    ("POST", "/v1/targets", OPERATOR),
    ("GET", "/v1/targets/{name}", VIEWER),
    ("GET", "/v1/targets/{name}/connect-help", VIEWER),
    ("PATCH", "/v1/targets/{name}", OPERATOR),
    ("DELETE", "/v1/targets/{name}", OPERATOR),
    ("POST", "/v1/targets/{name}/volumes", OPERATOR),
    ("DELETE", "/v1/targets/{name}/volumes/{volume}", OPERATOR),
    ("POST", "/v1/targets/{name}/hosts", OPERATOR),
    ("DELETE", "/v1/targets/{name}/hosts/{host}", OPERATOR),
    ("PUT", "/v1/targets/{name}/ana/{group}", OPERATOR),
    ("GET", "/v1/hosts", VIEWER),
    ("POST", "/v1/hosts", OPERATOR),
    ("GET", "/v1/hosts/{name}", VIEWER),
    ("PATCH", "/v1/hosts/{name}", OPERATOR),
    ("DELETE", "/v1/hosts/{name}", OPERATOR),
    ("PUT", "/v1/hosts/{name}/chap", OPERATOR),
    ("DELETE", "/v1/hosts/{name}/chap", OPERATOR),
    ("PATCH", "/v1/hosts/{name}/nvme-keys", OPERATOR),
    ("DELETE", "/v1/hosts/{name}/nvme-keys/previous", OPERATOR),
    ("DELETE", "/v1/hosts/{name}/nvme-keys/dhchap", OPERATOR),
    ("DELETE", "/v1/hosts/{name}/nvme-keys/tls", OPERATOR),
    ("PUT", "/v1/targets/{name}/tls", OPERATOR),
    ("POST", "/v1/pairing-tokens", ADMIN),
    ("GET", "/v1/remotes", VIEWER),
    ("POST", "/v1/remotes", ADMIN),
    ("PATCH", "/v1/remotes/{name}", ADMIN),
    ("DELETE", "/v1/remotes/{name}", ADMIN),
    ("GET", "/v1/mirrors", VIEWER),
    ("POST", "/v1/mirrors", ADMIN),
    ("GET", "/v1/mirrors/{group}", VIEWER),
    ("DELETE", "/v1/mirrors/{group}", ADMIN),
    ("POST", "/v1/mirrors/{group}/commands", OPERATOR),
    ("POST", "/v1/mirrors/{group}/test", OPERATOR),
    ("POST", link::PATH, Access::Remote),
    ("GET", "/v1/tokens", ADMIN),
    ("POST", "/v1/tokens", ADMIN),
    ("DELETE", "/v1/tokens/{name}", ADMIN),
];

fn listed_access(method: &str, route: &str) -> Option<Access> {
    POLICY.iter().find(|row| (row.0, row.1) == (method, route)).map(|row| row.2)
}

/// A JSON request body. No handler can receive a type that has not been classified here.
pub trait RequestBody {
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

impl RequestBody for api::AddDeviceRequest {
    fn names_node_path(&self) -> bool {
        true
    }
}

impl RequestBody for api::CreateVolumeRequest {
    fn names_node_path(&self) -> bool {
        !matches!(self.backing, Backing::Log { .. } | Backing::Memory | Backing::Null)
    }
}

impl RequestBody for api::ReopenVolumeRequest {
    fn names_node_path(&self) -> bool {
        self.image.is_some()
    }
}

impl RequestBody for api::AddRepositoryRequest {
    fn names_node_path(&self) -> bool {
        true
    }
}

impl RequestBody for api::BackupJobRequest {
    fn admin_effect(&self) -> Option<&'static str> {
        match self {
            // Backups must survive the theft of a token that can delete the volumes.
            Self::Delete { .. } | Self::Prune { .. } => Some("delete backups"),
            Self::Restore { encrypt: Some(false), .. } => Some("turn off the encryption of a restored group"),
            Self::Create { .. } | Self::Restore { .. } | Self::Verify { .. } => None,
        }
    }
}

impl RequestBody for ashlar_state::BackupSchedule {}
impl RequestBody for api::CreatePairingTokenRequest {}
impl RequestBody for api::AddRemoteRequest {}
impl RequestBody for api::UpdateRemoteRequest {}
impl RequestBody for api::EnableMirrorRequest {}
impl RequestBody for api::MirrorCommand {}
impl RequestBody for api::TestFailoverRequest {}
impl RequestBody for link::LinkRequest {}
impl RequestBody for api::AllowHostRequest {}
impl RequestBody for api::AnaStateRequest {}
impl RequestBody for api::AttachVolumeRequest {}
impl RequestBody for api::ChapRequest {}
impl RequestBody for api::NvmeKeysRequest {}
impl RequestBody for api::TlsPolicyRequest {}
impl RequestBody for api::CheckRequest {}
impl RequestBody for api::CloneVolumeRequest {}
impl RequestBody for api::CreateHostRequest {}
impl RequestBody for api::CreateJoinTokenRequest {}
impl RequestBody for api::CreateSnapshotRequest {}
impl RequestBody for api::CreateTargetRequest {}
impl RequestBody for api::CreateTokenRequest {}
impl RequestBody for api::MaintenanceRequest {}
impl RequestBody for api::PinGroupRequest {}
impl RequestBody for api::RenameGroupRequest {}
impl RequestBody for api::RestoreSnapshotRequest {}
impl RequestBody for api::SalvageRequest {}
impl RequestBody for api::SetScheduleRequest {}
impl RequestBody for api::UpdateGroupRequest {}
impl RequestBody for api::MoveGroupRequest {}
impl RequestBody for api::UpdateHostRequest {}
impl RequestBody for api::UpdateNodeRequest {}
impl RequestBody for api::UpdateTargetRequest {}
impl RequestBody for api::UpdateVolumeRequest {}

/// Checks that a caller with `role` may send `body` in the request `what`.
pub fn authorize_body(role: Option<Role>, body: &impl RequestBody, what: &str) -> Result<(), ApiError> {
    if let Some(effect) = body.admin_effect().filter(|_| role != Some(Role::Admin)) {
        let cause = format!("only the admin role may {effect}");
        return Err(ApiError::new(ApiErrorKind::Forbidden, what, cause).hint("use an admin token"));
    }
    Ok(())
}

/// Rejects a request unless the policy admits it. Adds the caller's [`Role`] and [`Actor`] as extensions.
pub async fn authorize(State(keyring): State<Arc<Keyring>>, mut request: Request, next: Next) -> Response {
    let source = request.extensions().get::<Transport>().and_then(|transport| transport.source);
    let route = request.extensions().get::<MatchedPath>().cloned();
    let (token, what) =
        (bearer_token(request.headers()), format!("{} {}", request.method(), request.uri().path()));
    // The log gets the route, because the path is the client's text and may contain a secret.
    let record = |reason: &'static str, cause: &str| {
        let route = route.as_ref().map_or("an unknown path", MatchedPath::as_str);
        let source = source.map(|source| source.to_string()).unwrap_or_default();
        keyring.record_refusal(reason, &format!("a request for {route} from {source}: {cause}"));
    };
    let checked = check(&keyring, &request);
    let (role, actor) = match checked {
        Ok(Some(caller)) => caller,
        Ok(None) => return next.run(request).await,
        Err(error) => {
            let reason = match error.kind {
                ApiErrorKind::Forbidden => "forbidden",
                ApiErrorKind::Invalid => "plaintext",
                _ if error.cause == TOKEN_EXPIRED => "expired",
                _ => "unauthenticated",
            };
            record(reason, &error.cause);
            return HttpError::from(error).into_response();
        }
    };
    request.extensions_mut().insert(actor);
    request.extensions_mut().insert(role);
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
                .impact("a requested change may still be applied; earlier changes are intact")
                .hint("check the current state with another token");
            HttpError::from(error).into_response()
        }
        response = next.run(request) => {
            if response.status() == axum::http::StatusCode::FORBIDDEN {
                record("forbidden", "its body requires a higher role");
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

/// Returns the caller's role and name, or `None` if the request needs no token.
fn check(keyring: &Keyring, request: &Request) -> Result<Option<(Role, Actor)>, ApiError> {
    let error = |kind, cause: &str| {
        ApiError::new(kind, format!("{} {}", request.method(), request.uri().path()), cause)
    };
    let transport = request.extensions().get::<Transport>().copied().unwrap_or_default();
    if !transport.is_loopback && !transport.is_tls {
        return Err(error(ApiErrorKind::Invalid, "the API accepts only HTTPS on this address").hint(
            "use https:// with the certificate in ca.pem of the node's data directory; if the request had a \
             token, revoke it, because it was sent unencrypted",
        ));
    }
    // The router answers HEAD with the handler of GET.
    let method = if request.method() == Method::HEAD { "GET" } else { request.method().as_str() };
    let route = request.extensions().get::<MatchedPath>();
    let required = match route.and_then(|route| listed_access(method, route.as_str())).unwrap_or(ADMIN) {
        Access::Public => return Ok(None),
        Access::Local if transport.is_loopback => return Ok(None),
        Access::Remote => {
            let is_known = link::secret_of(request.headers()).is_some_and(|it| keyring.is_remote(&it));
            let cause = "the caller is not paired with it, and has no valid and unused pairing token";
            return if is_known { Ok(None) } else { Err(error(ApiErrorKind::Unauthenticated, cause)) };
        }
        Access::Local => Role::Viewer,
        Access::AtLeast(role) => role,
    };
    let (role, name) = bearer_token(request.headers())
        .and_then(|token| {
            keyring.identify(&token).ok_or_else(|| {
                if keyring.has_expired(&token) {
                    TOKEN_EXPIRED
                } else {
                    "the token is unknown or has been revoked"
                }
            })
        })
        .map_err(|cause| {
            error(ApiErrorKind::Unauthenticated, cause).hint(
                "send the header `Authorization: Bearer TOKEN`, with a token from `ashlar token create` or \
                 from admin.token in the node's data directory",
            )
        })?;
    if role < required {
        let (role, required) = (role.as_str(), required.as_str());
        let cause = format!("the token has the role {role}, but the request requires {required}");
        let hint = format!("ask an admin for a token from `ashlar token create --role {required}`");
        return Err(error(ApiErrorKind::Forbidden, &cause).hint(hint));
    }
    Ok(Some((role, Actor(name))))
}

/// Returns true if the local state knows the request's credentials. That state may be stale, so the result only
/// prioritizes the request.
pub fn is_known(keyring: &Keyring, headers: &HeaderMap) -> bool {
    bearer_token(headers).is_ok_and(|token| keyring.identify(&token).is_some())
        || link::secret_of(headers).is_some_and(|secret| keyring.is_remote(&secret))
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
            operation.security = Some(match listed_access(method, route).unwrap_or(ADMIN) {
                Access::Public | Access::Remote => continue,
                Access::Local => vec![SecurityRequirement::default(), requirement(Role::Viewer)],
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
        let listed: BTreeSet<_> = POLICY.iter().map(|(method, path, _)| format!("{method} {path}")).collect();
        assert_eq!(listed.symmetric_difference(&routes).collect::<Vec<_>>(), [""; 0]);
        assert_eq!(listed.len(), POLICY.len());
    }
}
