//! The owner's part in self-healing. `docs/design/self-healing.md` has the design.
//!
//! One poll per second reads the replication status of the open lanes. Everything else is derived from it, and
//! nothing is remembered that a restart or a failover would need.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `absences` | logging the replicas that leave and return |
//! | `usage` | reporting the usage of groups and the node's capacity, for the planner |
//! | `vacated` | reporting the stores that the lanes no longer need, so that the state removes them |

mod absences;
mod usage;
mod vacated;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_api::Phase;
use ashlar_control::service::ControlHandle;
use ashlar_engine::ids::LaneKey;
use ashlar_engine::lane::ReplicationStatus;
use ashlar_env::{Clock, Spawn};
use ashlar_state::{Action, DeviceState, Group, Name, NodeReport, State};

use super::dispatch::Dispatcher;
use super::healing::absences::AbsenceLog;
use super::healing::usage::UsageReporter;
use super::healing::vacated::VacatedStores;
use super::lanes::GroupLanes;
use super::operations::Rebuilder;
use crate::control::disks::POLL_INTERVAL;
use crate::data::Stopped;
use crate::ownership::lane_keys;
use crate::platform::Platform;

/// The result of one poll.
struct Survey {
    state: Arc<State>,
    lanes: BTreeMap<LaneKey, ReplicationStatus>,
    /// The groups that were served under their epoch in `state` while `lanes` was read.
    served: Vec<Name>,
}

impl Survey {
    fn served_groups(&self) -> impl Iterator<Item = (&Name, &Group)> {
        self.served.iter().map(|name| (name, &self.state.catalog().groups()[name]))
    }

    /// Returns the status of each lane of `group` that has been written, unless one is not open.
    fn lanes_of(&self, group: &Group) -> Option<Vec<&ReplicationStatus>> {
        let has_data = |(index, key): &(u8, LaneKey)| {
            self.lanes.contains_key(key) || !group.unwritten_lanes.contains(index)
        };
        (0..).zip(lane_keys(group)).filter(has_data).map(|(_, key)| self.lanes.get(&key)).collect()
    }
}

/// A background task of which at most one runs at a time, so that a slow commit does not delay the polls.
#[derive(Default)]
struct Singleton(Rc<Cell<bool>>);

impl Singleton {
    fn is_running(&self) -> bool {
        self.0.get()
    }

    /// Spawns `task`, unless the previous one is still running.
    fn spawn(&self, env: &impl Spawn, task: impl Future<Output = ()> + 'static) {
        if !self.0.replace(true) {
            let is_running = Rc::clone(&self.0);
            env.spawn(async move {
                task.await;
                is_running.set(false);
            });
        }
    }
}

/// Polls the replicas of the node's groups.
pub(super) struct ReplicaMonitor<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    lanes: Rc<GroupLanes<P>>,
    rebuilder: Rc<Rebuilder<P>>,
    rebuild_request: Singleton,
    absences: AbsenceLog,
    vacated_stores: VacatedStores,
    usage: UsageReporter,
}

impl<P: Platform> ReplicaMonitor<P> {
    pub fn new(
        env: P::Env,
        dispatcher: Rc<Dispatcher>,
        control: ControlHandle,
        lanes: Rc<GroupLanes<P>>,
        rebuilder: Rc<Rebuilder<P>>,
    ) -> Self {
        let (rebuild_request, absences, vacated_stores, usage) = Default::default();
        Self { env, dispatcher, control, lanes, rebuilder, rebuild_request, absences, vacated_stores, usage }
    }

    /// Polls until the data reactors stop.
    pub async fn run(mut self) {
        loop {
            self.env.sleep_until(P::next_poll(self.env.now(), POLL_INTERVAL)).await;
            if self.poll().await.is_err() {
                return;
            }
        }
    }

    async fn poll(&mut self) -> Result<(), Stopped> {
        let survey = self.survey().await?;
        let env = &self.env;
        let state = &survey.state;
        self.absences.update(state, &survey.lanes, env.now());
        if self.rebuilder.update(&survey.lanes) && !self.rebuilder.resume() {
            let control = self.control.clone();
            self.rebuild_request.spawn(env, async move {
                if let Err(error) = control.submit(Action::Report(NodeReport::RebuildReplicas)).await {
                    tracing::warn!("cannot start rebuilding replicas, will retry: {}", error.cause);
                }
            });
        }
        if self.control.phase() == Phase::Ready {
            self.vacated_stores.propose(env, &self.control, &survey);
            self.usage.report(env, &self.control, &self.dispatcher, &survey).await?;
        }
        Ok(())
    }

    async fn survey(&self) -> Result<Survey, Stopped> {
        let state = self.control.state();
        let is_served = |group: &Group| self.lanes.served_epoch(group.id) == Some(group.epoch);
        let served = state.log_groups().filter(|(_, group)| is_served(group));
        let mut served: Vec<_> = served.map(|(name, _)| name.clone()).collect();
        // The reactors of a single node without replicas, projects or drains stay asleep.
        let is_needed = usage::is_needed(&state)
            || state.local_devices().any(|device| device.state == DeviceState::Draining)
            || state.log_groups().any(|(_, group)| group.policy.replicas > 1 || group.is_moving());
        let lanes = if is_needed { self.dispatcher.replication().await? } else { BTreeMap::new() };
        // A group may have been closed or reopened during the call, so its status may belong to another
        // epoch.
        served.retain(|name| is_served(&state.catalog().groups()[name]));
        Ok(Survey { state, lanes, served })
    }
}
