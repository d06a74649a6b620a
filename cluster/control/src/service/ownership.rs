//! The node's lease and the reassignments of groups, published as soon as Raft has them, and the data plane's
//! fitness to hold that lease.
//!
//! The data plane gets all other changes from the reconciler, which may be waiting for a hung disk.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};

use crate::machine::Transition;
use ashlar_api::{Finding, codes};
use ashlar_env::Instant;
use ashlar_member::Lease;
use ashlar_state::{Event, GroupId};

/// Maximum number of groups that are listed individually.
const GROUPS_MAX: usize = 4096;

/// The right of this process to serve groups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeLease {
    /// The number of the incarnation.
    pub incarnation: u64,
    /// The time until which no other node can take over, on the node's clock. It may have passed. For the
    /// only member of a cluster, it is [`Instant::FAR_FUTURE`].
    pub expires: Instant,
}

/// Delivers the changes of the node's lease to one consumer.
///
/// The consumer may use an unlimited lease until it has received a later one and calls [`LeaseFollower::next`]
/// again, or until it drops the follower. The node remains the only voter for that long.
#[derive(Debug)]
pub struct LeaseFollower<'a> {
    feed: &'a OwnershipFeed,
    current: Option<Lease>,
    /// Retained while the consumer replaces its copies.
    previous: Option<Lease>,
}

impl LeaseFollower<'_> {
    /// Waits until the lease changes, and returns it. `None` means that this process has no incarnation.
    pub async fn next(&mut self) -> Option<NodeLease> {
        drop(self.previous.take());
        let next =
            self.feed.wait_for(|latest| (latest.lease != self.current).then(|| latest.lease.clone())).await;
        self.previous = std::mem::replace(&mut self.current, next);
        self.current.as_ref().map(|it| NodeLease { incarnation: it.incarnation.number, expires: it.expires })
    }
}

/// The data plane's assessment of its own ability to serve.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fitness {
    /// What keeps it from serving.
    pub problem: Option<Finding>,
    /// True if the problem is a hung reactor, so that no request to the data plane completes.
    pub is_hung: bool,
    /// True while the node renews no lease, so that other nodes take over its groups.
    pub has_resigned: bool,
    /// True if the node keeps its lease despite its problem, because the other nodes are no better placed.
    pub has_no_successor: bool,
}

impl Fitness {
    /// Adds the findings about the node named `node` to `findings`, in place of any with the same code.
    pub(super) fn add_findings(self, node: &str, findings: &mut Vec<Finding>) {
        let resignation = self.has_resigned.then(|| {
            let cause = format!("Node {node} gave up its lease, because it could not serve I/O.");
            Finding::new(&codes::node::NODE_WITHOUT_LEASE, node, cause)
        });
        for finding in self.problem.into_iter().chain(resignation) {
            findings.retain(|other| other.code != finding.code);
            findings.push(finding);
        }
    }
}

/// Turns the cause of a finding into a clause of an error message.
pub(super) fn as_clause(sentence: &str) -> String {
    // architecture: allows wording, because this only removes punctuation
    let mut clause = sentence.trim_end_matches('.').to_owned();
    if let Some(initial) = clause.get_mut(..1) {
        initial.make_ascii_lowercase();
    }
    clause
}

/// The groups whose assignment may have changed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnershipChanges {
    /// True if any group may be affected, because a node has left or returned, or changes were skipped.
    pub all: bool,
    /// The groups that were created, deleted or given a new epoch.
    pub groups: BTreeSet<GroupId>,
}

/// The lease, and the changes that its one consumer has not taken yet.
#[derive(Debug, Default)]
pub struct OwnershipFeed {
    latest: Mutex<Latest>,
    changed: event_listener::Event,
}

#[derive(Debug, Default)]
struct Latest {
    lease: Option<Lease>,
    changes: OwnershipChanges,
    fitness: Fitness,
    is_shutting_down: bool,
}

impl OwnershipFeed {
    /// Returns a follower of the lease, which starts without one.
    pub fn follow_lease(&self) -> LeaseFollower<'_> {
        LeaseFollower { feed: self, current: None, previous: None }
    }

    /// Waits for changes, and takes them. The published state reflects them. Dropping the future loses none.
    pub async fn next_changes(&self) -> OwnershipChanges {
        self.wait_for(|latest| {
            (latest.changes != OwnershipChanges::default()).then(|| std::mem::take(&mut latest.changes))
        })
        .await
    }

    /// Makes this node answer that it is not fit, so that other nodes that shut down move no groups to it.
    pub fn announce_shutdown(&self) {
        self.latest().is_shutting_down = true;
    }

    pub(super) fn is_shutting_down(&self) -> bool {
        self.latest().is_shutting_down
    }

    pub(super) fn has_valid_lease(&self, now: Instant) -> bool {
        self.latest().lease.as_ref().is_some_and(|lease| lease.expires > now)
    }

    pub(super) fn set_lease(&self, lease: &Option<Lease>) {
        self.latest().lease.clone_from(lease);
        self.changed.notify(usize::MAX);
    }

    pub(super) fn fitness(&self) -> Fitness {
        self.latest().fitness.clone()
    }

    pub(super) fn set_fitness(&self, fitness: Fitness) {
        self.latest().fitness = fitness;
    }

    /// Records the changes in `transitions`, which are `None` if they are not known.
    pub(super) fn record(&self, transitions: Option<&[Transition]>) {
        let mut latest = self.latest();
        let changes = &mut latest.changes;
        changes.all |= transitions.is_none();
        for event in transitions.into_iter().flatten().flat_map(|transition| transition.events.iter()) {
            match event {
                Event::GroupsReassigned { groups } => changes.groups.extend(groups),
                Event::IncarnationChanged { .. } => changes.all = true,
                _ => {}
            }
        }
        if changes.groups.len() > GROUPS_MAX {
            *changes = OwnershipChanges { all: true, groups: BTreeSet::new() };
        }
        if *changes != OwnershipChanges::default() {
            self.changed.notify(usize::MAX);
        }
    }

    async fn wait_for<T>(&self, condition: impl Fn(&mut Latest) -> Option<T>) -> T {
        loop {
            let listener = self.changed.listen();
            if let Some(value) = condition(&mut self.latest()) {
                return value;
            }
            listener.await;
        }
    }

    fn latest(&self) -> MutexGuard<'_, Latest> {
        self.latest.lock().expect("no panic while held")
    }
}
