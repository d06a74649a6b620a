//! Optimizes groups on request: runs a round of their dedup domain, and then their lanes' background work.
//!
//! The operation reaches the lanes by calls, so any node can run it. Every step can be repeated, so the next runner
//! simply starts again.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::{ControlHandle, Scope};
use ashlar_engine::dedup::CallError;
use ashlar_engine::dedup::message::Request;
use ashlar_engine::ids::LaneKey;
use ashlar_env::{Clock, Spawn};
use ashlar_state::{GroupId, OperationKind, State};
use futures_lite::future::or;

use super::{finish, is_shutting_down, released};
use crate::control::storage::dispatch::Dispatcher;
use crate::ownership::lane_keys;
use crate::platform::Platform;

/// A step is repeated this often while a group is unavailable.
const ATTEMPTS_MAX: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the node's optimizations.
pub(crate) struct Optimizer<P: Platform> {
    env: P::Env,
    dispatcher: Rc<Dispatcher>,
    control: ControlHandle,
    running: RefCell<BTreeSet<u64>>,
}

impl<P: Platform> Optimizer<P> {
    pub fn new(env: P::Env, dispatcher: Rc<Dispatcher>, control: ControlHandle) -> Rc<Self> {
        Rc::new(Self { env, dispatcher, control, running: RefCell::default() })
    }

    /// Starts each optimization that the control state gives this node. Never returns.
    pub async fn run(self: Rc<Self>) {
        loop {
            let (operation, group) = self.control.wait_for_state(|state| self.next(state)).await;
            self.running.borrow_mut().insert(operation);
            self.env.spawn(Rc::clone(&self).perform(operation, group));
        }
    }

    fn next(&self, state: &State) -> Option<(u64, GroupId)> {
        state.local_operations().find_map(|operation| match operation.kind {
            OperationKind::OptimizeGroup { id, .. } if !self.running.borrow().contains(&operation.id) => {
                Some((operation.id, id))
            }
            _ => None,
        })
    }

    async fn perform(self: Rc<Self>, operation: u64, group: GroupId) {
        let ended = || released(&self.control, operation);
        let work = async {
            let failure = self.optimize(group).await.err().map(|error| error.to_string());
            if !is_shutting_down(&self.control) {
                finish(&self.env, &self.control, operation, failure).await;
            }
            ended().await;
        };
        or(ended(), work).await;
        self.running.borrow_mut().remove(&operation);
    }

    async fn optimize(&self, id: GroupId) -> Result<(), CallError> {
        let state = self.control.state();
        let deleted = || CallError::Failed("the group has been deleted".into());
        let (name, group) = state.catalog().group_by_id(id).ok_or_else(deleted)?;
        if let Some(role) = &group.dedup {
            // The store of a new domain may not exist yet.
            let store = || Some(LaneKey(self.control.state().catalog().block_store(role.domain())?.1.id.0));
            let rescan = lane_keys(group).filter(|_| !group.is_block_store()).collect();
            self.call(store, Request::Round { rescan }).await?;
        }
        for key in lane_keys(group) {
            self.call(|| Some(key), Request::Optimize).await?;
        }
        // A lane skips the blocks that it cannot read, and reports success.
        let live = self
            .control
            .live(&self.control.state(), Scope::Objects { volumes: Vec::new(), groups: vec![id] })
            .await;
        live.storage.corruptions.get(&id).map_or(Ok(()), |count| {
            Err(CallError::Failed(format!(
                "the group has {count} corruption(s), which stay in place; all other data was optimized. `ashlar \
                 debug check {name}` lists them"
            )))
        })
    }

    async fn call(&self, lane: impl Fn() -> Option<LaneKey>, request: Request) -> Result<(), CallError> {
        for _ in 0..ATTEMPTS_MAX {
            if let Some(key) = lane() {
                let message = request.encode();
                let reply_bytes_max = request.reply_bytes_max();
                let call = self.dispatcher.on_engine(self.dispatcher.device_reactor(), async move |engine| {
                    engine.lane_calls().call(key, message, reply_bytes_max).await.map(drop)
                });
                match call.await {
                    Ok(Err(CallError::Unavailable)) | Err(_) => {}
                    Ok(result) => return result,
                }
            }
            self.env.sleep_until(self.env.now().plus(RETRY_INTERVAL)).await;
        }
        Err(CallError::Failed("the group, or another one of its dedup domain, is unavailable".into()))
    }
}
