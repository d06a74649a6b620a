//! Errors of the NVMe/TCP host and the iSCSI initiator.

use ashlar_nvmeof::wire::Status;

use crate::scsi::Outcome;

/// The result of a client operation.
pub type Result<T> = std::result::Result<T, ClientError>;

/// A client error. All except [`Status`](ClientError::Status) and [`Scsi`](ClientError::Scsi) end the
/// connection.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The socket failed.
    #[error("the connection failed: {0}")]
    Io(#[from] std::io::Error),
    /// The target closed the connection.
    #[error("the target closed the connection")]
    Closed,
    /// The controller ended the connection with C2HTermReq.
    #[error(
        "the controller terminated the connection: fatal error status {fes:#04x}, information {fei:#010x}"
    )]
    Terminated {
        /// Fatal error status.
        fes: u16,
        /// Fatal error information.
        fei: u32,
    },
    /// The host or the controller did not prove its key.
    #[error("NVMe authentication: {0}")]
    Authentication(&'static str),
    /// The iSCSI target refused the login.
    #[error("the target rejected the login with status {class:02x}/{detail:02x}")]
    Login {
        /// Status class.
        class: u8,
        /// Status detail.
        detail: u8,
    },
    /// The iSCSI target requested the end of the session or connection in an Async Message.
    #[error("the target requested the end of the session (asynchronous event {event})")]
    AsyncEvent {
        /// The AsyncEvent code.
        event: u8,
    },
    /// The target violated the protocol.
    #[error("protocol violation by the target: {0}")]
    Protocol(String),
    /// The target timed out.
    #[error("timed out waiting for {0}")]
    Timeout(&'static str),
    /// A required NVMe command failed.
    #[error("{what} failed with status {status:?} (dw0 {dw0:#010x})")]
    Status {
        /// The command.
        what: &'static str,
        /// Its status.
        status: Status,
        /// Dword 0 of its completion.
        dw0: u32,
    },
    /// A required SCSI command failed.
    #[error("{what} failed with {outcome}")]
    Scsi {
        /// The command.
        what: &'static str,
        /// Its outcome.
        outcome: Outcome,
    },
    /// The request cannot be made to this target.
    #[error("{0}")]
    Setup(String),
}

impl ClientError {
    /// Returns true if the path failed rather than the request, so a retry on a new connection may succeed.
    #[must_use]
    pub fn is_path_failure(&self) -> bool {
        match self {
            Self::Io(_) | Self::Closed | Self::Timeout(_) | Self::Terminated { .. } => true,
            // Status class 1 is a redirection, class 3 a target error.
            Self::Login { class, .. } => matches!(class, 1 | 3),
            Self::AsyncEvent { .. } => true,
            Self::Scsi { outcome, .. } => outcome.is_transient(),
            Self::Status { status, .. } => status.field() & (1 << 15) == 0,
            Self::Authentication(_) | Self::Protocol(_) | Self::Setup(_) => false,
        }
    }
}

pub(crate) fn protocol<T>(what: impl Into<String>) -> Result<T> {
    Err(ClientError::Protocol(what.into()))
}
