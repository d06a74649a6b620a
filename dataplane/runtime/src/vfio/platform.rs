//! A PCI function over VFIO as the platform of an NVMe driver.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ashlar_nvme::{DmaRun, Platform};

use super::ioctl::{self, Interrupt, Registers};
use super::memory::{self, DmaMappings, SharedMemory};
use super::{PciAddress, VfioError, affinity};
use crate::sys;
use crate::uring::SlabRange;

/// The first bus address to allocate, above the ranges that machines reserve (MSI at FEE0_0000h).
const FIRST_BUS: u64 = 1 << 32;

/// How long to wait for a function's return to the kernel. That takes longer if the function is gone, but
/// then it will not be reopened.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// PCI command register: memory space, bus master.
const COMMAND_AT: u64 = 4;
const MEMORY_SPACE: u16 = 1 << 1;
const BUS_MASTER: u16 = 1 << 2;

/// One thread's handle to an open PCI function and its DMA mappings.
#[derive(Debug)]
pub(crate) struct VfioPlatform {
    /// `None` after the function has been released.
    open: Option<Open>,
    returning: Returning,
    control: Arc<SharedMemory>,
    dma: DmaMappings,
    mappings: Arc<Mutex<Mappings>>,
    iommu: bool,
    address: PciAddress,
    /// This thread's interrupt vector.
    vector: u16,
    /// The interrupts' eventfds. The first is this thread's; the others belong to the read queues.
    events: Vec<OwnedFd>,
    /// The eventfd that signals the kernel's request to release the function, and whether it has fired.
    release_request: (OwnedFd, bool),
}

/// The function's IOMMU mappings, shared by all threads.
#[derive(Debug)]
struct Mappings {
    /// The bus address and length of each mapping; `None` after they have been removed.
    mapped: Option<Vec<(u64, usize)>>,
    next_bus: u64,
}

/// The function's kernel resources, in the order in which they must be closed.
#[derive(Debug)]
struct Open {
    registers: Arc<Registers>,
    config_at: u64,
    device: File,
    _group: File,
    container: File,
}

/// The thread that returns a function to the kernel. Dropping this waits for it, because the function cannot
/// be reopened before.
#[derive(Debug)]
struct Returning(Option<JoinHandle<()>>);

impl Drop for Returning {
    fn drop(&mut self) {
        let until = Instant::now() + RELEASE_TIMEOUT;
        while self.0.as_ref().is_some_and(|thread| !thread.is_finished()) && Instant::now() < until {
            std::thread::sleep(Duration::from_micros(100));
        }
    }
}

impl VfioPlatform {
    /// Opens a function bound to vfio-pci, with `control_bytes` of control memory and at most `interrupts`
    /// vectors.
    pub(super) fn open(
        address: PciAddress,
        control_bytes: usize,
        interrupts: u16,
        allow_no_iommu: bool,
    ) -> Result<Self, VfioError> {
        let (container, group, iommu) = open_group(address, allow_no_iommu)?;
        let device = ioctl::device(&group, &address.to_string()).map_err(VfioError::io("open the device"))?;
        // Not every function can be reset; the driver's own reset follows in any case.
        let _ = ioctl::reset(&device);
        let bar = ioctl::region(&device, ioctl::REGION_BAR0)
            .map_err(VfioError::io("query the controller's register region"))?;
        if bar.size < 0x1008 {
            return Err(VfioError::Unusable("the device has no NVMe registers".into()));
        }
        let config = ioctl::region(&device, ioctl::REGION_CONFIG);
        let config_at = config.map_err(VfioError::io("query the PCI configuration space"))?.offset;
        let registers =
            Registers::map(&device, bar).map_err(VfioError::io("map the controller's registers"))?.into();
        let available = ioctl::interrupts(&device, Interrupt::Message);
        let available = available.map_err(VfioError::io("query the MSI-X vectors"))?;
        let events = (0..u32::from(interrupts).min(available).max(1)).map(|_| sys::eventfd());
        let events =
            events.collect::<io::Result<_>>().map_err(VfioError::io("create the interrupt eventfds"))?;
        let control = SharedMemory::new(control_bytes).map_err(VfioError::io("allocate queue memory"))?;
        let release_request = (sys::eventfd().map_err(VfioError::io("create an eventfd"))?, false);
        let mut platform = Self {
            open: Some(Open { registers, config_at, device, _group: group, container }),
            returning: Returning(None),
            control: Arc::new(control),
            dma: DmaMappings::default(),
            mappings: Arc::new(Mutex::new(Mappings { mapped: Some(Vec::new()), next_bus: FIRST_BUS })),
            iommu,
            address,
            vector: 0,
            events,
            release_request,
        };
        let range = platform.control.range();
        let huge = platform.control.is_huge();
        platform.map_for_dma(range, huge)?;
        platform.set_command(MEMORY_SPACE | BUS_MASTER, 0).map_err(VfioError::io("enable bus mastering"))?;
        platform.set_interrupts().map_err(VfioError::io("set up MSI-X interrupts"))?;
        Ok(platform)
    }

    fn set_interrupts(&self) -> io::Result<()> {
        let device = &self.resources()?.device;
        // Old kernels lack this notification and just wait for the release.
        let _ = ioctl::set_interrupts(device, Interrupt::ReleaseRequest, &[self.release_request.0.as_fd()]);
        let events: Vec<_> = self.events.iter().map(AsFd::as_fd).collect();
        ioctl::set_interrupts(device, Interrupt::Message, &events)
    }

    /// How many interrupts are set up.
    pub(super) fn interrupts(&self) -> u16 {
        self.events.len() as u16
    }

    /// Creates a handle to the same function for another thread, using interrupt vector `nth`.
    pub(super) fn read_queue(&self, nth: u16) -> io::Result<Self> {
        let Open { registers, config_at, device, _group: group, container } = self.resources()?;
        let open = Open {
            registers: Arc::clone(registers),
            config_at: *config_at,
            device: device.try_clone()?,
            _group: group.try_clone()?,
            container: container.try_clone()?,
        };
        Ok(Self {
            open: Some(open),
            returning: Returning(None),
            control: Arc::clone(&self.control),
            dma: self.dma.clone(),
            mappings: Arc::clone(&self.mappings),
            iommu: self.iommu,
            address: self.address,
            vector: nth,
            events: vec![self.events[usize::from(nth)].try_clone()?],
            release_request: (sys::eventfd()?, false),
        })
    }

    /// Wakes the threads of all read queues.
    pub(super) fn wake_read_queues(&self) {
        self.events.iter().skip(1).for_each(|event| sys::signal_eventfd(event.as_fd()));
    }

    /// Returns the open kernel resources, or an error after they have been released.
    fn resources(&self) -> io::Result<&Open> {
        self.open.as_ref().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))
    }

    /// Releases a function that is gone or that the kernel has requested; its removal waits for this. The
    /// kernel then resets the function and waits 1 minute if it is unresponsive, so a separate thread does
    /// it.
    pub(crate) fn release(&mut self) {
        if let Some(open) = self.open.take() {
            // If no thread can be started, it is dropped here.
            let thread = std::thread::Builder::new().name("nvme-return".into()).spawn(move || drop(open));
            self.returning = Returning(thread.ok());
        }
    }

    /// Returns a value that releases the function when dropped. The kernel then resets it, which is slow.
    pub(crate) fn take_resources(&mut self) -> impl Send + use<> {
        (self.open.take(), std::mem::replace(&mut self.returning, Returning(None)))
    }

    /// Maps `range` for DMA. The memory must stay mapped for the lifetime of the process.
    pub(crate) fn map_for_dma(&mut self, range: SlabRange, huge: bool) -> Result<(), VfioError> {
        if self.iommu {
            let bus = self.map(range)?;
            self.dma.add_mapped(range, bus);
            return Ok(());
        }
        if !huge {
            let reason = "DMA without an IOMMU needs more hugepages; raise vm.nr_hugepages";
            return Err(VfioError::Unusable(reason.into()));
        }
        self.dma.add_physical(range).map_err(VfioError::io("resolve physical addresses"))
    }

    /// Maps `range` in the IOMMU and returns its bus address.
    fn map(&self, range: SlabRange) -> Result<u64, VfioError> {
        let mut mappings = self.mappings.lock().expect("lock is not poisoned");
        let Mappings { mapped: Some(mapped), next_bus } = &mut *mappings else {
            return Err(VfioError::Unusable("DMA has been disabled for the controller".into()));
        };
        let bus = *next_bus;
        let done =
            (self.resources()).and_then(|open| ioctl::map(&open.container, range.address, bus, range.bytes));
        done.map_err(VfioError::io("map memory for DMA (raise `ulimit -l` or lower the buffer size)"))?;
        mapped.push((bus, range.bytes));
        *next_bus = bus + range.bytes.next_multiple_of(memory::HUGE_BYTES) as u64;
        Ok(bus)
    }

    /// Registers `range` for on-demand DMA mapping.
    pub(super) fn register_on_demand(&mut self, range: SlabRange, huge: bool) {
        if self.iommu || huge {
            self.dma.add_on_demand(range);
        }
    }

    /// Maps the on-demand pages that cover the range. Each 2 MiB page is mapped once, with 1 or 2 system
    /// calls that block while the kernel commits the memory.
    ///
    /// # Errors
    /// A page cannot be mapped. It is not retried.
    pub(crate) fn map_on_demand(&mut self, address: usize, len: usize) -> Result<(), VfioError> {
        while let Some(page) = self.dma.missing(address, len) {
            let bus = if self.iommu {
                self.map(page)
            } else {
                memory::physical(page.address).map_err(VfioError::io("resolve physical addresses"))
            };
            self.dma.record_mapping(page, bus.as_ref().ok().copied());
            bus?;
        }
        Ok(())
    }

    /// Translates a memory range into bus address runs. Returns `None` if any part is unmapped.
    pub(crate) fn runs(&self, address: usize, len: usize, runs: &mut Vec<DmaRun>) -> Option<()> {
        self.dma.runs(address, len, runs)
    }

    /// Pins this thread's interrupt to its core, if the kernel allows it.
    pub(crate) fn pin_interrupt(&self) {
        let pci = self.address;
        let vector = self.vector;
        match affinity::follow_thread(pci, vector) {
            Ok(cores) => tracing::debug!(%pci, vector, cores, "pinned an interrupt to its reactor's core"),
            Err(error) => {
                tracing::debug!(%pci, vector, %error, "cannot set the affinity of an interrupt")
            }
        }
    }

    /// Returns the eventfd of this thread's interrupt.
    pub(crate) fn event(&self) -> BorrowedFd<'_> {
        self.events[0].as_fd()
    }

    /// Releases the control memory for reuse. The device must no longer be able to access it.
    pub(super) fn recycle(&self) {
        self.control.recycle();
    }

    /// Sets and clears bits of the PCI command register, and returns its new value.
    fn set_command(&self, set: u16, clear: u16) -> io::Result<u16> {
        let Open { device, config_at, .. } = self.resources()?;
        let mut bytes = [0; 2];
        device.read_exact_at(&mut bytes, config_at + COMMAND_AT)?;
        let value = (u16::from_le_bytes(bytes) | set) & !clear;
        device.write_all_at(&value.to_le_bytes(), config_at + COMMAND_AT)?;
        device.read_exact_at(&mut bytes, config_at + COMMAND_AT)?;
        Ok(u16::from_le_bytes(bytes))
    }
}

/// Opens the function's IOMMU group in a new container. Returns the container, the group, and whether there
/// is an IOMMU.
fn open_group(address: PciAddress, allow_no_iommu: bool) -> Result<(File, File, bool), VfioError> {
    let number = address.iommu_group().ok_or(VfioError::NotBound)?;
    let open = |path: &str| File::options().read(true).write(true).open(path);
    let container = open("/dev/vfio/vfio").map_err(VfioError::io("open /dev/vfio/vfio"))?;
    if !ioctl::is_supported_version(&container).map_err(VfioError::io("query the VFIO API version"))? {
        return Err(VfioError::Unusable("the kernel's VFIO API version is not supported".into()));
    }
    let (group, iommu) = match open(&format!("/dev/vfio/{number}")) {
        Ok(group) => (group, true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let path = format!("/dev/vfio/noiommu-{number}");
            if !allow_no_iommu && std::path::Path::new(&path).exists() {
                return Err(VfioError::NoIommu);
            }
            let group = open(&path);
            (group.map_err(|error| VfioError::from_group_open(error, VfioError::NotBound))?, false)
        }
        Err(error) => return Err(VfioError::from_group_open(error, VfioError::InUse)),
    };
    if !ioctl::is_viable(&group).map_err(VfioError::io("query the IOMMU group"))? {
        return Err(VfioError::Unusable(format!(
            "IOMMU group {number} has other devices with kernel drivers; bind them to vfio-pci too"
        )));
    }
    ioctl::set_container(&group, &container)
        .map_err(VfioError::io("attach the IOMMU group to a container"))?;
    let models: &[u32] = if iommu { &[ioctl::TYPE1_V2, ioctl::TYPE1] } else { &[ioctl::NO_IOMMU] };
    let model = models.iter().find(|&&model| ioctl::has_extension(&container, model));
    let model = model
        .ok_or_else(|| VfioError::Unusable("the kernel does not support the VFIO type 1 IOMMU".into()))?;
    ioctl::set_iommu(&container, *model).map_err(VfioError::io("set up the IOMMU"))?;
    Ok((container, group, iommu))
}

impl Platform for VfioPlatform {
    /// Reads a register. Once the kernel has requested the function, it is about to be removed, so reads
    /// return all ones as for a missing device.
    fn read_register(&mut self, at: u32) -> u32 {
        let (event, wanted) = &mut self.release_request;
        *wanted |= sys::take_eventfd(event.as_fd());
        match &self.open {
            Some(open) if !*wanted => open.registers.read(at),
            _ => u32::MAX,
        }
    }

    fn write_register(&mut self, at: u32, value: u32) {
        fence(Ordering::SeqCst);
        if let Some(open) = &self.open {
            open.registers.write(at, value);
        }
    }

    fn register_bytes(&self) -> u32 {
        let bytes = self.open.as_ref().map_or(0, |open| open.registers.bytes());
        u32::try_from(bytes).unwrap_or(u32::MAX)
    }

    fn control_bytes(&self) -> usize {
        self.control.bytes()
    }

    fn control_bus(&self, at: usize) -> u64 {
        self.dma.bus(self.control.range().address + at).expect("control memory is mapped at open")
    }

    fn load(&mut self, at: usize, out: &mut [u8]) {
        self.control.load(at, out);
    }

    fn load_u32(&mut self, at: usize) -> u32 {
        self.control.load_u32(at)
    }

    fn store(&mut self, at: usize, bytes: &[u8]) {
        self.control.store(at, bytes);
    }

    fn barrier(&mut self) {
        fence(Ordering::SeqCst);
    }

    /// With an IOMMU, removes the mappings, which blocks all further DMA. Without one, turns off bus
    /// mastering, which only a device that is still present can confirm.
    fn disable_dma(&mut self) -> bool {
        let command = self.set_command(0, BUS_MASTER);
        if self.iommu {
            let mapped = self.mappings.lock().expect("lock is not poisoned").mapped.take();
            // A closed container has no mappings.
            let Ok(Open { container, .. }) = self.resources() else { return true };
            return mapped.iter().flatten().all(|&(bus, bytes)| ioctl::unmap(container, bus, bytes).is_ok());
        }
        matches!(command, Ok(command) if command != u16::MAX && command & BUS_MASTER == 0)
    }
}
