//! The settings of an endpoint.

use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::buf::PoolPlan;

use crate::error::ConnectionError;
use crate::identity::crypto::Crypto;
use crate::ids::{SERVICES_MAX, ServiceId};
use crate::routes::Routes;
use crate::succession::LatestConnections;

/// The flow control window of each service in bytes, by service id. 0 means that it is not offered.
pub(crate) type Windows = [u32; SERVICES_MAX];

/// Whether frames may be sent without encryption after the authenticated handshake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    /// All frames are TLS records.
    #[default]
    Required,
    /// Frames are sent in the clear if the other side also allows it. An attacker on the network path can
    /// then read, alter and inject frames: the CRCs detect only accidents.
    Optional,
}

/// A service that an endpoint offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Service {
    /// The service's id.
    pub id: ServiceId,
    /// The flow control window per connection, in bytes; not 0. A request occupies its payload plus its reply
    /// space, and at least 4 KiB, until it is answered. A request larger than the window is sent alone.
    pub window_bytes: u32,
    /// With [`Encryption::Required`], the service is unreachable on unencrypted connections.
    pub encryption: Encryption,
}

/// Receives the failures of incoming handshakes, on the reactor of each endpoint.
pub trait Observer: fmt::Debug + Send + Sync {
    /// Reports one failure. Anyone who can reach the port can cause this call, so it must be cheap.
    fn handshake_failed(&self, source: SocketAddr, error: &ConnectionError, wall_ms: u64);
}

/// The settings of an [`Endpoint`](crate::Endpoint).
#[derive(Clone, Debug)]
pub struct Config {
    /// The services offered to other nodes.
    pub services: Vec<Service>,
    /// The protocol versions to negotiate. The highest common one is used.
    pub versions: RangeInclusive<u16>,
    /// The time allowed to establish a TCP connection to one address.
    pub connect_timeout: Duration,
    /// The time allowed for a handshake, including the decision on a join.
    pub handshake_timeout: Duration,
    /// The interval between keepalives. Must be well below the `idle_timeout` of every other node.
    pub keepalive_interval: Duration,
    /// The time without received bytes after which a connection is closed, at the next keepalive tick.
    pub idle_timeout: Duration,
    /// The time without a call after which a client closes its connection. The next call opens a new connection.
    pub unused_timeout: Duration,
    /// The first and the largest delay before reconnecting. The delay doubles after each failure, and is
    /// shortened by up to 50 % at random.
    pub backoff: RangeInclusive<Duration>,
    /// The maximum number of concurrent incoming handshakes.
    pub handshakes_max: usize,
    /// The maximum number of concurrent incoming handshakes from one IP address.
    pub handshakes_per_source_max: usize,
    /// The maximum number of established incoming connections from one node.
    pub connections_per_peer_max: usize,
    /// The maximum number of connections that the endpoint relays between other nodes. Each takes 64 KiB.
    pub relayed_connections_max: usize,
    /// The pool for received payloads. When it is exhausted, payloads are allocated on the heap.
    pub receive_pool: PoolPlan,
    /// The cryptographic primitives.
    pub crypto: Crypto,
    /// The receiver of failed handshakes.
    pub observer: Option<Arc<dyn Observer>>,
    /// Shared by clones of this value. A client's requests keep their order when it reconnects to any endpoint
    /// that has the same table.
    pub latest_connections: LatestConnections,
    /// Shared by clones of this value, which must belong to one node. Clients and relays follow these routes.
    pub routes: Routes,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            services: Vec::new(),
            versions: 1..=1,
            connect_timeout: Duration::from_secs(1),
            handshake_timeout: Duration::from_secs(5),
            keepalive_interval: Duration::from_millis(250),
            idle_timeout: Duration::from_secs(2),
            unused_timeout: Duration::from_secs(60),
            backoff: Duration::from_millis(10)..=Duration::from_secs(1),
            handshakes_max: 256,
            handshakes_per_source_max: 16,
            connections_per_peer_max: 256,
            relayed_connections_max: 1024,
            receive_pool: PoolPlan::for_bytes(64 << 20),
            crypto: Crypto::default(),
            observer: None,
            latest_connections: LatestConnections::default(),
            routes: Routes::default(),
        }
    }
}

impl Config {
    /// Returns the windows of the services that are reachable on a connection.
    pub(crate) fn windows(&self, is_encrypted: bool) -> Windows {
        let mut windows = Windows::default();
        for service in &self.services {
            if is_encrypted || service.encryption == Encryption::Optional {
                windows[service.id.index()] = service.window_bytes;
            }
        }
        windows
    }

    pub(crate) fn assert_valid(&self) {
        let offered = self.windows(true).iter().filter(|window| **window > 0).count();
        assert_eq!(offered, self.services.len(), "services have distinct ids and nonzero windows");
        assert!(!self.versions.is_empty(), "there is a protocol version");
        assert!(!self.keepalive_interval.is_zero() && self.keepalive_interval < self.idle_timeout);
        assert!(self.unused_timeout > self.keepalive_interval);
        assert!(!self.backoff.is_empty() && !self.backoff.start().is_zero());
        assert!(self.handshakes_max > 0 && self.handshakes_per_source_max > 0);
    }
}

/// A deliberate bug that the tests must detect. It can be enabled only with the feature `testing`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// A lost connection fails transmitted requests with `NotSent`.
    SentReportedAsNotSent,
    /// The client ignores the flow control window.
    WindowIgnored,
    /// A client's old connection stays open after it has reconnected.
    OldConnectionKept,
    /// The CRC of a frame's body is not verified.
    BodyCrcUnchecked,
    /// The server believes the node id that a client claims.
    ClaimUnchecked,
}
