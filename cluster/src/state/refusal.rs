//! Errors of commands: a human-readable message and a machine-readable kind.

use serde::{Deserialize, Serialize};

/// The category of an error. Determines the HTTP status and the exit code of the command line.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum RefusalKind {
    /// The request conflicts with the current state, such as a shrink that was not explicitly allowed.
    Conflict,
    /// An object with that name or UUID already exists.
    Exists,
    /// The request was valid, but the node failed to execute it.
    Failed,
    /// The object is in use and must be released first.
    InUse,
    /// The request has an invalid name, size or combination of options.
    Invalid,
    /// A documented maximum has been reached.
    Limit,
    /// The file system that holds the control state, or the image, is full.
    NoSpace,
    /// There is no such object.
    NotFound,
    /// The node is starting or draining and does not accept changes.
    Unavailable,
}

impl RefusalKind {
    /// Returns the HTTP status code for this kind.
    pub fn http_status(self) -> u16 {
        match self {
            RefusalKind::Invalid => 400,
            RefusalKind::NotFound => 404,
            RefusalKind::Conflict | RefusalKind::Exists | RefusalKind::InUse | RefusalKind::Limit => 409,
            RefusalKind::Failed => 500,
            RefusalKind::Unavailable => 503,
            RefusalKind::NoSpace => 507,
        }
    }

    /// Returns the exit code of the command line for this kind.
    ///
    /// 1 failure, 2 usage error, 3 not found, 4 refused.
    pub fn exit_code(self) -> u8 {
        match self {
            RefusalKind::Failed | RefusalKind::NoSpace | RefusalKind::Unavailable => 1,
            RefusalKind::Invalid => 2,
            RefusalKind::NotFound => 3,
            RefusalKind::Conflict | RefusalKind::Exists | RefusalKind::InUse | RefusalKind::Limit => 4,
        }
    }

    /// Returns the name used in JSON, log lines and metrics labels.
    pub fn as_str(self) -> &'static str {
        match self {
            RefusalKind::Conflict => "conflict",
            RefusalKind::Exists => "exists",
            RefusalKind::Failed => "failed",
            RefusalKind::InUse => "in_use",
            RefusalKind::Invalid => "invalid",
            RefusalKind::Limit => "limit",
            RefusalKind::NoSpace => "no_space",
            RefusalKind::NotFound => "not_found",
            RefusalKind::Unavailable => "unavailable",
        }
    }
}

/// An error: the request, the cause, what was preserved, and the suggested action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema, thiserror::Error)]
#[error("{what}: {why}")]
pub struct Refusal {
    /// The error category.
    pub kind: RefusalKind,
    /// The request, e.g. `create volume db`.
    pub what: String,
    /// The cause, e.g. `a volume of that name exists`.
    pub why: String,
    /// The data or state that was preserved; empty if nothing was at risk.
    #[serde(default)]
    pub not_lost: String,
    /// The suggested action; empty if there is none.
    #[serde(default)]
    pub next: String,
}

impl Refusal {
    /// The `not_lost` text of an error without side effects.
    pub(crate) const NOTHING_CHANGED: &str = "nothing was changed";

    /// Creates an error that states that nothing was changed.
    pub fn new(kind: RefusalKind, what: impl Into<String>, why: impl Into<String>) -> Self {
        Refusal {
            kind,
            what: what.into(),
            why: why.into(),
            not_lost: Self::NOTHING_CHANGED.into(),
            next: String::new(),
        }
    }

    /// Sets the suggested action.
    pub fn next(mut self, next: impl Into<String>) -> Self {
        self.next = next.into();
        self
    }

    /// Replaces the statement of what was preserved.
    pub fn not_lost(mut self, not_lost: impl Into<String>) -> Self {
        self.not_lost = not_lost.into();
        self
    }
}

/// An error without the description of the request, as returned by the state machine's rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    /// The error category.
    pub kind: RefusalKind,
    /// The cause.
    pub why: String,
    /// The suggested action.
    pub next: String,
}

impl Reason {
    /// Creates a reason without a suggested action.
    pub fn new(kind: RefusalKind, why: impl Into<String>) -> Self {
        Reason { kind, why: why.into(), next: String::new() }
    }

    /// Sets the suggested action.
    pub fn next(mut self, next: impl Into<String>) -> Self {
        self.next = next.into();
        self
    }

    /// Converts the reason to an error for the request `what`.
    pub fn refuse(self, what: impl Into<String>) -> Refusal {
        Refusal::new(self.kind, what, self.why).next(self.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_status_an_exit_code_and_the_name_serde_gives_it() {
        use RefusalKind::*;
        let table = [
            (Conflict, 409, 4),
            (Exists, 409, 4),
            (Failed, 500, 1),
            (InUse, 409, 4),
            (Invalid, 400, 2),
            (Limit, 409, 4),
            (NoSpace, 507, 1),
            (NotFound, 404, 3),
            (Unavailable, 503, 1),
        ];
        for (kind, status, exit) in table {
            assert_eq!((kind.http_status(), kind.exit_code()), (status, exit), "{kind:?}");
            assert_eq!(serde_json::to_string(&kind).unwrap(), format!("\"{}\"", kind.as_str()));
        }
    }
}
