//! Command errors and their exit codes.

use std::fmt;
use std::process::ExitCode;

use ashlar_client::ClientError;

/// Exit codes for errors that the command line itself detects. The numbers are a stable interface for
/// scripts.
///
/// API errors carry their own code ([`ClientError::exit_code`]). They also use 4 for conflicts and denied
/// access, and 5 if no node responded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The command was attempted and failed.
    Failed = 1,
    /// The command line or a file that it names is invalid. Retrying will not help.
    Usage = 2,
    /// The object, or the file, does not exist.
    NotFound = 3,
    /// The object is in use.
    InUse = 4,
    /// A restore has skipped damaged data. Its group or image exists.
    Partial = 6,
}

/// The error of a failed command.
#[derive(Debug)]
pub(crate) struct CliError {
    exit: u8,
    /// Lines for standard error, ready to be printed.
    text: String,
}

impl CliError {
    /// Creates an error. `summary` states the request and the cause in one sentence, and `help` suggests an
    /// action.
    pub(crate) fn new(exit: Exit, summary: impl fmt::Display, help: impl fmt::Display) -> Self {
        let mut text = format!("error: {summary}");
        push_help(&mut text, &help.to_string());
        Self { exit: exit as u8, text }
    }

    /// Creates an error from preformatted text that has its own `error:` lines.
    pub(crate) fn preformatted(exit: Exit, text: impl fmt::Display) -> Self {
        Self { exit: exit as u8, text: text.to_string() }
    }

    /// Appends `lines` to the message.
    pub(crate) fn append(mut self, lines: &str) -> Self {
        self.text = format!("{}\n{}", self.text, lines.trim_end());
        self
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.exit)
    }
}

impl From<ClientError> for CliError {
    /// Converts an API error or a missing response.
    fn from(error: ClientError) -> Self {
        let detail = &error.detail;
        let mut text = format!("error: cannot {}: {}", detail.request, detail.cause);
        if !detail.impact.is_empty() {
            text.push_str(&format!("\n  {}", detail.impact));
        }
        push_help(&mut text, &detail.hint);
        Self { exit: error.exit_code, text }
    }
}

impl From<ashlar_attach::Error> for CliError {
    fn from(error: ashlar_attach::Error) -> Self {
        ClientError::from(error).into()
    }
}

fn push_help(text: &mut String, help: &str) {
    if !help.is_empty() {
        text.push_str(&format!("\n  help: {help}"));
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A node's message may contain user input, so strip control characters that a terminal would
        // interpret.
        let sanitized = self.text.chars().map(|c| if c.is_control() && c != '\n' { ' ' } else { c });
        sanitized.into_iter().try_for_each(|c| fmt::Write::write_char(f, c))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_api::{ApiError, ApiErrorKind};

    use super::*;

    #[test]
    fn api_error_shows_request_cause_impact_and_hint() {
        let detail =
            ApiError::new(ApiErrorKind::InUse, "delete volume db", "target vm attaches it\u{1b}[31m")
                .hint("detach it first");
        let error = CliError::from(ClientError::from(detail));
        assert_eq!(error.exit, 4);
        assert_eq!(
            error.to_string(),
            "error: cannot delete volume db: target vm attaches it [31m\n  nothing was changed\n  help: detach it first"
        );
    }

    #[test]
    fn empty_help_is_omitted() {
        assert_eq!(CliError::new(Exit::Failed, "it broke", "").to_string(), "error: it broke");
    }
}
