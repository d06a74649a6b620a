//! Formats suites as text tables.

use comfy_table::{CellAlignment, Table, presets};

use super::{Counter, Measured, Spread, Suite};

/// Returns the legend that explains the table columns.
#[must_use]
pub fn legend(counted_by: Option<Counter>) -> String {
    let instructions = match counted_by {
        Some(counter) => {
            format!("target instructions per I/O, {counter}; includes busy polling")
        }
        None => "not counted; needs hardware counters or valgrind".into(),
    };
    format!(
        "kIOPS: median over the rounds, and the largest deviation from it\n\
         /NAME: IOPS relative to NAME in the same round (above 1: faster)\n\
         p50, p99: latency percentiles in microseconds\n\
         CPU us: target CPU time per I/O in microseconds\n\
         instr: {instructions}"
    )
}

/// Formats a suite with one row per case and target.
#[must_use]
pub fn table(suite: &Suite) -> String {
    let others = suite.targets.get(1..).unwrap_or_default();
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header(others));
    for case in &suite.cases {
        let measured = suite.targets.iter().filter_map(|name| Some((name, case.targets.get(name)?)));
        for (at, (name, measured)) in measured.enumerate() {
            let case = if at == 0 { case.name.clone() } else { String::new() };
            table.add_row([case, name.clone()].into_iter().chain(cells(measured, others)));
        }
    }
    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table.trim_fmt()
}

fn header(others: &[String]) -> Vec<String> {
    let ratios = others.iter().map(|other| format!("/{other}"));
    let first = ["case", "target", "kIOPS"].map(String::from);
    let last = ["p50 us", "p99 us", "CPU us", "instr"].map(String::from);
    first.into_iter().chain(ratios).chain(last).collect()
}

fn cells(measured: &Measured, others: &[String]) -> Vec<String> {
    let number = |spread: Option<Spread>, digits: usize| {
        spread.map_or_else(|| "-".into(), |spread| format!("{:.digits$}", spread.median))
    };
    let mut cells = vec![format!("{:.1} {}", measured.iops.median / 1000.0, percent(measured.iops))];
    cells.extend(others.iter().map(|other| {
        let ratio = measured.ratios.get(other);
        ratio.map_or_else(String::new, |&ratio| format!("{:.2} {}", ratio.median, percent(ratio)))
    }));
    cells.extend([number(measured.p50_us, 1), number(measured.p99_us, 1)]);
    cells.extend([number(measured.cpu_us, 2), number(measured.instructions, 0)]);
    cells
}

/// Formats the largest deviation from the median as a percentage.
fn percent(spread: Spread) -> String {
    let deviation = (spread.max - spread.median).max(spread.median - spread.min);
    format!("+-{:.0}%", if spread.median > 0.0 { deviation / spread.median * 100.0 } else { 0.0 })
}

#[cfg(test)]
mod tests {
    use super::super::{read_samples, suites};
    use super::*;

    #[test]
    fn a_row_has_the_ratio_to_each_target_after_its_own() {
        let line = |target: &str, iops: f64| {
            format!(
                r#"{{"protocol":"nvme","volume":"null","target":"{target}","case":"4K-read","round":1,"iops":{iops},"read":{{"p50_us":8.0,"p99_us":20.0}},"write":null,"target_cpu_seconds_per_million":1.5}}"#
            )
        };
        let counted = r#"{"protocol":"nvme","volume":"null","target":"log","case":"4K-read","round":1,"instructions":2345.6,"counted_by":"callgrind"}"#;
        let lines = [line("log", 300_000.0), line("pass", 400_000.0), line("fio", 200_000.0), counted.into()];
        let suite = &suites(&read_samples(&lines.join("\n")).unwrap())[0];
        let text = table(suite);
        let rows: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(rows[0][..5], ["case", "target", "kIOPS", "/pass", "/fio"], "{text}");
        assert_eq!(
            rows[1],
            [
                "4K-read", "log", "300.0", "+-0%", "0.75", "+-0%", "1.50", "+-0%", "8.0", "20.0", "1.50",
                "2346"
            ],
            "{text}"
        );
        assert_eq!(rows[2][..5], ["pass", "400.0", "+-0%", "2.00", "+-0%"], "{text}");
        assert_eq!(rows[3], ["fio", "200.0", "+-0%", "8.0", "20.0", "1.50", "-"], "{text}");
        assert!(legend(suite.counted_by).contains("callgrind") && legend(None).contains("not counted"));
    }
}
