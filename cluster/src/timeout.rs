//! Request timeouts of the server and the client.

use std::time::Duration;

/// Timeout of most requests.
const ORDINARY: Duration = Duration::from_secs(30);

/// Timeout of requests that may first have to persist a group's maps, which takes minutes for several TiB.
const SAVING: Duration = Duration::from_secs(15 * 60);

/// Extra time that a client waits, so that it receives the server's timeout error.
const BEYOND: Duration = Duration::from_secs(30);

/// Returns the server's timeout for a request to `path`.
pub fn answered_within(path: &str) -> Duration {
    if path == "/v1/clones" || path.ends_with("/restore") { SAVING } else { ORDINARY }
}

/// Returns the client's timeout for a request to `path`.
pub fn waited_for(path: &str) -> Duration {
    answered_within(path) + BEYOND
}
