//! Devices that a reactor other than the pool's drives.
//!
//! The pool sees every device as a [`PoolDisk`]. If another reactor is the device's *driver*, operations travel
//! there over the mesh, with their buffers by reference. The driver knows nothing of chunks or fences: a
//! [`Disk`] promises no order between operations in flight, so to the pool the hop is only latency.
//!
//! Every operation holds a buffer of a bounded pool, or is one of the few that a store issues at a time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ashlar_api::DeviceBackend;
use ashlar_engine::debug::{ControlState, StoreCheck, check_overlays};
use ashlar_engine::remote::{RequestQueue, Sender, spawn_sender};
use ashlar_env::disk::{DiskError, DiskProbe, Durability};
use ashlar_env::overlay::Overlaid;
use ashlar_env::sync::{Call, CallId, CallTable};
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, BufMut, Disk, DiskInfo, Mesh, ReactorId, Spawn};

use crate::counters::StorageCounters;
use crate::data::either::Either;
use crate::data::hangs::WatchedDisk;
use crate::platform::device_message::{DeviceMessage, DiskNumber, Message, Operation, Output};
use crate::platform::{OpenDisk, Platform};

/// The number of operations that run on one device at once. Further ones are queued.
const IN_FLIGHT_MAX: usize = 4096;

type Calls = CallTable<Result<Output, DiskError>>;

/// A disk that this reactor drives, and its operations.
struct Driven<D> {
    disk: D,
    queue: Rc<RequestQueue<(CallId, D, Operation)>>,
}

/// One reactor's part in driving the pool's devices.
pub(crate) struct Drivers<P: Platform> {
    env: P::Env,
    local_id: ReactorId,
    /// Indexed by reactor.
    senders: Vec<Rc<dyn Sender<DeviceMessage>>>,
    calls: Rc<Calls>,
    last_number: Cell<DiskNumber>,
    /// The disks that this reactor drives for the pool's.
    driven: RefCell<BTreeMap<DiskNumber, Driven<P::Disk>>>,
    counters: Arc<StorageCounters>,
}

impl<P: Platform> Drivers<P> {
    pub fn new(env: &P::Env, mesh: &P::Mesh, counters: Arc<StorageCounters>) -> Self {
        Self {
            env: env.clone(),
            local_id: mesh.local_id(),
            senders: (0..mesh.reactors()).map(|to| spawn_sender(env, mesh, ReactorId(to))).collect(),
            calls: Rc::default(),
            last_number: Cell::new(0),
            driven: RefCell::default(),
            counters,
        }
    }

    /// Returns the handle for a disk that is attached to this reactor.
    pub fn local(&self, disk: P::Disk) -> PoolDisk<P::Disk> {
        PoolDisk(Kind::Local(disk, Arc::clone(&self.counters)))
    }

    /// Attaches `disk` to reactor `driver`, and returns a handle for this reactor. If `driver` cannot take the
    /// disk, this reactor drives it.
    pub async fn attach(&self, disk: P::OpenDisk, driver: ReactorId) -> std::io::Result<PoolDisk<P::Disk>> {
        if driver != self.local_id {
            match self.attach_to(disk.clone(), driver).await {
                Ok(disk) => return Ok(disk),
                Err(error) => tracing::warn!(reactor = driver.0, "reactor cannot drive a device: {error}"),
            }
        }
        Ok(self.local(disk.attach(&self.env)?))
    }

    async fn attach_to(&self, disk: P::OpenDisk, driver: ReactorId) -> Result<PoolDisk<P::Disk>, DiskError> {
        self.last_number.update(|number| number + 1);
        // A read queue of an NVMe controller fails reads during a reset, which the pool would take for a
        // fault of the device.
        let is_shareable = disk.backend().backend != DeviceBackend::Vfio;
        let remote = Remote {
            number: self.last_number.get(),
            sender: Rc::clone(&self.senders[usize::from(driver.0)]),
            calls: Rc::clone(&self.calls),
            info: Cell::new(disk.info()),
            reader: is_shareable.then(|| disk.clone().attach_read_only(&self.env).ok()).flatten(),
        };
        let call = self.calls.call();
        remote.sender.send(DeviceMessage(Message::Attach(call.id(), remote.number, Box::new(disk))));
        remote.apply(call.await?);
        Ok(PoolDisk(Kind::Remote(Rc::new(remote))))
    }

    /// Waits until the drivers have released the idle disks whose handles were dropped before.
    pub async fn wait_for_release(&self) {
        if self.last_number.get() == 0 {
            return;
        }
        for sender in &self.senders {
            let call = self.calls.call();
            sender.send(DeviceMessage(Message::Ping(call.id())));
            let _ = call.await;
        }
    }

    /// Handles a message from reactor `from`.
    pub fn handle_message(&self, from: ReactorId, message: DeviceMessage) {
        let sender = &self.senders[usize::from(from.0)];
        let respond = |call, result| sender.send(DeviceMessage(Message::Response(call, result)));
        match message.0 {
            Message::Attach(call, number, disk) => {
                let disk = *disk.downcast().expect("all reactors have the same platform");
                respond(call, self.drive(number, disk, Rc::clone(sender)));
            }
            Message::Execute(call, number, operation) => {
                let Driven { disk, queue } = &self.driven.borrow()[&number];
                if matches!(operation, Operation::Write(..)) {
                    self.counters.device_writes.fetch_add(1, Ordering::Relaxed);
                }
                queue.push((call, disk.clone(), operation));
            }
            Message::Detach(number) => {
                if let Some(driven) = self.driven.borrow_mut().remove(&number) {
                    driven.queue.close();
                }
            }
            Message::Ping(call) => respond(call, Ok(Output::Done)),
            Message::Response(call, result) => {
                assert!(self.calls.complete(call, result), "{call:?} received two responses");
            }
        }
    }

    /// Attaches `disk` to this reactor. Each disk has its own task, so that a hung one delays no other.
    fn drive(
        &self,
        number: DiskNumber,
        disk: P::OpenDisk,
        sender: Rc<dyn Sender<DeviceMessage>>,
    ) -> Result<Output, DiskError> {
        let disk = disk.attach(&self.env).map_err(|error| DiskError::Medium(error.to_string()))?;
        let (info, queue) = (disk.info(), Rc::default());
        self.driven.borrow_mut().insert(number, Driven { disk, queue: Rc::clone(&queue) });
        self.env.spawn(async move {
            let sender = &sender;
            let answer = |(call, disk, operation)| async move {
                let result = execute(disk, operation).await;
                sender.send(DeviceMessage(Message::Response(call, result)));
            };
            queue.run(IN_FLIGHT_MAX, answer).await;
        });
        Ok(Output::Changed(info))
    }
}

async fn execute(disk: impl Disk, operation: Operation) -> Result<Output, DiskError> {
    match operation {
        Operation::Read(start, buf) => return disk.read(start, buf).await.map(Output::Read),
        Operation::Write(start, data, durability) => disk.write(start, data, durability).await?,
        Operation::Flush => Box::pin(disk.flush()).await?,
        Operation::Discard(range) => Box::pin(disk.discard(range)).await?,
        Operation::WriteZeroes(range, free, durability) => {
            Box::pin(disk.write_zeroes(range, free, durability)).await?;
        }
        Operation::Preallocate(range) => Box::pin(disk.preallocate(range)).await?,
        Operation::Probe => return Box::pin(disk.probe()).await.map(|it| Output::Probed(disk.info(), it)),
        Operation::Resize(size_bytes) => {
            return Box::pin(disk.resize(size_bytes)).await.map(|()| Output::Changed(disk.info()));
        }
    }
    Ok(Output::Done)
}

/// A device of the pool, whichever reactor drives it. Clones refer to the same device.
#[derive(Clone)]
pub(crate) struct PoolDisk<D>(Kind<D>);

#[derive(Clone)]
enum Kind<D> {
    Local(D, Arc<StorageCounters>),
    Remote(Rc<Remote<D>>),
}

/// Verifies the store of a stopped node on `disks`, each given with a display name, without modifying them.
///
/// Uses the disk type of a running node, so that a program with both compiles the engine once.
pub async fn check_offline<E: ashlar_env::Env, D: Overlaid>(
    env: &E,
    disks: Vec<(String, D)>,
    known: ControlState,
) -> StoreCheck {
    let overlay = |(name, disk): (String, D)| {
        (name, WatchedDisk::unwatched(PoolDisk(Kind::Local(disk.overlaid(), Arc::default()))))
    };
    check_overlays(env, disks.into_iter().map(overlay).collect(), known).await
}

/// A disk that another reactor drives.
struct Remote<D> {
    number: DiskNumber,
    sender: Rc<dyn Sender<DeviceMessage>>,
    calls: Rc<Calls>,
    /// The properties that the driver last reported.
    info: Cell<DiskInfo>,
    /// This reactor's own handle, with which reads need no messages.
    reader: Option<D>,
}

impl<D> Remote<D> {
    fn send(&self, operation: Operation) -> Call<Result<Output, DiskError>> {
        let call = self.calls.call();
        self.sender.send(DeviceMessage(Message::Execute(call.id(), self.number, operation)));
        call
    }

    /// Sends an operation that returns no data.
    fn run(self: &Rc<Self>, operation: Operation) -> impl Future<Output = Result<(), DiskError>> + use<D> {
        let (call, this) = (self.send(operation), Rc::clone(self));
        async move { call.await.map(|output| this.apply(output)) }
    }

    fn apply(&self, output: Output) {
        if let Output::Changed(info) = output {
            self.info.set(info);
        }
    }
}

impl<D> Drop for Remote<D> {
    fn drop(&mut self) {
        self.sender.send(DeviceMessage(Message::Detach(self.number)));
    }
}

/// Runs `$local` on a disk of this reactor, and sends `$operation` to any other.
macro_rules! route {
    ($this:expr, $disk:ident => $local:expr, $operation:expr) => {
        match &$this.0 {
            Kind::Local($disk, _) => Either::Left { future: $local },
            Kind::Remote(remote) => Either::Right { future: remote.run($operation) },
        }
    };
}

impl<D: Disk> Disk for PoolDisk<D> {
    fn info(&self) -> DiskInfo {
        match &self.0 {
            Kind::Local(disk, _) => disk.info(),
            Kind::Remote(remote) => remote.info.get(),
        }
    }

    fn read(&self, start: u64, buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let call = match self.reader() {
            Ok(disk) => return Either::Left { future: disk.read(start, buf) },
            Err(remote) => remote.send(Operation::Read(start, buf)),
        };
        let future = async move {
            let Output::Read(buf) = call.await? else { unreachable!("a read returns its buffer") };
            Ok(buf)
        };
        Either::Right { future }
    }

    fn is_memory(&self) -> bool {
        self.reader().is_ok_and(Disk::is_memory)
    }

    fn read_now(&self, start: u64, out: &mut [u8]) -> bool {
        self.reader().is_ok_and(|disk| disk.read_now(start, out))
    }

    fn write(
        &self,
        start: u64,
        data: Buf,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        if let Kind::Local(_, counters) = &self.0 {
            counters.device_writes.fetch_add(1, Ordering::Relaxed);
        }
        route!(self, disk => disk.write(start, data, durability), Operation::Write(start, data, durability))
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        route!(self, disk => disk.flush(), Operation::Flush)
    }

    fn discard(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        route!(self, disk => disk.discard(range), Operation::Discard(range))
    }

    fn write_zeroes(
        &self,
        range: ByteRange,
        free: bool,
        durability: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        route!(self, it => it.write_zeroes(range, free, durability), Operation::WriteZeroes(range, free, durability))
    }

    fn preallocate(&self, range: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        route!(self, disk => disk.preallocate(range), Operation::Preallocate(range))
    }

    fn probe(&self) -> impl Future<Output = Result<DiskProbe, DiskError>> + 'static {
        let remote = match &self.0 {
            Kind::Local(disk, _) => return Either::Left { future: disk.probe() },
            Kind::Remote(remote) => Rc::clone(remote),
        };
        let future = async move {
            let Output::Probed(info, probe) = remote.send(Operation::Probe).await? else {
                unreachable!("a probe returns its result")
            };
            remote.info.set(info);
            Ok(probe)
        };
        Either::Right { future }
    }

    fn resize(&self, size_bytes: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        route!(self, disk => disk.resize(size_bytes), Operation::Resize(size_bytes))
    }
}

impl<D> PoolDisk<D> {
    /// Returns the handle with which this reactor reads, or else the way to the driver.
    fn reader(&self) -> Result<&D, &Remote<D>> {
        match &self.0 {
            Kind::Local(disk, _) => Ok(disk),
            Kind::Remote(remote) => remote.reader.as_ref().ok_or(remote),
        }
    }
}
