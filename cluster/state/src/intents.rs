//! The queue of intents of each node. The machine decides what is queued, and what follows from the end of an intent.

use uuid::Uuid;

use crate::error::ensure;
use crate::map::MultiMap;
use crate::membership::Membership;
use crate::tombstones::Tombstones;
use crate::{
    Action, ApiErrorKind, ErrorCode, Event, INTENTS_PER_NODE_MAX, Intent, Map, Name, NodeId, ProjectName,
    Reason, TOMBSTONES_PER_NODE_MAX,
};

/// Maximum size of an intent's serialized action, in bytes.
const ACTION_BYTES_MAX: usize = 32 << 10;

/// The pending intents by number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Intents {
    intents: Map<u64, Intent>,
    last_intent: u64,
    index: Index,
}

/// Lookup tables that are derived from the records. Each method adds the entries of a record if it is `present`,
/// and otherwise removes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Index {
    /// The round and the number of each intent of a node.
    node_intents: MultiMap<NodeId, (u64, u64)>,
    group_intents: MultiMap<Name, u64>,
    /// The intents that create a volume or device, by its UUID.
    creating_intents: MultiMap<Uuid, u64>,
}

impl Index {
    fn intent(&mut self, intent: &Intent, present: bool) {
        self.node_intents.set(intent.node, (intent.round, intent.id), present);
        if let Some(group) = &intent.group {
            self.group_intents.set(group.clone(), intent.id, present);
        }
        if let Some(id) = intent.action.created_id() {
            self.creating_intents.set(id, intent.id, present);
        }
    }
}

impl Intents {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(intents: Map<u64, Intent>, last_intent: u64) -> Self {
        let mut index = Index::default();
        intents.values().for_each(|intent| index.intent(intent, true));
        Self { intents, last_intent, index }
    }

    /// Returns the intents of all nodes by number.
    pub fn all(&self) -> &Map<u64, Intent> {
        &self.intents
    }

    /// Returns the number of the most recently queued intent.
    pub(crate) fn last_id(&self) -> u64 {
        self.last_intent
    }

    /// Looks up an intent by number.
    pub(crate) fn find(&self, id: u64) -> Result<&Intent, Reason> {
        let cause = || format!("request {id} does not exist or has already ended");
        self.intents.get(&id).ok_or_else(|| Reason::new(ApiErrorKind::NotFound, cause()))
    }

    /// Returns the first intent of `node`, which is the only one that it may work on.
    pub fn next_of(&self, node: NodeId) -> Option<&Intent> {
        self.of_node(node).next()
    }

    /// Returns the intents of `node`, in the order in which it performs them.
    pub fn of_node(&self, node: NodeId) -> impl Iterator<Item = &Intent> {
        self.index.node_intents.get(&node).map(|(_, id)| &self.intents[id])
    }

    /// Returns the number of intents of `node`.
    pub(crate) fn count_of(&self, node: NodeId) -> usize {
        self.index.node_intents.count(&node)
    }

    /// Returns the intents that are about `group`, oldest first.
    pub(crate) fn of_group<'a>(&'a self, group: &Name) -> impl Iterator<Item = &'a Intent> + use<'a> {
        self.index.group_intents.get(group).map(|id| &self.intents[id])
    }

    /// Returns the intents that are about the groups of `project`.
    pub(crate) fn of_project<'a>(&'a self, project: &'a ProjectName) -> impl Iterator<Item = &'a Intent> {
        let groups = self.index.group_intents.keys_from(project.first_name());
        groups.take_while(|group| project.contains(group.as_str())).flat_map(|group| self.of_group(group))
    }

    /// Returns true if an intent is about `group`, which need not exist.
    pub(crate) fn has_any(&self, group: &Name) -> bool {
        self.index.group_intents.count(group) > 0
    }

    /// Checks that the queue of `node` can take `action`.
    pub(crate) fn check_queue(
        &self,
        membership: &Membership,
        tombstones: &Tombstones,
        node: NodeId,
        action: &Action,
    ) -> Result<(), Reason> {
        let limit = |what: String| {
            let cause = format!("node {} has reached the limit of {what}", membership.node_name(node));
            Err(Reason::new(ApiErrorKind::Limit, cause).hint("retry later, and check `ashlar status`"))
        };
        if self.index.node_intents.count(&node) >= INTENTS_PER_NODE_MAX {
            return limit(format!("{INTENTS_PER_NODE_MAX} pending requests"));
        }
        // Only these lead to further tombstones. A device must be able to return, so that they can be cleared.
        let creates = action.created_id().is_some() || matches!(action, Action::CreateSnapshot { .. });
        if creates && tombstones.all().count(&node) >= TOMBSTONES_PER_NODE_MAX {
            return limit(format!("{TOMBSTONES_PER_NODE_MAX} pending deletions"));
        }
        if let Some(id) = action.created_id().filter(|id| self.index.creating_intents.count(id) > 0) {
            let cause = format!("an object with the UUID {id} is already being created");
            return Err(Reason::new(ErrorCode::CreationPending, cause));
        }
        if action.encode().len() > ACTION_BYTES_MAX {
            let cause = format!("the request is larger than {ACTION_BYTES_MAX} bytes");
            return Err(Reason::new(ApiErrorKind::Invalid, cause));
        }
        Ok(())
    }

    /// Returns the round for a new intent of `node`. An intent outside all projects goes to the end of the queue.
    fn next_round(&self, node: NodeId, project: Option<&ProjectName>) -> u64 {
        let Some(project) = project else { return self.of_node(node).last().map_or(0, |last| last.round) };
        // Nothing may overtake an intent that the node may have started. That is the first one, or all the moves at the
        // front of the queue, which close their groups ahead of their turn.
        let is_move = |intent: &&Intent| {
            matches!(intent.action, Action::MoveGroup { .. } | Action::ReplaceStore { .. })
        };
        let started = self.of_node(node).take_while(is_move).chain(self.next_of(node));
        let own = self.of_project(project).filter(|intent| intent.node == node);
        started.chain(own).map(|intent| intent.round.saturating_add(1)).max().unwrap_or(0)
    }

    /// Queues an `action` that [`Self::check_queue`] has accepted for `node`. `project` is the one that contains `group`.
    pub(crate) fn enqueue(
        &mut self,
        node: NodeId,
        origin: NodeId,
        group: Option<Name>,
        project: Option<&ProjectName>,
        action: &Action,
        time_ms: u64,
    ) -> Event {
        assert!(self.count_of(node) < INTENTS_PER_NODE_MAX);
        self.last_intent += 1;
        let id = self.last_intent;
        let round = self.next_round(node, project);
        let intent = Intent {
            id,
            round,
            origin,
            node,
            group,
            action: action.clone(),
            created_ms: time_ms,
            actor: None,
        };
        self.index.intent(&intent, true);
        self.intents.insert(id, intent);
        Event::IntentQueued { intent: id, node }
    }

    /// Removes and returns an intent, which must exist.
    pub(crate) fn dequeue(&mut self, id: u64) -> Intent {
        let intent = self.intents.remove(&id).expect("the intent exists");
        self.index.intent(&intent, false);
        intent
    }

    /// Records the API token that requested an intent. Does nothing if the intent has ended.
    pub(crate) fn set_actor(&mut self, id: u64, actor: Option<Name>) {
        if let Some(intent) = self.intents.get_mut(&id) {
            intent.actor = actor;
        }
    }

    /// Drops all intents. Their numbers are not reused.
    pub(crate) fn clear(&mut self) {
        *self = Self::new(Map::default(), self.last_intent);
    }

    /// Checks the numbers and the nodes of the intents.
    pub(crate) fn check(&self, membership: &Membership) -> Result<(), String> {
        for (id, intent) in &self.intents {
            ensure(*id == intent.id && (1..=self.last_intent).contains(id), || {
                format!("intent {id} has an invalid number")
            })?;
            ensure(membership.is_member(intent.node), || format!("intent {id} refers to an unknown node"))?;
            ensure(self.index.node_intents.count(&intent.node) <= INTENTS_PER_NODE_MAX, || {
                format!("node {} has too many intents", intent.node)
            })?;
        }
        Ok(())
    }
}
