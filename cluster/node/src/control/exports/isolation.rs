//! Closes the paths of a node that is cut off from its cluster.
//!
//! Such a node cannot learn that another has taken over its groups. Unless it reports its paths as inaccessible,
//! hosts keep preferring them until their commands time out.

use std::rc::Rc;
use std::time::Duration;

use ashlar_env::{Clock, Instant};
use futures_lite::future::or;

use super::Exports;
use crate::data::has_peers;
use crate::platform::Platform;

/// How long the lease must stay invalid. With the lease period, this is less than the 2 s of a failover.
const ISOLATION_DELAY: Duration = Duration::from_millis(600);

/// How long the first lease may take. After a crash, that of the previous process has to end first.
const STARTUP_DELAY: Duration = Duration::from_secs(5);

/// How long the failing of operations waits for the new path states, which a hung reactor delays indefinitely.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(500);

impl<P: Platform> Exports<P> {
    /// Follows the node's lease for as long as the node runs.
    pub async fn watch_isolation(self: Rc<Self>) {
        let env = self.platform.env();
        let control = &self.control;
        let mut delay = STARTUP_DELAY;
        loop {
            control.wait_for(|| has_peers(&control.state()).then_some(())).await;
            let overdue = async {
                env.sleep_until(env.now().plus(delay)).await;
                None
            };
            if let Some(expires) = or(async { Some(self.connected().await) }, overdue).await {
                env.sleep_until(expires).await;
            } else {
                tracing::warn!("the node has no lease; the paths that need one are inaccessible");
                self.set_isolated(true).await;
                self.connected().await;
                self.set_isolated(false).await;
                tracing::info!("the node has a lease again; its paths are accessible");
            }
            delay = ISOLATION_DELAY;
        }
    }

    /// Waits until the node has a valid lease or no peers. Returns the time until which that holds.
    async fn connected(&self) -> Instant {
        let env = self.platform.env();
        let control = &self.control;
        let valid = async {
            let mut leases = control.ownership().follow_lease();
            loop {
                match leases.next().await {
                    // An unlimited lease becomes limited when a node joins.
                    Some(lease) if lease.expires == Instant::FAR_FUTURE => {
                        return env.now().plus(ISOLATION_DELAY);
                    }
                    Some(lease) if lease.expires > env.now() => return lease.expires,
                    _ => {}
                }
            }
        };
        or(valid, control.wait_for(|| (!has_peers(&control.state())).then(|| env.now()))).await
    }

    /// Changes the path states so that no host is directed to a path whose operations fail.
    async fn set_isolated(&self, is_isolated: bool) {
        if !is_isolated {
            // Hosts may have lost their access meanwhile.
            self.update_targets().await;
        }
        self.is_isolated.set(is_isolated);
        if !is_isolated {
            self.reactors.set_isolated(false).await;
        }
        if !is_isolated {
            return self.update_targets().await;
        }
        let overdue = async {
            let env = self.platform.env();
            env.sleep_until(env.now().plus(ANNOUNCEMENT_TIMEOUT)).await;
            self.reactors.set_isolated(true).await;
            std::future::pending().await
        };
        or(self.update_targets(), overdue).await;
        self.reactors.set_isolated(true).await;
    }
}
