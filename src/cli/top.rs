//! `ashlar top`: live reactor and volume statistics.

use std::fmt::{Display, Formatter};
use std::io::{IsTerminal, stdout};
use std::thread::sleep;
use std::time::Duration;

use ashlar_api::{IoCountersView, LatencyView, LoadView, ReactorLoadView, VolumeLoadView};
use ashlar_config::Bytes;
use clap::Args;
use serde::Serialize;

use super::error::CliError;
use super::{Global, output};

/// Moves to the top left corner and clears what is below it.
const REDRAW: &str = "\x1b[H\x1b[J";

#[derive(Args, Debug)]
pub(crate) struct Top {
    /// Sampling interval in seconds
    #[arg(long, short, value_name = "SECONDS", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Print one sample and exit
    #[arg(long)]
    once: bool,
    /// Show only this many of the busiest volumes
    #[arg(long, short = 'n', value_name = "COUNT", default_value_t = 20)]
    volumes: usize,
}

/// Per-second rates between two samples.
#[derive(Debug, PartialEq, Serialize)]
struct Rates {
    reactors: Vec<ReactorRate>,
    /// The busiest first.
    volumes: Vec<VolumeRate>,
}

/// Shares of a reactor's time, in percent.
#[derive(Debug, PartialEq, Serialize)]
struct ReactorRate {
    number: u32,
    busy_percent: f64,
    polling_percent: f64,
    sleep_percent: f64,
    connections: u64,
}

#[derive(Debug, PartialEq, Serialize)]
struct VolumeRate {
    name: String,
    reads: u64,
    writes: u64,
    read_bytes: u64,
    written_bytes: u64,
    errors: u64,
    read_latency: Option<Latency>,
    write_latency: Option<Latency>,
}

/// Latency percentiles, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct Latency {
    p50_us: u64,
    p99_us: u64,
}

pub(crate) fn run(top: &Top, global: &Global) -> Result<(), CliError> {
    let client = global.client();
    let redraws = !top.once && global.output == output::Format::Table && stdout().is_terminal();
    let mut before = client.load()?;
    loop {
        sleep(Duration::from_secs(top.interval));
        let now = client.load()?;
        let rates = Rates::between(&before, &now, top.volumes);
        let show = |rates: &Rates| format!("{}{}", if redraws { REDRAW } else { "" }, table(rates));
        output::show(global.output, &rates, show)?;
        if top.once {
            return Ok(());
        }
        before = now;
    }
}

impl Rates {
    fn between(before: &LoadView, now: &LoadView, volumes_max: usize) -> Self {
        // The counters of a restarted node begin at 0.
        let fresh = LoadView::default();
        let before = if now.uptime_ms < before.uptime_ms { &fresh } else { before };
        let elapsed_ms = (now.uptime_ms - before.uptime_ms).max(1);
        let reactors = now.reactors.iter().map(|now| {
            let before = before.reactors.iter().find(|before| before.number == now.number);
            ReactorRate::between(&before.copied().unwrap_or_default(), now)
        });
        let mut volumes: Vec<_> = now
            .volumes
            .iter()
            .map(|now| {
                let before = before.volumes.iter().find(|before| before.name == now.name);
                VolumeRate::between(before, now, elapsed_ms)
            })
            .collect();
        volumes.sort_by_key(|volume| {
            std::cmp::Reverse((volume.reads + volume.writes, volume.read_bytes + volume.written_bytes))
        });
        volumes.truncate(volumes_max);
        Self { reactors: reactors.collect(), volumes }
    }
}

impl ReactorRate {
    fn between(before: &ReactorLoadView, now: &ReactorLoadView) -> Self {
        let parts = [
            now.busy_ns.saturating_sub(before.busy_ns),
            now.polling_ns.saturating_sub(before.polling_ns),
            now.sleep_ns.saturating_sub(before.sleep_ns),
        ];
        let all = parts.iter().sum::<u64>().max(1) as f64;
        let [busy_percent, polling_percent, sleep_percent] =
            parts.map(|part| (part as f64 * 1000.0 / all).round() / 10.0);
        let number = now.number;
        let connections = now.connections;
        Self { number, busy_percent, polling_percent, sleep_percent, connections }
    }
}

impl VolumeRate {
    fn between(before: Option<&VolumeLoadView>, now: &VolumeLoadView, elapsed_ms: u64) -> Self {
        let io = before.map(|before| before.io).unwrap_or_default();
        let rate = |count: fn(&IoCountersView) -> u64| {
            let done = u128::from(count(&now.io).saturating_sub(count(&io)));
            (done * 1000 / u128::from(elapsed_ms)) as u64
        };
        let latency = |of: fn(&VolumeLoadView) -> &LatencyView| Latency::between(before.map(of), of(now));
        Self {
            name: now.name.clone(),
            reads: rate(|io| io.reads),
            writes: rate(|io| io.writes),
            read_bytes: rate(|io| io.read_bytes),
            written_bytes: rate(|io| io.written_bytes),
            errors: rate(|io| io.errors),
            read_latency: latency(|volume| &volume.read_latency),
            write_latency: latency(|volume| &volume.write_latency),
        }
    }
}

impl Latency {
    /// Computes the percentiles of the operations since `before`. Returns `None` if there were none.
    fn between(before: Option<&LatencyView>, now: &LatencyView) -> Option<Self> {
        let earlier = |upper_bound_us| {
            before
                .and_then(|before| before.buckets.iter().find(|one| one.upper_bound_us == upper_bound_us))
                .map_or(0, |one| one.count)
        };
        let fresh = now
            .buckets
            .iter()
            .map(|one| (one.upper_bound_us, one.count.saturating_sub(earlier(one.upper_bound_us))));
        let all: u64 = fresh.clone().map(|(_, count)| count).sum();
        // The upper bound of the bucket that contains the percentile.
        let percentile = |percent: u64| {
            let mut left = (all * percent).div_ceil(100);
            let mut fresh = fresh.clone();
            let found = fresh.find(|&(_, count)| {
                left = left.saturating_sub(count);
                left == 0
            });
            found.map(|(upper_bound_us, _)| upper_bound_us)
        };
        if all == 0 { None } else { Some(Self { p50_us: percentile(50)?, p99_us: percentile(99)? }) }
    }
}

impl Display for Latency {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let part = |us: u64| match us {
            0..1000 => format!("{us} us"),
            1000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
            _ => format!("{:.1} s", us as f64 / 1e6),
        };
        write!(f, "{} / {}", part(self.p50_us), part(self.p99_us))
    }
}

fn table(rates: &Rates) -> String {
    let percent = |share: f64| format!("{share:.1} %");
    let reactors = rates.reactors.iter().map(|reactor| {
        [
            reactor.number.to_string(),
            percent(reactor.busy_percent),
            percent(reactor.polling_percent),
            percent(reactor.sleep_percent),
            reactor.connections.to_string(),
        ]
    });
    let reactors = output::table(
        ["REACTOR", "BUSY", "POLLING", "SLEEPING", "CONNECTIONS"],
        &[0, 1, 2, 3, 4],
        reactors.collect(),
    );
    let bytes = |bytes: u64| format!("{}/s", Bytes::new(bytes).rounded());
    let volumes = rates.volumes.iter().map(|volume| {
        [
            volume.name.clone(),
            volume.reads.to_string(),
            volume.writes.to_string(),
            bytes(volume.read_bytes),
            bytes(volume.written_bytes),
            volume.errors.to_string(),
            volume.read_latency.map_or_else(String::new, |latency| latency.to_string()),
            volume.write_latency.map_or_else(String::new, |latency| latency.to_string()),
        ]
    });
    let volumes = output::table(
        [
            "VOLUME",
            "READ IOPS",
            "WRITE IOPS",
            "READ BW",
            "WRITE BW",
            "ERRORS/S",
            "READ P50 / P99",
            "WRITE P50 / P99",
        ],
        &[1, 2, 3, 4, 5, 6, 7],
        volumes.collect(),
    );
    format!("{reactors}\n\n{volumes}\n")
}

#[cfg(test)]
mod tests {
    use ashlar_api::LatencyBucketView;

    use super::*;

    fn load(uptime_ms: u64, busy_ns: u64, reads: u64) -> LoadView {
        let volume = |name: &str, reads| {
            let io = IoCountersView { reads, read_bytes: reads * 4096, ..IoCountersView::default() };
            let bucket = |upper_bound_us, count| LatencyBucketView { upper_bound_us, count };
            let buckets = vec![bucket(48, reads - reads / 50), bucket(1536, reads / 50)];
            let read_latency = LatencyView { total_us: 0, buckets };
            VolumeLoadView { name: name.to_owned(), io, read_latency, write_latency: LatencyView::default() }
        };
        let reactor =
            ReactorLoadView { number: 0, busy_ns, polling_ns: 1000, sleep_ns: uptime_ms, connections: 3 };
        LoadView { uptime_ms, reactors: vec![reactor], volumes: vec![volume("a", 7), volume("b", reads)] }
    }

    #[test]
    fn rates_are_per_second_and_sorted_by_load() {
        let rates = Rates::between(&load(1000, 500, 100), &load(3000, 6500, 1100), 9);
        let volume = |name: &str, reads: u64| VolumeRate {
            name: name.to_owned(),
            reads,
            writes: 0,
            read_bytes: reads * 4096,
            written_bytes: 0,
            errors: 0,
            read_latency: (reads > 0).then_some(Latency { p50_us: 48, p99_us: 1536 }),
            write_latency: None,
        };
        assert_eq!(rates.volumes, [volume("b", 500), volume("a", 0)]);
        assert_eq!(rates.volumes[0].read_latency.unwrap().to_string(), "48 us / 1.5 ms");
        let reactor = ReactorRate {
            number: 0,
            busy_percent: 75.0,
            polling_percent: 0.0,
            sleep_percent: 25.0,
            connections: 3,
        };
        assert_eq!(rates.reactors, [reactor]);
        assert_eq!(Rates::between(&load(1000, 500, 100), &load(3000, 6500, 1100), 1).volumes.len(), 1);
    }

    #[test]
    fn counters_restart_with_the_node() {
        let rates = Rates::between(&load(50_000, 9_000_000, 100_000), &load(1000, 3000, 20), 9);
        assert_eq!((rates.volumes[0].reads, rates.volumes[1].reads), (20, 7));
    }
}
