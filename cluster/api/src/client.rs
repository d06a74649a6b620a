//! Blocking client of `/v1`, for the command line.

use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::{Method, Request, Uri, header};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

use crate::credentials::Credentials;
use crate::timeout::client_timeout;
use ashlar_control::api::{
    AddDeviceRequest, AllowHostRequest, AnaState, AnaStateRequest, AttachVolumeRequest, ChapRequest,
    CheckRequest, CheckView, CloneVolumeRequest, CreateHostRequest, CreateJoinTokenRequest,
    CreateSnapshotRequest, CreateTargetRequest, CreateTokenRequest, CreateVolumeRequest, CreatedTokenView,
    DeviceList, DeviceView, DiffView, ErrorBody, ExplanationView, GroupList, GroupView, HostList, HostView,
    JoinTokenList, JoinTokenSummary, JoinTokenView, LoadView, MaintenanceRequest, MemberList, MemberView,
    MoveGroupRequest, OperationList, OperationView, PinGroupRequest, PlanView, PlannedChange,
    RenameGroupRequest, ReopenVolumeRequest, RestoreSnapshotRequest, SnapshotList, SnapshotView, StatusView,
    TargetList, TargetView, TokenList, TokenView, UpdateGroupRequest, UpdateHostRequest, UpdateNodeRequest,
    UpdateTargetRequest, UpdateVolumeRequest, VolumeList, VolumeView,
};
use ashlar_state::{ApiError, ApiErrorKind};

/// Default listen address of a node's API.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7070";
/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a response, in bytes.
const REPLY_BYTES_MAX: u64 = 1 << 30;

/// A failed request, with the exit code for the command line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct ClientError {
    /// 1 failure, 2 usage error, 3 not found, 4 refused, 5 no response from a node.
    pub exit_code: u8,
    /// The request, the cause, what was preserved, and the suggested action.
    pub detail: Box<ApiError>,
    /// True if the outcome is unknown: the requested change may have been applied, or may be applied later.
    pub outcome_unknown: bool,
}

/// Exit code when no node answered.
pub const EXIT_NO_NODE: u8 = 5;

impl From<ApiError> for ClientError {
    fn from(error: ApiError) -> Self {
        // After an internal timeout, the node does not claim that nothing was changed.
        let outcome_unknown =
            error.kind == ApiErrorKind::Unavailable && error.impact != ApiError::NOTHING_CHANGED;
        ClientError { exit_code: error.kind.exit_code(), detail: Box::new(error), outcome_unknown }
    }
}

/// The result of a request.
pub type Reply<T> = Result<T, ClientError>;

/// A client of one node.
#[derive(Debug, Clone)]
pub struct Client {
    agent: ureq::Agent,
    base: String,
    credentials: Credentials,
}

impl Client {
    /// Creates a client for the node at `address`: `HOST:PORT`, optionally after `https://` or `http://`.
    /// Does not connect yet.
    ///
    /// The default is HTTPS, except on loopback if there is no CA to verify the node with. Any local process
    /// can take the port of a stopped node, and only HTTPS keeps the token from it.
    pub fn new(address: &str, credentials: Credentials) -> Self {
        let trusted = credentials.ca.iter().flatten().flat_map(|(_, certificates)| certificates);
        let trusted: Vec<_> = trusted.map(|der| Certificate::from_der(der).to_owned()).collect();
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(crate::crypto_provider())
            .root_certs(RootCerts::new_with_certs(&trusted))
            .build();
        let config = ureq::Agent::config_builder()
            .tls_config(tls)
            .http_status_as_error(false)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            // Connect directly: API traffic must not pass through a configured web proxy.
            .proxy(None)
            .max_redirects(0)
            .user_agent(concat!("ashlar/", env!("CARGO_PKG_VERSION")))
            .build();
        let address = address.trim_end_matches('/');
        let base = if address.contains("://") {
            address.to_owned()
        } else if credentials.ca.is_none() && address.parse().is_ok_and(|uri| is_loopback(&uri)) {
            format!("http://{address}")
        } else {
            format!("https://{address}")
        };
        Client { agent: config.into(), base, credentials }
    }

    /// Returns the base URL of requests, without a path.
    pub fn base(&self) -> &str {
        &self.base
    }

    /// `GET /v1/status`
    pub fn status(&self) -> Reply<StatusView> {
        self.get("/v1/status")
    }

    /// `GET /v1/load`
    pub fn load(&self) -> Reply<LoadView> {
        self.get("/v1/load")
    }

    /// `GET /v1/openapi.json`
    pub fn openapi(&self) -> Reply<serde_json::Value> {
        self.get("/v1/openapi.json")
    }

    /// `GET /v1/nodes`
    pub fn nodes(&self) -> Reply<MemberList> {
        self.get("/v1/nodes")
    }

    /// `GET /v1/nodes/{name}`
    pub fn node(&self, name: &str) -> Reply<MemberView> {
        self.get(&format!("/v1/nodes/{}", segment(name)))
    }

    /// `PATCH /v1/nodes/{name}`: roles and labels.
    pub fn update_node(&self, name: &str, request: &UpdateNodeRequest) -> Reply<MemberView> {
        self.send(Method::PATCH, &format!("/v1/nodes/{}", segment(name)), request)
    }

    /// `DELETE /v1/nodes/{name}`; `force` also removes a node that has volumes or devices.
    pub fn remove_node(&self, name: &str, force: bool) -> Reply<()> {
        self.delete(&format!("/v1/nodes/{}?force={force}", segment(name)))
    }

    /// `PUT /v1/nodes/{name}/drain`, or `DELETE` if `is_draining` is false.
    pub fn drain_node(&self, name: &str, is_draining: bool) -> Reply<MemberView> {
        let method = if is_draining { Method::PUT } else { Method::DELETE };
        self.call(method, &format!("/v1/nodes/{}/drain", segment(name)))
    }

    /// `PUT /v1/nodes/{name}/maintenance`
    pub fn start_maintenance(&self, name: &str, request: &MaintenanceRequest) -> Reply<MemberView> {
        self.send(Method::PUT, &format!("/v1/nodes/{}/maintenance", segment(name)), request)
    }

    /// `DELETE /v1/nodes/{name}/maintenance`
    pub fn end_maintenance(&self, name: &str) -> Reply<MemberView> {
        self.call(Method::DELETE, &format!("/v1/nodes/{}/maintenance", segment(name)))
    }

    /// `GET /v1/plan`; `capacity_bytes` and `labels` describe a node to add.
    pub fn plan(
        &self,
        change: PlannedChange,
        node: &str,
        capacity_bytes: Option<u64>,
        labels: &[(String, String)],
    ) -> Reply<PlanView> {
        let mut query = vec![format!("change={}&node={}", change.as_str(), segment(node))];
        query.extend(capacity_bytes.map(|bytes| format!("capacity_bytes={bytes}")));
        let labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        query.extend((!labels.is_empty()).then(|| format!("labels={}", segment(&labels.join(",")))));
        self.get(&format!("/v1/plan?{}", query.join("&")))
    }

    /// `POST /v1/cluster/join-tokens`
    pub fn create_join_token(&self, request: &CreateJoinTokenRequest) -> Reply<JoinTokenView> {
        self.send(Method::POST, "/v1/cluster/join-tokens", request)
    }

    /// `GET /v1/cluster/join-tokens`
    pub fn join_tokens(&self) -> Reply<JoinTokenList> {
        self.get("/v1/cluster/join-tokens")
    }

    /// `DELETE /v1/cluster/join-tokens/{id}`
    pub fn revoke_join_token(&self, id: &str) -> Reply<JoinTokenSummary> {
        let path = format!("/v1/cluster/join-tokens/{}", segment(id));
        self.parse(&path, &self.request(Method::DELETE, &path, Vec::new())?)
    }

    /// `GET /v1/cluster/backup`: returns the control state, including its secrets.
    pub fn backup(&self) -> Reply<Vec<u8>> {
        self.request(Method::GET, "/v1/cluster/backup", Vec::new())
    }

    /// `GET /v1/volumes`
    pub fn volumes(&self) -> Reply<VolumeList> {
        self.get("/v1/volumes")
    }

    /// `GET /v1/volumes/{name}`
    pub fn volume(&self, name: &str) -> Reply<VolumeView> {
        self.get(&format!("/v1/volumes/{}", segment(name)))
    }

    /// `GET /v1/volumes/{name}/explanation`
    pub fn explain_volume(&self, name: &str) -> Reply<ExplanationView> {
        self.get(&format!("/v1/volumes/{}/explanation", segment(name)))
    }

    /// `POST /v1/volumes`
    pub fn create_volume(&self, request: &CreateVolumeRequest) -> Reply<VolumeView> {
        self.send(Method::POST, "/v1/volumes", request)
    }

    /// `PATCH /v1/volumes/{name}`: resize or rename.
    pub fn update_volume(&self, name: &str, request: &UpdateVolumeRequest) -> Reply<VolumeView> {
        self.send(Method::PATCH, &format!("/v1/volumes/{}", segment(name)), request)
    }

    /// `POST /v1/volumes/{name}/reopen`
    pub fn reopen_volume(&self, name: &str, request: &ReopenVolumeRequest) -> Reply<VolumeView> {
        self.send(Method::POST, &format!("/v1/volumes/{}/reopen", segment(name)), request)
    }

    /// `DELETE /v1/volumes/{name}`
    pub fn delete_volume(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/volumes/{}", segment(name)))
    }

    /// `POST /v1/clones`
    pub fn clone_volume(&self, from: &str, name: &str) -> Reply<VolumeView> {
        self.create_clone(&CloneVolumeRequest { from: from.into(), name: name.into(), ..Default::default() })
    }

    /// `POST /v1/clones`, with options.
    pub fn create_clone(&self, request: &CloneVolumeRequest) -> Reply<VolumeView> {
        self.send(Method::POST, "/v1/clones", request)
    }

    /// `POST /v1/volumes/{name}/flatten`
    pub fn flatten_volume(&self, name: &str) -> Reply<VolumeView> {
        self.send(Method::POST, &format!("/v1/volumes/{}/flatten", segment(name)), &serde_json::json!({}))
    }

    /// `POST /v1/groups/{name}/rename`
    pub fn rename_group(&self, name: &str, to: &str) -> Reply<GroupView> {
        let request = RenameGroupRequest { to: to.to_owned() };
        self.send(Method::POST, &format!("/v1/groups/{}/rename", segment(name)), &request)
    }

    /// `GET /v1/groups`
    pub fn groups(&self) -> Reply<GroupList> {
        self.get("/v1/groups")
    }

    /// `GET /v1/groups/{name}`
    pub fn group(&self, name: &str) -> Reply<GroupView> {
        self.get(&format!("/v1/groups/{}", segment(name)))
    }

    /// `PATCH /v1/groups/{name}`
    pub fn update_group(&self, name: &str, request: &UpdateGroupRequest) -> Reply<GroupView> {
        self.send(Method::PATCH, &format!("/v1/groups/{}", segment(name)), request)
    }

    /// `POST /v1/groups/{name}/move`
    pub fn move_group(&self, name: &str, to: &str) -> Reply<GroupView> {
        let request = MoveGroupRequest { to: to.to_owned() };
        self.send(Method::POST, &format!("/v1/groups/{}/move", segment(name)), &request)
    }

    /// `POST /v1/groups/{name}/optimize`: returns the operation.
    pub fn optimize_group(&self, name: &str) -> Reply<OperationView> {
        self.call(Method::POST, &format!("/v1/groups/{}/optimize", segment(name)))
    }

    /// `PUT /v1/groups/{name}/pin`; without `node`, to the present owner.
    pub fn pin_group(&self, name: &str, node: Option<&str>) -> Reply<GroupView> {
        let request = PinGroupRequest { node: node.map(str::to_owned) };
        self.send(Method::PUT, &format!("/v1/groups/{}/pin", segment(name)), &request)
    }

    /// `DELETE /v1/groups/{name}/pin`
    pub fn unpin_group(&self, name: &str) -> Reply<GroupView> {
        self.call(Method::DELETE, &format!("/v1/groups/{}/pin", segment(name)))
    }

    /// `GET /v1/snapshots`, of all groups or of one
    pub fn snapshots(&self, group: Option<&str>) -> Reply<SnapshotList> {
        match group {
            Some(group) => self.get(&format!("/v1/snapshots?group={}", segment(group))),
            None => self.get("/v1/snapshots"),
        }
    }

    /// `GET /v1/snapshots/{name}`
    pub fn snapshot(&self, name: &str) -> Reply<SnapshotView> {
        self.get(&format!("/v1/snapshots/{}", segment(name)))
    }

    /// `POST /v1/snapshots`
    pub fn create_snapshot(&self, name: &str) -> Reply<SnapshotView> {
        self.send(Method::POST, "/v1/snapshots", &CreateSnapshotRequest { name: name.into() })
    }

    /// `POST /v1/snapshots/{name}/restore`
    pub fn restore_snapshot(&self, name: &str, force: bool) -> Reply<SnapshotView> {
        let path = format!("/v1/snapshots/{}/restore", segment(name));
        self.send(Method::POST, &path, &RestoreSnapshotRequest { force })
    }

    /// `DELETE /v1/snapshots/{name}`
    pub fn delete_snapshot(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/snapshots/{}", segment(name)))
    }

    /// `GET /v1/snapshots/{name}/diff`: returns the extents that changed between snapshot `from` and snapshot
    /// `to` (or the live volume), starting at `offset_bytes`. `volume` is the name within the group.
    pub fn diff(
        &self,
        from: &str,
        to: Option<&str>,
        volume: Option<&str>,
        offset_bytes: u64,
    ) -> Reply<DiffView> {
        let mut path = format!("/v1/snapshots/{}/diff?offset_bytes={offset_bytes}", segment(from));
        for (key, value) in [("to", to), ("volume", volume)] {
            if let Some(value) = value {
                path.push_str(&format!("&{key}={}", segment(value)));
            }
        }
        self.get(&path)
    }

    /// `GET /v1/devices`
    pub fn devices(&self) -> Reply<DeviceList> {
        self.get("/v1/devices")
    }

    /// `GET /v1/devices/{device}`: by UUID or path
    pub fn device(&self, device: &str) -> Reply<DeviceView> {
        self.get(&format!("/v1/devices/{}", segment(device)))
    }

    /// `POST /v1/devices`
    pub fn add_device(&self, request: &AddDeviceRequest) -> Reply<DeviceView> {
        self.send(Method::POST, "/v1/devices", request)
    }

    /// `DELETE /v1/devices/{device}`: returns the drain operation, or `None` if the device record was
    /// removed.
    pub fn remove_device(&self, device: &str, force: bool) -> Reply<Option<OperationView>> {
        let path = format!("/v1/devices/{}?force={force}", segment(device));
        let body = self.request(Method::DELETE, &path, Vec::new())?;
        if body.is_empty() { Ok(None) } else { self.parse(&path, &body).map(Some) }
    }

    /// `GET /v1/operations`
    pub fn operations(&self) -> Reply<OperationList> {
        self.get("/v1/operations")
    }

    /// `GET /v1/operations/{number}`
    pub fn operation(&self, number: u64) -> Reply<OperationView> {
        self.get(&format!("/v1/operations/{number}"))
    }

    /// `DELETE /v1/operations/{number}`: cancels the operation.
    pub fn stop_operation(&self, number: u64) -> Reply<OperationView> {
        self.call(Method::DELETE, &format!("/v1/operations/{number}"))
    }

    /// `POST /v1/checks`: returns the check's operation.
    pub fn start_check(&self, request: &CheckRequest) -> Reply<OperationView> {
        self.send(Method::POST, "/v1/checks", request)
    }

    /// `GET /v1/checks/{number}`
    pub fn check(&self, number: u64) -> Reply<CheckView> {
        self.get(&format!("/v1/checks/{number}"))
    }

    /// `GET /v1/targets`
    pub fn targets(&self) -> Reply<TargetList> {
        self.get("/v1/targets")
    }

    /// `GET /v1/targets/{name}`
    pub fn target(&self, name: &str) -> Reply<TargetView> {
        self.get(&format!("/v1/targets/{}", segment(name)))
    }

    /// `POST /v1/targets`
    pub fn create_target(&self, request: &CreateTargetRequest) -> Reply<TargetView> {
        self.send(Method::POST, "/v1/targets", request)
    }

    /// `PATCH /v1/targets/{name}`: any host, listen addresses.
    pub fn update_target(&self, name: &str, request: &UpdateTargetRequest) -> Reply<TargetView> {
        self.send(Method::PATCH, &format!("/v1/targets/{}", segment(name)), request)
    }

    /// `DELETE /v1/targets/{name}`; `force` detaches its volumes and disconnects its hosts.
    pub fn delete_target(&self, name: &str, force: bool) -> Reply<()> {
        self.delete(&format!("/v1/targets/{}?force={force}", segment(name)))
    }

    /// `POST /v1/targets/{name}/volumes`
    pub fn attach_volume(&self, target: &str, request: &AttachVolumeRequest) -> Reply<TargetView> {
        self.send(Method::POST, &format!("/v1/targets/{}/volumes", segment(target)), request)
    }

    /// `DELETE /v1/targets/{name}/volumes/{volume}`
    pub fn detach_volume(&self, target: &str, volume: &str) -> Reply<()> {
        self.delete(&format!("/v1/targets/{}/volumes/{}", segment(target), segment(volume)))
    }

    /// `POST /v1/targets/{name}/hosts`
    pub fn allow_host(&self, target: &str, host: &str) -> Reply<TargetView> {
        let request = AllowHostRequest { host: host.into() };
        self.send(Method::POST, &format!("/v1/targets/{}/hosts", segment(target)), &request)
    }

    /// `DELETE /v1/targets/{name}/hosts/{host}`
    pub fn deny_host(&self, target: &str, host: &str) -> Reply<()> {
        self.delete(&format!("/v1/targets/{}/hosts/{}", segment(target), segment(host)))
    }

    /// `PATCH /v1/targets/{name}` with only `any_host`.
    pub fn set_any_host(&self, target: &str, any_host: bool) -> Reply<TargetView> {
        self.update_target(target, &UpdateTargetRequest { any_host: Some(any_host), listen: None })
    }

    /// `PUT /v1/targets/{name}/ana/{group}`
    pub fn set_ana_state(&self, target: &str, group: &str, state: AnaState) -> Reply<TargetView> {
        let path = format!("/v1/targets/{}/ana/{}", segment(target), segment(group));
        self.send(Method::PUT, &path, &AnaStateRequest { state })
    }

    /// `GET /v1/hosts`
    pub fn hosts(&self) -> Reply<HostList> {
        self.get("/v1/hosts")
    }

    /// `GET /v1/hosts/{name}`
    pub fn host(&self, name: &str) -> Reply<HostView> {
        self.get(&format!("/v1/hosts/{}", segment(name)))
    }

    /// `POST /v1/hosts`
    pub fn create_host(&self, request: &CreateHostRequest) -> Reply<HostView> {
        self.send(Method::POST, "/v1/hosts", request)
    }

    /// `PATCH /v1/hosts/{name}`
    pub fn update_host(&self, name: &str, request: &UpdateHostRequest) -> Reply<HostView> {
        self.send(Method::PATCH, &format!("/v1/hosts/{}", segment(name)), request)
    }

    /// `PUT /v1/hosts/{name}/chap`
    pub fn set_chap(&self, name: &str, request: &ChapRequest) -> Reply<HostView> {
        self.send(Method::PUT, &format!("/v1/hosts/{}/chap", segment(name)), request)
    }

    /// `DELETE /v1/hosts/{name}/chap`
    pub fn clear_chap(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/hosts/{}/chap", segment(name)))
    }

    /// `DELETE /v1/hosts/{name}`
    pub fn delete_host(&self, name: &str) -> Reply<()> {
        self.delete(&format!("/v1/hosts/{}", segment(name)))
    }

    /// `GET /v1/tokens`
    pub fn tokens(&self) -> Reply<TokenList> {
        self.get("/v1/tokens")
    }

    /// `POST /v1/tokens`
    pub fn create_token(&self, request: &CreateTokenRequest) -> Reply<CreatedTokenView> {
        self.send(Method::POST, "/v1/tokens", request)
    }

    /// `DELETE /v1/tokens/{name}`: returns the revoked token.
    pub fn revoke_token(&self, name: &str) -> Reply<TokenView> {
        let path = format!("/v1/tokens/{}", segment(name));
        self.parse(&path, &self.request(Method::DELETE, &path, Vec::new())?)
    }

    fn get<T: DeserializeOwned>(&self, path: &str) -> Reply<T> {
        self.call(Method::GET, path)
    }

    fn call<T: DeserializeOwned>(&self, method: Method, path: &str) -> Reply<T> {
        self.parse(path, &self.request(method, path, Vec::new())?)
    }

    fn send<T: DeserializeOwned>(&self, method: Method, path: &str, body: &impl Serialize) -> Reply<T> {
        let body = serde_json::to_vec(body).expect("requests have string keys and no fallible values");
        self.parse(path, &self.request(method, path, body)?)
    }

    fn delete(&self, path: &str) -> Reply<()> {
        self.request(Method::DELETE, path, Vec::new()).map(drop)
    }

    /// Sends a request and returns the body of a successful response.
    fn request(&self, method: Method, path: &str, body: Vec<u8>) -> Reply<Vec<u8>> {
        let changes = method != Method::GET;
        let mut builder = Request::builder().method(method).uri(format!("{}{path}", self.base));
        if !body.is_empty() {
            builder = builder.header("content-type", "application/json");
        }
        if let Ok((_, token)) = &self.credentials.token {
            builder = builder.header(header::AUTHORIZATION, format!("Bearer {}", token.expose()));
        }
        let invalid_address = |cause: &str| {
            ApiError::new(ApiErrorKind::Invalid, format!("reach a node at {}", self.base), cause)
                .hint("specify the node's address as HOST:PORT")
        };
        let request = builder.body(body).map_err(|e| invalid_address(&e.to_string()))?;
        if request.uri().scheme_str() != Some("https") && !is_loopback(request.uri()) {
            return Err(invalid_address("the API requires HTTPS on every address but loopback").into());
        }
        let request =
            self.agent.configure_request(request).timeout_global(Some(client_timeout(path))).build();
        let mut response = self.agent.run(request).map_err(|e| self.no_response(&e, changes))?;
        let status = response.status();
        let bytes = response
            .body_mut()
            .with_config()
            .limit(REPLY_BYTES_MAX)
            .read_to_vec()
            .map_err(|e| self.no_response(&e, changes))?;
        if status.is_success() {
            return Ok(bytes);
        }
        match serde_json::from_slice::<ErrorBody>(&bytes) {
            Ok(body) if body.error.kind == ApiErrorKind::Unauthenticated => Err(self.unauthenticated()),
            Ok(body) => Err(body.error.into()),
            Err(_) => Err(self
                .invalid_response(path, &format!("the response has status {status} and no error details"))),
        }
    }

    fn parse<T: DeserializeOwned>(&self, path: &str, bytes: &[u8]) -> Reply<T> {
        serde_json::from_slice(bytes)
            .map_err(|e| self.invalid_response(path, &format!("the response cannot be parsed: {e}")))
    }

    /// Builds the error for a 401 response. Unlike the node, the client knows where its token came from.
    fn unauthenticated(&self) -> ClientError {
        let cause = match &self.credentials.token {
            Ok((path, _)) => format!("the token in {} is unknown or has been revoked", path.display()),
            Err(cause) => cause.clone(),
        };
        let request = format!("authenticate to the node at {}", self.base);
        let error = ApiError::new(ApiErrorKind::Unauthenticated, request, cause).hint(
            "set --token-file or ASHLAR_TOKEN_FILE to admin.token in the node's data directory, or to a file \
             with a token from `ashlar token create`",
        );
        error.into()
    }

    /// Builds the error for a server that failed verification, and therefore received no request.
    fn unverified(&self, error: &rustls::Error) -> ClientError {
        let cause = match &self.credentials.ca {
            Some(Ok((path, _))) => format!("the CA in {} does not certify it: {error}", path.display()),
            Some(Err(cause)) => cause.clone(),
            None => "no CA certificate was specified or found".into(),
        };
        let error = ApiError::new(ApiErrorKind::Failed, format!("verify the node at {}", self.base), cause);
        let hint = "set --token-file to admin.token in that node's data directory, or --ca-file to a copy of its \
                    ca.pem; a host name must be listed in the node's [api] names";
        error.impact("nothing was changed, and no token was sent").hint(hint).into()
    }

    /// Builds the error for a missing response. If the request was sent, the outcome of a change is unknown.
    fn no_response(&self, error: &ureq::Error, changes: bool) -> ClientError {
        if let ureq::Error::Io(error) = error
            && let Some(error @ rustls::Error::InvalidCertificate(_)) =
                error.get_ref().and_then(|inner| inner.downcast_ref())
        {
            return self.unverified(error);
        }
        let never_sent = matches!(
            error,
            ureq::Error::HostNotFound
                | ureq::Error::ConnectionFailed
                | ureq::Error::BadUri(_)
                | ureq::Error::Timeout(ureq::Timeout::Connect | ureq::Timeout::Resolve)
        ) || matches!(error, ureq::Error::Io(e) if e.kind() == std::io::ErrorKind::ConnectionRefused);
        let impact = match (changes, never_sent) {
            (false, _) | (true, true) => ApiError::NOTHING_CHANGED,
            (true, false) => "the change may or may not have been applied; earlier changes are intact",
        };
        let error = ApiError::new(
            ApiErrorKind::Unavailable,
            format!("reach the node at {}", self.base),
            error.to_string(),
        )
        .impact(impact)
        .hint("start a node with `ashlar serve`, or specify its address with --api");
        let outcome_unknown = changes && !never_sent;
        ClientError { exit_code: EXIT_NO_NODE, detail: Box::new(error), outcome_unknown }
    }

    fn invalid_response(&self, path: &str, cause: &str) -> ClientError {
        let error = ApiError::new(ApiErrorKind::Failed, format!("request {}{path}", self.base), cause)
            .impact("a requested change may or may not have been applied; earlier changes are intact")
            .hint("check that the address belongs to an Ashlar node of the same release");
        ClientError { outcome_unknown: true, ..error.into() }
    }
}

fn is_loopback(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// Encodes `text` as one path segment, percent-encoding all but unreserved characters (RFC 3986, section
/// 2.3).
fn segment(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~') {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_are_percent_encoded() {
        assert_eq!(segment("shop/db"), "shop%2Fdb");
        assert_eq!(segment("a?b#c d%\u{e4}"), "a%3Fb%23c%20d%25%C3%A4");
        assert_eq!(segment("A-Z.a_z~9"), "A-Z.a_z~9");
    }

    #[test]
    fn no_node_is_exit_code_5() {
        // A port that was just free, so it has no listener.
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        let client = Client::new(&format!("127.0.0.1:{port}"), Credentials::none());
        let error = client.status().unwrap_err();
        assert_eq!(error.exit_code, EXIT_NO_NODE);
        assert!(error.detail.hint.contains("ashlar serve"), "{error:?}");
        let error = client.delete_volume("db").unwrap_err();
        assert_eq!((error.exit_code, error.detail.impact.as_str()), (EXIT_NO_NODE, "nothing was changed"));
    }

    #[test]
    fn plain_http_is_used_only_on_loopback() {
        let client = |address| Client::new(address, Credentials::none());
        for address in ["127.0.0.1:7070", "127.9.0.1:7070", "[::1]:7070", "localhost:7070"] {
            assert_eq!(client(address).base(), format!("http://{address}"));
        }
        for address in ["192.0.2.1:7070", "[fd00::1]:7070", "localhost.example:1", "127.0.0.1@192.0.2.1:1"] {
            assert_eq!(client(address).base(), format!("https://{address}"));
            let error = Client::new(&format!("http://{address}"), Credentials::none()).status().unwrap_err();
            assert!(error.exit_code == 2 && error.detail.cause.contains("HTTPS"), "{error:?}");
        }
    }

    #[test]
    fn invalid_address_is_a_usage_error() {
        let error = Client::new("not an address", Credentials::none()).status().unwrap_err();
        assert_eq!(error.exit_code, 2, "{error:?}");
    }
}
