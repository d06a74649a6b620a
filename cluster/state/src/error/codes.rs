//! The catalogue of error codes.
//!
//! Each kind has a general code of the same name. A cause gets its own code if a program must tell the cause apart from
//! others of its kind, or if operators have a separate procedure for the cause.

use serde::Serialize;

use super::ApiErrorKind;

macro_rules! error_codes {
    ($($variant:ident = $name:literal, $kind:ident, $description:literal;)*) => {
        /// The stable identifier of an error's cause. Programs branch on the code, never on the message.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
        pub enum ErrorCode {
            $(#[doc = $description] #[serde(rename = $name)] $variant,)*
        }

        impl ErrorCode {
            /// Every code, beginning with the general ones.
            pub const ALL: &[ErrorCode] = &[$(Self::$variant),*];

            /// Returns the name used in JSON, in the output of commands and in log lines.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// Returns the kind of all errors with this code.
            pub fn kind(self) -> ApiErrorKind {
                match self { $(Self::$variant => ApiErrorKind::$kind,)* }
            }

            /// Returns what the code means and what to do, in whole sentences.
            pub fn description(self) -> &'static str {
                match self { $(Self::$variant => $description,)* }
            }
        }
    };
}

error_codes! {
    Conflict = "conflict", Conflict,
    "The request conflicts with the current state of the cluster. The message names the conflict. Resolve \
     the conflict, then repeat the request.";

    Exists = "exists", Exists,
    "An object with the same name or UUID already exists. Choose another name, or use the existing object.";

    Failed = "failed", Failed,
    "The request was valid, but could not be executed. Look for the cause in the message, in `ashlar \
     status` and in the log of the node.";

    Forbidden = "forbidden", Forbidden,
    "The role or the project of the token does not permit the request. Use a token with the role that the \
     message names.";

    InUse = "in_use", InUse,
    "Another object depends on the object of the request. The message names the dependency. Remove the \
     dependency, then repeat the request.";

    Invalid = "invalid", Invalid,
    "A name, a size or a combination of options is invalid. Correct the request, because a retry fails in \
     the same way.";

    Limit = "limit", Limit,
    "The request would exceed a documented maximum. Delete objects that are no longer needed, or request \
     less.";

    NoSpace = "no_space", NoSpace,
    "A pool or a file system has too little free space. Add or free space where the message says, then \
     repeat the request.";

    NotFound = "not_found", NotFound,
    "The object does not exist. Check the name, and that the request goes to the right cluster.";

    Unauthenticated = "unauthenticated", Unauthenticated,
    "The request has no valid token. Set `--token-file` to admin.token in the data directory of a node, or \
     to a file with a token from `ashlar token create`.";

    Unavailable = "unavailable", Unavailable,
    "The cluster cannot serve the request at present. Retry later, and see `ashlar status` if the error \
     persists.";

    CreationPending = "creation_pending", Exists,
    "An earlier request is still creating an object with the same UUID. Wait for that request to end, then \
     check whether the object exists.";

    DeletionPending = "deletion_pending", Exists,
    "A node has yet to delete an earlier object with the same UUID. Retry later. The deletion needs that \
     node to be up.";

    DeviceAmbiguous = "device_ambiguous", Conflict,
    "Several devices have the path, on one node or on several. The message lists them. Name the device by \
     its UUID, or add `--node`.";

    DiskIoError = "disk_io_error", Failed,
    "A disk reported an I/O error, or did not respond in time. Find the disk with `ashlar device list` and \
     the kernel log, and replace the disk if the errors continue.";

    DiskNotBlank = "disk_not_blank", Invalid,
    "The disk holds data, so Ashlar did not format the disk. Check that the path names the right disk, \
     because device names can change between boots. Specify `--force` only if nothing on the disk is \
     needed.";

    FormatFailed = "format_failed", Failed,
    "A disk failed while Ashlar formatted the disk, whose previous contents may be lost. Check the kernel \
     log, then retry or use another disk.";

    GatewayReportMissing = "gateway_report_missing", InUse,
    "A gateway did not report which keys its hosts use, so a previous key may still be in use. Retry when \
     `ashlar node list` shows that all gateways are up.";

    LossNotAccepted = "loss_not_accepted", InUse,
    "The request would lose the data that the message names, or might. That loss was not accepted, or has changed \
     since it was shown. Reconnect the disk or the node, or restore the other replicas. Only if that is impossible, \
     repeat the command and accept the loss. An API request does that with the loss's current token.";

    MasterKeyRequired = "master_key_required", Conflict,
    "The request concerns an encrypted group, but the cluster or the chosen node lacks the master key. \
     `ashlar master-key status` shows which nodes need the key.";

    NoResponse = "no_response", Unavailable,
    "The client got no response from a node. Check the address in `--api`, and that the node is running. If \
     the effect is unknown, check the current state before you retry.";

    NoSpaceForState = "no_space_for_state", NoSpace,
    "The file system with the data directory of a node is full, so the node cannot write the control state. \
     Free space on that file system, but delete nothing in the data directory.";

    NodeNotDrained = "node_not_drained", InUse,
    "The node still has replicas or devices, and therefore cannot be removed. Run `ashlar node drain` \
     first.";

    NotEnoughDevices = "not_enough_devices", Conflict,
    "Too few devices, or nodes with a device, are usable for the requested replicas or shards. Restore or \
     add devices, or request less redundancy. `ashlar device list` shows their states.";

    Protected = "protected", InUse,
    "The request would destroy data of a protected group, a protected snapshot or a template. If that is \
     intended, first run `ashlar group unprotect`, `ashlar snapshot unprotect` or `ashlar template withdraw`.";

    QuorumUnreachable = "quorum_unreachable", Unavailable,
    "The node cannot reach a majority of the voting nodes. Use another node, or restore the nodes that \
     `ashlar status` lists. If the effect is unknown, check the current state before you retry.";

    QuotaTooLow = "quota_too_low", Limit,
    "The request would exceed the quota of a project or a remote. Delete volumes or snapshots, or have an \
     administrator raise the quota.";

    TokenExpired = "token_expired", Unauthenticated,
    "The lifetime of the token has ended. Have an administrator create another token with `ashlar token \
     create`.";

    TokenNotConfined = "token_not_confined", Invalid,
    "The command needs a project, but names none, and the token belongs to none. Name the project, or use a \
     token of that project.";

    VolumeAttached = "volume_attached", InUse,
    "A target exports the volume, so hosts may be using the volume. Unmount the volume on every host, run \
     `ashlar target detach`, then repeat the request.";

    WritesPending = "writes_pending", Unavailable,
    "Earlier writes to the group have not completed, and could overwrite the result of the request. Look \
     for a slow or hung disk in `ashlar status`, then retry.";
}

impl ErrorCode {
    /// Returns the code called `name`, unless this release does not know the name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.as_str() == name)
    }
}

impl From<ApiErrorKind> for ErrorCode {
    /// Returns the general code of `kind`.
    fn from(kind: ApiErrorKind) -> Self {
        match kind {
            ApiErrorKind::Conflict => Self::Conflict,
            ApiErrorKind::Exists => Self::Exists,
            ApiErrorKind::Failed => Self::Failed,
            ApiErrorKind::Forbidden => Self::Forbidden,
            ApiErrorKind::InUse => Self::InUse,
            ApiErrorKind::Invalid => Self::Invalid,
            ApiErrorKind::Limit => Self::Limit,
            ApiErrorKind::NoSpace => Self::NoSpace,
            ApiErrorKind::NotFound => Self::NotFound,
            ApiErrorKind::Unauthenticated => Self::Unauthenticated,
            ApiErrorKind::Unavailable => Self::Unavailable,
        }
    }
}

impl std::fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}
