//! Starting, reaching and stopping reactors.

use std::future::Future;
use std::io::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::thread::JoinHandle;
use std::time::Duration;

use ashlar_env::buf::PoolPlan;
use ashlar_env::{BufPool, ReactorId, Spawn};
use glommio::{LocalExecutorBuilder, Placement};

use crate::config::{BufferRegistration, RuntimeConfig, Spin};
use crate::disk::queues::RingConfig;
use crate::env::ReactorEnv;
use crate::inbox::{Inbox, Job};
use crate::memory::{BufferMemory, Slab};
use crate::messaging::doorbell::Doorbell;
use crate::messaging::mesh::{self, Endpoints, MeshEnd};
use crate::messaging::reply::{NoReply, Reply, ReplySender, reply, spawn_blocking};
use crate::poller::Poller;
use crate::reactor::Reactor;
use crate::stats::ReactorStats;
use crate::uring::SlabRange;
use crate::{memory, sys, topology};

/// The minimum size of glommio's own I/O memory, which Ashlar does not use.
const GLOMMIO_MEMORY_BYTES: usize = 64 << 10;

/// glommio's preemption timer, set to 34 years to disable it. Ashlar does not need it; `reactor/task.rs`
/// describes how it can stall an executor.
const PREEMPT: Duration = Duration::from_secs(1 << 30);

/// An error from [`Runtime::start`].
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No core was configured.
    #[error("no reactor cores are configured; specify at least one")]
    NoCores,
    /// More than 1024 reactors were configured.
    #[error("{0} reactors are configured, but the maximum is 1024")]
    TooManyCores(usize),
    /// The I/O buffers could not be mapped.
    #[error("cannot map {bytes} bytes of I/O buffers for each reactor: {source}; lower the buffer size")]
    Memory {
        /// The requested size per reactor, in bytes.
        bytes: usize,
        /// The OS error.
        source: io::Error,
    },
    /// A descriptor or thread could not be created.
    #[error("cannot start reactor {reactor}: {source}")]
    Kernel {
        /// The reactor's id.
        reactor: usize,
        /// The OS error.
        source: io::Error,
    },
    /// The glommio executor could not be created.
    #[error(
        "cannot start the executor of reactor {reactor}: {reason}; it needs io_uring and 512 KiB of \
         locked memory (`ulimit -l`)"
    )]
    Executor {
        /// The reactor's id.
        reactor: usize,
        /// The executor's error message.
        reason: String,
    },
}

/// Running reactors, linked by a mesh of messages of type `M`.
pub struct Runtime<M: Send + 'static> {
    handles: Vec<ReactorHandle<M>>,
    threads: Vec<JoinHandle<()>>,
}

/// A handle through which other threads reach a reactor. Clones refer to the same reactor.
pub struct ReactorHandle<M: Send + 'static> {
    id: ReactorId,
    inbox: Arc<Inbox<M>>,
    stats: Arc<ReactorStats>,
}

impl<M: Send + 'static> Clone for ReactorHandle<M> {
    fn clone(&self) -> Self {
        Self { id: self.id, inbox: Arc::clone(&self.inbox), stats: Arc::clone(&self.stats) }
    }
}

/// The role of a runtime's reactors.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Host and disk I/O: pinned if so configured, with buffers in slabs.
    Data,
    /// The control plane: unpinned, with buffers on the heap.
    Control,
}

/// The state passed to a reactor's thread.
struct ReactorInit<M: Send + 'static> {
    id: ReactorId,
    role: Role,
    /// The core to pin the thread to.
    core: Option<usize>,
    config: Arc<RuntimeConfig>,
    buffers: BufPool,
    /// Supplies the memory of the node's internal pools.
    internal_buffers: BufPool,
    ring_config: RingConfig,
    endpoints: Endpoints<M>,
    inbox: Arc<Inbox<M>>,
    doorbell: Arc<Doorbell>,
    stats: Arc<ReactorStats>,
}

impl<M: Send + 'static> Runtime<M> {
    /// Starts a reactor on each core of `config`, and returns when all of them run. A core that the process
    /// may not use is a warning: that reactor runs unpinned.
    ///
    /// A task that panics ends the process, as a reactor in an unknown state must not serve.
    ///
    /// # Errors
    /// [`StartError`]; reactors already started are stopped.
    pub fn start(config: RuntimeConfig) -> Result<Self, StartError> {
        Self::start_as(Role::Data, config)
    }

    /// Starts a single reactor for work that is not latency-critical, on a thread named `control`. It is not
    /// pinned and never spins. Its few buffers are allocated on the heap on first use, so it takes no
    /// hugepages from the data path.
    ///
    /// # Errors
    /// [`StartError`].
    pub fn start_control() -> Result<Self, StartError> {
        let config = RuntimeConfig {
            pin: false,
            spin: Spin::NEVER,
            buffer_bytes: 0,
            link_capacity: 1,
            ..RuntimeConfig::default()
        };
        Self::start_as(Role::Control, config)
    }

    fn start_as(role: Role, config: RuntimeConfig) -> Result<Self, StartError> {
        let count = config.cores.len();
        match count {
            0 => return Err(StartError::NoCores),
            1..=1024 => {}
            _ => return Err(StartError::TooManyCores(count)),
        }
        #[cfg(target_arch = "x86_64")]
        crate::crc::install();
        let kernel = |reactor| move |source| StartError::Kernel { reactor, source };
        let doorbells = (0..count)
            .map(|at| Doorbell::new().map(Arc::new).map_err(kernel(at)))
            .collect::<Result<Vec<_>, _>>()?;
        let config = Arc::new(config);
        let (pools, slabs, memory) = match role {
            Role::Data => buffers(&config)?,
            Role::Control => {
                let pool = || BufPool::on_heap(PoolPlan::for_bytes(config.buffer_bytes));
                (vec![(pool(), pool())], Arc::default(), Arc::default())
            }
        };
        let (started, starting) = mpsc::channel();
        let mut runtime = Self { handles: Vec::with_capacity(count), threads: Vec::with_capacity(count) };
        let endpoints = mesh::links(doorbells.clone(), config.link_capacity);
        for (at, ((doorbell, endpoints), (buffers, internal_buffers))) in
            doorbells.into_iter().zip(endpoints).zip(pools).enumerate()
        {
            let init = ReactorInit {
                id: ReactorId(at as u16),
                role,
                core: config.pin.then_some(config.cores[at]),
                config: Arc::clone(&config),
                buffers,
                internal_buffers,
                ring_config: RingConfig {
                    depth: config.ring_depth,
                    workers_max: config.ring_workers_max,
                    slabs: Arc::clone(&slabs),
                    memory: Arc::clone(&memory),
                },
                endpoints,
                inbox: Arc::new(Inbox::new(config.inbox_capacity, Arc::clone(&doorbell))),
                doorbell,
                stats: Arc::default(),
            };
            runtime.handles.push(ReactorHandle {
                id: init.id,
                inbox: Arc::clone(&init.inbox),
                stats: Arc::clone(&init.stats),
            });
            let started = started.clone();
            let name = match role {
                Role::Data => format!("reactor-{at}"),
                Role::Control => "control".to_owned(),
            };
            let thread = std::thread::Builder::new()
                .name(name)
                .spawn(move || abort_on_panic(|| run_reactor(init, &started)))
                .map_err(kernel(at))?;
            runtime.threads.push(thread);
        }
        drop(started);
        for _ in 0..count {
            starting.recv().expect("each reactor reports its startup result")?;
        }
        Ok(runtime)
    }

    /// Returns the handles of all reactors, ordered by id.
    #[must_use]
    pub fn reactors(&self) -> &[ReactorHandle<M>] {
        &self.handles
    }

    /// Stops all reactors and joins their threads. Tasks are dropped at their current await point; disk
    /// operations already submitted are drained.
    pub fn shutdown(self) {
        drop(self);
    }
}

impl<M: Send + 'static> Drop for Runtime<M> {
    fn drop(&mut self) {
        for handle in &self.handles {
            handle.inbox.stop();
        }
        for thread in self.threads.drain(..) {
            // A panic on a reactor has ended the process already.
            let _ = thread.join();
        }
    }
}

impl<M: Send + 'static> ReactorHandle<M> {
    /// Returns the reactor's id.
    #[must_use]
    pub fn id(&self) -> ReactorId {
        self.id
    }

    /// Returns the reactor's statistics.
    #[must_use]
    pub fn stats(&self) -> &Arc<ReactorStats> {
        &self.stats
    }

    /// Calls `begin` on the reactor and spawns the returned future there.
    ///
    /// # Errors
    /// [`NoReply::Busy`] or [`NoReply::Stopped`]; nothing was started.
    pub fn spawn<F>(
        &self,
        begin: impl FnOnce(ReactorEnv, MeshEnd<M>) -> F + Send + 'static,
    ) -> Result<(), NoReply>
    where
        F: Future<Output = ()> + 'static,
    {
        let job: Job<M> = Box::new(move |env, mesh| env.spawn(begin(env.clone(), mesh.clone())));
        self.inbox.push(job)
    }

    /// Calls `begin` on the reactor, spawns the returned future there, and replies with its output. A panic
    /// in this task is only reported to the caller.
    pub fn call<T, F>(&self, begin: impl FnOnce(ReactorEnv, MeshEnd<M>) -> F + Send + 'static) -> Reply<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let (sender, receiver) = reply();
        let (error_sender, error_receiver) = reply();
        let job: Job<M> = Box::new(move |env, mesh| {
            let task_env = env.clone();
            let task_mesh = mesh.clone();
            let task = reply_with(sender, async move { begin(task_env, task_mesh).await });
            env.spawn_as(std::any::type_name::<F>(), Box::pin(task));
        });
        match self.inbox.push(job) {
            Ok(()) => receiver,
            Err(reason) => {
                error_sender.send(Err(reason));
                error_receiver
            }
        }
    }
}

/// Runs `task` and replies with its output, or with an error if it panics.
async fn reply_with<T>(sender: ReplySender<T>, task: impl Future<Output = T>) {
    let mut task = pin!(task);
    let result = std::future::poll_fn(|cx| match catch_unwind(AssertUnwindSafe(|| task.as_mut().poll(cx))) {
        Ok(poll) => poll.map(Ok),
        Err(_) => Poll::Ready(Err(NoReply::Panicked)),
    })
    .await;
    sender.send(result);
}

/// The result of [`buffers`].
type Buffers = (Vec<(BufPool, BufPool)>, Arc<[SlabRange]>, Arc<BufferMemory>);

/// Allocates the I/O buffers. Returns each reactor's host pool and internal pool, the slabs to
/// register, and the ranges of all slabs.
///
/// The internal slabs are as large as the host slabs. They are also committed on first use, or use hugepages
/// if enough are left after the host slabs.
fn buffers(config: &RuntimeConfig) -> Result<Buffers, StartError> {
    let plan = PoolPlan::for_bytes(config.buffer_bytes);
    let bytes = plan.total_bytes();
    let nodes = topology::cores(Path::new("/sys"));
    let node = |core: &usize| nodes.get(&u32::try_from(*core).ok()?).copied().filter(|_| config.pin);
    let map = || {
        let slabs = config.cores.iter().map(|core| memory::map_on(bytes, node(core)));
        slabs.collect::<io::Result<Vec<_>>>().map_err(|source| StartError::Memory { bytes, source })
    };
    let hosts = map()?;
    let internal = map()?;
    let registers = |slabs: &[Slab]| match config.register {
        BufferRegistration::Hugepages => slabs.iter().all(|slab| slab.huge),
        BufferRegistration::Always => true,
        BufferRegistration::Never => false,
    };
    let registered = [&hosts, &internal].into_iter().take_while(|slabs| registers(slabs));
    let ranges = registered.flatten().map(Slab::range).collect();
    let ranges_of = |slabs: &[Slab]| slabs.iter().map(|slab| (slab.range(), slab.huge)).collect();
    let memory = BufferMemory { hosts: ranges_of(&hosts), internal: ranges_of(&internal) };
    let mut numbers = 0..;
    let mut pools = |slabs: Vec<Slab>| {
        let pools = slabs.into_iter().zip(&mut numbers);
        pools.map(|(slab, number)| BufPool::on_slab(plan, slab.pages, number)).collect::<Vec<_>>()
    };
    let hosts = pools(hosts);
    let internal = pools(internal);
    Ok((hosts.into_iter().zip(internal).collect(), ranges, Arc::new(memory)))
}

/// Aborts the process if `body` panics. The panic hook has already printed the cause.
fn abort_on_panic(body: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(body)).is_err() {
        // Standard error may be stalled or closed, and neither may delay the abort for long.
        let last_line = b"ashlar: a reactor failed; aborting so that hosts fail over immediately\n";
        let _ = spawn_blocking(|| io::stderr().write_all(last_line)).wait_timeout(Duration::from_millis(500));
        std::process::abort();
    }
}

/// The body of a reactor's thread.
fn run_reactor<M: Send + 'static>(init: ReactorInit<M>, started: &mpsc::Sender<Result<(), StartError>>) {
    let reactor = usize::from(init.id.0);
    if let Some(core) = init.core
        && let Err(error) = sys::pin_thread(core)
    {
        tracing::warn!(reactor, core, %error, "cannot pin a reactor; running it unpinned");
    }
    if init.role == Role::Data {
        sys::minimize_timer_slack();
    }
    let executor = LocalExecutorBuilder::new(Placement::Unbound)
        .name(&format!("reactor-{reactor}"))
        .io_memory(GLOMMIO_MEMORY_BYTES)
        .preempt_timer(PREEMPT)
        .make();
    let executor = match executor {
        Ok(executor) => executor,
        Err(error) => {
            let _ = started.send(Err(StartError::Executor { reactor, reason: error.to_string() }));
            init.inbox.close();
            return;
        }
    };
    let inbox = Arc::clone(&init.inbox);
    executor.run(async move {
        let state = match Reactor::new(Arc::clone(&init.doorbell), Arc::clone(&init.stats)) {
            Ok(state) => Rc::new(state),
            Err(source) => {
                let _ = started.send(Err(StartError::Kernel { reactor, source }));
                return;
            }
        };
        let env = ReactorEnv::new(
            init.id,
            state,
            init.ring_config,
            init.buffers,
            init.internal_buffers,
            init.config.socket_buffer_bytes,
        );
        let mesh = MeshEnd::new(init.endpoints, init.stats);
        let poller = Poller::new(env, mesh, init.inbox, init.config.spin);
        let _ = started.send(Ok(()));
        poller.await;
    });
    drop(executor);
    inbox.close();
}
