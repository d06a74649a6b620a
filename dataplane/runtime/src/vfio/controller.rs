//! A controller from its opening to its end: brought up on the thread that opens it, then driven by one reactor, and read by others through
//! I/O queues of their own.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::ThreadId;
use std::time::{Duration, Instant as StdInstant};

use ashlar_env::Instant;
use ashlar_nvme::{
    Config, ControllerInfo, Counters, Driver, EndReason, Event, Health, Layout, Outcome, ReadQueue, Refused,
    Request,
};

use super::namespaces::{InUse, Namespaces};
use super::platform::VfioPlatform;
use super::{NO_IOMMU_VARIABLE, OpenFailure, PciAddress};
use crate::memory::BufferMemory;
use crate::sys;

/// Commands in an I/O queue at most, plus one.
const QUEUE_DEPTH: u16 = 256;

/// How long the bring-up may take: a controller's own time-out is up to 127 s.
const BRING_UP_MAX: Duration = Duration::from_secs(150);

/// How long the reads of a branch may take to end where a thread waits for them. The driver has bounds of its own for that, and for
/// a controller that is to stop: CAP.TO.
const READS_END_MAX: Duration = Duration::from_secs(2);

/// The controllers that this process has open: two namespaces of one share it.
static OPEN: Mutex<Vec<(PciAddress, Weak<Controller>)>> = Mutex::new(Vec::new());

/// Held by who opens a controller, so that two who ask for one share it. That may take minutes, for which nobody else waits.
static OPENING: Mutex<()> = Mutex::new(());

/// A controller that this process drives, for metrics.
#[derive(Clone, Debug)]
pub struct ControllerReport {
    /// Its PCI address.
    pub address: String,
    /// Its SMART log, at most some minutes old.
    pub health: Option<Health>,
    /// What its driver did.
    pub counters: Counters,
    /// Whether a namespace of its is latched: no more writes go there.
    pub failed: bool,
}

/// The controllers that this process drives now, by address.
#[must_use]
pub fn controllers() -> Vec<ControllerReport> {
    let open: Vec<_> =
        OPEN.lock().expect("no panic while held").iter().filter_map(|(_, it)| it.upgrade()).collect();
    let mut reports: Vec<_> = open.iter().map(|controller| controller.report()).collect();
    reports.sort_by(|a, b| a.address.cmp(&b.address));
    reports
}

/// What a reactor has of a controller.
#[derive(Debug)]
enum Role {
    Driver(Box<Driver>),
    /// A queue to read by.
    Branch(Box<ReadQueue>),
}

/// A controller as one reactor uses it.
#[derive(Debug)]
pub(crate) struct Core {
    role: Role,
    pub(crate) platform: VfioPlatform,
    /// How long a thread that ends waits for a branch.
    reads_until: Option<StdInstant>,
}

impl Core {
    fn new(role: Role, platform: VfioPlatform) -> Self {
        Self { role, platform, reads_until: None }
    }

    /// Lets the controller reach the I/O buffers: hosts' at once, the node's own as they are used.
    pub(crate) fn lend(&mut self, memory: &BufferMemory) -> Result<(), OpenFailure> {
        memory.own.iter().for_each(|&(range, huge)| self.platform.offer(range, huge));
        memory.hosts.iter().try_for_each(|&(range, huge)| self.platform.lend(range, huge))
    }

    /// Whether this reactor drives it.
    pub(crate) fn drives(&self) -> bool {
        matches!(self.role, Role::Driver(_))
    }

    /// Looks at everything once; `true` if there was anything.
    pub(crate) fn turn(&mut self, now: Instant) -> bool {
        match &mut self.role {
            Role::Driver(driver) => {
                let worked = driver.turn(&mut self.platform, now);
                if driver.take_released() {
                    self.platform.wake_branches();
                }
                worked
            }
            Role::Branch(branch) => {
                let worked = branch.turn(&mut self.platform, now);
                if branch.ended() {
                    // The kernel waits for it where the controller is being removed.
                    self.platform.let_go();
                }
                worked
            }
        }
    }

    /// Tells the controller of new commands.
    pub(crate) fn ring(&mut self) {
        match &mut self.role {
            Role::Driver(driver) => driver.ring(&mut self.platform),
            Role::Branch(branch) => branch.ring(&mut self.platform),
        }
    }

    /// Whether commands were taken that the controller was not told of.
    pub(crate) fn has_unrung(&self) -> bool {
        match &self.role {
            Role::Driver(driver) => driver.has_unrung(),
            Role::Branch(branch) => branch.has_unrung(),
        }
    }

    /// Whether a command can be submitted now; [`Refused::Full`] where it can wait. No read waits for a queue that is made anew: it can
    /// be asked for where the driver is.
    pub(crate) fn check_room(&self) -> Result<(), Refused> {
        let has_room = match &self.role {
            Role::Driver(driver) => driver.ended().is_some() || driver.has_room(0),
            Role::Branch(branch) if !branch.is_open() => return Err(Refused::Ended(EndReason::Closed)),
            Role::Branch(branch) => !branch.is_full(),
        };
        if has_room { Ok(()) } else { Err(Refused::Full) }
    }

    pub(crate) fn submit(&mut self, now: Instant, request: &Request<'_>) -> Result<(), Refused> {
        match &mut self.role {
            Role::Driver(driver) => driver.submit(&mut self.platform, now, 0, request),
            Role::Branch(branch) => branch.submit(&mut self.platform, now, request),
        }
    }

    pub(crate) fn pop_outcome(&mut self) -> Option<Outcome> {
        match &mut self.role {
            Role::Driver(driver) => driver.pop_outcome(),
            Role::Branch(branch) => branch.pop_outcome(),
        }
    }

    /// The next event; they are all told where the driver is.
    pub(crate) fn pop_event(&mut self) -> Option<Event> {
        match &mut self.role {
            Role::Driver(driver) => driver.pop_event(),
            Role::Branch(_) => None,
        }
    }

    /// Has the controller's health looked up.
    pub(crate) fn ask_health(&mut self) {
        if let Role::Driver(driver) = &mut self.role {
            driver.ask_health();
        }
    }

    pub(crate) fn next_turn(&self, now: Instant) -> Instant {
        match &self.role {
            Role::Driver(driver) => driver.next_turn(now),
            Role::Branch(branch) => branch.next_turn(),
        }
    }

    /// What was done through it.
    pub(crate) fn counters(&self) -> Counters {
        match &self.role {
            Role::Driver(driver) => driver.counters(),
            Role::Branch(branch) => branch.counters(),
        }
    }

    /// Commands under way.
    pub(crate) fn in_use(&self) -> usize {
        match &self.role {
            Role::Driver(driver) => driver.in_use(),
            Role::Branch(branch) => branch.in_use(),
        }
    }

    /// Has the controller write back its cache and stop, where this reactor drives it; [`Self::is_over`] once it has, or its own
    /// time-out has passed and it was cut off.
    pub(crate) fn shut_down(&mut self, now: Instant) {
        if let Role::Driver(driver) = &mut self.role {
            driver.shut_down(&mut self.platform, now);
        }
    }

    /// The same, or the end of a branch's reads; blocks for that long. Whether the controller cannot reach their memory any more.
    pub(crate) fn close(&mut self) -> bool {
        self.shut_down(Instant(sys::monotonic_ns()));
        let until = *self.reads_until.get_or_insert_with(|| StdInstant::now() + READS_END_MAX);
        while !self.is_over() && (self.drives() || StdInstant::now() < until) {
            self.turn(Instant(sys::monotonic_ns()));
            std::thread::sleep(Duration::from_micros(100));
        }
        match &self.role {
            Role::Driver(driver) => driver.ended().is_some() && !driver.holds_memory(),
            Role::Branch(branch) => branch.in_use() == 0,
        }
    }

    /// Whether nothing is to be waited for any more.
    pub(crate) fn is_over(&self) -> bool {
        match &self.role {
            Role::Driver(driver) => driver.ended().is_some(),
            Role::Branch(branch) => branch.in_use() == 0,
        }
    }
}

impl Drop for Core {
    fn drop(&mut self) {
        if self.close() && self.drives() {
            self.platform.give_back();
        }
    }
}

/// An open controller, as all who use it share it.
#[derive(Debug)]
pub(crate) struct Controller {
    pub(crate) address: PciAddress,
    pub(crate) info: ControllerInfo,
    pub(crate) volatile_cache: bool,
    /// Whether writes that are to be durable are so only after a flush.
    pub(crate) forgets_fua: bool,
    pub(crate) namespaces: Namespaces,
    /// Until a reactor takes it.
    core: Mutex<Option<Core>>,
    /// Queues to read by, until other reactors take them.
    branches: Mutex<Vec<Core>>,
    /// What was last heard of it.
    pub(crate) health: Mutex<Option<Health>>,
    /// What was done through it, as far as each reactor has told.
    pub(crate) counters: Mutex<Vec<(ThreadId, Counters)>>,
    /// It was found not to do Write Zeroes, though it says that it knows it.
    pub(crate) lacks_zeroes: AtomicBool,
    /// Which namespaces are in use.
    pub(crate) in_use: InUse,
    /// Its reactor has it stopped, for nobody uses it any more.
    pub(crate) is_closing: AtomicBool,
    /// It was taken out of the machine, or given back to the kernel: the next who wants it opens it anew.
    pub(crate) gone: AtomicBool,
}

impl Controller {
    /// Opens the controller and brings it up, or shares the one that is open. Blocks.
    pub(crate) fn open(address: PciAddress) -> Result<Arc<Self>, OpenFailure> {
        Self::open_by(address, Self::bring_up)
    }

    fn open_by(
        address: PciAddress,
        bring_up: impl FnOnce(PciAddress) -> Result<Self, OpenFailure>,
    ) -> Result<Arc<Self>, OpenFailure> {
        let _opening = OPENING.lock().expect("no panic while held");
        match Self::known(address) {
            Some(controller) if controller.is_closing.load(Ordering::Relaxed) => Err(OpenFailure::InUse),
            Some(controller) => Ok(controller),
            None => {
                let controller = Arc::new(bring_up(address)?);
                let mut open = OPEN.lock().expect("no panic while held");
                open.push((address, Arc::downgrade(&controller)));
                Ok(controller)
            }
        }
    }

    /// The one at this address, if it is open. Forgets those that are gone.
    fn known(address: PciAddress) -> Option<Arc<Self>> {
        let mut open = OPEN.lock().expect("no panic while held");
        open.retain(|(_, controller)| {
            controller.upgrade().is_some_and(|controller| !controller.gone.load(Ordering::Relaxed))
        });
        open.iter().find(|(at, _)| *at == address).and_then(|(_, controller)| controller.upgrade())
    }

    fn bring_up(address: PciAddress) -> Result<Self, OpenFailure> {
        // One for each reactor there may be: that of the driver, and others that read.
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let queues = Layout::new(threads.min(usize::from(u16::MAX)) as u16, QUEUE_DEPTH);
        let allow_no_iommu = std::env::var(NO_IOMMU_VARIABLE).is_ok_and(|value| value == "allow");
        let mut platform =
            VfioPlatform::open(address, queues.total_bytes(), queues.queues(), allow_no_iommu)?;
        let layout = Layout::new(platform.interrupts(), QUEUE_DEPTH);
        let mut driver = Driver::new(Config { interrupts: true, ..Config::new(layout) });
        let ready = wait_until_ready(&mut driver, &mut platform);
        let branches = ready.and_then(|()| branches(&mut driver, &platform, layout));
        let (info, volatile_cache) = (driver.info().cloned(), driver.volatile_cache());
        let namespaces = Namespaces::of(&driver);
        // Shut down again where it cannot be used.
        let core = Core::new(Role::Driver(Box::new(driver)), platform);
        let branches = branches?;
        let info = info.expect("a controller that is ready was identified");
        tracing::info!(
            pci = %address, model = info.model, serial = info.serial, firmware = info.firmware,
            "an NVMe controller is driven by this process"
        );
        Ok(Self {
            address,
            forgets_fua: volatile_cache && ashlar_nvme::forgets_fua(&info.model),
            info,
            volatile_cache,
            namespaces,
            core: Mutex::new(Some(core)),
            branches: Mutex::new(branches),
            health: Mutex::default(),
            counters: Mutex::default(),
            lacks_zeroes: AtomicBool::new(false),
            in_use: InUse::default(),
            is_closing: AtomicBool::new(false),
            gone: AtomicBool::new(false),
        })
    }

    fn report(&self) -> ControllerReport {
        let health = *self.health.lock().expect("no panic while held");
        let told = self.counters.lock().expect("no panic while held");
        let counters = told.iter().fold(Counters::default(), |sum, (_, counters)| sum.plus(counters));
        let failed = self.in_use.has_failed();
        ControllerReport { address: self.address.to_string(), health, counters, failed }
    }

    /// Takes the driver, once, for the reactor that will have it.
    pub(crate) fn take(&self) -> Option<Core> {
        self.core.lock().expect("no panic while held").take()
    }

    /// Takes a queue for another reactor to read by, if one is left.
    pub(crate) fn take_branch(&self) -> Option<Core> {
        self.branches.lock().expect("no panic while held").pop()
    }

    /// Lets go of the queues that nobody took: the kernel, and who opens the controller next, wait for that.
    pub(crate) fn drop_branches(&self) {
        self.branches.lock().expect("no panic while held").clear();
    }

    /// Notes what the calling thread has done through it.
    pub(crate) fn count(&self, counters: Counters) {
        let thread = std::thread::current().id();
        let mut told = self.counters.lock().expect("no panic while held");
        match told.iter_mut().find(|(of, _)| *of == thread) {
            Some((_, known)) => *known = counters,
            None => told.push((thread, counters)),
        }
    }
}

/// Brings a controller up; blocks for that long.
fn wait_until_ready(driver: &mut Driver, platform: &mut VfioPlatform) -> Result<(), OpenFailure> {
    let until = StdInstant::now() + BRING_UP_MAX;
    while !driver.is_ready() {
        driver.turn(platform, Instant(sys::monotonic_ns()));
        if let Some(why) = driver.ended() {
            return Err(OpenFailure::Unusable(why.to_string()));
        }
        if StdInstant::now() >= until {
            return Err(OpenFailure::Unusable("it was not ready in time".into()));
        }
        std::thread::sleep(Duration::from_micros(50));
    }
    Ok(())
}

/// All I/O queues but the first, for others to read by: fewer where the controller has granted fewer.
fn branches(driver: &mut Driver, platform: &VfioPlatform, layout: Layout) -> Result<Vec<Core>, OpenFailure> {
    let mut branches = Vec::new();
    for queue in 1..layout.queues() {
        if let Some(branch) = driver.delegate(usize::from(queue)) {
            let platform = platform.branch(queue).map_err(OpenFailure::io("share it between reactors"))?;
            branches.push(Core::new(Role::Branch(Box::new(branch)), platform));
        }
    }
    Ok(branches)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn a_controller_that_is_slow_to_open_holds_up_no_report() {
        let mut reports = None;
        let opened = Controller::open_by("0000:01:00.0".parse().unwrap(), |_| {
            let (tell, told) = mpsc::channel();
            std::thread::spawn(move || tell.send(controllers().len()));
            reports = told.recv_timeout(Duration::from_secs(10)).ok();
            Err(OpenFailure::NotBound)
        });
        assert!(matches!(opened, Err(OpenFailure::NotBound)));
        assert_eq!(reports, Some(0));
    }
}
