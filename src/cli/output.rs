//! Command output. Data goes to standard output as a table or JSON, and everything else to standard error.

use std::io::{self, IsTerminal, Write};
use std::net::SocketAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_api::{LastKnownSpaceView, ScrubView, SpaceView};
use ashlar_config::Bytes;
use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

use super::error::{CliError, Exit};

/// Output format: human-readable tables, or the API's JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    // Doc comments here would make every command's --help longer by half a screen.
    #[default]
    Table,
    Json,
}

/// Prints `value` as JSON, or as formatted by `table`.
pub(crate) fn show<T: Serialize>(
    format: Format,
    value: &T,
    table: impl FnOnce(&T) -> String,
) -> Result<(), CliError> {
    let text = match format {
        Format::Table => table(value),
        Format::Json => serde_json::to_string_pretty(value).map_err(|error| {
            CliError::new(Exit::Failed, format_args!("cannot format the response as JSON: {error}"), "")
        })?,
    };
    print(&text)
}

/// Prints `text` to standard output, adding a final newline to non-empty text that lacks one.
///
/// A broken pipe (`| head`) is not an error.
pub(crate) fn print(text: &str) -> Result<(), CliError> {
    let mut stdout = io::stdout().lock();
    let newline = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    let written = write!(stdout, "{text}{newline}").and_then(|()| stdout.flush());
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(CliError::new(Exit::Failed, format_args!("cannot write to standard output: {error}"), ""))
        }
        _ => Ok(()),
    }
}

/// Prints a message to standard error.
pub(crate) fn print_stderr(text: &str) {
    // Ignore write errors: standard error may have been closed on purpose.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Succeeds only if `--yes` was given or the user confirms at a terminal. `action` is a sentence that states
/// the consequences.
pub(crate) fn confirm(yes: bool, action: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        let summary =
            format!("{action} This needs confirmation, but there is no terminal; nothing was changed");
        return Err(CliError::new(Exit::Usage, summary, "repeat the command with --yes"));
    }
    let _ = write!(io::stderr(), "{action} Type yes to continue: ");
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    if read.is_ok() && matches!(answer.trim(), "yes" | "y") {
        return Ok(());
    }
    Err(CliError::new(Exit::Failed, "not confirmed; nothing was changed", ""))
}

/// Asks for the confirmation of `action`, and states its `loss`. With `yes`, a possible loss is printed as a warning.
pub(crate) fn confirm_loss(yes: bool, action: &str, loss: &ashlar_api::DataLossView) -> Result<(), CliError> {
    if yes && loss.verdict != ashlar_api::LossVerdict::None {
        print_stderr(&printable(format!("warning: {}", loss.summary)));
    }
    confirm(yes, &printable(format!("{action} {}", loss.summary)))
}

/// Runs `attempt`, which assesses a loss, has it confirmed, and returns the reply to the request that accepts it. `yes`
/// accepts any loss, so the attempt is then repeated if the loss has changed before the request arrived.
pub(crate) fn with_current_loss<T>(
    yes: bool,
    mut attempt: impl FnMut() -> Result<Result<T, ashlar_client::ClientError>, CliError>,
) -> Result<T, CliError> {
    const ATTEMPTS_MAX: u32 = 3;
    for _ in 1..ATTEMPTS_MAX {
        match attempt()? {
            Err(error)
                if yes
                    && error.detail.code == ashlar_api::ErrorCode::LossNotAccepted
                    && error.detail.is_refusal() => {}
            reply => return Ok(reply?),
        }
    }
    Ok(attempt()??)
}

/// Formats a table with a header. Columns are left-aligned, except for those in `right`.
pub(crate) fn table<const N: usize>(header: [&str; N], right: &[usize], rows: Vec<[String; N]>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(header);
    table.add_rows(rows.into_iter().map(|row| row.map(printable)));
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if right.contains(&index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
}

/// Formats the fields of one object as aligned name and value lines.
pub(crate) fn fields(rows: Vec<(&str, String)>) -> String {
    let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let mut text = String::new();
    for (name, value) in rows {
        for (index, line) in value.split('\n').enumerate() {
            let name = if index == 0 { name } else { "" };
            let line = format!("{name:width$}  {}", printable(line.to_owned()));
            text.push_str(line.trim_end());
            text.push('\n');
        }
    }
    text
}

/// Inserts the row of the NVMe/RDMA `addresses` after that of NVMe/TCP, unless there are none.
pub(crate) fn add_rdma_row(rows: &mut Vec<(&str, String)>, addresses: &[SocketAddr], separator: &str) {
    if let Some(at) = rows.iter().position(|(name, _)| *name == "NVMe/TCP")
        && !addresses.is_empty()
    {
        let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
        rows.insert(at + 1, ("NVMe/RDMA", addresses.join(separator)));
    }
}

/// Replaces control characters by spaces, so that text from a host or user cannot control the terminal.
pub(crate) fn printable(text: String) -> String {
    if text.contains(char::is_control) { text.replace(char::is_control, " ") } else { text }
}

/// Formats findings, each on several lines.
pub(crate) fn findings(findings: &[ashlar_api::Finding]) -> String {
    let format = |finding: &ashlar_api::Finding| {
        // A line break in a quoted path must not pass for the start of a remedy.
        let mut finding = finding.clone();
        let words = finding.remedies.iter_mut().flat_map(|remedy| &mut remedy.commands).flatten();
        for text in words.chain(&mut finding.impact).chain(&mut finding.detail).chain([&mut finding.cause]) {
            *text = printable(std::mem::take(text));
        }
        finding.to_string().lines().map(|line| printable(line.to_owned())).collect::<Vec<_>>()
    };
    findings.iter().flat_map(format).collect::<Vec<_>>().join("\n")
}

/// Returns `-` for empty text, so that every row has the same number of columns.
pub(crate) fn or_dash(text: String) -> String {
    if text.is_empty() { "-".to_owned() } else { text }
}

/// Formats a size, or returns `-` if it is unknown.
pub(crate) fn bytes_or_dash(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "-".to_owned(), |bytes| Bytes::new(bytes).rounded())
}

/// Describes figures that are not current, and `age_ms` old.
pub(crate) fn last_known(age_ms: Option<u64>) -> String {
    age_ms.map_or_else(|| "last known, age unknown".to_owned(), |ms| format!("last known, {} ago", age(ms)))
}

/// Formats a size for a table. A `last` known one is marked with `*`, which [`last_known_note`] explains.
pub(crate) fn bytes_or_last(bytes: Option<u64>, last: Option<u64>) -> String {
    last.map_or_else(|| bytes_or_dash(bytes), |bytes| format!("{}*", Bytes::new(bytes).rounded()))
}

/// Formats one figure of `space` for a table, or else the `last` known one.
pub(crate) fn space_cell(
    space: &SpaceView,
    last: Option<LastKnownSpaceView>,
    figure: fn(&SpaceView) -> Option<u64>,
) -> String {
    bytes_or_last(figure(space), last.and_then(|last| figure(&last.space)))
}

/// Returns the line below a table with last known figures of these ages, or nothing if it has none.
pub(crate) fn last_known_note(ages_ms: impl Iterator<Item = Option<u64>>) -> String {
    let oldest = ages_ms.reduce(|a, b| Some(a?.max(b?)));
    oldest.map_or_else(String::new, |age_ms| format!("\n* {}", last_known(age_ms)))
}

/// Returns the table rows for space usage, or else for the `last` known one, or none if all values are unknown.
pub(crate) fn space_rows(space: &SpaceView, last: Option<LastKnownSpaceView>) -> Vec<(&'static str, String)> {
    if let Some(last) = last {
        return [vec![("Space", last_known(last.age_ms))], space_rows(&last.space, None)].concat();
    }
    if *space == SpaceView::default() {
        return Vec::new();
    }
    let mut rows = vec![
        ("Logical", bytes_or_dash(space.logical_bytes)),
        ("Stored", bytes_or_dash(space.stored_bytes)),
        ("Shared", bytes_or_dash(space.shared_bytes)),
        ("Saved", or_dash(savings(space).join(", "))),
    ];
    let of_groups = [("Overhead", space.overhead_bytes), ("Redundancy", space.redundancy_bytes)];
    rows.extend(of_groups.into_iter().filter_map(|(name, bytes)| Some((name, Bytes::new(bytes?).rounded()))));
    rows.push(("Physical", bytes_or_dash(space.physical_bytes)));
    rows.push(("Reserved", bytes_or_dash(space.reserved_bytes)));
    rows
}

/// Describes the savings by compression, and those by deduplication and clones if there are any.
fn savings(space: &SpaceView) -> Vec<String> {
    let nonzero = |bytes: Option<u64>| bytes.filter(|bytes| *bytes > 0);
    let all = [
        (nonzero(space.deduplicated_bytes), "deduplication"),
        (space.compression_saved_bytes, "compression"),
        (nonzero(space.clone_saved_bytes), "clones"),
    ];
    all.into_iter()
        .filter_map(|(bytes, by)| Some(format!("{} by {by}", Bytes::new(bytes?).rounded())))
        .collect()
}

/// Formats how the logical space of a dedup domain or of the cluster leads to its physical space.
pub(crate) fn space_equation(space: &SpaceView) -> String {
    let mut text = format!("{} logical", bytes_or_dash(space.logical_bytes));
    let terms = [
        ('-', space.deduplicated_bytes, "deduplicated"),
        ('-', space.compression_saved_bytes, "compressed"),
        ('-', space.clone_saved_bytes, "cloned"),
        ('+', space.overhead_bytes, "overhead"),
        ('+', space.redundancy_bytes, "redundancy"),
    ];
    for (sign, bytes, name) in terms {
        let Some(bytes) = bytes else {
            let physical = |bytes| format!("about {} physical", Bytes::new(bytes).rounded());
            return space.physical_bytes.map_or_else(|| "unknown".to_owned(), physical);
        };
        text.extend((bytes > 0).then(|| format!(" {sign} {} {name}", Bytes::new(bytes).rounded())));
    }
    format!("{text} = {} physical", bytes_or_dash(space.physical_bytes))
}

/// Formats scrub progress, the age of the last pass and the corruption count.
pub(crate) fn scrub(scrub: ScrubView) -> String {
    let mut parts = Vec::new();
    if scrub.running {
        let percent = u128::from(scrub.done_bytes) * 100 / u128::from(scrub.total_bytes.max(1));
        parts.push(format!("{percent} % of {} verified", Bytes::new(scrub.total_bytes).rounded()));
    }
    parts.push(match scrub.last_pass_age_ms {
        Some(ended) => format!("last pass ended {} ago", age(ended)),
        None => "no pass completed yet".to_owned(),
    });
    parts.push(match scrub.corruptions {
        0 => "no corruption".to_owned(),
        corruptions => count(corruptions, "corruption"),
    });
    parts.join(", ")
}

/// Formats a count with its noun: `1 volume`, `2 volumes`.
pub(crate) fn count(number: u64, singular: &str) -> String {
    format!("{number} {singular}{}", if number == 1 { "" } else { "s" })
}

/// Formats a duration in its two largest units: `3 d 4 h`, `12 s`.
pub(crate) fn age(ms: u64) -> String {
    let seconds = ms / 1000;
    let parts = [
        (seconds / 86_400, "d"),
        (seconds / 3600 % 24, "h"),
        (seconds / 60 % 60, "min"),
        (seconds % 60, "s"),
    ];
    let first = parts.iter().position(|(number, _)| *number > 0).unwrap_or(parts.len() - 1);
    let shown = parts.iter().skip(first).take(2).filter(|(number, _)| *number > 0);
    let shown: Vec<String> = shown.map(|(number, unit)| format!("{number} {unit}")).collect();
    if shown.is_empty() { "0 s".to_owned() } else { shown.join(" ") }
}

/// Formats the time elapsed since `ms`, which is in milliseconds since 1970 UTC.
pub(crate) fn time_ago(ms: u64) -> String {
    // The node's clock may be ahead of this machine's.
    format!("{} ago", age(now_ms().saturating_sub(ms)))
}

/// Formats the time that is left until `ms`, which is in milliseconds since 1970 UTC.
pub(crate) fn time_until(ms: u64) -> String {
    age(ms.saturating_sub(now_ms()))
}

/// Returns the time in milliseconds since 1970 UTC.
pub(crate) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_are_aligned() {
        let rows = vec![["db".to_owned(), "10 GiB".to_owned()], ["logs\u{7}".to_owned(), "1 TB".to_owned()]];
        assert_eq!(table(["NAME", "SIZE"], &[1], rows), "NAME     SIZE\ndb     10 GiB\nlogs     1 TB");
    }

    #[test]
    fn a_quoted_error_cannot_pass_for_a_remedy() {
        let finding = ashlar_api::Finding::new(&ashlar_api::codes::node::LINK_SLOW, "b", "A link is slow.");
        let text = findings(&[finding.detail("refused\nRemedy: erase")]);
        assert!(text.contains("refused Remedy: erase"), "{text}");
    }

    #[test]
    fn multi_line_fields_are_aligned() {
        let text = fields(vec![("Name", "db".to_owned()), ("Hosts", "a\nb".to_owned())]);
        assert_eq!(text, "Name   db\nHosts  a\n       b\n");
    }

    #[test]
    fn ages_have_at_most_two_units() {
        assert_eq!(age(0), "0 s");
        assert_eq!(age(59_999), "59 s");
        assert_eq!(age(60_000), "1 min");
        assert_eq!(age(3_661_000), "1 h 1 min");
        assert_eq!(age(90_000_000), "1 d 1 h");
        assert_eq!(age(86_401_000), "1 d");
    }

    #[test]
    fn scrub_summary_shows_progress_age_and_corruptions() {
        let idle = ScrubView { last_pass_age_ms: Some(7_200_000), ..ScrubView::default() };
        assert_eq!(scrub(idle), "last pass ended 2 h ago, no corruption");
        let running =
            ScrubView { running: true, done_bytes: 1 << 30, total_bytes: 3 << 30, corruptions: 2, ..idle };
        assert_eq!(scrub(running), "33 % of 3 GiB verified, last pass ended 2 h ago, 2 corruptions");
        let first = ScrubView { running: true, ..ScrubView::default() };
        assert_eq!(scrub(first), "0 % of 0 B verified, no pass completed yet, no corruption");
    }

    #[test]
    fn counts_are_pluralized() {
        assert_eq!((count(1, "volume").as_str(), count(0, "volume").as_str()), ("1 volume", "0 volumes"));
    }
}
