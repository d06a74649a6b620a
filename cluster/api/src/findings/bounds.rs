//! Limits on the number and the size of findings.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Finding, Remedy, Severity};

/// Maximum number of findings of one code in a list.
const PER_CODE_MAX: usize = 20;
/// Maximum number of distinct codes in a list. Only a faulty peer can exceed it.
const CODES_MAX: usize = 256;
/// Maximum length of a code, in bytes.
const CODE_BYTES_MAX: usize = 64;
/// Maximum length of a name, a cause, a detail, a sentence of the impact, or a whole remedy, in bytes.
const TEXT_BYTES_MAX: usize = 8192;
/// Maximum number of remedies, and of sentences of the impact.
const PARTS_MAX: usize = 8;

/// Findings that a list leaves out, because it has enough others with their code. None of those is less severe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OmittedFindings {
    /// Their code.
    pub code: String,
    /// Their severity.
    pub severity: Severity,
    /// Their number.
    pub count: u64,
}

/// Sorts `findings` with the most severe first, and retains the first 20 of each code. Counts the others in `omitted`.
/// The health that follows from the list does not change.
pub fn bound_findings(findings: &mut Vec<Finding>, omitted: &mut Vec<OmittedFindings>) {
    findings.sort_by_key(|finding| Reverse(finding.severity));
    let mut listed = BTreeMap::<String, usize>::new();
    findings.retain(|Finding { code, severity, .. }| {
        if listed.len() == CODES_MAX && !listed.contains_key(code) {
            return false;
        }
        let count = listed.entry(code.clone()).or_default();
        *count += 1;
        if *count > PER_CODE_MAX {
            match omitted.iter_mut().find(|it| it.code == *code && it.severity == *severity) {
                Some(entry) => entry.count += 1,
                None => omitted.push(OmittedFindings { code: code.clone(), severity: *severity, count: 1 }),
            }
        }
        *count <= PER_CODE_MAX
    });
}

impl Finding {
    /// Limits the size of a finding that another node has sent, and makes its code safe as the label of a metric.
    pub fn sanitized(mut self) -> Self {
        self.code.retain(|it| it.is_ascii_alphanumeric() || it == '_');
        self.code.truncate(CODE_BYTES_MAX);
        self.impact.truncate(PARTS_MAX);
        let texts = [&mut self.subject.name, &mut self.cause].into_iter();
        for text in texts.chain(&mut self.detail).chain(&mut self.impact) {
            text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        }
        // A shortened command could name another object, so a long remedy is dropped as a whole.
        let bytes =
            |it: &Remedy| it.text.len() + it.command_lines().map(|line| line.len() + 1).sum::<usize>();
        self.remedies.truncate(PARTS_MAX);
        self.remedies.retain(|remedy| bytes(remedy) <= TEXT_BYTES_MAX);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codes::cluster::{NODE_DOWN, NODE_DRAINED};

    #[test]
    fn a_flood_of_one_code_hides_neither_its_worst_finding_nor_another_code() {
        let mut findings = vec![Finding::new(&NODE_DRAINED, "drained", "")];
        findings.extend((0..100).map(|number| Finding::new(&NODE_DOWN, number, "")));
        let mut omitted = Vec::new();
        bound_findings(&mut findings, &mut omitted);
        findings.push(Finding::new(&NODE_DOWN, "worst", "").at_least(Severity::Unavailable));
        bound_findings(&mut findings, &mut omitted);
        let names: Vec<_> = findings.iter().map(|it| it.subject.name.as_str()).collect();
        assert_eq!((names.len(), names[0], names[PER_CODE_MAX]), (PER_CODE_MAX + 1, "worst", "drained"));
        assert_eq!(
            omitted,
            [OmittedFindings { code: "node_down".into(), severity: Severity::Degraded, count: 81 }]
        );
    }

    #[test]
    fn hostile_findings_are_bounded() {
        let long = "\u{20ac}".repeat(TEXT_BYTES_MAX);
        let finding =
            Finding { code: "a\"} 1\nb".into(), ..Finding::new(&NODE_DOWN, &long, &long) }.sanitized();
        assert_eq!((finding.code.as_str(), finding.remedies.len()), ("a1b", 1));
        assert!(finding.cause.len() <= TEXT_BYTES_MAX);
        let mut findings =
            (0..1000).map(|number| Finding { code: format!("c{number}"), ..finding.clone() }).collect();
        bound_findings(&mut findings, &mut Vec::new());
        assert_eq!(findings.len(), CODES_MAX);
    }
}
