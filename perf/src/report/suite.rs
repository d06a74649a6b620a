//! Groups measurements by protocol and volume kind, then by case and target.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{Counter, Sample, Spread};

/// The results for one protocol and volume kind.
#[derive(Clone, Debug, Serialize)]
pub struct Suite {
    /// As in [`Sample`].
    pub protocol: String,
    /// As in [`Sample`].
    pub volume: String,
    /// The targets, in the order in which they were measured; each is compared with those after it.
    pub targets: Vec<String>,
    /// How instructions were counted; `None` if they were not.
    pub counted_by: Option<Counter>,
    /// The cases, in the order in which they were measured.
    pub cases: Vec<Case>,
}

/// The results of all targets for one workload.
#[derive(Clone, Debug, Serialize)]
pub struct Case {
    /// Its name.
    pub name: String,
    /// The results, by target.
    pub targets: BTreeMap<String, Measured>,
}

/// The results of one target for one workload.
#[derive(Clone, Debug, Serialize)]
pub struct Measured {
    /// Reads and writes per second.
    pub iops: Spread,
    /// Median latency in microseconds.
    pub p50_us: Option<Spread>,
    /// 99th percentile of the latency in microseconds.
    pub p99_us: Option<Spread>,
    /// CPU time of the target per read or write, in microseconds.
    pub cpu_us: Option<Spread>,
    /// Instructions of the target per read or write.
    pub instructions: Option<Spread>,
    /// Per-round ratios of this target's IOPS to those of each later target.
    pub ratios: BTreeMap<String, Spread>,
}

/// Groups `samples` into suites, in order of first occurrence.
#[must_use]
pub fn suites(samples: &[Sample]) -> Vec<Suite> {
    let kinds = unique(samples.iter().map(|sample| (&sample.protocol, &sample.volume)));
    kinds.into_iter().map(|(protocol, volume)| suite(samples, protocol, volume)).collect()
}

fn suite(samples: &[Sample], protocol: &str, volume: &str) -> Suite {
    let ours: Vec<&Sample> =
        samples.iter().filter(|sample| sample.protocol == protocol && sample.volume == volume).collect();
    let targets = unique(ours.iter().map(|sample| &sample.target));
    let names = unique(ours.iter().map(|sample| &sample.case));
    let cases = names.into_iter().map(|name| case(&ours, name, &targets)).collect();
    Suite {
        protocol: protocol.into(),
        volume: volume.into(),
        targets: targets.into_iter().cloned().collect(),
        counted_by: ours.iter().find_map(|sample| sample.counted_by),
        cases,
    }
}

fn case(samples: &[&Sample], name: &str, targets: &[&String]) -> Case {
    let of = |target: &str| -> Vec<&Sample> {
        samples.iter().copied().filter(|sample| sample.case == name && sample.target == target).collect()
    };
    let measured = targets.iter().enumerate().filter_map(|(at, &target)| {
        let ours = of(target);
        let ratio = |&other: &&String| Some((other.clone(), Spread::from_values(ratios(&ours, &of(other)))?));
        Some((target.clone(), measured(&ours, targets[at + 1..].iter().filter_map(ratio).collect())?))
    });
    Case { name: name.into(), targets: measured.collect() }
}

/// Aggregates one target's samples. Returns `None` if they are only instruction counts.
fn measured(samples: &[&Sample], ratios: BTreeMap<String, Spread>) -> Option<Measured> {
    let spread = |part: fn(&Sample) -> Option<f64>| {
        Spread::from_values(samples.iter().filter_map(|sample| part(sample)))
    };
    Some(Measured {
        iops: spread(|sample| sample.iops)?,
        p50_us: spread(|sample| Some(sample.latency()?.p50_us)),
        p99_us: spread(|sample| Some(sample.latency()?.p99_us)),
        cpu_us: spread(|sample| sample.target_cpu_seconds_per_million),
        instructions: spread(|sample| sample.instructions),
        ratios,
    })
}

/// Returns the IOPS ratio of `ours` to `others` for each round that both have.
fn ratios(ours: &[&Sample], others: &[&Sample]) -> Vec<f64> {
    let iops_in = |round| ours.iter().filter(|sample| sample.round == round).find_map(|sample| sample.iops);
    let of = |other: &&Sample| Some(iops_in(other.round)? / other.iops.filter(|&iops| iops > 0.0)?);
    others.iter().filter_map(of).collect()
}

fn unique<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut seen = Vec::new();
    for item in items {
        if !seen.contains(&item) {
            seen.push(item);
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(volume: &str, target: &str, round: u32, iops: f64) -> Sample {
        Sample {
            protocol: "nvme".into(),
            volume: volume.into(),
            target: target.into(),
            case: "4K-read".into(),
            round,
            iops: Some(iops),
            read: None,
            write: None,
            target_cpu_seconds_per_million: Some(2.0),
            instructions: None,
            counted_by: None,
        }
    }

    #[test]
    fn ratios_pair_the_rounds() {
        // The second round was slow for both.
        let samples = [
            sample("null", "ashlar", 1, 200.0),
            sample("null", "peer", 1, 100.0),
            sample("null", "ashlar", 2, 20.0),
            sample("null", "peer", 2, 10.0),
            sample("null", "peer", 3, 500.0),
            sample("memory", "ashlar", 1, 1.0),
        ];
        let suites = suites(&samples);
        assert_eq!(suites.len(), 2);
        assert_eq!(suites[0].targets, ["ashlar", "peer"]);
        let targets = &suites[0].cases[0].targets;
        assert_eq!(targets["ashlar"].ratios["peer"], Spread { median: 2.0, min: 2.0, max: 2.0 });
        assert!(targets["peer"].ratios.is_empty());
        assert_eq!(targets["ashlar"].iops.median, 110.0);
        assert_eq!(targets["peer"].p50_us, None);
    }

    #[test]
    fn instruction_counts_do_not_affect_iops() {
        let counted = |instructions| Sample {
            iops: None,
            instructions: Some(instructions),
            counted_by: Some(Counter::Callgrind),
            ..sample("null", "ashlar", 1, 0.0)
        };
        let suites = suites(&[sample("null", "ashlar", 1, 100.0), counted(2000.0)]);
        let ashlar = &suites[0].cases[0].targets["ashlar"];
        assert_eq!((ashlar.iops.min, ashlar.instructions.unwrap().median), (100.0, 2000.0));
        assert_eq!(suites[0].counted_by, Some(Counter::Callgrind));
    }
}
