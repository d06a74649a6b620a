//! The main thread's handle to the node and the control task, which live on the control reactor.

use std::rc::Rc;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;

use ashlar_control::service::{ControlHandle, ControlMetrics, ControlPlane};
use ashlar_control::store::Store;
use ashlar_env::Spawn;
use ashlar_node::platform::Platform;
use ashlar_node::{Counters, Node, Settings};
use ashlar_runtime::ReactorEnv;
use ashlar_state::{ApiError, State};

use super::failed;
use crate::platform::{Linux, Machine};

/// A request from the main thread, run on the control reactor.
type Call = Box<dyn FnOnce(&ReactorEnv, Rc<Node<Linux>>) + Send>;

/// A node whose control task is running.
pub(super) struct NodeHandle {
    pub control: ControlHandle,
    pub counters: Counters,
    /// Closing it stops the control task.
    calls: async_channel::Sender<Call>,
    store_thread: JoinHandle<()>,
}

impl NodeHandle {
    /// Creates the node and starts the control task. Opens no device: log recovery may need the control task
    /// to persist metadata.
    pub fn spawn(
        machine: &Machine,
        settings: Settings,
        store: Store,
        state: State,
        metrics: ControlMetrics,
    ) -> Result<Self, ApiError> {
        let (store, worker) = store.split();
        let store_thread = std::thread::Builder::new().name("store".into()).spawn(move || worker.run());
        let store_thread = store_thread.map_err(|error| failed("start the store thread", &error))?;
        let (calls, pending_calls) = async_channel::bounded::<Call>(1);
        let (created, on_created) = sync_channel(1);
        let task = move |platform: Linux| async move {
            let env = platform.env().clone();
            let plane = ControlPlane::new(env.clone(), store, state, metrics);
            let node = Node::new(platform, settings, plane.handle()).await;
            let _ = created.send((plane.handle(), node.counters()));
            let run_calls = async {
                while let Ok(call) = pending_calls.recv().await {
                    call(&env, Rc::clone(&node));
                }
            };
            plane.run(node.clone(), run_calls).await;
        };
        machine.spawn_control(task).map_err(|error| failed("start the node", &error))?;
        let (control, counters) = on_created.recv().map_err(|error| failed("start the node", &error))?;
        Ok(Self { control, counters, calls, store_thread })
    }

    /// Runs `task` on the control reactor, and blocks until it has completed.
    pub fn call<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        task: impl FnOnce(Rc<Node<Linux>>) -> F + Send + 'static,
    ) -> T {
        let (reply, on_reply) = sync_channel(1);
        let call: Call = Box::new(move |env, node| {
            let task = task(node);
            env.spawn(async move { drop(reply.send(task.await)) });
        });
        // If the call is not delivered, its reply channel is closed.
        let _ = self.calls.send_blocking(call);
        on_reply.recv().expect("the control reactor outlives this handle")
    }

    /// Stops the control task once it has performed the queued actions, and closes the store.
    pub fn close(self) {
        drop(self.calls);
        if self.store_thread.join().is_err() {
            tracing::error!("the store thread panicked");
        }
    }
}
