//! Command errors and their exit codes.

use std::fmt;
use std::process::ExitCode;

use ashlar_api::ApiError;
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
    message: Message,
    /// Further lines, each of which begins with a line break.
    appendix: String,
}

#[derive(Debug)]
enum Message {
    /// The command line has detected the error.
    Local { summary: String, help: String },
    /// A request has failed.
    Request(Box<ApiError>),
    /// Text that has its own `error:` lines.
    Preformatted(String),
}

impl CliError {
    /// Creates an error. `summary` states the request and the cause in one sentence, and `help` suggests an
    /// action.
    pub(crate) fn new(exit: Exit, summary: impl fmt::Display, help: impl fmt::Display) -> Self {
        let message = Message::Local { summary: summary.to_string(), help: help.to_string() };
        Self { exit: exit as u8, message, appendix: String::new() }
    }

    /// Creates an error from preformatted text that has its own `error:` lines.
    pub(crate) fn preformatted(exit: Exit, text: impl fmt::Display) -> Self {
        Self { exit: exit as u8, message: Message::Preformatted(text.to_string()), appendix: String::new() }
    }

    /// Appends `lines` to the message.
    pub(crate) fn append(mut self, lines: &str) -> Self {
        self.appendix = format!("{}\n{}", self.appendix, lines.trim_end());
        self
    }

    /// Withdraws the claim that nothing was changed, because earlier requests of the command have succeeded.
    pub(crate) fn after_changes(mut self) -> Self {
        if let Message::Request(error) = &mut self.message
            && error.is_refusal()
        {
            **error = error
                .clone()
                .partial("this step changed nothing, but the earlier steps of the command were not undone");
        }
        self
    }

    /// Returns the request and the cause.
    pub(crate) fn summary(&self) -> String {
        sanitize(&match &self.message {
            Message::Local { summary, .. } | Message::Preformatted(summary) => summary.clone(),
            Message::Request(error) => format!("cannot {error}"),
        })
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.exit)
    }
}

impl From<ClientError> for CliError {
    /// Converts an API error or a missing response.
    fn from(error: ClientError) -> Self {
        Self { exit: error.exit_code, message: Message::Request(error.detail), appendix: String::new() }
    }
}

impl From<ashlar_attach::Error> for CliError {
    fn from(error: ashlar_attach::Error) -> Self {
        ClientError::from(error).into()
    }
}

/// Replaces the control characters that a terminal would interpret, because a node's message may contain user input.
fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() && c != '\n' { ' ' } else { c }).collect()
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match &self.message {
            Message::Local { summary, help } if help.is_empty() => format!("error: {summary}"),
            Message::Local { summary, help } => format!("error: {summary}\n  help: {help}"),
            Message::Request(error) => error.report(),
            Message::Preformatted(text) => text.clone(),
        };
        f.write_str(&sanitize(&(text + &self.appendix)))
    }
}

#[cfg(test)]
mod tests {
    use ashlar_api::ApiErrorKind;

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
            "error: cannot delete volume db: target vm attaches it [31m\n  nothing was changed\n  help: detach it first\n  code: in_use"
        );
    }

    #[test]
    fn empty_help_is_omitted() {
        assert_eq!(CliError::new(Exit::Failed, "it broke", "").to_string(), "error: it broke");
    }
}
