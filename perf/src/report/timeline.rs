//! IOPS and latency over time, from a log with one line per command.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::str::FromStr;

/// The width of one point of a timeline, in milliseconds.
const INTERVAL_MS: u64 = 500;

/// A named period, which lasts until the next begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Phase {
    /// Its label in tables and plots.
    pub name: String,
    /// Its start, in milliseconds of Unix time.
    pub start_ms: u64,
}

impl FromStr for Phase {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let phase =
            |(name, start): (&str, &str)| Some(Self { name: name.into(), start_ms: start.parse().ok()? });
        text.split_once('=').and_then(phase).ok_or("write NAME=UNIX_MILLISECONDS")
    }
}

/// The commands that completed in one period.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Period {
    /// Seconds from the start of the first phase.
    pub start: f64,
    pub seconds: f64,
    pub iops: f64,
    /// The median, the 99th percentile and the maximum in microseconds, unless no command completed.
    pub latency_us: Option<[f64; 3]>,
}

/// A run, by phase and by interval.
#[derive(Debug)]
pub struct Timeline {
    pub(super) phases: Vec<(String, Period)>,
    pub(super) intervals: Vec<Period>,
}

impl Timeline {
    /// Summarizes a latency log of `ashlar-load` or fio. Its lines start with the time of completion in
    /// milliseconds of Unix time, and the latency in nanoseconds. An unterminated last line is ignored.
    ///
    /// # Errors
    /// A line is malformed, the phases are not in order, or the log ends before the last phase.
    pub fn new(log: &str, phases: &[Phase]) -> Result<Self, String> {
        let mut latencies = BTreeMap::<u64, Vec<u64>>::new();
        for line in log.split_inclusive('\n').filter(|line| line.ends_with('\n')) {
            let mut fields = line.split(',').map(|field| field.trim().parse().ok());
            let (at_ms, latency_ns) = fields.next().flatten().zip(fields.next().flatten()).ok_or(line)?;
            latencies.entry(at_ms).or_default().push(latency_ns);
        }
        let mut bounds: Vec<_> = phases.iter().map(|phase| phase.start_ms).collect();
        let end_ms = latencies.last_key_value().map_or(0, |(at_ms, _)| at_ms + 1);
        bounds.push(end_ms);
        if !bounds.is_sorted_by(|a, b| a < b) {
            return Err("the phases must be in order, and begin before the log ends".into());
        }
        let period = |from_ms: u64, to_ms: u64| {
            let mut all: Vec<_> = latencies.range(from_ms..to_ms).flat_map(|(_, it)| it).copied().collect();
            all.sort_unstable();
            let percentile = |percent: usize| all[(all.len() * percent).div_ceil(100) - 1] as f64 / 1e3;
            let seconds = (to_ms - from_ms) as f64 / 1e3;
            Period {
                start: (from_ms - bounds[0]) as f64 / 1e3,
                seconds,
                iops: all.len() as f64 / seconds,
                latency_us: (!all.is_empty()).then(|| [50, 99, 100].map(percentile)),
            }
        };
        let starts = (0..(end_ms - bounds[0]) / INTERVAL_MS).map(|index| bounds[0] + index * INTERVAL_MS);
        let phase = |(phase, to_ms): (&Phase, &u64)| (phase.name.clone(), period(phase.start_ms, *to_ms));
        Ok(Self {
            phases: phases.iter().zip(&bounds[1..]).map(phase).collect(),
            intervals: starts.map(|start_ms| period(start_ms, start_ms + INTERVAL_MS)).collect(),
        })
    }

    /// Returns a table with one row per phase. The last column is the p99 relative to the first phase.
    #[must_use]
    pub fn table(&self) -> String {
        let mut table = "phase       seconds     IOPS     p50 us     p99 us     max us  p99/first".to_owned();
        let latency = |period: &Period| period.latency_us.unwrap_or([f64::NAN; 3]);
        for (name, period @ Period { seconds, iops, .. }) in &self.phases {
            let [p50, p99, max] = latency(period);
            let ratio = p99 / latency(&self.phases[0].1)[1];
            let _ = write!(
                table,
                "\n{name:10} {seconds:8.1} {iops:8.0} {p50:10.0} {p99:10.0} {max:10.0} {ratio:10.2}"
            );
        }
        table
    }

    /// Returns the intervals as comma-separated values.
    #[must_use]
    pub fn csv(&self) -> String {
        let mut csv = "seconds,iops,p50_us,p99_us,max_us\n".to_owned();
        for Period { start, iops, latency_us, .. } in &self.intervals {
            let latencies =
                latency_us.map_or(",,".into(), |[p50, p99, max]| format!("{p50:.0},{p99:.0},{max:.0}"));
            let _ = writeln!(csv, "{start:.1},{iops:.0},{latencies}");
        }
        csv
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_shows_as_an_empty_interval_and_in_its_phase() {
        let mut log = "900, 7000000\n".to_owned();
        (1..=100).for_each(|us| writeln!(log, "1100, {us}000, 0, 4096").unwrap());
        log += "2499, 990000\n25";
        let phases = ["before=1000", "stall=1500"].map(|phase| phase.parse().unwrap());
        let timeline = Timeline::new(&log, &phases).unwrap();
        assert_eq!(
            timeline.csv().lines().skip(1).collect::<Vec<_>>(),
            ["0.0,200,50,99,100", "0.5,0,,,", "1.0,2,990,990,990"]
        );
        assert!(timeline.table().ends_with(" 10.00"), "{}", timeline.table());
        assert!(Timeline::new(&log, &["late=2500".parse().unwrap()]).is_err());
    }
}
