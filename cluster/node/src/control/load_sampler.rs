//! Fills the node's load history from the counters that the targets already maintain.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::load_history::{Load, LoadHistory, TICK_MS, tick_at};
use ashlar_control::service::ControlHandle;
use ashlar_env::{Clock, ReactorId};
use ashlar_nvmeof::server::stats::Completed;
use ashlar_state::VolumeId;

use crate::counters::TargetCounters;
use crate::data::{Reactors, Stopped};
use crate::platform::Platform;
use crate::settings::Protocol;

/// The task that samples each tick.
pub(super) struct LoadSampler<P: Platform> {
    pub env: P::Env,
    pub control: ControlHandle,
    pub reactors: Reactors,
    /// The counters of the targets, by data reactor.
    pub counters: Vec<TargetCounters>,
    pub history: Rc<RefCell<LoadHistory>>,
}

impl<P: Platform> LoadSampler<P> {
    /// Runs until the data reactors stop. It wakes only those that have completed commands.
    pub async fn run(self) {
        let mut commands_seen = vec![[0; 3]; self.counters.len()];
        let mut tick = tick_at(self.env.wall_ms());
        loop {
            let left = Duration::from_millis(TICK_MS - self.env.wall_ms() % TICK_MS);
            self.env.sleep_until(self.env.now().plus(left)).await;
            let now = tick_at(self.env.wall_ms());
            if now == tick {
                continue;
            }
            if now < tick {
                // The clock was set back, so the history would cover some intervals twice.
                self.history.take();
            }
            // After a pause, the counters do not tell when the I/O took place.
            let ended = (now.checked_sub(1) == Some(tick)).then_some(tick);
            for ((id, counters), seen) in self.reactors.ids().zip(&self.counters).zip(&mut commands_seen) {
                let targets = [
                    (Protocol::Nvme, &counters.nvme),
                    (Protocol::Iscsi, &counters.iscsi),
                    (Protocol::Vhost, &counters.vhost),
                ];
                for ((protocol, stats), seen) in targets.into_iter().zip(seen) {
                    let counts = stats.snapshot();
                    let commands = counts.reads + counts.writes + counts.others;
                    if std::mem::replace(seen, commands) != commands
                        && self.collect(id, protocol, ended).await.is_err()
                    {
                        return;
                    }
                }
            }
            if let Some(ended) = ended {
                let state = self.control.state();
                self.history.borrow_mut().finish(ended, |id| state.catalog().volumes().contains_key(&id));
            }
            tick = now;
        }
    }

    /// Takes the new I/O of one target on one reactor, a slice of volumes at a time. Discards it without a `tick`.
    async fn collect(&self, id: ReactorId, protocol: Protocol, tick: Option<u32>) -> Result<(), Stopped> {
        let mut after = None;
        loop {
            let slice =
                self.reactors.run(id, move |it| it.volume_stats(protocol).take_completed(after)).await?;
            if let Some(tick) = tick {
                let mut history = self.history.borrow_mut();
                for (volume, completed) in slice.volumes {
                    history.add(tick, VolumeId(volume.0), &load_of(completed));
                }
            }
            after = slice.next_after;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}

fn load_of(Completed { commands, bytes, latency_us }: Completed) -> Load {
    let [commands, bytes, latency_us] = [commands, bytes, latency_us].map(|pair| pair.map(|sum| sum as f32));
    Load { commands, bytes, latency_us }
}
