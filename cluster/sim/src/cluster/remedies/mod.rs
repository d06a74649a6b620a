//! Follows the remedy of a finding, for faults that only the simulator can inject or repair.
//!
//! `tests/architecture/remedies.rs` requires a call of `await_remedy`, here or in a test of the binary, for every remedy
//! of every code.

mod commands;
pub mod devices;
pub mod membership;

use std::time::Duration;

use ashlar_api::{Definition, Finding};
use ashlar_state::Name;

use super::testbed::Testbed;
use crate::nodes::machine::Machine;

const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// The number of reports within which a finding must appear or clear.
const POLLS_MAX: usize = 300;

/// A remedy that a script has yet to follow.
#[must_use]
pub struct PendingRemedy {
    /// The finding that advises the remedy.
    pub finding: Finding,
    commands: Vec<Vec<String>>,
    /// The group whose explanation has the finding, unless the status has it.
    group: Option<Name>,
}

/// The findings that `ashlar why` shows for one group. The status attributes most of them to a node or a device.
pub struct Why<'a> {
    bed: &'a Testbed,
    group: &'a Name,
}

impl Why<'_> {
    /// Waits until the group has a finding of `definition`, and returns its remedy `number`, counted from 1.
    pub async fn await_remedy(
        self,
        machine: &Machine,
        definition: &Definition,
        number: usize,
    ) -> PendingRemedy {
        let what = format!("{} does not appear for group {}", definition.code, self.group);
        let select = |findings: &[Finding]| findings.iter().find(|it| it.is(definition)).cloned();
        let finding = self.bed.poll_findings(machine, Some(self.group), &what, select).await;
        let commands = finding.remedies[number - 1].commands.clone();
        PendingRemedy { finding, commands, group: Some(self.group.clone()) }
    }
}

impl Testbed {
    /// Selects the findings of `group` instead of those of the status.
    pub fn why<'a>(&'a self, group: &'a Name) -> Why<'a> {
        Why { bed: self, group }
    }

    /// Waits until the status on `machine` has a finding of `definition`, and returns the first.
    pub async fn await_finding(&self, machine: &Machine, definition: &Definition) -> Finding {
        let what = format!("{} does not appear", definition.code);
        self.poll_findings(machine, None, &what, |findings| {
            findings.iter().find(|it| it.is(definition)).cloned()
        })
        .await
    }

    /// Waits for a finding of `definition`, and returns its remedy `number`, counted from 1.
    pub async fn await_remedy(
        &self,
        machine: &Machine,
        definition: &Definition,
        number: usize,
    ) -> PendingRemedy {
        let finding = self.await_finding(machine, definition).await;
        PendingRemedy { commands: finding.remedies[number - 1].commands.clone(), finding, group: None }
    }

    /// Runs the commands of `remedy` on `machine`, and waits until the finding has cleared. `choices` has a value for each
    /// word in capitals. The caller first performs the physical steps of the remedy's text, and audits the data afterwards.
    pub async fn follow(&self, machine: &Machine, remedy: PendingRemedy, choices: &[(&str, &str)]) {
        let PendingRemedy { finding, commands, group } = remedy;
        for mut words in commands {
            for word in &mut words {
                assert!(!word.starts_with('{'), "the finding has not filled in {word}: {finding}");
                if let Some((_, value)) = choices.iter().find(|(name, _)| name == word) {
                    *word = (*value).to_owned();
                }
            }
            let line = words.join(" ");
            let result = machine.call(async move |control| commands::run(&control, &words).await).await;
            if !matches!(result, Some(Ok(()))) {
                self.fail::<()>("remedy", format!("`{line}` ended with {result:?}; advised by {finding}"))
                    .await;
            }
        }
        let is_same = |it: &Finding| it.code == finding.code && it.subject == finding.subject;
        let what = format!("{} does not clear", finding.code);
        self.poll_findings(machine, group.as_ref(), &what, |findings| {
            (!findings.iter().any(is_same)).then_some(())
        })
        .await;
    }

    async fn poll_findings<T>(
        &self,
        machine: &Machine,
        group: Option<&Name>,
        what: &str,
        select: impl Fn(&[Finding]) -> Option<T>,
    ) -> T {
        let mut findings = None;
        for _ in 0..POLLS_MAX {
            findings = match group {
                Some(group) => machine.why(group).await.map(|why| why.findings),
                None => machine.status().await.map(|status| status.findings),
            };
            if let Some(selected) = findings.as_deref().and_then(&select) {
                return selected;
            }
            self.sleep(POLL_INTERVAL).await;
        }
        self.fail("remedy", format!("{what} on {}: {findings:#?}", machine.name)).await
    }
}
