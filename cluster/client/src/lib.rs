//! A blocking client of the HTTP API, for the command line and the host drivers.
//!
//! This module sends requests and interprets failures, and `failover` chooses the node. The other submodules have one
//! method per route.

mod backup;
pub mod connect_help;
pub mod credentials;
mod failover;
mod keys;
mod mirror;
mod nvme_keys;
mod objects;
mod projects;
mod safeguards;
mod schedules;
mod shares;
pub mod tls;
mod trust;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;
use ureq::http::{Method, Request, Uri, header};

use crate::credentials::{Credentials, TOKEN_FILE};
use crate::trust::{Memory, Trust};
use ashlar_api::ErrorBody;
use ashlar_api::timeout::client_timeout;
use ashlar_state::{ApiError, ApiErrorKind, ErrorCode, ErrorEffect, Reason};

/// Default listen address of a node's API.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7070";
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
}

impl ClientError {
    /// Returns true if the request has taken effect at least in part, may have, or still may.
    pub fn may_have_changed(&self) -> bool {
        !self.detail.is_refusal()
    }
}

/// Exit code when no node answered.
pub const EXIT_NO_NODE: u8 = 5;

impl From<ApiError> for ClientError {
    fn from(error: ApiError) -> Self {
        ClientError { exit_code: error.kind.exit_code(), detail: Box::new(error) }
    }
}

/// The result of a request.
pub type Reply<T> = Result<T, ClientError>;

/// A client of one node, or of a cluster through any of several nodes. Clones share the choice of the node.
#[derive(Debug, Clone)]
pub struct Client {
    trust: Arc<Trust>,
    /// The addresses as specified; at least one.
    addresses: Arc<[String]>,
    /// The base URL of each address.
    bases: Arc<[String]>,
    /// The index of the node that was chosen last.
    current: Arc<AtomicUsize>,
    /// The index of the only node to use.
    pinned: Option<usize>,
    /// See [`Client::recording`].
    has_changed: Arc<AtomicBool>,
    credentials: Credentials,
}

impl Client {
    /// Creates a client for the nodes at `addresses`, which are separated by commas. Each is `HOST:PORT`, optionally
    /// after `https://` or `http://`. Does not connect yet.
    ///
    /// With several addresses, each request goes to a node that is ready and has a quorum. If that node fails, the
    /// request goes to another, unless it is a change that may have taken effect.
    ///
    /// The default is HTTPS, except on loopback if there is no CA to verify the node with. Any local process
    /// can take the port of a stopped node, and only HTTPS keeps the token from it.
    pub fn new(addresses: &str, credentials: Credentials) -> Self {
        Self::remembering(addresses, credentials, Memory::default())
    }

    /// Creates a client that shares `memory` with others.
    fn remembering(addresses: &str, credentials: Credentials, memory: Memory) -> Self {
        let addresses: Arc<[String]> =
            addresses.split(',').map(|address| address.trim().trim_end_matches('/').to_owned()).collect();
        let base = |address: &String| {
            if address.contains("://") {
                address.clone()
            } else if credentials.ca.is_none() && address.parse().is_ok_and(|uri| is_loopback(&uri)) {
                format!("http://{address}")
            } else {
                format!("https://{address}")
            }
        };
        let bases: Arc<[String]> = addresses.iter().map(base).collect();
        // A node's administrator must reach it even if its state is behind, and no removed node is on that path.
        let is_own_node = bases.iter().all(|base| base.parse().is_ok_and(|uri| is_loopback(&uri)))
            && credentials.token.as_ref().is_ok_and(|(path, _)| path.ends_with(TOKEN_FILE));
        let trust = Arc::new(Trust::new(&credentials, memory, !is_own_node));
        Client {
            trust,
            addresses,
            bases,
            current: Arc::default(),
            pinned: None,
            has_changed: Arc::default(),
            credentials,
        }
    }

    /// Returns a client of the same nodes with other credentials. It shares the choice of the node.
    #[must_use]
    pub fn with_credentials(&self, credentials: Credentials) -> Self {
        let client = Self::remembering(&self.addresses(), credentials, self.trust.memory());
        Self { current: self.current.clone(), has_changed: self.has_changed.clone(), ..client }
    }

    /// Returns the token and the CA of this client.
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Returns a client that sets `has_changed` when a request other than a read succeeds. The error of a later request
    /// says only that this later request has changed nothing.
    #[must_use]
    pub fn recording(&self, has_changed: Arc<AtomicBool>) -> Self {
        Self { has_changed, ..self.clone() }
    }

    /// Declares that the requests so far have left no change behind.
    pub fn forget_changes(&self) {
        self.has_changed.store(false, Ordering::Relaxed);
    }

    /// Returns a client that avoids `address`, unless it has no other.
    #[must_use]
    pub fn without(&self, address: &str) -> Self {
        let others = self.addresses.iter().filter(|it| it.rsplit("://").next() != Some(address));
        match others.cloned().collect::<Vec<_>>() {
            others if others.is_empty() => self.clone(),
            others => self.at(&others.join(",")),
        }
    }

    /// Returns a client of other nodes of the same cluster.
    fn at(&self, addresses: &str) -> Self {
        Self::remembering(addresses, self.credentials.clone(), self.trust.memory())
            .recording(self.has_changed.clone())
    }

    /// Returns the client for a request. One that `names_path` of "this node" may go only to the first node, because
    /// on another the path would be another disk.
    fn for_path(&self, names_path: bool) -> Self {
        if names_path { self.at(&self.addresses[0]) } else { self.clone() }
    }

    /// Returns the base URL of the node that was used last, without a path.
    pub fn base(&self) -> &str {
        &self.bases[self.pinned.unwrap_or_else(|| self.current.load(Ordering::Relaxed))]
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

    /// Checks the address of the node, and returns the URL of `path` on it.
    fn url(&self, path: &str) -> Reply<Uri> {
        let invalid_address = |cause: &str| {
            ApiError::new(ApiErrorKind::Invalid, format!("reach a node at {}", self.base()), cause)
                .hint("specify the node's address as HOST:PORT")
        };
        let url =
            format!("{}{path}", self.base()).parse::<Uri>().map_err(|e| invalid_address(&e.to_string()))?;
        if url.scheme_str() != Some("https") && !is_loopback(&url) {
            return Err(invalid_address("the API requires HTTPS on every address but loopback").into());
        }
        Ok(url)
    }

    /// Sends a request to the node at [`Self::base`], and returns the body of a successful response.
    fn exchange(&self, method: Method, path: &str, body: Vec<u8>) -> Reply<Vec<u8>> {
        let changes = method != Method::GET;
        let mut builder = Request::builder().method(method).uri(self.url(path)?);
        if !body.is_empty() {
            builder = builder.header("content-type", "application/json");
        }
        if let Ok((_, token)) = &self.credentials.token {
            builder = builder.header(header::AUTHORIZATION, format!("Bearer {}", token.expose()));
        }
        let request = builder.body(body).expect("the URL and the headers are valid");
        let mut response =
            self.trust.run(request, client_timeout(path)).map_err(|e| self.no_response(&e, changes))?;
        let status = response.status();
        let bytes = response
            .body_mut()
            .with_config()
            .limit(REPLY_BYTES_MAX)
            .read_to_vec()
            .map_err(|e| self.no_response(&e, changes))?;
        if status.is_success() {
            self.has_changed.fetch_or(changes, Ordering::Relaxed);
            return Ok(bytes);
        }
        match serde_json::from_slice::<ErrorBody>(&bytes) {
            Ok(body) if body.error.kind == ApiErrorKind::Unauthenticated => {
                Err(self.unauthenticated(body.error.code))
            }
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
    fn unauthenticated(&self, code: ErrorCode) -> ClientError {
        let cause = match &self.credentials.token {
            Ok((path, _)) if code == ErrorCode::TokenExpired => {
                format!("the token in {} has expired", path.display())
            }
            Ok((path, _)) => format!("the token in {} is unknown or has been revoked", path.display()),
            Err(cause) => cause.clone(),
        };
        let request = format!("authenticate to the node at {}", self.base());
        let error = ApiError::new(code, request, cause).hint(
            "set --token-file or ASHLAR_TOKEN_FILE to admin.token in the node's data directory, or to a file \
             with a token from `ashlar token create`",
        );
        error.into()
    }

    /// Builds the error for a server that failed verification, and therefore received no request.
    fn unverified(&self, error: &rustls::Error) -> ClientError {
        let issuers_file = self.trust.issuers_file_in_use();
        let cause = match &self.credentials.ca {
            _ if issuers_file.is_some() => {
                format!(
                    "the cluster has replaced its certificates after a removal, and the node lacks them: {error}"
                )
            }
            Some(Ok((path, _))) => format!("the CA in {} does not certify it: {error}", path.display()),
            Some(Err(cause)) => cause.clone(),
            None => "no CA certificate was specified or found".into(),
        };
        let has_expired = matches!(
            error,
            rustls::Error::InvalidCertificate(rustls::CertificateError::ExpiredContext { .. })
        );
        let error = ApiError::new(ApiErrorKind::Failed, format!("verify the node at {}", self.base()), cause);
        let hint = "set --token-file to admin.token in that node's data directory, or --ca-file to a copy of its \
                    ca.pem; a host name must be listed in the node's [api] names";
        let clocks = "compare the clocks of both machines, and see `ashlar status` on another node";
        let hint = match issuers_file {
            _ if has_expired => clocks.to_owned(),
            Some(path) => format!(
                "use another node, because this one may have been removed or cut off; a host name must be listed in \
                 its [api] names. To trust the CA again, and thus the removed nodes, delete {} and restart this client",
                path.display()
            ),
            None => hint.to_owned(),
        };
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
        let effect = if changes && !never_sent { ErrorEffect::Unknown } else { ErrorEffect::None };
        let error = Reason::new(ErrorCode::NoResponse, error.to_string())
            .effect(effect)
            .into_error(format!("reach the node at {}", self.base()))
            .hint("run `systemctl start ashlar` or `ashlar serve`, or specify a node's address with --api");
        ClientError { exit_code: EXIT_NO_NODE, detail: Box::new(error) }
    }

    fn invalid_response(&self, path: &str, cause: &str) -> ClientError {
        let error = ApiError::new(ApiErrorKind::Failed, format!("request {}{path}", self.base()), cause)
            .outcome_unknown(
                "a requested change may or may not have been applied; earlier changes are intact",
            )
            .hint("check that the address belongs to an Ashlar node of the same release");
        error.into()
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
