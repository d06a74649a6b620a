//! The recent host I/O of one gateway, and the sum of such histories over the cluster.
//!
//! Time is divided into *ticks* of [`TICK_MS`], counted from 1970, so that all nodes use the same intervals. A
//! history stores only the intervals in which a volume had I/O. It separately records which ticks were sampled,
//! which tells an idle interval from an unknown one.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, RangeInclusive};

use ashlar_api::{LoadGapView, LoadHistoryView, LoadPointView, LoadRange, LoadRatesView};
use ashlar_state::VolumeId;
use serde::{Deserialize, Serialize};

/// The sampling interval, in milliseconds.
pub const TICK_MS: u64 = 5000;
/// How long the nodes may take to sample a tick that has ended, in milliseconds.
const SAMPLING_DELAY_MS: u64 = 1500;
/// The number of volumes that each tick checks for expiry.
const EXPIRY_SLICE: usize = 128;

/// The resolution and the length of one range.
#[derive(Clone, Copy)]
struct Tier {
    /// The number of ticks in an interval.
    ticks: u32,
    /// The number of intervals.
    intervals: u32,
}

/// The tiers, indexed by [`LoadRange`].
const TIERS: [Tier; 2] = [Tier { ticks: 1, intervals: 60 }, Tier { ticks: 6, intervals: 120 }];

/// Returns the tick that contains `wall_ms`.
#[must_use]
pub fn tick_at(wall_ms: u64) -> u32 {
    u32::try_from(wall_ms / TICK_MS).unwrap_or(u32::MAX)
}

/// Completed reads and writes, in that order. Single precision suffices for charts, and halves the memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// The number of commands.
    pub commands: [f32; 2],
    /// The bytes that they have transferred.
    pub bytes: [f32; 2],
    /// The sum of their latencies, in microseconds.
    pub latency_us: [f32; 2],
}

impl Load {
    fn add(&mut self, other: &Self, factor: f32) {
        for side in 0..2 {
            self.commands[side] += other.commands[side] * factor;
            self.bytes[side] += other.bytes[side] * factor;
            self.latency_us[side] += other.latency_us[side] * factor;
        }
    }
}

/// The intervals that have a value, in ascending order.
#[derive(Debug, Default)]
struct Series<T>([VecDeque<(u32, T)>; 2]);

impl<T: Default> Series<T> {
    /// Changes the value of the interval with `tick` in each tier. Ticks must not decrease.
    fn update(&mut self, tick: u32, change: impl Fn(&mut T)) {
        self.expire(tick);
        for (values, tier) in self.0.iter_mut().zip(TIERS) {
            let interval = tick / tier.ticks;
            if values.back().is_none_or(|(last, _)| *last != interval) {
                values.push_back((interval, T::default()));
            }
            change(&mut values.back_mut().expect("it has the interval").1);
        }
    }

    /// Drops the intervals that no query needs after `tick`. Returns true if none is left.
    fn expire(&mut self, tick: u32) -> bool {
        for (values, tier) in self.0.iter_mut().zip(TIERS) {
            // A query may end one interval before that of `tick`.
            let first = (tick / tier.ticks).saturating_sub(tier.intervals);
            values.drain(..values.partition_point(|(interval, _)| *interval < first));
        }
        self.0.iter().all(VecDeque::is_empty)
    }

    fn get(&self, range: LoadRange, interval: u32) -> Option<&T> {
        let values = &self.0[range as usize];
        values.binary_search_by_key(&interval, |(interval, _)| *interval).ok().map(|at| &values[at].1)
    }
}

/// A request for a part of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadQuery {
    /// `None` selects the sum of all volumes.
    volume: Option<VolumeId>,
    range: LoadRange,
    last_tick: u32,
}

impl LoadQuery {
    /// Returns the query for the `range` that ends with the last tick that all nodes have sampled by `now_ms`.
    #[must_use]
    pub fn new(volume: Option<VolumeId>, range: LoadRange, now_ms: u64) -> Self {
        Self { volume, range, last_tick: tick_at(now_ms.saturating_sub(SAMPLING_DELAY_MS + TICK_MS)) }
    }

    fn tier(self) -> Tier {
        TIERS[self.range as usize]
    }

    fn intervals(self) -> RangeInclusive<u32> {
        let last = self.last_tick / self.tier().ticks;
        last.saturating_sub(self.tier().intervals - 1)..=last
    }
}

/// One node's answer to a [`LoadQuery`]: the load per second in each interval, or `None` if it was not sampled.
pub type LoadSeries = Vec<Option<Load>>;

/// The I/O that hosts have sent to one node in the last hour. A volume takes at most 6 KiB, and nothing once it
/// has been idle for that long.
#[derive(Debug, Default)]
pub struct LoadHistory {
    /// The number of sampled ticks in each interval.
    sampled: Series<u32>,
    total: Series<Load>,
    volumes: BTreeMap<VolumeId, Series<Load>>,
    /// The last volume that was checked for expiry.
    expiry_cursor: Option<VolumeId>,
}

impl LoadHistory {
    /// Adds to the load of `volume` in `tick`. Ticks must not decrease.
    pub fn add(&mut self, tick: u32, volume: VolumeId, load: &Load) {
        for series in [&mut self.total, self.volumes.entry(volume).or_default()] {
            series.update(tick, |sum| sum.add(load, 1.0));
        }
    }

    /// Records that all load of `tick` was added, and frees some of the volumes that are idle or no longer exist.
    pub fn finish(&mut self, tick: u32, exists: impl Fn(VolumeId) -> bool) {
        self.sampled.update(tick, |ticks| *ticks += 1);
        let start = self.expiry_cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let slice: Vec<_> =
            self.volumes.range((start, Bound::Unbounded)).map(|(id, _)| *id).take(EXPIRY_SLICE).collect();
        self.expiry_cursor = slice.get(EXPIRY_SLICE - 1).copied();
        for id in slice {
            if !exists(id) || self.volumes.get_mut(&id).is_some_and(|series| series.expire(tick)) {
                self.volumes.remove(&id);
            }
        }
    }

    /// Answers `query`.
    #[must_use]
    pub fn series(&self, query: LoadQuery) -> LoadSeries {
        let series = query.volume.map_or(Some(&self.total), |id| self.volumes.get(&id));
        let per_second = |interval| {
            let seconds = (u64::from(*self.sampled.get(query.range, interval)?) * TICK_MS / 1000) as f32;
            let mut rate = Load::default();
            if let Some(load) = series.and_then(|series| series.get(query.range, interval)) {
                rate.add(load, 1.0 / seconds);
            }
            Some(rate)
        };
        query.intervals().map(per_second).collect()
    }
}

/// A gateway with its answer to a [`LoadQuery`].
#[derive(Debug)]
pub struct GatewayLoad {
    /// The name of the node.
    pub node: String,
    /// When it joined the cluster. It has had no I/O before.
    pub created_ms: u64,
    /// Empty if it did not answer.
    pub series: LoadSeries,
}

/// Returns the sum of the answers to `query`.
#[must_use]
pub fn history_view(query: LoadQuery, gateways: &[GatewayLoad]) -> LoadHistoryView {
    let interval_ms = u64::from(query.tier().ticks) * TICK_MS;
    let mut gaps: Vec<Vec<LoadGapView>> = vec![Vec::new(); gateways.len()];
    let mut points = Vec::new();
    for (index, interval) in query.intervals().enumerate() {
        let start_ms = u64::from(interval) * interval_ms;
        let mut sum = None::<Load>;
        let mut is_partial = false;
        for (gateway, gaps) in gateways.iter().zip(&mut gaps) {
            if let Some(Some(load)) = gateway.series.get(index) {
                sum.get_or_insert_default().add(load, 1.0);
            } else if gateway.created_ms < start_ms {
                is_partial = true;
                let end_ms = start_ms + interval_ms;
                match gaps.last_mut().filter(|gap| gap.end_ms == start_ms) {
                    Some(gap) => gap.end_ms = end_ms,
                    None => gaps.push(LoadGapView { node: gateway.node.clone(), start_ms, end_ms }),
                }
            }
        }
        // That the other gateways were idle says nothing about the hosts.
        let known = sum.filter(|sum| !is_partial || *sum != Load::default());
        points.push(LoadPointView { start_ms, rates: known.map(rates_view), is_partial });
    }
    LoadHistoryView { interval_ms, points, gaps: gaps.concat() }
}

fn rates_view(Load { commands, bytes, latency_us }: Load) -> LoadRatesView {
    let mean_us = |side: usize| (commands[side] > 0.0).then(|| latency_us[side] / commands[side]);
    LoadRatesView {
        read_iops: commands[0],
        write_iops: commands[1],
        read_bytes_per_second: bytes[0],
        written_bytes_per_second: bytes[1],
        read_latency_us: mean_us(0),
        write_latency_us: mean_us(1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first tick of an interval in both tiers.
    const START: u32 = 6_000_000;

    fn volume(number: u128) -> VolumeId {
        VolumeId(uuid::Uuid::from_u128(number))
    }

    /// Records `ticks`, in each of which volume 1 has `iops` reads per second that take `latency_us`.
    fn record(history: &mut LoadHistory, ticks: std::ops::Range<u32>, iops: f32, latency_us: f32) {
        let commands = iops * 5.0;
        let load =
            Load { commands: [commands, 0.0], bytes: [0.0; 2], latency_us: [commands * latency_us, 0.0] };
        for tick in ticks {
            if iops > 0.0 {
                history.add(START + tick, volume(1), &load);
            }
            history.finish(START + tick, |_| true);
        }
    }

    fn view(
        histories: &[&LoadHistory],
        volume: Option<VolumeId>,
        range: LoadRange,
        last: u32,
    ) -> LoadHistoryView {
        let query = LoadQuery { volume, range, last_tick: START + last };
        let answer = |(number, history): (usize, &&LoadHistory)| GatewayLoad {
            node: format!("n{number}"),
            created_ms: u64::from(START) * TICK_MS - 1,
            series: history.series(query),
        };
        history_view(query, &histories.iter().enumerate().map(answer).collect::<Vec<_>>())
    }

    /// Returns the read IOPS of the last `count` points.
    fn iops(view: &LoadHistoryView, count: usize) -> Vec<Option<u32>> {
        let points = &view.points[view.points.len() - count..];
        points.iter().map(|point| point.rates.map(|rates| rates.read_iops.round() as u32)).collect()
    }

    #[test]
    fn an_idle_interval_is_zero_and_a_missed_one_is_unknown() {
        let mut history = LoadHistory::default();
        record(&mut history, 0..1, 100.0, 1.0);
        record(&mut history, 1..2, 0.0, 0.0);
        record(&mut history, 3..4, 20.0, 1.0);
        for selected in [None, Some(volume(1))] {
            let recent = view(&[&history], selected, LoadRange::Recent, 3);
            assert_eq!(iops(&recent, 5), [None, Some(100), Some(0), None, Some(20)]);
            assert_eq!(iops(&view(&[&history], selected, LoadRange::Hour, 3), 2), [None, Some(40)]);
        }
        let other = view(&[&history], Some(volume(2)), LoadRange::Recent, 3);
        assert_eq!(iops(&other, 3), [Some(0), None, Some(0)]);
    }

    #[test]
    fn gateways_are_summed_and_a_missing_one_is_named() {
        let (mut first, mut second) = (LoadHistory::default(), LoadHistory::default());
        record(&mut first, 0..2, 100.0, 10.0);
        record(&mut first, 2..3, 0.0, 0.0);
        record(&mut second, 0..1, 300.0, 50.0);
        let sum = view(&[&first, &second], None, LoadRange::Recent, 2);
        assert_eq!(iops(&sum, 3), [Some(400), Some(100), None]);
        let [both, one, _] = sum.points[57..] else { panic!("{sum:?}") };
        assert_eq!(both.rates.unwrap().read_latency_us.map(f32::round), Some(40.0));
        assert_eq!(
            (both.rates.unwrap().write_latency_us, both.is_partial, one.is_partial),
            (None, false, true)
        );
        let (start_ms, end_ms) = (one.start_ms, one.start_ms + 2 * TICK_MS);
        assert_eq!(sum.gaps, [LoadGapView { node: "n1".into(), start_ms, end_ms }]);
    }

    #[test]
    fn a_history_has_one_hour_and_forgets_idle_and_deleted_volumes() {
        let mut history = LoadHistory::default();
        record(&mut history, 0..2000, 10.0, 1.0);
        assert_eq!(iops(&view(&[&history], Some(volume(1)), LoadRange::Hour, 1998), 120), [Some(10); 120]);
        assert_eq!(history.volumes[&volume(1)].0.each_ref().map(VecDeque::len), [61, 121]);

        (2..5000).for_each(|number| history.add(START + 2000, volume(number), &Load::default()));
        (2000..2100).for_each(|tick| history.finish(START + tick, |id| id < volume(1000)));
        assert_eq!(history.volumes.len(), 999);
        record(&mut history, 2100..2800, 0.0, 0.0);
        assert!(history.volumes.is_empty());
    }
}
