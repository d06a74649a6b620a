//! Creates join tokens.
//!
//! A token tells its holder which CA and which node keys to trust, so each change of these revokes all tokens. But a
//! change can revoke only the tokens that precede it in the log. Suppose that node A generates a token that names node
//! B, and that the removal of B commits before the token does. The token would be valid, and its holder would trust B.
//! A therefore withholds the token's secret until it has seen the state that the token was committed to.

use std::time::Duration;

use ashlar_env::Env;
use ashlar_state::{Action, ApiError, ApiErrorKind, Node, SecretHash, State};

use crate::service::replica::{Replica, explain};
use crate::service::{ControlHandle, JoinToken};

const REQUEST: &str = "create a join token";
/// Each further attempt needs another change of the membership within one commit.
const ATTEMPTS_MAX: usize = 3;

/// Returns a new token, and its expiry in milliseconds since 1970.
pub(in crate::service) async fn create<E: Env>(
    replica: &Replica<E>,
    control: &ControlHandle,
    valid_for: Duration,
    reusable: bool,
) -> Result<(JoinToken, u64), ApiError> {
    let valid_ms = u64::try_from(valid_for.as_millis()).unwrap_or(u64::MAX);
    for _ in 0..ATTEMPTS_MAX {
        // The token is generated from the member's state, which the published state may lag behind.
        let before = replica.member().with_machine(|machine| machine.state().clone());
        let (token, hash) = replica.member().generate_token().map_err(|error| explain(&error, REQUEST))?;
        let hash = SecretHash(hash);
        let expires_at_ms = replica.env().wall_ms().saturating_add(valid_ms);
        let after = control.submit(Action::CreateJoinToken { hash, expires_at_ms, reusable }).await?.state;
        if !has_revoked_tokens(&before, &after) {
            return Ok((token, expires_at_ms));
        }
        // A failure leaves only a record whose secret has never left this function.
        let _ = control.submit(Action::RevokeJoinToken { hash }).await;
    }
    Err(ApiError::new(
        ApiErrorKind::Conflict,
        REQUEST,
        "the members of the cluster or their keys kept changing",
    )
    .hint("repeat the command"))
}

/// Returns true if a token that was generated from `before` must not be valid in `after`.
fn has_revoked_tokens(before: &State, after: &State) -> bool {
    let is_unchanged = |node: &Node| {
        after
            .membership()
            .nodes()
            .get(&node.node_id)
            .is_some_and(|now| !now.removed && now.public_key == node.public_key)
    };
    before.membership().cluster_version() != after.membership().cluster_version()
        || before.membership().cluster().map(|it| &it.ca_certificate)
            != after.membership().cluster().map(|it| &it.ca_certificate)
        || !before.membership().nodes().values().filter(|node| !node.removed).all(is_unchanged)
}
