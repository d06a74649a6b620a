//! Labels and selectors on the command line, and commands that act on several groups.

use std::collections::BTreeMap;

use ashlar_client::Client;
use ashlar_state::Selector;
use clap::Args;

use super::error::{CliError, Exit};
use super::output::or_dash;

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
    if names.is_empty() {
        let summary = format!("no group matches the selector {selector}");
        return Err(CliError::new(Exit::NotFound, summary, "`ashlar group list` shows the labels"));
    }
    Ok(names)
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
