//! Errors of commands: a human-readable message and a machine-readable kind, code and effect.

mod codes;

use serde::{Deserialize, Serialize};
use strsim::levenshtein;

pub use self::codes::ErrorCode;
use crate::ProjectName;

/// The category of an error. Determines the HTTP status and the exit code of the command line.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ApiErrorKind {
    /// The request conflicts with the current state, such as a shrink that was not explicitly allowed.
    Conflict,
    /// An object with that name or UUID already exists.
    Exists,
    /// The request was valid, but the node failed to execute it.
    Failed,
    /// The role of the caller's token does not permit the request.
    Forbidden,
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
    /// The request has no valid token.
    Unauthenticated,
    /// The node is starting or draining and does not accept changes.
    Unavailable,
}

impl ApiErrorKind {
    /// Returns the HTTP status code for this kind.
    pub fn http_status(self) -> u16 {
        match self {
            ApiErrorKind::Invalid => 400,
            ApiErrorKind::Unauthenticated => 401,
            ApiErrorKind::Forbidden => 403,
            ApiErrorKind::NotFound => 404,
            ApiErrorKind::Conflict | ApiErrorKind::Exists | ApiErrorKind::InUse | ApiErrorKind::Limit => 409,
            ApiErrorKind::Failed => 500,
            ApiErrorKind::Unavailable => 503,
            ApiErrorKind::NoSpace => 507,
        }
    }

    /// Returns the exit code of the command line for this kind.
    ///
    /// 1 failure, 2 usage error, 3 not found, 4 refused.
    pub fn exit_code(self) -> u8 {
        match self {
            ApiErrorKind::Failed | ApiErrorKind::NoSpace | ApiErrorKind::Unavailable => 1,
            ApiErrorKind::Invalid => 2,
            ApiErrorKind::NotFound => 3,
            ApiErrorKind::Conflict | ApiErrorKind::Exists | ApiErrorKind::InUse | ApiErrorKind::Limit => 4,
            ApiErrorKind::Forbidden | ApiErrorKind::Unauthenticated => 4,
        }
    }

    /// Returns the name used in JSON, log lines and metrics labels.
    pub fn as_str(self) -> &'static str {
        match self {
            ApiErrorKind::Conflict => "conflict",
            ApiErrorKind::Exists => "exists",
            ApiErrorKind::Failed => "failed",
            ApiErrorKind::Forbidden => "forbidden",
            ApiErrorKind::InUse => "in_use",
            ApiErrorKind::Invalid => "invalid",
            ApiErrorKind::Limit => "limit",
            ApiErrorKind::NoSpace => "no_space",
            ApiErrorKind::NotFound => "not_found",
            ApiErrorKind::Unauthenticated => "unauthenticated",
            ApiErrorKind::Unavailable => "unavailable",
        }
    }
}

/// What a failed request has done to the cluster.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum ErrorEffect {
    /// The request has changed nothing, and never will.
    None,
    /// The request stopped after some of its steps, which were not undone. The impact names those steps.
    Partial,
    /// The request may have taken effect, wholly or in part, or may still take effect.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ErrorEffect {
    /// Returns the name used in JSON, in the output of commands and in log lines.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Partial => "partial",
            Self::Unknown => "unknown",
        }
    }

    /// Returns the impact of an error that has no more specific one.
    fn impact(self) -> &'static str {
        match self {
            Self::None => "nothing was changed",
            Self::Partial => "a part of the request has taken effect",
            Self::Unknown => "the change may or may not have been applied; earlier changes are intact",
        }
    }
}

/// An error: the failed request, its cause, its impact, and the suggested action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema, thiserror::Error)]
#[error("{request}: {cause}")]
#[serde(from = "ReceivedError")]
pub struct ApiError {
    /// The error category, which follows from the code.
    pub kind: ApiErrorKind,
    /// The stable identifier of the cause. Later releases add codes, so treat an unknown code like its kind.
    #[schema(value_type = String)]
    pub code: ErrorCode,
    /// Whether the request has changed anything.
    pub effect: ErrorEffect,
    /// The request, e.g. `create volume db`.
    pub request: String,
    /// The cause, e.g. `a volume with that name already exists`.
    pub cause: String,
    /// The data or state that was preserved; empty if nothing was at risk.
    #[serde(default)]
    pub impact: String,
    /// The suggested action; empty if there is none.
    #[serde(default)]
    pub hint: String,
}

/// An [`ApiError`] whose sender may know more codes than this release.
#[derive(Deserialize)]
struct ReceivedError {
    kind: ApiErrorKind,
    #[serde(default)]
    code: String,
    #[serde(default)]
    effect: ErrorEffect,
    request: String,
    cause: String,
    #[serde(default)]
    impact: String,
    #[serde(default)]
    hint: String,
}

impl From<ReceivedError> for ApiError {
    fn from(ReceivedError { kind, code, effect, request, cause, impact, hint }: ReceivedError) -> Self {
        let code = ErrorCode::parse(&code).filter(|code| code.kind() == kind).unwrap_or_else(|| kind.into());
        Self { kind, code, effect, request, cause, impact, hint }
    }
}

impl ApiError {
    /// Creates the error of a request that has changed nothing. A kind stands for its general code.
    pub fn new(code: impl Into<ErrorCode>, request: impl Into<String>, cause: impl Into<String>) -> Self {
        Reason::new(code, cause).into_error(request)
    }

    /// Sets the suggested action.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Records that the steps which `impact` describes have taken effect. An unknown effect stays unknown.
    pub fn partial(mut self, impact: impl Into<String>) -> Self {
        let impact = impact.into();
        self.impact = match self.effect {
            ErrorEffect::None => impact,
            _ => format!("{impact}; {}", self.impact),
        };
        self.effect = self.effect.max(ErrorEffect::Partial);
        self
    }

    /// Records that the request may have taken effect or may still do so, as `impact` describes.
    pub fn outcome_unknown(mut self, impact: impl Into<String>) -> Self {
        self.effect = ErrorEffect::Unknown;
        self.impact(impact)
    }

    /// Returns true if the request has changed nothing, and never will.
    pub fn is_refusal(&self) -> bool {
        self.effect == ErrorEffect::None
    }

    /// Returns the lines that a command prints for the error, without a final line break.
    pub fn report(&self) -> String {
        let effect = if self.is_refusal() { "" } else { self.effect.as_str() };
        let details = [
            ("", self.impact.as_str()),
            ("help: ", self.hint.as_str()),
            ("code: ", self.code.as_str()),
            ("effect: ", effect),
        ];
        let details = details.iter().filter(|(_, text)| !text.is_empty());
        details.fold(format!("error: cannot {self}"), |report, (label, text)| {
            format!("{report}\n  {label}{text}")
        })
    }

    /// Converts the error to a reason for the failure of another request.
    pub fn into_reason(self) -> Reason {
        Reason::new(self.code, self.cause).hint(self.hint).effect(self.effect)
    }

    /// Sets the description of the data or state that was preserved. The effect stays the same, so describe a change
    /// with [`Self::partial`] or [`Self::outcome_unknown`] instead.
    pub fn impact(mut self, impact: impl Into<String>) -> Self {
        self.impact = impact.into();
        self
    }
}

/// An error without the description of the request, as returned by the state machine's rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reason {
    /// The error category, which follows from the code.
    pub kind: ApiErrorKind,
    /// The stable identifier of the cause.
    pub code: ErrorCode,
    /// Whether the request has changed anything.
    pub effect: ErrorEffect,
    /// The cause.
    pub cause: String,
    /// The suggested action.
    pub hint: String,
}

impl Reason {
    /// Creates a reason without an effect or a suggested action. A kind stands for its general code.
    pub fn new(code: impl Into<ErrorCode>, cause: impl Into<String>) -> Self {
        let code = code.into();
        Reason {
            kind: code.kind(),
            code,
            effect: ErrorEffect::None,
            cause: cause.into(),
            hint: String::new(),
        }
    }

    /// Sets the effect of the failed request.
    pub fn effect(mut self, effect: ErrorEffect) -> Self {
        self.effect = effect;
        self
    }

    /// Sets the suggested action.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = hint.into();
        self
    }

    /// Converts the reason to an error for `request`.
    pub fn into_error(self, request: impl Into<String>) -> ApiError {
        let Self { kind, code, effect, cause, hint } = self;
        ApiError { kind, code, effect, request: request.into(), cause, impact: effect.impact().into(), hint }
    }
}

/// Builds a not-found error that suggests the closest existing name. A name within a project gets no suggestion from
/// outside it.
pub(crate) fn not_found<'a>(what: &str, name: &str, existing: impl Iterator<Item = &'a str>) -> Reason {
    let reason = Reason::new(ApiErrorKind::NotFound, format!("there is no {what} {name}"));
    let project = ProjectName::of(name);
    match nearest(name, existing.filter(|other| project.as_ref().is_none_or(|it| it.contains(other)))) {
        Some(near) => reason.hint(format!("did you mean {near}?")),
        None => reason.hint(format!("run `ashlar {what} list` to see the existing {what}s")),
    }
}

/// Returns the existing name closest to `name`, if the edit distance is at most 1/3 of the length of `name`.
fn nearest<'a>(name: &str, existing: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    const CANDIDATES_MAX: usize = 10_000;
    // A comparison takes time in proportion to the product of the two lengths.
    const STEPS_MAX: usize = 20_000_000;
    let limit = name.len().div_ceil(3);
    existing
        .take(CANDIDATES_MAX)
        .filter(|candidate| candidate.len().abs_diff(name.len()) <= limit)
        .take(STEPS_MAX / name.len().pow(2).max(1))
        .map(|candidate| (levenshtein(name, candidate), candidate))
        .filter(|(distance, _)| *distance <= limit)
        .min()
        .map(|(_, candidate)| candidate)
}

/// Builds the error for a request that conflicts with the state.
pub(crate) fn conflict(cause: impl Into<String>) -> Reason {
    Reason::new(ApiErrorKind::Conflict, cause)
}

/// Builds the error for a request that may succeed later.
pub(crate) fn unavailable(cause: impl Into<String>) -> Reason {
    Reason::new(ApiErrorKind::Unavailable, cause).hint("retry later")
}

/// Formats up to 5 names for a message, followed by the count of the rest.
pub(crate) fn list_names(names: Vec<String>) -> String {
    const SHOWN_MAX: usize = 5;
    let shown = names.iter().take(SHOWN_MAX).cloned().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(SHOWN_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Maximum length of a stored failure reason, in bytes.
pub const FAILURE_BYTES_MAX: usize = 1024;

/// Truncates a failure reason to [`FAILURE_BYTES_MAX`] at a character boundary.
pub(crate) fn truncate_failure(cause: &str) -> String {
    let end = (0..=cause.len().min(FAILURE_BYTES_MAX)).rev().find(|end| cause.is_char_boundary(*end));
    cause[..end.unwrap_or(0)].to_owned()
}

/// Returns the message built by `rule` as an error unless `holds` is true.
pub(crate) fn ensure(holds: bool, rule: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(rule()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_map_to_status_exit_code_and_json_name() {
        use ApiErrorKind::*;
        let table = [
            (Conflict, 409, 4),
            (Exists, 409, 4),
            (Failed, 500, 1),
            (Forbidden, 403, 4),
            (InUse, 409, 4),
            (Invalid, 400, 2),
            (Limit, 409, 4),
            (NoSpace, 507, 1),
            (NotFound, 404, 3),
            (Unauthenticated, 401, 4),
            (Unavailable, 503, 1),
        ];
        for (kind, status, exit) in table {
            assert_eq!((kind.http_status(), kind.exit_code()), (status, exit), "{kind:?}");
            assert_eq!(serde_json::to_string(&kind).unwrap(), format!("\"{}\"", kind.as_str()));
        }
    }

    #[test]
    fn codes_are_distinct_and_survive_encoding() {
        for &code in ErrorCode::ALL {
            let error = ApiError::new(code, "do it", "it failed").partial("half is done");
            let json = serde_json::to_value(&error).unwrap();
            assert_eq!(json["code"], code.as_str());
            assert_eq!(json["effect"], error.effect.as_str());
            assert_eq!(serde_json::from_value::<ApiError>(json).unwrap(), error);
            assert_eq!(ErrorCode::from(code.kind()).as_str(), code.kind().as_str());
        }
    }

    #[test]
    fn unknown_code_falls_back_to_its_kind_and_unknown_effect_promises_nothing() {
        let json = r#"{"kind":"in_use","code":"new_code","effect":"new_effect","request":"r","cause":"c"}"#;
        let error: ApiError = serde_json::from_str(json).unwrap();
        assert_eq!((error.code, error.effect), (ErrorCode::InUse, ErrorEffect::Unknown));
        assert_eq!(error.partial("half is done").effect, ErrorEffect::Unknown);
    }

    #[test]
    fn hint_suggests_the_closest_name() {
        assert_eq!(levenshtein("kitten", "sitting"), 3);
        assert_eq!(levenshtein("", "abc"), 3);
        assert_eq!(nearest("vmwrae", ["vmware", "lab"].into_iter()), Some("vmware"));
        assert_eq!(nearest("db", ["vmware"].into_iter()), None);
        assert!(not_found("volume", "dbb", ["db"].into_iter()).hint.contains("did you mean db?"));
    }
}
