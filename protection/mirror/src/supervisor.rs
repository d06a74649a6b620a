//! Starts and stops the background tasks of a node: a probe for each remote, and a worker for each of its groups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_env::timeout::with_deadline;
use ashlar_state::{MirrorRole, Name, State};
use futures_util::StreamExt;
use futures_util::future::{AbortHandle, abortable};
use futures_util::stream::FuturesUnordered;

use crate::service::MirrorService;
use crate::worker::{TICK, Worker};

/// The interval between two probes of a remote. It adds to the lag, because probes announce new snapshots.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    Probe(Name),
    AnnounceAuthorities(Name),
    /// Records the split brain of a paused mirror.
    Watch(Name),
    Work {
        group: Name,
        revision: u64,
    },
}

impl MirrorService {
    /// Does the background work of this node. Never returns, and may be dropped at any time.
    pub async fn run(&self) {
        let mut handles = BTreeMap::<Task, AbortHandle>::new();
        let mut running = FuturesUnordered::new();
        loop {
            if running.is_empty() {
                let is_used = |state: &State| {
                    !state.mirrors().remotes().is_empty() || !state.mirrors().all().is_empty()
                };
                self.control.wait_for_state(|state| is_used(state).then_some(())).await;
            }
            let wanted = self.tasks();
            for (_, handle) in handles.extract_if(.., |task, _| !wanted.contains(task)) {
                handle.abort();
            }
            for task in wanted {
                handles.entry(task.clone()).or_insert_with(|| {
                    let (future, handle) = abortable(self.perform(task));
                    running.push(future);
                    handle
                });
            }
            let work = async {
                while running.next().await.is_some() {}
                std::future::pending::<()>().await;
            };
            with_deadline(self.runtime.sleep(TICK), work).await;
        }
    }

    /// Returns the tasks of this node.
    fn tasks(&self) -> BTreeSet<Task> {
        if self.control.phase() != Phase::Ready {
            return BTreeSet::new();
        }
        let state = self.control.state();
        let own = state.mirrors().all().iter().filter(|(group, it)| {
            state.mirror_runner(group) == state.local_node() && it.role != MirrorRole::Suspended
        });
        let work = own.map(|(group, it)| match it.is_paused {
            true => Task::Watch(group.clone()),
            false => Task::Work { group: group.clone(), revision: it.revision },
        });
        let unaware =
            state.mirrors().unaware_remotes(state.membership()).cloned().map(Task::AnnounceAuthorities);
        work.chain(state.mirrors().remotes().keys().cloned().map(Task::Probe)).chain(unaware).collect()
    }

    async fn perform(&self, task: Task) {
        match task {
            Task::Probe(remote) => loop {
                self.remotes.probe(&remote).await;
                self.runtime.sleep(PROBE_INTERVAL).await;
            },
            Task::AnnounceAuthorities(remote) => loop {
                // `ashlar cluster ca status` names the remote until this succeeds.
                let _ = self.announce_authorities(&remote).await;
                self.runtime.sleep(PROBE_INTERVAL).await;
            },
            Task::Watch(group) => loop {
                // The next round repeats a failed commit.
                let _ = Worker::watch(self, &group).await;
                self.runtime.sleep(PROBE_INTERVAL).await;
            },
            Task::Work { group, revision } => Worker::run(self, &group, revision).await,
        }
    }
}
