//! Labels and selectors on the command line, and commands that act on several groups.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use ashlar_client::Client;
use ashlar_state::Selector;
use clap::Args;
use serde::Serialize;

use super::error::{CliError, Exit};
use super::output::{self, Format, or_dash};

/// The number of groups that a command works on at a time.
const CONCURRENT_GROUPS_MAX: usize = 32;

/// One group by name, or several by their labels.
#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct Groups {
    /// The group
    pub(crate) group: Option<String>,
    /// All groups whose labels match now, such as app=db,tier!=test; KEY requires a label, and !KEY excludes it
    #[arg(long, short = 'l')]
    pub(crate) selector: Option<Selector>,
}

/// The option of a list.
#[derive(Args, Debug)]
pub(crate) struct Filter {
    /// Only where the group's labels match, such as app=db,tier!=test; KEY requires a label, and !KEY excludes it
    #[arg(long, short = 'l')]
    pub(crate) selector: Option<Selector>,
}

impl Groups {
    /// Returns the names of the groups. It is an error if the selector matches none.
    pub(crate) fn resolve(&self, client: &Client) -> Result<Vec<String>, CliError> {
        match &self.selector {
            Some(selector) => matching_groups(client, selector),
            None => Ok(self.group.iter().cloned().collect()),
        }
    }
}

/// Returns the names of the groups that `selector` matches, except for block stores. It is an error if there are none.
pub(crate) fn matching_groups(client: &Client, selector: &Selector) -> Result<Vec<String>, CliError> {
    let groups = client.select_groups(Some(selector))?.groups.into_iter();
    let names: Vec<_> = groups.filter(|group| !group.is_block_store).map(|group| group.name).collect();
    check_match(Some(selector), names.len())?;
    Ok(names)
}

/// Refuses a selector that has matched nothing, because that is more often a typing error than an answer.
pub(crate) fn check_match(selector: Option<&Selector>, matches: usize) -> Result<(), CliError> {
    let Some(selector) = selector.filter(|_| matches == 0) else { return Ok(()) };
    let summary = format!("no group matches the selector {selector}");
    Err(CliError::new(Exit::NotFound, summary, "`ashlar group list` shows the labels"))
}

/// The outcome of a command for one of several groups.
#[derive(Serialize)]
struct Outcome<'a, T> {
    group: &'a str,
    result: Option<T>,
    error: Option<String>,
}

/// Runs `act` for all `groups` concurrently, and prints each outcome. Fails if one of them has failed.
pub(crate) fn for_each<T: Serialize + Send>(
    format: Format,
    groups: &[String],
    act: impl Fn(&str) -> Result<T, CliError> + Sync,
    describe: impl Fn(&T) -> String,
) -> Result<(), CliError> {
    let next = AtomicUsize::new(0);
    let work = || -> Vec<_> {
        let own = std::iter::from_fn(|| groups.get(next.fetch_add(1, Ordering::Relaxed)));
        own.map(|group| match act(group) {
            Ok(result) => Outcome { group, result: Some(result), error: None },
            Err(error) => Outcome { group, result: None, error: Some(error.to_string()) },
        })
        .collect()
    };
    let mut outcomes: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..groups.len().min(CONCURRENT_GROUPS_MAX)).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a command does not panic")).collect()
    });
    outcomes.sort_by_key(|outcome| outcome.group);
    output::show(format, &serde_json::json!({ "groups": outcomes }), |_| {
        let lines = outcomes.iter().map(|Outcome { group, result, error }| {
            format!(
                "{group}: {}",
                result.as_ref().map(&describe).or_else(|| error.clone()).unwrap_or_default()
            )
        });
        lines.collect::<Vec<_>>().join("\n")
    })?;
    match outcomes.iter().filter(|outcome| outcome.error.is_some()).count() {
        0 => Ok(()),
        failed => Err(CliError::new(
            Exit::Failed,
            format!("the command has failed for {failed} of {}", output::count(groups.len() as u64, "group")),
            "remove the causes and repeat it; that does not harm the other groups",
        )),
    }
}

/// Names `groups` at the start of a question: `Group a`, or `The 2 groups a, b`.
pub(crate) fn subject(groups: &[String]) -> String {
    match groups {
        [group] => format!("Group {group}"),
        _ => format!("The {} groups {}", groups.len(), groups.join(", ")),
    }
}

/// Parses `KEY=VALUE`.
pub(crate) fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("write a label as KEY=VALUE, such as rack=1")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Parses `KEY=VALUE`, or `KEY-` for a removal.
pub(crate) fn parse_label_change(text: &str) -> Result<(String, Option<String>), &'static str> {
    match (text.split_once('='), text.strip_suffix('-')) {
        (Some((key, value)), _) => Ok((key.to_owned(), Some(value.to_owned()))),
        (None, Some(key)) => Ok((key.to_owned(), None)),
        (None, None) => Err("write KEY=VALUE to set a label, or KEY- to remove it"),
    }
}

/// Formats labels as `KEY=VALUE` with a separator, or as a dash if there are none.
pub(crate) fn format_labels(labels: &BTreeMap<String, String>, separator: &str) -> String {
    or_dash(labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(separator))
}
