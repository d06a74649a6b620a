//! One period of faults, and what is checked while they last.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::{Health, StatusView};
use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_state::{Action, Name, SnapshotName};
use futures_lite::future::{or, zip};

use super::faults::{Fault, Kind};
use super::hosts::Observer;
use super::oracle::Oracle;
use crate::cluster::testbed::Testbed;
use crate::nodes::machine::Machine;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The shortest episode. It outlasts the 5 s in which the cluster must react to most faults.
const DURATION_MIN: Duration = Duration::from_secs(7);
/// The interval between two questions for the status.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
const STATUS_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a host may have waited while the health is still `ok`.
const UNNOTICED_MAX: Duration = Duration::from_secs(6);
/// How long all reads of a volume may have failed while the health is not yet `unavailable`.
const UNREADABLE_MAX: Duration = Duration::from_secs(15);
/// How much longer than a host's command a management command may take.
const COMMAND_TIME: Duration = Duration::from_secs(25);

pub struct Episode<'a> {
    bed: &'a Testbed,
    observers: &'a [Observer<'a>],
    kind: Kind,
    faults: Vec<Fault>,
}

impl<'a> Episode<'a> {
    pub fn new(bed: &'a Testbed, observers: &'a [Observer<'a>], kind: Kind) -> Self {
        Self { bed, observers, kind, faults: kind.draw(bed) }
    }

    /// Runs the episode in a healthy cluster, and ends its faults.
    pub async fn run(&self) {
        let bed = self.bed;
        let voters = bed.voters().await.expect("the cluster is healthy").iter().map(|it| it.id).collect();
        let state = bed.state().expect("the cluster is healthy");
        let oracle = Oracle::new(bed, &state, &voters, &self.faults);
        let served: Vec<_> =
            self.observers.iter().filter(|it| oracle.must_serve(it.gateway.id, &it.group)).collect();
        let witnesses: Vec<_> = bed.members().into_iter().filter(|it| oracle.has_quorum(it.id)).collect();
        tracing::info!(
            "episode {:?}: {} of {} hosts must be served",
            self.kind,
            served.len(),
            self.observers.len()
        );
        bed.env.marks().hit(&format!("episode: {:?}", self.kind));

        let _disruption = bed.disrupt();
        let faults = async {
            join_all(self.faults.iter().map(|fault| fault.sustain(bed))).await;
            std::future::pending().await
        };
        let work = async {
            let duration = DURATION_MIN + Duration::from_millis(bed.env.random_below(8_000));
            zip(bed.sleep(duration), Box::pin(self.check_commands(&served))).await;
            await_progress(bed, &served).await;
        };
        or(or(faults, work), or(self.check_waits(&served), Box::pin(self.check_health(&witnesses)))).await;
        tracing::info!("the faults end");
        self.faults.iter().for_each(|fault| fault.end(bed));
    }

    /// Returns how long the faults can outlast the episode.
    pub fn aftermath_max(&self) -> Duration {
        self.faults.iter().map(|fault| fault.aftermath_max()).max().unwrap_or_default()
    }

    /// Fails the run if one of the `served` hosts waits too long. Never returns.
    async fn check_waits(&self, served: &[&Observer<'_>]) {
        loop {
            if let Some(host) = served.iter().find(|host| host.wait() > self.kind.wait_max()) {
                return self.fail("liveness", host.to_string()).await;
            }
            self.bed.sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates and deletes a snapshot through the gateway of one of the `served` hosts.
    async fn check_commands(&self, served: &[&Observer<'_>]) {
        let bed = self.bed;
        let Some(host) = bed.choose(served) else { return };
        bed.sleep_below(Duration::from_secs(4)).await;
        let name = Name::parse(&format!("at{}", bed.now().0)).expect("a valid name");
        let snapshot = SnapshotName { group: host.group.clone(), snapshot: name.clone() };
        let exists = || {
            let group =
                host.gateway.state().and_then(|state| state.catalog().groups().get(&host.group).cloned());
            group.is_some_and(|group| group.snapshots.values().any(|it| it.name == name))
        };
        let create = Action::CreateSnapshot { snapshot: snapshot.clone(), id: None };
        for (action, should_exist) in [(create, true), (Action::DeleteSnapshot { snapshot }, false)] {
            let mut last = None;
            let attempts = async {
                while exists() != should_exist {
                    let action = action.clone();
                    last = host.gateway.call(async |control| control.submit(action).await.map(drop)).await;
                    bed.sleep(10 * POLL_INTERVAL).await;
                }
            };
            if within(&bed.env, self.kind.wait_max() + COMMAND_TIME, attempts).await.is_none() {
                let (what, node) = (action.describe(), &host.gateway.name);
                return self
                    .fail("command", format!("`{what}` through {node} does not succeed: {last:?}"))
                    .await;
            }
        }
        bed.env.marks().hit("episode: command during a fault");
    }

    /// Compares the health that the `witnesses` report with what the hosts experience. Never returns.
    async fn check_health(&self, witnesses: &[Rc<Machine>]) {
        let bed = self.bed;
        while let Some(witness) = bed.choose(witnesses) {
            bed.sleep(STATUS_INTERVAL).await;
            let began = bed.now();
            let status = within(&bed.env, STATUS_TIMEOUT, witness.status()).await;
            let Some(Some(StatusView { health, findings, .. })) = status else {
                return self.fail("health", format!("{} does not report its status", witness.name)).await;
            };
            // Only the hosts count that have waited during the whole request.
            let has_waited = |host: &Observer<'_>, time| host.wait() > time + bed.now().since(began);
            let is_unreadable = |host: &&Observer<'_>| {
                let mut others = self.observers.iter().filter(|it| it.group == host.group);
                !host.is_writing() && others.all(|it| has_waited(it, UNREADABLE_MAX))
            };
            let stuck = self.observers.iter().find(|host| has_waited(host, UNNOTICED_MAX));
            ashlar_sim::sometimes!(bed.env.marks(), stuck.is_some(), "episode: status while a host waits");
            let contradiction = match health {
                Health::Ok => stuck,
                Health::Degraded => self.observers.iter().find(is_unreadable),
                Health::Unavailable => None,
            };
            if let Some(host) = contradiction {
                let message = format!("{host}, but {} reports {health:?}: {findings:?}", witness.name);
                return self.fail("health", message).await;
            }
        }
        std::future::pending().await
    }

    async fn fail(&self, check: &str, message: String) {
        self.bed.fail(check, format!("{message}; {:?}: {:?}", self.kind, self.faults)).await
    }
}

/// Waits until each of `hosts` has completed a round of commands that began after this call.
pub async fn await_progress(bed: &Testbed, hosts: &[&Observer<'_>]) {
    let before: Vec<_> = hosts.iter().map(|host| host.rounds()).collect();
    bed.wait_until(|| hosts.iter().zip(&before).all(|(host, before)| host.rounds() >= before + 2)).await;
}
