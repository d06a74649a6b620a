//! VFIO's system calls, as thin safe functions.
//!
//! The few required ioctls are hand-written, because the `vfio-ioctls` crate has no no-IOMMU mode and pulls
//! in a virtual machine monitor's memory model.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr;

use crate::sys::check;

/// `_IO(';', 100 + number)`.
const fn request(number: libc::Ioctl) -> libc::Ioctl {
    (0x3B << 8) | (100 + number)
}

const GET_API_VERSION: libc::Ioctl = request(0);
const CHECK_EXTENSION: libc::Ioctl = request(1);
const SET_IOMMU: libc::Ioctl = request(2);
const GROUP_GET_STATUS: libc::Ioctl = request(3);
const GROUP_SET_CONTAINER: libc::Ioctl = request(4);
const GROUP_GET_DEVICE_FD: libc::Ioctl = request(6);
const DEVICE_GET_REGION_INFO: libc::Ioctl = request(8);
const DEVICE_GET_IRQ_INFO: libc::Ioctl = request(9);
const DEVICE_SET_IRQS: libc::Ioctl = request(10);
const DEVICE_RESET: libc::Ioctl = request(11);
const MAP_DMA: libc::Ioctl = request(13);
const UNMAP_DMA: libc::Ioctl = request(14);

/// Models of IOMMU.
pub(super) const TYPE1: u32 = 1;
pub(super) const TYPE1_V2: u32 = 3;
pub(super) const NO_IOMMU: u32 = 8;

/// Regions of a PCI device.
pub(super) const REGION_BAR0: u32 = 0;
pub(super) const REGION_CONFIG: u32 = 7;

#[repr(C)]
struct GroupStatus {
    argsz: u32,
    flags: u32,
}

#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Region {
    argsz: u32,
    pub(super) flags: u32,
    index: u32,
    cap_offset: u32,
    pub(super) size: u64,
    pub(super) offset: u64,
}

#[repr(C)]
struct IrqInfo {
    argsz: u32,
    flags: u32,
    index: u32,
    count: u32,
}

#[repr(C)]
struct DmaMap {
    argsz: u32,
    flags: u32,
    address: u64,
    iova: u64,
    size: u64,
}

#[repr(C)]
struct DmaUnmap {
    argsz: u32,
    flags: u32,
    iova: u64,
    size: u64,
}

/// Returns true if the container uses the supported API version.
pub(super) fn is_supported_version(container: &File) -> io::Result<bool> {
    // SAFETY: no pointers are passed.
    check(unsafe { libc::ioctl(container.as_raw_fd(), GET_API_VERSION) }).map(|version| version == 0)
}

/// Returns true if the container supports the IOMMU `model`.
pub(super) fn has_extension(container: &File, model: u32) -> bool {
    // SAFETY: no pointers are passed.
    unsafe { libc::ioctl(container.as_raw_fd(), CHECK_EXTENSION, libc::c_ulong::from(model)) > 0 }
}

/// Chooses the model of IOMMU, once a group is in the container.
pub(super) fn set_iommu(container: &File, model: u32) -> io::Result<()> {
    // SAFETY: no pointers are passed.
    check(unsafe { libc::ioctl(container.as_raw_fd(), SET_IOMMU, libc::c_ulong::from(model)) }).map(drop)
}

/// Returns true if every device in the group is bound to VFIO or to no driver.
pub(super) fn is_viable(group: &File) -> io::Result<bool> {
    let mut status = GroupStatus { argsz: size_of::<GroupStatus>() as u32, flags: 0 };
    // SAFETY: `status` is valid for the size that it names.
    check(unsafe { libc::ioctl(group.as_raw_fd(), GROUP_GET_STATUS, &raw mut status) })?;
    Ok(status.flags & 1 != 0)
}

/// Puts the group into the container.
pub(super) fn set_container(group: &File, container: &File) -> io::Result<()> {
    let fd: i32 = container.as_raw_fd();
    // SAFETY: the call reads an int from the pointer.
    check(unsafe { libc::ioctl(group.as_raw_fd(), GROUP_SET_CONTAINER, &raw const fd) }).map(drop)
}

/// The device of that name in the group.
pub(super) fn device(group: &File, name: &str) -> io::Result<File> {
    let name = std::ffi::CString::new(name)?;
    // SAFETY: `name` is NUL-terminated; on success the result is a new descriptor with no other owner.
    unsafe {
        let fd = check(libc::ioctl(group.as_raw_fd(), GROUP_GET_DEVICE_FD, name.as_ptr()))?;
        Ok(File::from(OwnedFd::from_raw_fd(fd)))
    }
}

/// Returns the offset and size of a device region.
pub(super) fn region(device: &File, index: u32) -> io::Result<Region> {
    let mut region = Region { argsz: size_of::<Region>() as u32, index, ..Region::default() };
    // SAFETY: `region` is valid for the size that it names.
    check(unsafe { libc::ioctl(device.as_raw_fd(), DEVICE_GET_REGION_INFO, &raw mut region) })?;
    Ok(region)
}

/// An interrupt type: MSI-X vectors, or the kernel's request to release the device, for example on removal.
#[derive(Clone, Copy)]
pub(super) enum Interrupt {
    Message = 2,
    ReleaseRequest = 4,
}

/// How many interrupts of that kind the device has.
pub(super) fn interrupts(device: &File, interrupt: Interrupt) -> io::Result<u32> {
    let index = interrupt as u32;
    let mut info = IrqInfo { argsz: size_of::<IrqInfo>() as u32, flags: 0, index, count: 0 };
    // SAFETY: `info` is valid for the size that it names.
    check(unsafe { libc::ioctl(device.as_raw_fd(), DEVICE_GET_IRQ_INFO, &raw mut info) })?;
    Ok(info.count)
}

/// Connects the first interrupts of this type to the eventfds in `events`, one each.
pub(super) fn set_interrupts(
    device: &File,
    interrupt: Interrupt,
    events: &[BorrowedFd<'_>],
) -> io::Result<()> {
    const EVENTFD: u32 = 1 << 2;
    const TRIGGER: u32 = 1 << 5;
    // `struct vfio_irq_set`: argsz, flags, index, start, count, then one descriptor per interrupt.
    let mut set = vec![0, EVENTFD | TRIGGER, interrupt as u32, 0, events.len() as u32];
    set.extend(events.iter().map(|event| event.as_raw_fd() as u32));
    set[0] = size_of_val(&*set) as u32;
    // SAFETY: `set` is valid for its `argsz`, and `count` descriptors follow its header.
    check(unsafe { libc::ioctl(device.as_raw_fd(), DEVICE_SET_IRQS, set.as_ptr()) }).map(drop)
}

/// Resets the function, if it supports that.
pub(super) fn reset(device: &File) -> io::Result<()> {
    // SAFETY: no pointers are passed.
    check(unsafe { libc::ioctl(device.as_raw_fd(), DEVICE_RESET) }).map(drop)
}

/// Maps process memory for DMA by the container's devices at the bus address `iova`.
///
/// The memory must stay mapped until [`unmap`]. All memory passed here lives as long as the process.
pub(super) fn map(container: &File, address: usize, iova: u64, bytes: usize) -> io::Result<()> {
    let size = bytes as u64;
    let address = address as u64;
    let map = DmaMap { argsz: size_of::<DmaMap>() as u32, flags: 3, address, iova, size };
    // SAFETY: `map` is valid for the size that it names; the kernel pins the pages or fails.
    check(unsafe { libc::ioctl(container.as_raw_fd(), MAP_DMA, &raw const map) }).map(drop)
}

/// Removes a DMA mapping.
pub(super) fn unmap(container: &File, iova: u64, bytes: usize) -> io::Result<()> {
    let mut unmap = DmaUnmap { argsz: size_of::<DmaUnmap>() as u32, flags: 0, iova, size: bytes as u64 };
    // SAFETY: `unmap` is valid for the size that it names.
    check(unsafe { libc::ioctl(container.as_raw_fd(), UNMAP_DMA, &raw mut unmap) })?;
    if unmap.size == bytes as u64 {
        Ok(())
    } else {
        Err(io::Error::other("the DMA mapping was only partly removed"))
    }
}

/// Registers of a device, mapped.
#[derive(Debug)]
pub(super) struct Registers {
    address: usize,
    bytes: usize,
}

impl Registers {
    /// Maps a region of the device.
    pub(super) fn map(device: &File, region: Region) -> io::Result<Self> {
        let bytes = usize::try_from(region.size).map_err(io::Error::other)?;
        let offset = libc::off_t::try_from(region.offset).map_err(io::Error::other)?;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a fresh shared mapping of the device touches no memory that exists.
        let memory = unsafe {
            libc::mmap(ptr::null_mut(), bytes, access, libc::MAP_SHARED, device.as_raw_fd(), offset)
        };
        if memory == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { address: memory.expose_provenance(), bytes })
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn at(&self, at: u32) -> *mut u32 {
        assert!(at.is_multiple_of(4) && (at as usize) < self.bytes, "a register lies in its region");
        ptr::with_exposed_provenance_mut(self.address + at as usize)
    }

    pub(super) fn read(&self, at: u32) -> u32 {
        // SAFETY: the register lies in the mapping, which lasts as long as `self`.
        u32::from_le(unsafe { self.at(at).read_volatile() })
    }

    pub(super) fn write(&self, at: u32, value: u32) {
        // SAFETY: the register lies in the mapping, which lasts as long as `self`. Any DMA that the write
        // triggers accesses only memory that was mapped for the device.
        unsafe { self.at(at).write_volatile(value.to_le()) };
    }
}

impl Drop for Registers {
    fn drop(&mut self) {
        // SAFETY: the mapping was made by `map` and has no other user.
        unsafe { libc::munmap(ptr::with_exposed_provenance_mut(self.address), self.bytes) };
    }
}
