//! `ashlar explain`: the meaning and the remedies of a finding's or an error's code.

use ashlar_api::{ErrorCode, Remedy, Severity, codes};
use serde::Serialize;

use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, output};

/// The description of one code.
#[derive(Serialize)]
struct Explanation {
    code: &'static str,
    topic: &'static str,
    /// The lowest severity of a finding; `None` for an error.
    severity: Option<Severity>,
    description: &'static str,
    remedies: Vec<Remedy>,
}

#[derive(Serialize)]
struct Catalogue {
    codes: Vec<Explanation>,
}

/// Returns the codes of all findings, then those of all errors.
fn explanations() -> Vec<Explanation> {
    let mut all = Vec::new();
    for (topic, definitions) in codes::TOPICS {
        all.extend(definitions.iter().map(|definition| Explanation {
            code: definition.code,
            topic,
            severity: Some(definition.severity),
            description: definition.description,
            remedies: definition.remedies.iter().map(Remedy::from).map(with_capital_parameters).collect(),
        }));
    }
    all.extend(ErrorCode::ALL.iter().map(|error| Explanation {
        code: error.as_str(),
        topic: "Errors",
        severity: None,
        description: error.description(),
        remedies: Vec::new(),
    }));
    all
}

/// Without a finding, the reader chooses every parameter.
fn with_capital_parameters(mut remedy: Remedy) -> Remedy {
    for word in remedy.commands.iter_mut().flatten().filter(|word| word.starts_with('{')) {
        *word = word.trim_matches(['{', '}']).to_uppercase();
    }
    remedy
}

/// Describes `code`, or lists all codes. A finding and an error share a code if they have the same cause.
pub(crate) fn run(code: Option<&str>, global: &Global) -> Result<(), CliError> {
    let mut codes = explanations();
    let Some(code) = code else { return output::show(global.output, &Catalogue { codes }, list) };
    // The status prints a code in brackets, which are easily copied with it.
    let wanted = code.trim_matches(['[', ']', ':']).replace('-', "_").to_lowercase();
    codes.retain(|it| it.code == wanted);
    if codes.is_empty() {
        let help = "run `ashlar explain` to list the codes; a newer node may have further codes";
        return Err(CliError::new(Exit::NotFound, format_args!("there is no code {code:?}"), help));
    }
    output::show(global.output, &Catalogue { codes }, |it| {
        it.codes.iter().map(describe).collect::<Vec<_>>().join("\n\n")
    })
}

fn list(catalogue: &Catalogue) -> String {
    let rows = catalogue.codes.iter().map(|it| {
        let summary = it.description.split_inclusive(". ").next().unwrap_or_default().trim_end();
        [it.code, it.severity.map_or("error", Severity::as_str), summary].map(String::from)
    });
    output::table(["CODE", "SEVERITY", "SUMMARY"], &[], rows.collect())
}

fn describe(explanation: &Explanation) -> String {
    let Explanation { code, description, .. } = explanation;
    let mut text = match explanation.severity {
        Some(severity) => format!("Finding {code} (lowest severity: {})\n\n{description}", severity.as_str()),
        None => format!("Error {code}\n\n{description}"),
    };
    for (index, remedy) in explanation.remedies.iter().enumerate() {
        text += &format!("\n\n{}: {}", if index == 0 { "Remedy" } else { "Or" }, remedy.text);
        text.extend(remedy.command_lines().map(|line| format!("\n  {line}")));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    /// The simulator interprets the commands of some remedies itself, and would not notice a renamed option.
    #[test]
    fn every_command_of_a_remedy_is_valid() {
        for explanation in explanations() {
            let commands = explanation.remedies.iter().flat_map(|remedy| &remedy.commands);
            for words in commands.filter(|words| words[0] == "ashlar") {
                let Err(error) = crate::cli::Cli::try_parse_from(words) else { continue };
                // A word in capitals is no valid number or size.
                let value = error.get(clap::error::ContextKind::InvalidValue).map(ToString::to_string);
                let is_parameter = value.is_some_and(|it| it.starts_with(char::is_uppercase));
                assert!(is_parameter, "{}: {words:?}: {error}", explanation.code);
            }
        }
    }
}
