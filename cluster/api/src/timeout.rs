//! Request timeouts of the server and the client.

use std::time::Duration;

/// Timeout of most requests.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout of requests that may first have to persist a group's maps, which takes minutes for several TiB.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Extra time that a client waits, so that it receives the server's timeout error.
const CLIENT_MARGIN: Duration = Duration::from_secs(30);

/// Returns the server's timeout for a request to `path`.
pub fn server_timeout(path: &str) -> Duration {
    let attaches_snapshot = path.starts_with("/v1/targets/") && path.ends_with("/snapshots");
    if attaches_snapshot
        || path == "/v1/clones"
        || path.starts_with("/v1/mirrors/")
        || path.ends_with("/restore")
    {
        CHECKPOINT_TIMEOUT
    } else {
        DEFAULT_TIMEOUT
    }
}

/// Returns the client's timeout for a request to `path`.
pub fn client_timeout(path: &str) -> Duration {
    server_timeout(path) + CLIENT_MARGIN
}
