//! Both ends of `POST /v1/link`, which carries all requests between paired clusters. It is not a public interface.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_api::ErrorBody;
use ashlar_control::service::LocalBoxFuture;
use ashlar_mirror::{Endpoint, Link, RESPONSE_BYTES_MAX};
use ashlar_state::{REMOTES_MAX, SecretKey};
use axum::Extension;
use axum::http::{HeaderMap, header};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::MirrorHandle;
use crate::http::error::HttpError;
use crate::http::extract::ApiJson;

pub const PATH: &str = "/v1/link";
/// Differs from that of API tokens, so that neither kind of secret is ever taken for the other.
const SCHEME: &str = "Ashlar-Pair ";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Shorter than the server's idle timeout, so that no request meets a closing connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Enough for the concurrent requests of a node, which would otherwise repeat the handshake.
const IDLE_CONNECTIONS_MAX: usize = 20;

/// A request, which only the service interprets.
#[derive(serde::Deserialize)]
pub struct LinkRequest(serde_json::Value);

/// Returns the secret that a request presents.
pub fn secret_of(headers: &HeaderMap) -> Option<SecretKey> {
    let text = headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix(SCHEME)?;
    Some(SecretKey::new(URL_SAFE_NO_PAD.decode(text).ok()?.try_into().ok()?))
}

pub async fn serve(
    Extension(service): Extension<MirrorHandle>,
    headers: HeaderMap,
    ApiJson(LinkRequest(request)): ApiJson<LinkRequest>,
) -> Result<Vec<u8>, HttpError> {
    let secret = secret_of(&headers).expect("the policy requires a secret");
    Ok(service
        .call(|service| async move { service.serve(&secret, request.to_string().as_bytes()).await })
        .await?)
}

/// The client. Each set of CAs has its own connections.
#[derive(Default)]
pub struct HttpsLink {
    agents: RefCell<BTreeMap<Vec<Vec<u8>>, ureq::Agent>>,
}

impl Link for HttpsLink {
    fn call(
        &self,
        to: Endpoint,
        request: Vec<u8>,
        timeout: Duration,
    ) -> LocalBoxFuture<'_, Result<Vec<u8>, String>> {
        let mut agents = self.agents.borrow_mut();
        if agents.len() > REMOTES_MAX {
            agents.clear();
        }
        let agent = agents.entry(to.ca_certificates.clone()).or_insert_with_key(|ca| agent(ca)).clone();
        let call = tokio::task::spawn_blocking(move || post(&agent, &to, &request, timeout));
        Box::pin(async { call.await.unwrap_or_else(|error| Err(error.to_string())) })
    }
}

fn agent(ca_certificates: &[Vec<u8>]) -> ureq::Agent {
    let roots: Vec<_> = ca_certificates.iter().map(Vec::as_slice).collect();
    let config = ureq::Agent::config_builder()
        .tls_config(ashlar_client::tls::client_config(&roots))
        .http_status_as_error(false)
        .timeout_connect(Some(CONNECT_TIMEOUT))
        .max_idle_age(IDLE_TIMEOUT)
        .max_idle_connections(IDLE_CONNECTIONS_MAX)
        .max_idle_connections_per_host(IDLE_CONNECTIONS_MAX)
        .proxy(None)
        .max_redirects(0);
    config.build().into()
}

fn post(agent: &ureq::Agent, to: &Endpoint, body: &[u8], timeout: Duration) -> Result<Vec<u8>, String> {
    let request = agent
        .post(format!("https://{}{PATH}", to.address))
        .header(header::AUTHORIZATION, format!("{SCHEME}{}", URL_SAFE_NO_PAD.encode(to.secret.expose())))
        .header(header::CONTENT_TYPE, "application/json");
    let mut response = request
        .config()
        .timeout_global(Some(timeout))
        .build()
        .send(body)
        .map_err(|error| error.to_string())?;
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX as u64).read_to_vec();
    let body = body.map_err(|error| error.to_string())?;
    let status = response.status();
    if status.is_success() {
        return Ok(body);
    }
    Err(serde_json::from_slice::<ErrorBody>(&body)
        .map_or_else(|_| format!("HTTP status {status}"), |it| it.error.cause))
}
