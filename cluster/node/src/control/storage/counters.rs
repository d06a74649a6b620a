//! Scrub and repair counters, sampled from all reactors for the metrics.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ashlar_api::ScrubView;
use ashlar_engine::ids::LaneKey;
use ashlar_env::Clock;

use super::dispatch::Dispatcher;
use super::report::{add_scrub, scrub_view};
use crate::counters::EngineCounters;
use crate::data::interface::DynEngine;
use crate::platform::Platform;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The sums over the open lanes of one reactor.
struct Sample {
    scrubbed_bytes: u64,
    corruptions: u64,
    scrubs: Vec<(LaneKey, ScrubView)>,
    repaired: u64,
    unrepaired: u64,
}

impl Sample {
    async fn take(engine: &dyn DynEngine) -> Self {
        let lanes = engine.lanes();
        let now_ms = engine.wall_ms();
        let ((scrubbed_bytes, corruptions), replication) = (lanes.scrub_totals(), lanes.replication().await);
        Self {
            scrubbed_bytes,
            corruptions,
            scrubs: lanes.scrubs().into_iter().map(|(key, scrub)| (key, scrub_view(scrub, now_ms))).collect(),
            repaired: replication.values().map(|status| status.repaired).sum(),
            unrepaired: replication.values().map(|status| status.unrepaired).sum(),
        }
    }
}

/// Turns a sum over the open lanes, which drops when a lane closes, into a monotonic counter.
#[derive(Default)]
struct Accumulator {
    last_sum: u64,
}

impl Accumulator {
    fn add_to(&mut self, counter: &AtomicU64, sum: u64) {
        counter.fetch_add(sum.saturating_sub(self.last_sum), Ordering::Relaxed);
        self.last_sum = sum;
    }
}

/// Updates `counters` periodically until the data reactors stop. Wakes no reactor while there are no lanes.
pub(super) async fn sample<P: Platform>(
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    counters: Arc<EngineCounters>,
) {
    let [mut scrubbed, mut repaired, mut unrepaired]: [Accumulator; 3] = Default::default();
    let mut has_lanes = false;
    loop {
        env.sleep_until(P::next_poll(env.now(), SAMPLE_INTERVAL)).await;
        // One more sample after the last lane is deleted resets the gauges.
        let had_lanes = std::mem::replace(&mut has_lanes, !dispatcher.placement().is_empty());
        if !has_lanes && !had_lanes {
            continue;
        }
        let Ok(samples) = dispatcher.on_all(async |engine| Sample::take(engine).await).await else { return };
        let sum = |field: fn(&Sample) -> u64| samples.iter().map(field).sum::<u64>();
        scrubbed.add_to(&counters.scrubbed_bytes, sum(|sample| sample.scrubbed_bytes));
        repaired.add_to(&counters.repaired, sum(|sample| sample.repaired));
        unrepaired.add_to(&counters.unrepaired, sum(|sample| sample.unrepaired));
        counters.corruptions.store(sum(|sample| sample.corruptions), Ordering::Relaxed);
        let mut groups = BTreeMap::new();
        for (key, scrub) in samples.iter().flat_map(|sample| &sample.scrubs) {
            add_scrub(&mut groups, dispatcher.placement().lane(*key).group, *scrub);
        }
        *counters.scrub.lock().expect("no panic while held") =
            groups.into_values().reduce(ScrubView::with_group);
    }
}
