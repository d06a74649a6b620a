//! The [`Platform`] on Linux.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ashlar_config::{Config, Cores, Reactors, Spin};
use ashlar_control::service::LocalBoxFuture;
use ashlar_env::{Instant, ReactorId};
use ashlar_node::platform::authentication::Worker;
use ashlar_node::platform::{MeshMessage, Platform, ReactorLoad, ReactorSetup};
use ashlar_runtime::{
    Device, MeshEnd, NoReply, ReactorEnv, ReactorHandle, Resources, Runtime, RuntimeConfig, Topology,
};
use ashlar_state::{ApiErrorKind, Reason, State};
use disks::PassthroughPaths;

use crate::budget::{Budget, FeatureUse};
use crate::dh_worker::DhWorker;
use crate::placement;
use crate::watchdog::Watchdog;

mod disks;
mod hardware;

/// The message type of the reactors' mesh.
pub type Message = MeshMessage<Linux>;

/// Creates the main task of the control reactor.
type ControlTask = Box<dyn FnOnce(Linux) -> LocalBoxFuture<'static, ()> + Send>;

/// The running reactors of this process. Dropping it stops them and drops their tasks.
pub struct Machine {
    /// Declared first, so that its tasks release their disks before the data reactors stop.
    control: Runtime<Message>,
    data: Runtime<Message>,
    budget: Budget,
    dh_worker: Arc<dyn Worker>,
    passthrough_paths: PassthroughPaths,
}

impl Machine {
    /// Returns the counters of each data reactor under its number, and those of the control reactor.
    pub fn reactor_stats(&self) -> Vec<(String, Arc<ashlar_runtime::ReactorStats>)> {
        let data = self.data.reactors().iter().map(|it| (it.id().0.to_string(), it));
        let control = self.control.reactors().iter().map(|it| ("control".to_owned(), it));
        data.chain(control).map(|(name, reactor)| (name, Arc::clone(reactor.stats()))).collect()
    }

    /// Starts the control reactor, and the data reactors of `config` close to the devices of `state` and
    /// `config`.
    ///
    /// # Errors
    /// The node does not fit `resources`, or a reactor cannot be started.
    pub fn start(config: &Config, resources: &Resources, state: &State) -> Result<Self, Reason> {
        let failed = |cause: String| Reason::new(ApiErrorKind::Failed, cause);
        let usable: Vec<u32> = ashlar_runtime::usable_cores().into_iter().map(|core| core as u32).collect();
        let recorded = state.local_devices().filter(|device| device.is_open());
        let configured = || config.devices.iter().map(ashlar_config::Device::path);
        let topology = Topology::read(recorded.map(|device| Path::new(&device.path)).chain(configured()));
        let mut cores = placement::place(&config.reactors, &usable, &topology).map_err(failed)?;
        let new_disks = configured().filter(|path| state.device_at(&path.to_string_lossy()).is_none());
        let open = state.local_devices().filter(|device| device.is_open());
        let device_bytes = open.fold(0, |sum, device| device.size_bytes.saturating_add(sum));
        let budget = Budget::fit(
            config,
            resources,
            cores.len(),
            state.disks().count() + new_disks.count(),
            device_bytes,
        )?
        .with_features(FeatureUse::of(state));
        tracing::info!(planned_mib = budget.planned_bytes >> 20, "sized the buffers and caches");
        if budget.reactors < cores.len() {
            let fewer = Reactors { cores: Cores::Count(budget.reactors as u32), ..config.reactors.clone() };
            cores = placement::place(&fewer, &usable, &topology).map_err(failed)?;
        }
        for sentence in &budget.reduced {
            tracing::warn!("reduced to fit resource limits: {sentence}");
        }
        let data = Runtime::start(RuntimeConfig {
            cores: cores.iter().map(|&core| core as usize).collect(),
            pin: config.reactors.pin,
            spin: match config.reactors.spin {
                Spin::For(time) => ashlar_runtime::Spin::Adaptive(time),
                Spin::Always => ashlar_runtime::Spin::Always,
            },
            buffer_bytes: usize::try_from(budget.buffer_bytes / cores.len() as u64).unwrap_or(usize::MAX),
            ring_workers_max: budget.ring_workers_max,
            socket_buffer_bytes: budget.socket_buffer_bytes,
            ..RuntimeConfig::default()
        });
        let data = data.map_err(|error| failed(error.to_string()))?;
        let control = Runtime::start_control().map_err(|error| failed(format!("control plane: {error}")))?;
        let dh_worker =
            DhWorker::start().map_err(|error| failed(format!("authentication thread: {error}")))?;
        Ok(Self {
            control,
            data,
            budget,
            dh_worker: Arc::new(dh_worker),
            passthrough_paths: PassthroughPaths::new(&config.devices),
        })
    }

    /// Returns the sizes that the node runs with.
    pub fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Creates a watchdog for all reactors. The control reactor has the highest number.
    pub fn watchdog(&self) -> Watchdog<Message> {
        Watchdog::new(&[self.data.reactors(), self.control.reactors()].concat())
    }

    /// Runs `task` on the control reactor. A panic in it aborts the process.
    ///
    /// # Errors
    /// The reactor did not accept the task.
    pub fn spawn_control(&self, task: ControlTask) -> Result<(), NoReply> {
        let reactors = self.data.reactors().to_vec();
        let budget = self.budget.clone();
        let dh_worker = Arc::clone(&self.dh_worker);
        let passthrough_paths = self.passthrough_paths.clone();
        self.control.reactors()[0].spawn(move |env, _| async move {
            task(Linux { env, reactors, budget, dh_worker, passthrough_paths }).await
        })
    }
}

/// The [`Machine`] as seen from its control reactor.
pub struct Linux {
    env: ReactorEnv,
    reactors: Vec<ReactorHandle<Message>>,
    budget: Budget,
    dh_worker: Arc<dyn Worker>,
    passthrough_paths: PassthroughPaths,
}

impl Platform for Linux {
    type Mesh = MeshEnd<Message>;

    fn env(&self) -> &ReactorEnv {
        &self.env
    }

    fn reactors(&self) -> u16 {
        self.reactors.len() as u16
    }

    /// Inlining would compile the data path in the crate of the caller.
    #[inline(never)]
    fn start_reactor(&self, reactor: ReactorId, setup: ReactorSetup) {
        let spawned = self.reactors[usize::from(reactor.0)]
            .spawn(|env, mesh| async move { ashlar_node::start_reactor::<Self>(&env, &mesh, setup) });
        spawned.expect("a reactor's inbox is empty at startup");
    }

    fn load(&self, reactor: ReactorId) -> ReactorLoad {
        let stats = self.reactors[usize::from(reactor.0)].stats();
        let asleep_ns = stats.asleep_ns.get();
        ReactorLoad {
            busy: Duration::from_nanos(stats.busy_ns.get()),
            polling: Duration::from_nanos(stats.idle_ns.get().saturating_sub(asleep_ns)),
            asleep: Duration::from_nanos(asleep_ns),
        }
    }

    fn dh_worker(&self) -> Arc<dyn Worker> {
        Arc::clone(&self.dh_worker)
    }

    fn memory_disk(_: &ReactorEnv, size_bytes: u64) -> Device {
        Device::memory(size_bytes)
    }

    fn release(stream: ashlar_runtime::TcpStream) -> Option<ashlar_runtime::Accepted> {
        stream.release().ok()
    }

    /// Returns the multiple of `interval` that is nearest to one interval later.
    fn next_poll(now: Instant, interval: Duration) -> Instant {
        let latest_ns = now.plus(interval + interval / 2).0;
        Instant(latest_ns - latest_ns % interval.as_nanos() as u64)
    }

    fn is_assigned(&self, address: SocketAddr) -> bool {
        is_assigned(address)
    }

    fn check_disk_count(&self, disks: usize) -> Result<(), Reason> {
        self.budget.check_disk(disks)
    }

    fn check_memory_volume(&self, size_bytes: u64, used_bytes: u64) -> Result<(), Reason> {
        self.budget.check_memory_volume(size_bytes, used_bytes)
    }
}

/// Returns false if no network interface has the IP address of `address`.
pub fn is_assigned(mut address: SocketAddr) -> bool {
    address.set_port(0);
    !TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_that_end_at_different_times_start_together() {
        let next_ms =
            |ms: u64| Linux::next_poll(Instant(ms * 1_000_000), Duration::from_secs(1)).0 / 1_000_000;
        assert_eq!([6500, 7000, 7499, 7500].map(next_ms), [8000, 8000, 8000, 9000]);
    }

    #[test]
    fn the_futures_of_operations_stay_small() {
        let (gateway_bytes, owner_bytes) = ashlar_node::operation_future_bytes::<Linux>();
        assert!(gateway_bytes <= 328, "{gateway_bytes} bytes on a gateway");
        assert!(owner_bytes <= 192, "{owner_bytes} bytes on an owner");
    }
}
