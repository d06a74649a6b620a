//! Follows the remedy of a finding, with the very commands that the status advises.
//!
//! `tests/architecture/remedies.rs` requires a call of `await_remedy`, here or in the simulator, for every remedy of
//! every code.

use std::time::{Duration, Instant};

use ashlar_api::{Definition, Finding};

use super::node::{Node, TIMEOUT, cli_ok};

/// A remedy that a test has yet to follow. The test fails unless it calls [`Self::follow`].
#[must_use]
pub struct PendingRemedy {
    pub finding: Finding,
    commands: Option<Vec<Vec<String>>>,
}

impl Node {
    /// Returns the findings of this node's status.
    pub fn findings(&self) -> Vec<Finding> {
        self.client.status().unwrap().findings
    }

    /// Returns the causes, the details and the impact of all findings, one sentence per line.
    pub fn diagnosis(&self) -> String {
        let sentences = self
            .findings()
            .into_iter()
            .flat_map(|it| [it.cause].into_iter().chain(it.detail).chain(it.impact));
        sentences.collect::<Vec<_>>().join("\n")
    }

    /// Returns true if the status says that a pool is low on space.
    pub fn is_space_low(&self) -> bool {
        use ashlar_api::codes::space::{POOL_TOO_SMALL, SPACE_LOW};
        self.findings().iter().any(|it| it.is(&SPACE_LOW) || it.is(&POOL_TOO_SMALL))
    }

    /// Waits until the status has a finding of `definition`, and returns the first.
    #[track_caller]
    pub fn await_finding(&self, definition: &Definition) -> Finding {
        let what = format!("{} appears", definition.code);
        self.poll_findings(&what, |findings| findings.iter().find(|it| it.is(definition)).cloned())
    }

    /// Waits for a finding of `definition`, and returns its remedy `number`, counted from 1.
    #[track_caller]
    pub fn await_remedy(&self, definition: &Definition, number: usize) -> PendingRemedy {
        let finding = self.await_finding(definition);
        // A colon introduces a nested error, and a backtick a command.
        assert!(
            !finding.cause.contains(": ") && !finding.cause.contains('`'),
            "the cause is not plain: {finding}"
        );
        PendingRemedy { commands: Some(finding.remedies[number - 1].commands.clone()), finding }
    }

    #[track_caller]
    fn poll_findings<T>(&self, what: &str, select: impl Fn(&[Finding]) -> Option<T>) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let findings = self.findings();
            if let Some(selected) = select(&findings) {
                return selected;
            }
            assert!(Instant::now() < deadline, "timed out waiting until {what}: {findings:#?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

impl PendingRemedy {
    /// Runs the remedy's commands against `node`, and waits until the finding has cleared. `choices` has a value for each
    /// word in capitals. The caller first performs the physical steps of the remedy's text, and checks the data afterwards.
    #[track_caller]
    pub fn follow(mut self, node: &Node, choices: &[(&str, &str)]) {
        for command in self.commands.take().unwrap() {
            let mut arguments = vec!["--yes"];
            for word in &command[1..] {
                assert!(!word.starts_with('{'), "the finding has not filled in {word}: {}", self.finding);
                arguments
                    .push(choices.iter().find(|(name, _)| name == word).map_or(word, |(_, value)| value));
            }
            cli_ok(node, &arguments);
        }
        let is_same = |it: &Finding| it.code == self.finding.code && it.subject == self.finding.subject;
        let what = format!("{} clears", self.finding.code);
        node.poll_findings(&what, |findings| (!findings.iter().any(is_same)).then_some(()));
    }
}

impl Drop for PendingRemedy {
    fn drop(&mut self) {
        assert!(self.commands.is_none() || std::thread::panicking(), "not followed: {}", self.finding);
    }
}
