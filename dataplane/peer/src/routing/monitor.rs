//! The choice of a path to each peer.
//!
//! A late probe proves nothing, because either process may be starved or the peer may be down. It only starts a
//! search, and the route changes only if another path beats the current one while both are probed together.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::sync::WaitList;
use ashlar_env::{Env, Instant};

use super::probe::{FULL_BYTES, Probe, trial};
use crate::endpoint::Endpoint;
use crate::identity::NodeId;
use crate::routes::{Entry, Symptom};
use crate::shared::Shared;
use crate::timer::{race, within};

const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The delay that makes a path suspect, and by which another must beat it. A trial takes as long at 1.3 MB/s.
const MARGIN: Duration = Duration::from_millis(100);
/// The time that a full-size probe takes at that rate.
const FULL_PROBE_SLOW: Duration = Duration::from_millis(12);
/// The number of consecutive observations that a conclusion needs.
const CONFIRMATIONS: u32 = 3;
/// The same for trials that are only slow, as those of a busy node can be.
const SLOW_CONFIRMATIONS: u32 = 10;
/// The most paths that a search tries between two pauses.
const PATHS_PER_SWEEP: usize = 5;
/// The first and the longest pause of a search. Each is also the time that it gives a path to answer.
const SEARCH_PAUSE_MIN: Duration = Duration::from_millis(250);
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(4);
/// The interval between the trials of a faulty path.
const TRIAL_INTERVAL: Duration = Duration::from_secs(1);
/// The most consecutive trials that a direct link must pass before it is used again.
const PROBATION_TRIALS_MAX: u32 = 24;
/// A link that fails within this time of its repair must pass twice as many trials as before.
const RELAPSE_TIME: Duration = Duration::from_secs(60);

/// Probes the paths to peers and maintains [`Config::routes`](crate::Config::routes), until it is dropped. A
/// node has one monitor. Without peers it does nothing.
pub struct LinkMonitor<E> {
    shared: Rc<Shared<E>>,
    /// Every peer, with its task if the path to it is probed.
    watchers: BTreeMap<NodeId, Option<Watching<E>>>,
}

impl<E: Env> LinkMonitor<E> {
    /// Creates a monitor that runs on the reactor of `endpoint`.
    #[must_use]
    pub fn new(endpoint: &Endpoint<E>) -> Self {
        Self { shared: Rc::clone(&endpoint.shared), watchers: BTreeMap::new() }
    }

    /// Sets the peers and their addresses. These are also the only addresses that this node relays to.
    ///
    /// The monitor probes the path to each peer that `is_needed`. It also keeps probing a bad link until that link works
    /// again, so that the next call after a long silence finds the relay. This node relays only to the peers that it probes.
    pub fn set_peers(
        &mut self,
        peers: &BTreeMap<NodeId, Vec<SocketAddr>>,
        is_needed: impl Fn(NodeId) -> bool,
    ) {
        let routes = &self.shared.config.routes;
        for (peer, watcher) in self.watchers.extract_if(.., |peer, _| !peers.contains_key(peer)) {
            drop(watcher);
            routes.remove(peer);
        }
        for (&peer, addresses) in peers {
            let mut has_bad_link = false;
            routes.update(peer, |entry| {
                // The known ones keep their order.
                entry.addresses.retain(|known| addresses.contains(known));
                for address in addresses {
                    if !entry.addresses.contains(address) {
                        entry.addresses.push(*address);
                    }
                }
                has_bad_link = entry.route.relay.is_some() || entry.symptom.is_some();
            });
            let watcher = self.watchers.entry(peer).or_default();
            if has_bad_link || is_needed(peer) {
                watcher.get_or_insert_with(|| Watcher::start(&self.shared, peer));
            } else {
                *watcher = None;
            }
        }
    }
}

/// The handle of a running [`Watcher`]. Dropping it stops the task, and forgets what the task has found.
struct Watching<E>(Rc<Watcher<E>>);

impl<E> Drop for Watching<E> {
    fn drop(&mut self) {
        let Watcher { shared, peer, is_stopped, stopped } = &*self.0;
        is_stopped.set(true);
        stopped.notify();
        shared.config.routes.update(*peer, |entry| {
            let mut unprobed = Entry { addresses: std::mem::take(&mut entry.addresses), ..Entry::default() };
            // Connections compare this count, and would take a reset for a failure of their path.
            unprobed.route.failures = entry.route.failures;
            *entry = unprobed;
        });
    }
}

/// The task for one peer.
struct Watcher<E> {
    shared: Rc<Shared<E>>,
    peer: NodeId,
    is_stopped: Cell<bool>,
    stopped: WaitList,
}

/// A path that has beaten the current one.
struct Winner {
    relay: Option<NodeId>,
    trial_time: Duration,
    /// How the loser has failed.
    symptom: Symptom,
}

impl<E: Env> Watcher<E> {
    fn start(shared: &Rc<Shared<E>>, peer: NodeId) -> Watching<E> {
        shared.config.routes.update(peer, |entry| entry.is_probed = true);
        let (is_stopped, stopped) = Default::default();
        let this = Rc::new(Self { shared: Rc::clone(shared), peer, is_stopped, stopped });
        let task = Rc::clone(&this);
        shared.env.spawn(async move {
            race(task.stopped.wait_until(|| task.is_stopped.get()), task.run()).await;
        });
        Watching(this)
    }

    /// Changes the route as paths fail and recover. Never completes.
    async fn run(&self) {
        let env = &self.shared.env;
        let routes = &self.shared.config.routes;
        let peer = self.peer;
        let mut relay = None::<NodeId>;
        let mut trial_time = Duration::ZERO;
        let mut probation = CONFIRMATIONS;
        let mut repaired_at = None::<Instant>;
        loop {
            let repaired = async {
                match relay {
                    Some(_) => self.await_repair(probation, 2 * trial_time + MARGIN / 2).await,
                    None => pending().await,
                }
                None
            };
            let winner = race(async { Some(self.await_winner(relay).await) }, repaired).await;
            let previous = std::mem::replace(&mut relay, winner.as_ref().and_then(|winner| winner.relay));
            routes.update(peer, |entry| {
                entry.route.relay = relay;
                entry.route.failures += u64::from(winner.is_some());
                (entry.is_working, entry.has_no_path) = (true, false);
                if previous.is_none() || relay.is_none() {
                    entry.symptom = relay.and(winner.as_ref()).map(|winner| winner.symptom);
                }
            });
            let Some((relay, winner)) = relay.zip(winner) else {
                tracing::info!(node = %peer, "the direct link to a node works again");
                repaired_at = Some(env.now());
                continue;
            };
            tracing::warn!(node = %peer, %relay, "the path to a node {}; using a relay", winner.symptom);
            trial_time = winner.trial_time;
            if previous.is_none() {
                let is_relapse = repaired_at.is_some_and(|at| env.now().since(at) < RELAPSE_TIME);
                probation =
                    if is_relapse { (2 * probation).min(PROBATION_TRIALS_MAX) } else { CONFIRMATIONS };
            }
        }
    }

    /// Watches the path through `relay` until another one is better.
    async fn await_winner(&self, relay: Option<NodeId>) -> Winner {
        loop {
            let recovered = async { Ok(self.await_recovery(relay).await) };
            match race(recovered, async { Err(self.search(relay).await) }).await {
                Ok(probe) => self.await_suspicion(&probe).await,
                Err(winner) => return winner,
            }
            self.shared
                .config
                .routes
                .update(self.peer, |entry| (entry.is_working, entry.is_slow) = (false, true));
        }
    }

    /// Sends probes until one fails or is late, or several large ones are slow.
    async fn await_suspicion(&self, probe: &Probe<E::Stream>) {
        let env = &self.shared.env;
        let allowance = 4 * probe.round_trip;
        let mut slow_probes = 0;
        while slow_probes < CONFIRMATIONS {
            // Large clusters send fewer full-size probes per link, to limit their idle traffic.
            let count = (self.shared.config.routes.peer_count() / 2).clamp(4, 8);
            for number in 1..=count {
                self.sleep(PROBE_INTERVAL).await;
                let began = env.now();
                let bytes = if number == count { FULL_BYTES } else { 1 };
                if within(env, MARGIN + allowance, probe.send(bytes)).await.is_err() {
                    return;
                }
                if number == count {
                    let is_slow = env.now().since(began) > FULL_PROBE_SLOW + allowance;
                    slow_probes = if is_slow { slow_probes + 1 } else { 0 };
                }
            }
        }
    }

    /// Repeats trials of the current path until one is fast. Each gets the full timeouts, so that connections
    /// do not pile up at a paused peer.
    async fn await_recovery(&self, relay: Option<NodeId>) -> Probe<E::Stream> {
        let symptom = Cell::new(Symptom::Unreachable);
        let mut stalls = 0;
        let mut pause = PROBE_INTERVAL;
        loop {
            let probe = trial(&self.shared, self.peer, relay, &symptom).await.ok();
            let is_fast = probe.as_ref().is_some_and(|it| it.trial_time <= MARGIN + 16 * it.round_trip);
            // A completed handshake shows that the peer runs.
            stalls = if !is_fast && symptom.get() > Symptom::Silent { stalls + 1 } else { 0 };
            let needed = if probe.is_some() { SLOW_CONFIRMATIONS } else { CONFIRMATIONS };
            self.shared.config.routes.update(self.peer, |entry| {
                (entry.is_working, entry.is_slow) = (probe.is_some(), !is_fast);
                entry.has_no_path &= probe.is_none();
                if relay.is_none() {
                    entry.symptom = (stalls >= needed).then(|| symptom.get());
                }
            });
            if let Some(probe) = probe.filter(|_| is_fast) {
                return probe;
            }
            self.sleep(pause).await;
            pause = (2 * pause).min(TRIAL_INTERVAL);
        }
    }

    /// Tries the other paths in turn, ever more slowly, until one beats that through `current`.
    async fn search(&self, current: Option<NodeId>) -> Winner {
        let env = &self.shared.env;
        let routes = &self.shared.config.routes;
        let mut untried = Vec::<Option<NodeId>>::new();
        let mut pause = SEARCH_PAUSE_MIN;
        self.sleep(MARGIN).await;
        loop {
            if untried.is_empty() {
                untried.extend(routes.neighbours().into_iter().filter(|node| *node != self.peer).map(Some));
                // A random order spreads the bad links of a cluster over its relays.
                untried.sort_by_cached_key(|_| env.random_u64());
                untried.push(None);
                untried.retain(|path| *path != current);
            }
            for challenger in
                untried.split_off(untried.len().saturating_sub(PATHS_PER_SWEEP)).into_iter().rev()
            {
                if let Some(winner) = self.compare(current, challenger, pause).await {
                    return winner;
                }
            }
            if untried.is_empty() {
                routes.update(self.peer, |entry| entry.has_no_path = !entry.is_working);
            }
            self.sleep(pause).await;
            pause = (2 * pause).min(SEARCH_PAUSE_MAX);
        }
    }

    /// Returns `challenger` if it takes less than half as long as `current`, minus the margin, in every round. Both
    /// use new connections and start together, so a stall of either node delays them alike.
    async fn compare(
        &self,
        current: Option<NodeId>,
        challenger: Option<NodeId>,
        timeout: Duration,
    ) -> Option<Winner> {
        let shared = &*self.shared;
        let peer = self.peer;
        let [symptom, unused] = [Symptom::Unreachable; 2].map(Cell::new);
        let challenge = async || {
            let probe = within(&shared.env, timeout, trial(shared, peer, challenger, &unused)).await.ok()?;
            Some(probe.trial_time)
        };
        // Alone at first: most searches are for a peer that is down.
        let mut trial_time = challenge().await?;
        for _ in 0..CONFIRMATIONS {
            let defended = async {
                match trial(shared, peer, current, &symptom).await {
                    Ok(_) => None,
                    Err(_) => pending().await,
                }
            };
            let beaten = async {
                let time = challenge().await?;
                self.sleep(time + MARGIN).await;
                Some(time)
            };
            trial_time = race(defended, beaten).await?;
        }
        Some(Winner { relay: challenger, trial_time, symptom: symptom.get() })
    }

    /// Waits until the direct link has passed `trials` consecutive trials, each within `time_max`.
    async fn await_repair(&self, trials: u32, time_max: Duration) {
        let symptom = Cell::new(Symptom::Unreachable);
        let mut passed = 0;
        loop {
            let result = trial(&self.shared, self.peer, None, &symptom).await;
            if result.is_ok_and(|probe| probe.trial_time <= time_max) {
                passed += 1;
            } else {
                passed = 0;
                self.shared.config.routes.update(self.peer, |entry| entry.symptom = Some(symptom.get()));
            }
            if passed == trials {
                return;
            }
            self.sleep(TRIAL_INTERVAL).await;
        }
    }

    async fn sleep(&self, time: Duration) {
        self.shared.env.sleep_until(self.shared.env.now().plus(time)).await;
    }
}
