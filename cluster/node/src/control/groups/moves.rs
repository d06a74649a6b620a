//! Checkpoints and closes the groups of consecutive moves concurrently.
//!
//! A node commits its intents in order, but a move spends nearly all its time on two checkpoints. While the oldest
//! intent is a move, the moves directly behind it therefore write theirs too. No commit relies on that: in its turn,
//! each intent holds its group and verifies that it is closed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::sync::WaitList;
use ashlar_env::{Clock, Spawn};
use ashlar_state::{Action, Group, GroupId, Intent, MoveCause, State};
use futures_lite::future::or;

use super::task::{Host, Task};

use crate::platform::Platform;

/// Maximum number of groups that a node checkpoints and closes for moves at a time. The hosts of the last one
/// wait for the commits of all others.
pub(super) const CONCURRENT_MOVES_MAX: usize = 8;

/// A group that has waited longer for earlier moves repeats its preparing checkpoint. Its hosts would otherwise
/// wait while the final one saves all writes since.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_millis(500);

/// How long a closed group waits for the turn of its intent, before it serves its hosts again.
const TURN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Started,
    /// The group has written its preparing checkpoint, but may have to repeat it.
    Checkpointed,
    /// The group can be closed.
    Prepared,
    /// The group has been opened since, so its intent must prepare it again.
    Outdated,
}

/// The moves in progress.
pub(super) struct Moves<P: Platform> {
    host: Rc<Host<P>>,
    /// By the number of the intent, until that ends.
    running: RefCell<BTreeMap<u64, (GroupId, Stage)>>,
    changed: WaitList,
}

impl<P: Platform> Moves<P> {
    pub fn new(host: Rc<Host<P>>) -> Rc<Self> {
        Rc::new(Self { host, running: RefCell::default(), changed: WaitList::default() })
    }

    /// Starts the moves at the front of the node's queue of intents, and those that join them later.
    pub async fn start_queued(self: &Rc<Self>, task_of: impl Fn(GroupId) -> Option<Rc<Task>>) -> Infallible {
        loop {
            let state = self.host.control.state();
            for intent in state.intents().of_node(state.local_node()).take(CONCURRENT_MOVES_MAX) {
                if self.running.borrow().contains_key(&intent.id) {
                    continue;
                }
                // No move overtakes another intent, which may take long, or need the group to be open.
                let Some(group) = moved_group(&state, intent).filter(|it| !self.has_group(it.id)) else {
                    break;
                };
                let Some(task) = task_of(group.id).filter(|task| !task.is_stalled()) else { break };
                self.running.borrow_mut().insert(intent.id, (group.id, Stage::Started));
                self.host.env.spawn(Rc::clone(self).run(intent.id, group.id, group.epoch, task));
            }
            let has_changed = |new: &State| !new.intents().all().is_clone_of(state.intents().all());
            self.host.control.wait_for_state(|new| has_changed(new).then_some(())).await;
        }
    }

    /// Does most of the work of closing a group, or waits for the move that is doing it.
    pub async fn prepare_close(&self, id: GroupId) {
        let stage =
            || self.running.borrow().values().find(|(group, _)| *group == id).map(|(_, stage)| *stage);
        self.changed.wait_until(|| stage().is_none_or(|stage| stage >= Stage::Prepared)).await;
        if stage() != Some(Stage::Prepared) {
            self.host.storage.lanes().prepare_close(id).await;
        }
    }

    fn has_group(&self, id: GroupId) -> bool {
        self.running.borrow().values().any(|(group, _)| *group == id)
    }

    /// Runs until `intent` has ended.
    async fn run(self: Rc<Self>, intent: u64, id: GroupId, epoch: u64, task: Rc<Task>) {
        let env = &self.host.env;
        let control = &self.host.control;
        let close = async {
            if !task.is_open() {
                self.advance(intent, id, Stage::Outdated).await;
                return std::future::pending().await;
            }
            self.checkpoint(id, &task).await;
            let checkpointed_at = env.now();
            self.advance(intent, id, Stage::Checkpointed).await;
            if env.now().since(checkpointed_at) > CHECKPOINT_AGE_MAX {
                self.checkpoint(id, &task).await;
            }
            self.advance(intent, id, Stage::Prepared).await;
            let is_behind_another = self.running.borrow().range(..intent).next().is_some();
            if is_behind_another && self.host.may_reassign() && !task.is_stalled() {
                task.set_early_hold(Some(epoch));
                task.pass().await;
                env.sleep_until(env.now().plus(TURN_TIMEOUT)).await;
                task.set_early_hold(None);
                self.advance(intent, id, Stage::Outdated).await;
            }
            std::future::pending().await
        };
        or(
            control.wait_for_state(|state| (!state.intents().all().contains_key(&intent)).then_some(())),
            close,
        )
        .await;
        task.set_early_hold(None);
        self.running.borrow_mut().remove(&intent);
        self.changed.notify();
    }

    async fn checkpoint(&self, id: GroupId, task: &Task) {
        if task.is_open() {
            self.host.storage.lanes().prepare_close(id).await;
        }
    }

    /// Records that the move `intent` has reached `stage`, and waits until all earlier ones have. The hosts of one
    /// group thus never wait for the preparing checkpoint of another.
    async fn advance(&self, intent: u64, id: GroupId, stage: Stage) {
        self.running.borrow_mut().insert(intent, (id, stage));
        self.changed.notify();
        self.changed
            .wait_until(|| self.running.borrow().range(..intent).all(|(_, (_, it))| *it >= stage))
            .await;
    }
}

/// Returns the group of `intent`, if the intent is valid and only needs that group to be closed with a checkpoint.
fn moved_group<'a>(state: &'a State, intent: &Intent) -> Option<&'a Group> {
    let name = match &intent.action {
        Action::ReplaceStore { cause: MoveCause::Heal | MoveCause::Full, .. } => return None,
        Action::MoveGroup { group, .. } | Action::ReplaceStore { group, .. } => group,
        _ => return None,
    };
    let epoch_after = state.preview(intent).ok()?.after.catalog().groups().get(name)?.epoch;
    state.catalog().groups().get(name).filter(|group| group.epoch != epoch_after)
}
