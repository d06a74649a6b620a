//! One measurement.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The result of one case on one target in one round: either `ashlar-load` output or an instruction count.
#[derive(Clone, Debug, Deserialize)]
pub struct Sample {
    /// `nvme` or `iscsi`.
    pub protocol: String,
    /// The kind of volume.
    pub volume: String,
    /// The target's name.
    pub target: String,
    /// The name of the load.
    pub case: String,
    /// Round number, starting at 1.
    pub round: u32,
    /// Reads and writes per second. `None` for an instruction count, because counting may slow the target.
    pub iops: Option<f64>,
    /// Latencies of reads.
    pub read: Option<Latency>,
    /// Latencies of writes.
    pub write: Option<Latency>,
    /// CPU seconds of the target per million I/Os, which equals microseconds per I/O.
    pub target_cpu_seconds_per_million: Option<f64>,
    /// Instructions of the target per read or write.
    pub instructions: Option<f64>,
    /// How the instructions were counted.
    pub counted_by: Option<Counter>,
}

/// The source of an instruction count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Counter {
    /// Hardware counters, through `perf stat`.
    Perf,
    /// Hardware counters, through `perf stat`, for user space only because kernel profiling is not permitted.
    #[serde(rename = "perf:u")]
    PerfUser,
    /// Valgrind's callgrind.
    Callgrind,
}

impl fmt::Display for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Perf => "in user space and the kernel, from hardware counters",
            Self::PerfUser => "in user space only, from hardware counters",
            Self::Callgrind => "in user space only, from callgrind",
        })
    }
}

/// Latencies of one kind of command, in microseconds.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Latency {
    /// Median.
    pub p50_us: f64,
    /// 99th percentile.
    pub p99_us: f64,
}

/// A line that is not a valid measurement.
#[derive(Debug, thiserror::Error)]
#[error("line {line} is not a valid sample: {source}")]
pub struct SampleError {
    line: usize,
    source: serde_json::Error,
}

impl Sample {
    /// Returns the read latencies, or the write latencies if there were no reads.
    #[must_use]
    pub fn latency(&self) -> Option<Latency> {
        self.read.or(self.write)
    }
}

/// Parses the measurements in `text`, one per line.
///
/// # Errors
/// If a line is not a valid measurement.
pub fn read_samples(text: &str) -> Result<Vec<Sample>, SampleError> {
    let parse =
        |(index, line)| serde_json::from_str(line).map_err(|source| SampleError { line: index + 1, source });
    text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()).map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_lines_and_reports_an_invalid_one() {
        let good = r#"{"protocol":"nvme","volume":"null","target":"ashlar","case":"4K","round":1,"iops":5.0,
            "read":{"p50_us":1.0,"p99_us":2.0,"count":7},"write":null,"target_cpu_seconds_per_million":null}"#
            .replace('\n', "");
        let samples = read_samples(&format!("{good}\n\n{good}\n")).unwrap();
        assert_eq!((samples.len(), samples[0].latency().unwrap().p99_us), (2, 2.0));
        let error = read_samples(&format!("{good}\n{{}}\n")).unwrap_err().to_string();
        assert!(error.starts_with("line 2 is not a valid sample"), "{error}");
    }
}
