//! `ashlar events`: the cluster's event log.

use std::io::{self, Write};
use std::time::Duration;

use ashlar_api::{EventList, EventQuery, EventView};
use ashlar_client::Client;
use ashlar_state::{Severity, format_utc};
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};

use crate::cli::error::{CliError, Exit};
use crate::cli::{Global, output};

const LIMIT_DEFAULT: u32 = 50;
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub(crate) struct Events {
    /// The number of most recent events to show; by default 50, or all with --after
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Show only events of at least this severity
    #[arg(long, value_parser = severity_parser())]
    severity: Option<Severity>,
    /// Show only the requests of this API token
    #[arg(long, value_name = "TOKEN")]
    actor: Option<String>,
    /// Show only events with a lower id
    #[arg(long, value_name = "ID", conflicts_with = "watch")]
    before: Option<u64>,
    /// Show only events with a higher id
    #[arg(long, value_name = "ID")]
    after: Option<u64>,
    /// Keep printing new events, one line or JSON object each
    #[arg(long)]
    watch: bool,
}

fn severity_parser() -> impl TypedValueParser<Value = Severity> {
    PossibleValuesParser::new(Severity::ALL.map(Severity::as_str)).map(|word| {
        Severity::ALL.into_iter().find(|it| it.as_str() == word).expect("clap accepts only the listed values")
    })
}

pub(crate) fn run(arguments: &Events, global: &Global) -> Result<(), CliError> {
    let Events { limit, severity, before, after, watch, ref actor } = *arguments;
    let client = global.client();
    let mut query = EventQuery { before, after, limit: None, severity, actor: actor.clone() };
    let mut list = fetch(
        &client,
        query.clone(),
        limit.unwrap_or(if after.is_some() { u32::MAX } else { LIMIT_DEFAULT }),
    )?;
    if !watch {
        let header = ["ID", "TIME", "SEVERITY", "NODE", "ACTOR", "EVENT"];
        return output::show(global.output, &list, |list| {
            output::table(header, &[0], list.events.iter().rev().flat_map(rows).collect())
        });
    }
    loop {
        for event in list.events.iter().rev() {
            let line = match global.output {
                output::Format::Table => {
                    rows(event).map(|row| output::printable(row.join("  "))).collect::<Vec<_>>().join("\n")
                }
                output::Format::Json => {
                    serde_json::to_string(event).expect("an event has no fallible values")
                }
            };
            // A broken pipe must end the command too.
            writeln!(io::stdout(), "{line}").map_err(|error| {
                CliError::new(Exit::Failed, format_args!("cannot write to standard output: {error}"), "")
            })?;
            query.after = Some(event.id);
        }
        std::thread::sleep(WATCH_INTERVAL);
        list = fetch(&client, query.clone(), u32::MAX)?;
    }
}

/// Returns the newest `limit` events that `query` selects, from as many pages as that takes.
fn fetch(client: &Client, mut query: EventQuery, limit: u32) -> Result<EventList, CliError> {
    let mut events = Vec::new();
    let limit = limit as usize;
    loop {
        let page = client.events(&EventQuery { limit: Some(limit - events.len()), ..query.clone() })?;
        events.extend(page.events);
        if page.next_before.is_none() || events.len() >= limit {
            return Ok(EventList { events, next_before: page.next_before });
        }
        query.before = page.next_before;
    }
}

/// Returns the row of `event`, after one for the gap before it.
fn rows(event: &EventView) -> impl Iterator<Item = [String; 6]> {
    let gap = (event.evicted_before > 0).then(|| {
        let text =
            format!("({} evicted; see the logs of the nodes)", output::count(event.evicted_before, "event"));
        ["-", "-", "-", "-", "-", text.as_str()].map(str::to_owned)
    });
    gap.into_iter().chain([row(event)])
}

fn row(event: &EventView) -> [String; 6] {
    [
        event.id.to_string(),
        format_utc(event.time_ms),
        event.severity.as_str().to_owned(),
        event.node.clone(),
        output::or_dash(event.actor.clone().unwrap_or_default()),
        event.message.clone(),
    ]
}
