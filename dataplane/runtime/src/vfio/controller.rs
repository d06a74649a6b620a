//! A controller's life cycle. It is initialized on the thread that opens it and then driven by one reactor.
//! Other reactors read through their own I/O queues.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::ThreadId;
use std::time::{Duration, Instant as StdInstant};

use ashlar_env::Instant;
use ashlar_nvme::{
    Config, ControllerInfo, Counters, Driver, EndReason, Event, Health, Layout, Outcome, ReadQueue, Request,
    SubmitError,
};

use super::namespaces::{InUse, Namespaces};
use super::platform::VfioPlatform;
use super::{NO_IOMMU_VARIABLE, PciAddress, VfioError};
use crate::memory::BufferMemory;
use crate::sys;

/// The size of an I/O queue, which holds one command less than this.
const QUEUE_DEPTH: u16 = 256;

/// The initialization timeout. A controller's own timeout can be up to 127 s.
const INIT_TIMEOUT: Duration = Duration::from_secs(150);

/// How long a blocking close waits for the reads of a read queue. The driver has its own timeouts for those,
/// and CAP.TO for a shutdown.
const READ_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The controllers that this process has open. Namespaces of the same controller share an entry.
static OPEN: Mutex<Vec<(PciAddress, Weak<Controller>)>> = Mutex::new(Vec::new());

/// Serializes opens, so that concurrent callers share one controller. Separate from `OPEN`, because an open
/// may take minutes and must not block other users.
static OPENING: Mutex<()> = Mutex::new(());

/// A controller that this process drives, for metrics.
#[derive(Clone, Debug)]
pub struct ControllerReport {
    /// Its PCI address.
    pub address: String,
    /// Its model number.
    pub model: String,
    /// Its serial number.
    pub serial: String,
    /// Its SMART log, at most a few minutes old.
    pub health: Option<Health>,
    /// The driver's counters.
    pub counters: Counters,
    /// Whether one of its namespaces is latched as failed and rejects writes.
    pub failed: bool,
}

/// Returns a report for each controller that this process has open, ordered by PCI address.
#[must_use]
pub fn controllers() -> Vec<ControllerReport> {
    let open: Vec<_> =
        OPEN.lock().expect("lock is not poisoned").iter().filter_map(|(_, it)| it.upgrade()).collect();
    let mut reports: Vec<_> = open.iter().map(|controller| controller.report()).collect();
    reports.sort_by(|a, b| a.address.cmp(&b.address));
    reports
}

/// A reactor's role for a controller.
#[derive(Debug)]
enum Role {
    Driver(Box<Driver>),
    /// A read-only I/O queue.
    ReadQueue(Box<ReadQueue>),
}

/// One reactor's state for a controller.
#[derive(Debug)]
pub(crate) struct Core {
    role: Role,
    pub(crate) platform: VfioPlatform,
    /// The deadline for draining a read queue in a blocking close.
    drain_deadline: Option<StdInstant>,
}

impl Core {
    fn new(role: Role, platform: VfioPlatform) -> Self {
        Self { role, platform, drain_deadline: None }
    }

    /// Maps the I/O buffers for DMA: host buffers immediately, internal buffers on first use.
    pub(crate) fn map_for_dma(&mut self, memory: &BufferMemory) -> Result<(), VfioError> {
        memory.internal.iter().for_each(|&(range, huge)| self.platform.register_on_demand(range, huge));
        memory.hosts.iter().try_for_each(|&(range, huge)| self.platform.map_for_dma(range, huge))
    }

    /// Whether this reactor drives it.
    pub(crate) fn is_owner(&self) -> bool {
        matches!(self.role, Role::Driver(_))
    }

    /// Polls the driver or read queue once. Returns true if there was any work.
    pub(crate) fn poll(&mut self, now: Instant) -> bool {
        match &mut self.role {
            Role::Driver(driver) => {
                let did_work = driver.poll(&mut self.platform, now);
                if driver.take_released() {
                    self.platform.wake_read_queues();
                }
                did_work
            }
            Role::ReadQueue(read_queue) => {
                let did_work = read_queue.poll(&mut self.platform, now);
                if read_queue.ended() {
                    // A hot-removal blocks in the kernel until the device is released.
                    self.platform.release();
                }
                did_work
            }
        }
    }

    /// Rings the doorbell for new commands.
    pub(crate) fn ring_doorbell(&mut self) {
        match &mut self.role {
            Role::Driver(driver) => driver.ring_doorbell(&mut self.platform),
            Role::ReadQueue(read_queue) => read_queue.ring_doorbell(&mut self.platform),
        }
    }

    /// Returns true if commands were queued since the doorbell was last rung.
    pub(crate) fn needs_doorbell(&self) -> bool {
        match &self.role {
            Role::Driver(driver) => driver.needs_doorbell(),
            Role::ReadQueue(read_queue) => read_queue.needs_doorbell(),
        }
    }

    /// Checks whether a command can be submitted now. [`SubmitError::Full`] means that it should wait. A read
    /// never waits for a read queue that is being recreated, because the driving reactor can serve it
    /// instead.
    pub(crate) fn check_capacity(&self) -> Result<(), SubmitError> {
        let can_submit = match &self.role {
            Role::Driver(driver) => driver.ended().is_some() || driver.can_submit(0),
            Role::ReadQueue(read_queue) if !read_queue.is_open() => {
                return Err(SubmitError::Ended(EndReason::Closed));
            }
            Role::ReadQueue(read_queue) => !read_queue.is_full(),
        };
        if can_submit { Ok(()) } else { Err(SubmitError::Full) }
    }

    pub(crate) fn submit(&mut self, now: Instant, request: &Request<'_>) -> Result<(), SubmitError> {
        match &mut self.role {
            Role::Driver(driver) => driver.submit(&mut self.platform, now, 0, request),
            Role::ReadQueue(read_queue) => read_queue.submit(&mut self.platform, now, request),
        }
    }

    pub(crate) fn pop_outcome(&mut self) -> Option<Outcome> {
        match &mut self.role {
            Role::Driver(driver) => driver.pop_outcome(),
            Role::ReadQueue(read_queue) => read_queue.pop_outcome(),
        }
    }

    /// Returns the next event. Only the driving reactor receives events.
    pub(crate) fn pop_event(&mut self) -> Option<Event> {
        match &mut self.role {
            Role::Driver(driver) => driver.pop_event(),
            Role::ReadQueue(_) => None,
        }
    }

    /// Requests the controller's health log.
    pub(crate) fn request_health(&mut self) {
        if let Role::Driver(driver) = &mut self.role {
            driver.request_health();
        }
    }

    pub(crate) fn next_poll(&self, now: Instant) -> Instant {
        match &self.role {
            Role::Driver(driver) => driver.next_poll(now),
            Role::ReadQueue(read_queue) => read_queue.next_poll(),
        }
    }

    /// Returns the counters of this driver or read queue.
    pub(crate) fn counters(&self) -> Counters {
        match &self.role {
            Role::Driver(driver) => driver.counters(),
            Role::ReadQueue(read_queue) => read_queue.counters(),
        }
    }

    /// Returns the number of commands in flight.
    pub(crate) fn outstanding(&self) -> usize {
        match &self.role {
            Role::Driver(driver) => driver.outstanding(),
            Role::ReadQueue(read_queue) => read_queue.outstanding(),
        }
    }

    /// Starts a shutdown, which flushes the controller's cache, if this reactor drives it.
    /// [`Self::is_stopped`] becomes true when it completes, or when it times out and DMA has been disabled.
    pub(crate) fn shut_down(&mut self, now: Instant) {
        if let Role::Driver(driver) = &mut self.role {
            driver.shut_down(&mut self.platform, now);
        }
    }

    /// Shuts the controller down or drains the read queue, and blocks until done. Returns true if the
    /// controller can no longer access the commands' memory.
    pub(crate) fn close(&mut self) -> bool {
        self.shut_down(Instant(sys::monotonic_ns()));
        let until = *self.drain_deadline.get_or_insert_with(|| StdInstant::now() + READ_DRAIN_TIMEOUT);
        while !self.is_stopped() && (self.is_owner() || StdInstant::now() < until) {
            self.poll(Instant(sys::monotonic_ns()));
            std::thread::sleep(Duration::from_micros(100));
        }
        match &self.role {
            Role::Driver(driver) => driver.ended().is_some() && !driver.holds_memory(),
            Role::ReadQueue(read_queue) => read_queue.outstanding() == 0,
        }
    }

    /// Returns true if the shutdown or drain has finished.
    pub(crate) fn is_stopped(&self) -> bool {
        match &self.role {
            Role::Driver(driver) => driver.ended().is_some(),
            Role::ReadQueue(read_queue) => read_queue.outstanding() == 0,
        }
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        if self.close() && self.is_owner() {
            self.platform.recycle();
        }
    }
}

/// The state of an open controller, shared by all its users.
#[derive(Debug)]
pub(crate) struct Controller {
    pub(crate) address: PciAddress,
    pub(crate) info: ControllerInfo,
    pub(crate) volatile_cache: bool,
    /// True if FUA writes need a flush to be durable.
    pub(crate) ignores_fua: bool,
    pub(crate) namespaces: Namespaces,
    /// The driver, until a reactor takes it.
    core: Mutex<Option<Core>>,
    /// The read queues that no reactor has taken yet.
    read_queues: Mutex<Vec<Core>>,
    /// The most recent health log.
    pub(crate) health: Mutex<Option<Health>>,
    /// The counters last published by each reactor.
    pub(crate) counters: Mutex<Vec<(ThreadId, Counters)>>,
    /// Set if Write Zeroes is advertised but turned out to be unsupported.
    pub(crate) write_zeroes_unsupported: AtomicBool,
    /// Which namespaces are in use.
    pub(crate) in_use: InUse,
    /// Set while its reactor shuts it down because it has no users left.
    pub(crate) is_closing: AtomicBool,
    /// Set once it is hot-removed or returned to the kernel. The next open starts afresh.
    pub(crate) gone: AtomicBool,
}

impl Controller {
    /// Opens and initializes the controller, or returns it if it is already open. Blocks.
    pub(crate) fn open(address: PciAddress) -> Result<Arc<Self>, VfioError> {
        Self::open_with(address, Self::bring_up)
    }

    fn open_with(
        address: PciAddress,
        bring_up: impl FnOnce(PciAddress) -> Result<Self, VfioError>,
    ) -> Result<Arc<Self>, VfioError> {
        let _opening = OPENING.lock().expect("lock is not poisoned");
        match Self::find_open(address) {
            Some(controller) if controller.is_closing.load(Ordering::Relaxed) => Err(VfioError::InUse),
            Some(controller) => Ok(controller),
            None => {
                let controller = Arc::new(bring_up(address)?);
                let mut open = OPEN.lock().expect("lock is not poisoned");
                open.push((address, Arc::downgrade(&controller)));
                Ok(controller)
            }
        }
    }

    /// Returns the open controller at `address`, if any, and prunes those that are gone.
    fn find_open(address: PciAddress) -> Option<Arc<Self>> {
        let mut open = OPEN.lock().expect("lock is not poisoned");
        open.retain(|(_, controller)| {
            controller.upgrade().is_some_and(|controller| !controller.gone.load(Ordering::Relaxed))
        });
        open.iter().find(|(at, _)| *at == address).and_then(|(_, controller)| controller.upgrade())
    }

    fn bring_up(address: PciAddress) -> Result<Self, VfioError> {
        // One queue per possible reactor: the driver's, and read queues for the others.
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let queues = Layout::new(threads.min(usize::from(u16::MAX)) as u16, QUEUE_DEPTH);
        let allow_no_iommu = std::env::var(NO_IOMMU_VARIABLE).is_ok_and(|value| value == "allow");
        let mut platform =
            VfioPlatform::open(address, queues.total_bytes(), queues.queues(), allow_no_iommu)?;
        let layout = Layout::new(platform.interrupts(), QUEUE_DEPTH);
        let mut driver = Driver::new(Config { interrupts: true, ..Config::new(layout) });
        let ready = wait_until_ready(&mut driver, &mut platform);
        let read_queues = ready.and_then(|()| read_queues(&mut driver, &platform, layout));
        let info = driver.info().cloned();
        let volatile_cache = driver.volatile_cache();
        let namespaces = Namespaces::from_driver(&driver);
        // Create the core first, so that an error below shuts the controller down.
        let core = Core::new(Role::Driver(Box::new(driver)), platform);
        let read_queues = read_queues?;
        let info = info.expect("a controller that is ready was identified");
        tracing::info!(
            pci = %address, model = info.model, serial = info.serial, firmware = info.firmware,
            "opened NVMe controller through VFIO"
        );
        Ok(Self {
            address,
            ignores_fua: volatile_cache && ashlar_nvme::ignores_fua(&info.model),
            info,
            volatile_cache,
            namespaces,
            core: Mutex::new(Some(core)),
            read_queues: Mutex::new(read_queues),
            health: Mutex::default(),
            counters: Mutex::default(),
            write_zeroes_unsupported: AtomicBool::new(false),
            in_use: InUse::default(),
            is_closing: AtomicBool::new(false),
            gone: AtomicBool::new(false),
        })
    }

    fn report(&self) -> ControllerReport {
        let health = *self.health.lock().expect("lock is not poisoned");
        let published = self.counters.lock().expect("lock is not poisoned");
        let counters = published.iter().fold(Counters::default(), |sum, (_, counters)| sum.plus(counters));
        let failed = self.in_use.has_failed();
        ControllerReport {
            address: self.address.to_string(),
            model: self.info.model.clone(),
            serial: self.info.serial.clone(),
            health,
            counters,
            failed,
        }
    }

    /// Takes the driver for the reactor that will own it. Returns `None` if it is already taken.
    pub(crate) fn take(&self) -> Option<Core> {
        self.core.lock().expect("lock is not poisoned").take()
    }

    /// Takes a read queue for another reactor, if one is left.
    pub(crate) fn take_read_queue(&self) -> Option<Core> {
        self.read_queues.lock().expect("lock is not poisoned").pop()
    }

    /// Drops the unclaimed read queues. The kernel and the next open wait for their release.
    pub(crate) fn drop_read_queues(&self) {
        self.read_queues.lock().expect("lock is not poisoned").clear();
    }

    /// Publishes the calling thread's counters.
    pub(crate) fn publish_counters(&self, counters: Counters) {
        let thread = std::thread::current().id();
        let mut published = self.counters.lock().expect("lock is not poisoned");
        match published.iter_mut().find(|(of, _)| *of == thread) {
            Some((_, known)) => *known = counters,
            None => published.push((thread, counters)),
        }
    }
}

/// Initializes a controller and blocks until it is ready.
fn wait_until_ready(driver: &mut Driver, platform: &mut VfioPlatform) -> Result<(), VfioError> {
    let until = StdInstant::now() + INIT_TIMEOUT;
    while !driver.is_ready() {
        driver.poll(platform, Instant(sys::monotonic_ns()));
        if let Some(reason) = driver.ended() {
            return Err(VfioError::Unusable(reason.to_string()));
        }
        if StdInstant::now() >= until {
            return Err(VfioError::Unusable("controller initialisation timed out".into()));
        }
        std::thread::sleep(Duration::from_micros(50));
    }
    Ok(())
}

/// Creates read queues from all I/O queues but the first, as far as the controller has granted them.
fn read_queues(driver: &mut Driver, platform: &VfioPlatform, layout: Layout) -> Result<Vec<Core>, VfioError> {
    let mut read_queues = Vec::new();
    for queue in 1..layout.queues() {
        if let Some(read_queue) = driver.delegate(usize::from(queue)) {
            let platform = platform
                .read_queue(queue)
                .map_err(VfioError::io("create a read queue for another reactor"))?;
            read_queues.push(Core::new(Role::ReadQueue(Box::new(read_queue)), platform));
        }
    }
    Ok(read_queues)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_slow_open_does_not_block_controller_reports() {
        let mut reports = None;
        let opened = Controller::open_with("0000:01:00.0".parse().unwrap(), |_| {
            let (sender, published) = mpsc::channel();
            std::thread::spawn(move || sender.send(controllers().len()));
            reports = published.recv_timeout(Duration::from_secs(10)).ok();
            Err(VfioError::NotBound)
        });
        assert!(matches!(opened, Err(VfioError::NotBound)));
        assert_eq!(reports, Some(0));
    }
}
