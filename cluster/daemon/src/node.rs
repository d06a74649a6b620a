//! The main thread's handle to the node and the control task, which live on the control reactor.

use std::rc::Rc;
use std::sync::mpsc::{Receiver, sync_channel};

use ashlar_config::Config;
use ashlar_control::service::{ControlHandle, ControlMetrics, ControlPlane, NodeConfig, Startup};
use ashlar_control::store::StoreFile;
use ashlar_env::Spawn;
use ashlar_node::platform::Platform;
use ashlar_node::{Addresses, CannotListen, Counters, Node, Settings};
use ashlar_platform::{Linux, Machine};
use ashlar_runtime::ReactorEnv;
use ashlar_state::{ApiError, ApiErrorKind};
use futures_lite::future::zip;

use crate::NodeSignals;

/// A request from the main thread, run on the control reactor.
type Call = Box<dyn FnOnce(&ReactorEnv, Rc<Node<Linux>>) + Send>;

/// The arguments of [`ControlPlane::start`].
pub struct ControlSetup {
    /// The file of the control state.
    pub store: StoreFile,
    /// The identity and settings of this node.
    pub config: NodeConfig,
    /// Whether the node creates, joins or resumes a cluster.
    pub startup: Startup,
    /// The registered metrics of the control plane.
    pub metrics: ControlMetrics,
}

/// A node whose control task has started.
pub struct NodeHandle {
    /// The handle to the control task.
    pub control: ControlHandle,
    /// The node's I/O and space counters.
    pub counters: Counters,
    /// Closing it stops the control task.
    calls: async_channel::Sender<Call>,
    ended: Receiver<Result<(), ApiError>>,
}

impl NodeHandle {
    /// Starts the control task, which may join a cluster, and creates the node. Opens no device: log recovery
    /// may need the control task to persist metadata. Returns `None` if a signal interrupts the join.
    ///
    /// If the control task ends by itself later, it interrupts `signals`.
    pub fn spawn(
        machine: &Machine,
        settings: Settings,
        ControlSetup { store, config, startup, metrics }: ControlSetup,
        signals: &mut NodeSignals,
    ) -> Result<Option<Self>, ApiError> {
        let (calls, pending_calls) = async_channel::bounded::<Call>(1);
        let ((created, on_created), (has_ended, ended)) = (sync_channel(1), sync_channel(1));
        let interrupt = signals.interrupter();
        let task = move |platform: Linux| async move {
            let env = platform.env().clone();
            let plane = match ControlPlane::start(env.clone(), store, config, startup, metrics).await {
                Ok(plane) => plane,
                Err(error) => return drop(created.send(Err(error))),
            };
            let node = Node::new(platform, settings, plane.handle(), plane.data_port()).await;
            let _ = created.send(Ok((plane.handle(), node.counters())));
            let (stop, stopped) = async_channel::bounded::<()>(1);
            // Calls outlive a failed control task, so that the node can still flush its volumes.
            let run_calls = async {
                while let Ok(call) = pending_calls.recv().await {
                    call(&env, Rc::clone(&node));
                }
                drop(stop);
            };
            let run_plane = async {
                let result = plane.run(node.clone(), async { _ = stopped.recv().await }).await;
                let _ = has_ended.send(result);
                interrupt();
            };
            zip(run_calls, run_plane).await;
        };
        machine
            .spawn_control(Box::new(|platform| Box::pin(task(platform))))
            .map_err(|error| failed("start the node", &error))?;
        let created = signals.wait_for(&on_created).map_err(|error| failed("start the node", &error))?;
        Ok(created.transpose()?.map(|(control, counters)| Self { control, counters, calls, ended }))
    }

    /// Waits until the control state has caught up with the cluster. Returns false if a signal arrives or the
    /// control task ends first.
    pub fn wait_until_current(&self, signals: &mut NodeSignals) -> bool {
        let control = self.control.clone();
        let is_current = self.send(|_| async move { control.wait_until_current().await.is_ok() });
        signals.wait_for(&is_current) == Ok(Some(true))
    }

    /// Opens the devices, recovers the volumes and starts the listeners. Blocks until then.
    ///
    /// # Errors
    /// A listener could not bind its address.
    pub fn start(&self) -> Result<Addresses, CannotListen> {
        self.call(|node| async move { node.start().await })
    }

    /// Applies the keys of `config` that can change at run time.
    pub fn reload(&self, config: Config) {
        self.call(|node| async move { node.reload(&config) });
    }

    /// Rejects new connections, and blocks until the I/O in flight has completed.
    pub fn stop(&self) {
        self.call(|node| async move { node.stop().await });
    }

    /// Runs `task` on the control reactor, and blocks until it has completed.
    fn call<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        task: impl FnOnce(Rc<Node<Linux>>) -> F + Send + 'static,
    ) -> T {
        self.send(task).recv().expect("the control reactor outlives this handle")
    }

    /// Starts `task` on the control reactor, and returns the receiver of its output.
    fn send<T: Send + 'static, F: Future<Output = T> + 'static>(
        &self,
        task: impl FnOnce(Rc<Node<Linux>>) -> F + Send + 'static,
    ) -> Receiver<T> {
        let (reply, on_reply) = sync_channel(1);
        let call: Call = Box::new(move |env, node| {
            let task = task(node);
            env.spawn(async move { drop(reply.send(task.await)) });
        });
        // If the call is not delivered, its reply channel is closed.
        let _ = self.calls.send_blocking(call);
        on_reply
    }

    /// Stops the control task once it has performed the queued actions, and closes the store.
    ///
    /// # Errors
    ///
    /// Returns the error with which the control task had ended by itself.
    pub fn close(self) -> Result<(), ApiError> {
        drop(self.calls);
        self.ended.recv().map_err(|error| failed("stop the control task", &error))?
    }
}

fn failed(request: &str, error: &dyn std::error::Error) -> ApiError {
    ApiError::new(ApiErrorKind::Failed, request, error.to_string())
}
