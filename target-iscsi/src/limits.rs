//! The limits of the target, including the values that it negotiates with initiators.

use std::time::Duration;

use ashlar_env::buf::{CLASS_BYTES, PoolPlan};

/// Settings of the target that an operator may change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum connections per node.
    pub connections_max: u32,
    /// Maximum connections per source address that have not completed login.
    pub unauthenticated_per_address_max: u32,
    /// Maximum sessions per node; below 65535, because each needs a TSIH.
    pub sessions_max: u32,
    /// Maximum sessions per initiator name, across all targets. Discovery sessions do not count.
    pub sessions_per_initiator_max: u32,
    /// Maximum outstanding commands per session: 1 to [`QUEUE_DEPTH_MAX`].
    pub queue_depth: u16,
    /// Timeout for the entire login.
    pub login_timeout: Duration,
    /// Delay before the target responds to a wrong CHAP response.
    pub chap_failure_delay: Duration,
    /// Whether logins may negotiate immediate and unsolicited data. These save a round trip per write, but
    /// backpressure cannot delay them: a command whose data find no buffer ends with BUSY.
    pub unsolicited_data: bool,
    /// Maximum buffers per reactor and size class for the first bursts of writes that are dormant or wait for an R2T.
    pub first_bursts_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections_max: 8192,
            unauthenticated_per_address_max: 64,
            sessions_max: 4096,
            sessions_per_initiator_max: 256,
            queue_depth: 128,
            login_timeout: Duration::from_secs(15),
            chap_failure_delay: Duration::from_secs(1),
            unsolicited_data: true,
            first_bursts_max: 512,
        }
    }
}

impl Limits {
    /// Returns the plan of a reactor's pool for the first bursts of writes that are dormant or wait for an R2T.
    #[must_use]
    pub fn first_burst_plan(&self) -> PoolPlan {
        let is_needed = |bytes| bytes <= FIRST_BURST_BYTES_MAX as usize;
        PoolPlan { limits: CLASS_BYTES.map(|bytes| if is_needed(bytes) { self.first_bursts_max } else { 0 }) }
    }
}

/// Upper bound for [`Limits::queue_depth`].
pub const QUEUE_DEPTH_MAX: u16 = 1024;
/// Maximum outstanding immediate commands per session, in addition to the command window.
pub const IMMEDIATE_COMMANDS_MAX: u16 = 32;
/// Maximum outstanding task management functions per session.
pub const TASK_MANAGEMENT_MAX: usize = 16;
/// Maximum bytes of text per PDU, in either direction and in any phase (RFC 7143, section 6.2).
pub const TEXT_BYTES_MAX: usize = 8192;
/// Maximum bytes of a text that spans several requests.
pub const LONG_TEXT_BYTES_MAX: usize = 16 << 10;
/// Maximum bytes of text across all requests of a login.
pub const LOGIN_BYTES_MAX: usize = 64 << 10;
/// Maximum requests per login.
pub const LOGIN_REQUESTS_MAX: u32 = 25;
/// The MaxRecvDataSegmentLength that the target declares, in bytes.
pub const RECV_SEGMENT_BYTES: u32 = 256 << 10;
/// The highest MaxBurstLength that the target accepts, in bytes.
pub const BURST_BYTES_MAX: u32 = 1 << 20;
/// The highest FirstBurstLength that the target accepts, in bytes. Initiators that send writes of up to 256
/// KiB in one PDU request this value. A separate limit bounds a session's total unsolicited data.
pub const FIRST_BURST_BYTES_MAX: u32 = 256 << 10;
/// The highest MaxOutstandingR2T that the target accepts. A command has buffers for its entire transfer from
/// its first R2T on, so additional R2Ts cost no memory.
pub const R2TS_MAX: u32 = 8;
/// Maximum bytes of ping data that the target echoes; longer data is truncated.
pub const PING_BYTES_MAX: usize = 64 << 10;

const _: () = assert!(FIRST_BURST_BYTES_MAX <= RECV_SEGMENT_BYTES);
