//! Replaces the issuer of the API's certificates after the removal of a node, and announces it to the clients.
//!
//! `docs/design/credentials.md` has the design.

use std::time::Duration;

use ashlar_api::{ISSUER_HEADER, issuer_header};
use ashlar_control::service::ControlHandle;
use ashlar_state::State;
use axum::http::HeaderValue;
use axum::response::Response;
use tokio::time::{sleep, timeout};

use crate::http::keyring::random_bytes;

/// The time that each node leaves to the one before it, so that a large cluster does not propose many issuers.
const STAGGER: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a removal waits for the new issuer.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

fn is_due(state: &State) -> bool {
    state.membership().cluster().is_some_and(|cluster| cluster.rotations.api.is_due())
}

/// Returns this node's place among the members that can create an issuer, if one is due.
fn rank(state: &State) -> Option<u32> {
    let ca_key = &state.membership().cluster().filter(|_| is_due(state))?.ca_key;
    let members = state.membership().nodes().values().filter(|node| !node.removed).map(|node| node.node_id);
    let mut creators = members.filter(|node| state.master_keys().can_reveal(*node, ca_key));
    creators.position(|node| node == state.local_node())?.try_into().ok()
}

/// Creates an issuer whenever one is due. Never returns.
pub async fn replace_when_due(control: ControlHandle) {
    let mut last_failure = None;
    loop {
        sleep(STAGGER * control.wait_for_state(|state| rank(state)).await).await;
        if !is_due(&control.state()) {
            continue;
        }
        let failure = control.replace_api_issuer(random_bytes()).await.err().map(|error| error.cause);
        if let Some(cause) = &failure {
            if failure != last_failure {
                tracing::warn!(cause, "cannot replace the issuer of the API's certificates; retrying");
            }
            sleep(RETRY_INTERVAL).await;
        }
        last_failure = failure;
    }
}

/// Waits a few seconds at most until no issuer is due. Returns false if one still is.
pub async fn await_replacement(control: &ControlHandle) -> bool {
    timeout(REPLACEMENT_TIMEOUT, control.wait_for_state(|state| (!is_due(state)).then_some(()))).await.is_ok()
}

/// Adds the [`ISSUER_HEADER`] to a response.
pub async fn announce(
    axum::extract::State(control): axum::extract::State<ControlHandle>,
    mut response: Response,
) -> Response {
    if let Some(value) = issuer_header(&control.state()) {
        let value = HeaderValue::try_from(value).expect("the value is printable ASCII");
        response.headers_mut().insert(ISSUER_HEADER, value);
    }
    response
}
