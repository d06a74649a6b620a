//! Quality of service: rate limits for volumes and hosts, and fair-share scheduling within a reactor.
//!
//! * [`Bucket`] is a token bucket: a rate per second plus a burst.
//! * [`Limits`] holds the buckets of all volumes and hosts. Each bucket is one atomic shared by all reactors,
//!   so a limit applies to the total, whichever reactors serve a host's connections.
//! * [`Throttle`] queues operations over a limit on the reactor that received them, where they can be removed
//!   immediately when their connection closes. The hosts' queue depths bound the backlog.
//! * [`Admission`] passes the operations on one volume through a throttle.
//! * [`FairShare`] schedules the volumes of a reactor round robin, so that a busy volume does not delay a
//!   lightly loaded one.
//!
//! Time comes from the environment, no value is rounded twice, and a command that need not wait allocates
//! nothing.

mod admission;
mod bucket;
mod fair;
mod limits;
mod queues;
mod throttle;
mod window;

pub use admission::{Admission, Delay, Throttled};
pub use bucket::{Bucket, Unit};
pub use fair::{FairShare, Member, Permit};
pub(crate) use limits::data_bytes;
pub use limits::{Limiter, Limits, OpenVolume, RateLimit, RateLimits, ThrottleStats};
pub use throttle::Throttle;
