//! Findings: the problems that a status report lists, as data.
//!
//! A [`Definition`] describes one cause and its remedies, under a stable code. A [`Finding`] is one occurrence of that
//! cause. Programs decide by a finding's code and subject, never by its text. `docs/design/health.md` has the design.

mod bounds;
pub mod codes;

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

pub use self::bounds::{OmittedFindings, bound_findings};
use crate::Health;

/// The effect of a finding on the health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The operator should act, but the health stays `ok`.
    Warning,
    /// The health is at best `degraded`.
    Degraded,
    /// The health is `unavailable`.
    Unavailable,
}

impl Severity {
    /// Returns the name used on the command line, in JSON and in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Degraded => "degraded",
            Severity::Unavailable => "unavailable",
        }
    }
}

impl Health {
    /// Returns the health that follows from `findings`: that of the most severe finding, or `ok` without any.
    pub fn of<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> Health {
        match findings.into_iter().map(|finding| finding.severity).max() {
            None | Some(Severity::Warning) => Health::Ok,
            Some(Severity::Degraded) => Health::Degraded,
            Some(Severity::Unavailable) => Health::Unavailable,
        }
    }
}

/// The kind of object that a finding is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SubjectKind {
    /// The whole cluster. The subject's name is empty.
    Cluster,
    /// A node.
    Node,
    /// A device. The subject's name is the device's UUID, because several devices can have one path.
    Device,
    /// A volume group.
    Group,
    /// A volume.
    Volume,
    /// A dedup domain.
    Domain,
    /// A target.
    Target,
    /// A host.
    Host,
    /// A project.
    Project,
    /// A paired cluster.
    Remote,
    /// A backup repository.
    Repository,
    /// A long-running operation. The subject's name is the operation's ID.
    Operation,
}

impl SubjectKind {
    /// Returns the name used in JSON and in metrics. It is also the subject's parameter in a [`RemedyTemplate`].
    pub fn as_str(self) -> &'static str {
        match self {
            SubjectKind::Cluster => "cluster",
            SubjectKind::Node => "node",
            SubjectKind::Device => "device",
            SubjectKind::Group => "group",
            SubjectKind::Volume => "volume",
            SubjectKind::Domain => "domain",
            SubjectKind::Target => "target",
            SubjectKind::Host => "host",
            SubjectKind::Project => "project",
            SubjectKind::Remote => "remote",
            SubjectKind::Repository => "repository",
            SubjectKind::Operation => "operation",
        }
    }
}

/// The object that a finding is about.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
pub struct Subject {
    /// The kind of object.
    pub kind: SubjectKind,
    /// The name by which commands refer to the object.
    pub name: String,
}

/// One way to clear the findings of a [`Definition`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RemedyTemplate {
    /// When this remedy applies, and what the operator does before running the commands. Whole sentences.
    pub text: &'static str,
    /// The commands to run, in order, such as `ashlar device replace {device} NEW_DISK`. The finding fills in a word in
    /// braces, and the operator chooses a word in capitals.
    pub commands: &'static [&'static str],
}

/// A cause of findings. [`codes`] has all definitions.
#[derive(Debug, PartialEq, Eq)]
pub struct Definition {
    /// The stable name, in snake case. A released code never changes its meaning.
    pub code: &'static str,
    /// The lowest severity of a finding. The consequences of one occurrence can [raise](Finding::at_least) it.
    pub severity: Severity,
    /// The kind of object that the findings are about.
    pub subject: SubjectKind,
    /// What the finding means for hosts and data, and why it occurs. The first sentence is a summary.
    pub description: &'static str,
    /// The alternatives, the preferred one first. Each alone clears the finding, and each has a test.
    pub remedies: &'static [RemedyTemplate],
}

/// One way to clear a finding.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct Remedy {
    /// When this remedy applies, and what the operator does before running the commands.
    pub text: String,
    /// The commands to run, in order, each as a list of words. The operator replaces a word in capitals.
    pub commands: Vec<Vec<String>>,
}

impl From<&RemedyTemplate> for Remedy {
    fn from(template: &RemedyTemplate) -> Self {
        let words = |command: &&str| command.split(' ').map(String::from).collect();
        Remedy { text: template.text.into(), commands: template.commands.iter().map(words).collect() }
    }
}

impl Remedy {
    /// Returns the commands as lines that are safe to paste into a POSIX shell.
    pub fn command_lines(&self) -> impl Iterator<Item = String> {
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_./:@=,+".contains(it);
        let quote = move |word: &String| match !word.is_empty() && word.chars().all(is_plain) {
            true => word.clone(),
            false => format!("'{}'", word.replace('\'', r"'\''")),
        };
        self.commands.iter().map(move |words| words.iter().map(quote).collect::<Vec<_>>().join(" "))
    }
}

/// A problem that needs the operator's attention.
///
/// A finding carries its remedies, so that a client can show a code that only a newer node knows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct Finding {
    /// The stable name of the cause. `ashlar explain CODE` describes it.
    pub code: String,
    /// The effect on the health.
    pub severity: Severity,
    /// The object that has the problem.
    pub subject: Subject,
    /// What is wrong, in short sentences that name the subject. The wording may change between versions.
    pub cause: String,
    /// The error that a component or another system has reported, if there is one. It is evidence, not advice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
    /// The consequences for hosts and data, one sentence each.
    pub impact: Vec<String>,
    /// The alternative ways to clear the finding, the preferred one first.
    pub remedies: Vec<Remedy>,
}

impl Finding {
    /// Creates a finding about the object named `subject`, and fills that name into the commands of the remedies.
    /// `cause` consists of whole sentences, without advice. The text of an error belongs in [`Self::detail`].
    pub fn new(definition: &Definition, subject: impl Display, cause: impl Into<String>) -> Self {
        let finding = Finding {
            code: definition.code.into(),
            severity: definition.severity,
            subject: Subject { kind: definition.subject, name: subject.to_string() },
            cause: cause.into(),
            detail: None,
            impact: Vec::new(),
            remedies: definition.remedies.iter().map(Remedy::from).collect(),
        };
        finding.parameter(definition.subject.as_str(), subject)
    }

    /// Creates a finding about the whole cluster.
    pub fn of_cluster(definition: &Definition, cause: impl Into<String>) -> Self {
        assert_eq!(definition.subject, SubjectKind::Cluster, "{} needs a subject", definition.code);
        Finding::new(definition, "", cause)
    }

    /// Replaces the word `{name}` in the commands of the remedies by `value`.
    pub fn parameter(mut self, name: &str, value: impl Display) -> Self {
        let placeholder = format!("{{{name}}}");
        let words = self.remedies.iter_mut().flat_map(|remedy| &mut remedy.commands).flatten();
        for word in words.filter(|word| **word == placeholder) {
            *word = value.to_string();
        }
        self
    }

    /// Quotes the underlying error.
    pub fn detail(mut self, error: impl Display) -> Self {
        self.detail = Some(error.to_string());
        self
    }

    /// Adds a sentence about the consequences.
    pub fn impact(mut self, sentence: impl Into<String>) -> Self {
        self.impact.push(sentence.into());
        self
    }

    /// Raises the severity to `severity`, unless it is higher already.
    pub fn at_least(mut self, severity: Severity) -> Self {
        self.severity = self.severity.max(severity);
        self
    }

    /// Returns true if this finding has the code of `definition`.
    pub fn is(&self, definition: &Definition) -> bool {
        self.code == definition.code
    }
}

/// Formats the finding for a terminal: a line with the severity, the code and the cause, then indented lines.
impl Display for Finding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} [{}]: {}", self.severity.as_str(), self.code, self.cause)?;
        if let Some(detail) = &self.detail {
            write!(formatter, "\n  Detail: {detail}")?;
        }
        for sentence in &self.impact {
            write!(formatter, "\n  {sentence}")?;
        }
        for (index, remedy) in self.remedies.iter().enumerate() {
            write!(formatter, "\n  {}: {}", if index == 0 { "Remedy" } else { "Or" }, remedy.text)?;
            for line in remedy.command_lines() {
                write!(formatter, "\n    {line}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLE: Definition = Definition {
        code: "example",
        severity: Severity::Degraded,
        subject: SubjectKind::Node,
        description: "An example.",
        remedies: &[
            RemedyTemplate { text: "Add the disk.", commands: &["ashlar device add {path} --node {node}"] },
            RemedyTemplate { text: "Wait.", commands: &[] },
        ],
    };

    #[test]
    fn a_hostile_parameter_stays_one_word_of_the_command() {
        let finding = Finding::new(&EXAMPLE, "a", "Node a lacks a disk.").impact("Group db is degraded.");
        let expected = [
            "degraded [example]: Node a lacks a disk.",
            "  Group db is degraded.",
            "  Remedy: Add the disk.",
            r"    ashlar device add '/x'\''; reboot' --node a",
            "  Or: Wait.",
        ];
        assert_eq!(finding.parameter("path", "/x'; reboot").to_string(), expected.join("\n"));
    }

    #[test]
    fn the_most_severe_finding_decides_the_health() {
        let degraded = Finding::new(&EXAMPLE, "a", "").at_least(Severity::Warning);
        let warning = Finding { severity: Severity::Warning, ..degraded.clone() };
        let unavailable = degraded.clone().at_least(Severity::Unavailable);
        assert_eq!(Health::of([]), Health::Ok);
        assert_eq!(Health::of([&warning]), Health::Ok);
        assert_eq!(Health::of([&degraded, &warning]), Health::Degraded);
        assert_eq!(Health::of([&warning, &unavailable, &degraded]), Health::Unavailable);
    }
}
