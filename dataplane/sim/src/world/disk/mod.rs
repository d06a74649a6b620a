//! A model of a disk.
//!
//! **States.** The *medium* holds sectors, the units that the device writes atomically. A write is *in
//! flight* from its issue until it *lands*, whole or in two parts, at any time before its completion. Landed
//! data is visible to reads. With a volatile cache it is *pending* until it is durable; without one it is
//! durable immediately. A FUA write is durable when it lands. A flush makes durable all writes that had
//! completed when it was issued, and older writes to the same sectors.
//!
//! **Crash.** Each sector of each write in flight independently lands or not, and the writes land in any
//! order. On a power failure, each pending sector then keeps its contents or reverts to any version since the
//! last flush. A write larger than a sector may therefore be torn in any pattern. A process crash loses
//! nothing that has landed; the parts of its writes in flight that land stay in the cache, even with FUA.
//!
//! **Hot removal** is a power failure of the disk alone. All operations of the handles that were open,
//! including those in flight, fail with `DiskError::Gone`.
//!
//! **Bandwidth** is unlimited by default. With a limit, reads and writes first wait for each other's transfers.
//!
//! **A hang** delays the effect of all operations until it ends, or until the disk is removed.
//!
//! **Dropped futures.** The operation owns the buffer and continues without its future, as in the kernel.
//!
//! **Reported errors.** Sectors that are unreadable until rewritten. A failed write, of which any part may
//! have landed, or a failed flush: the handle latches, and so does the medium if the profile makes the error
//! permanent. A full disk. A full file system below the disk ([`Allocator`]): any part of the rejected write
//! may have landed, and nothing latches. Slow operations.
//!
//! **Silent errors.** Lost, misdirected and corrupted writes are an overlay on the correct data, so that a
//! test can heal them. A misdirected read returns data from another offset, once. A lying flush makes nothing
//! durable. `Profile::swarm` includes none of these: they are for code that has checksums.
//!
//! **Placed errors.** Rates cannot keep errors within the redundancy of replicated data. A test that knows where the
//! copies are places each [`Damage`] itself, after the write.
//!
//! **Discard** of a device that does not promise zeros leaves old data, zeros or garbage, sector by sector.

mod file_system;
pub(crate) mod media;

use std::collections::BTreeMap;
use std::rc::Rc;

use super::disk::media::Media;
use super::node::{Crash, NodeId};
use super::{Action, World};
use crate::rng::digest;

pub use crate::world::disk::file_system::Allocator;
pub(crate) use crate::world::disk::file_system::FileSystem;

/// The number of a disk of the simulation, from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DiskId(pub u16);

/// An error in a durable sector. It lasts until the sector is rewritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// One bit of the addressed byte is inverted.
    BitRot,
    /// The sector is unreadable.
    BadSector,
    /// All sectors of the write that last changed it have their former contents.
    LostWrite,
    /// It has the data that was meant for the sector at this byte offset.
    StrayWrite(u64),
}

/// The properties of a simulated disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskGeometry {
    /// Size in bytes, a multiple of `block_bytes`.
    pub size_bytes: u64,
    /// Granule of every transfer, in bytes.
    pub block_bytes: u32,
    /// The atomic write unit in bytes; divides `block_bytes`.
    pub sector_bytes: u32,
    /// Whether completed writes may be lost on power failure until a flush.
    pub volatile_cache: bool,
    /// Whether writes are rejected.
    pub read_only: bool,
    /// The granule in which discard frees, in bytes; 0 where it frees nothing.
    pub discard_granularity_bytes: u32,
    /// Whether a discarded range is certain to read as zeros.
    pub discard_zeroes: bool,
}

impl DiskGeometry {
    /// A disk of `size_bytes` with blocks and sectors of 512 bytes, a volatile cache, and discard that
    /// zeroes.
    #[must_use]
    pub fn of_bytes(size_bytes: u64) -> Self {
        Self {
            size_bytes,
            block_bytes: 512,
            sector_bytes: 512,
            volatile_cache: true,
            read_only: false,
            discard_granularity_bytes: 4096,
            discard_zeroes: true,
        }
    }
}

/// A snapshot of a medium's contents. Missing sectors read as zeros.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskImage {
    /// Size in bytes.
    pub size_bytes: u64,
    sector_bytes: u32,
    sectors: BTreeMap<u64, Rc<[u8]>>,
}

impl DiskImage {
    /// The digest of all contents.
    #[must_use]
    pub fn hash(&self) -> u64 {
        let mut hash = self.size_bytes;
        for (&at, bytes) in self.sectors.iter().filter(|(_, bytes)| bytes.iter().any(|&b| b != 0)) {
            hash = digest(&[hash.to_le_bytes(), at.to_le_bytes(), digest(bytes).to_le_bytes()].concat());
        }
        hash
    }

    /// `len` bytes from `start`; beyond the end, zeros.
    #[must_use]
    pub fn read(&self, start: u64, len: usize) -> Vec<u8> {
        read_sectors(&self.sectors, self.sector_bytes, start, len)
    }
}

/// Returns `len` bytes from `start`. Missing sectors read as zeros.
fn read_sectors(sectors: &BTreeMap<u64, Rc<[u8]>>, sector_bytes: u32, start: u64, len: usize) -> Vec<u8> {
    let sector = u64::from(sector_bytes);
    let end = start + len as u64;
    let mut read = vec![0; len];
    for (&number, bytes) in sectors.range(start / sector..end.div_ceil(sector)) {
        let at = number * sector;
        let (from, to) = (start.max(at), end.min(at + sector));
        let part = &bytes[(from - at) as usize..(to - at) as usize];
        read[(from - start) as usize..(to - start) as usize].copy_from_slice(part);
    }
    read
}

/// All disks.
#[derive(Default)]
pub(crate) struct Disks {
    all: Vec<Media>,
    /// The disks that hang, each with the operations that wait for it.
    pub hung: BTreeMap<DiskId, Vec<Action>>,
}

impl Disks {
    pub fn add(&mut self, name: &str, geometry: DiskGeometry, seed: u64) -> DiskId {
        let id = DiskId(u16::try_from(self.all.len()).expect("fewer than 65536 disks"));
        self.all.push(Media::new(name, geometry, seed, u64::from(id.0)));
        id
    }

    pub fn media(&mut self, id: DiskId) -> &mut Media {
        &mut self.all[usize::from(id.0)]
    }

    pub fn load(&mut self, id: DiskId, image: &DiskImage) {
        self.media(id).load(image);
    }

    pub fn image(&self, id: DiskId) -> DiskImage {
        self.all[usize::from(id.0)].image()
    }

    pub fn heal(&mut self, id: DiskId) {
        self.media(id).heal();
    }

    pub fn replace(&mut self, id: DiskId) {
        self.media(id).replace();
    }

    pub fn break_sectors(&mut self, id: DiskId, start: u64, bytes: u64) {
        self.media(id).break_sectors(start, bytes);
    }

    pub fn limit(&mut self, id: DiskId, bytes: Option<u64>) {
        self.media(id).limit(bytes);
    }

    pub fn hashes(&self) -> Vec<u64> {
        self.all.iter().map(|media| media.image().hash()).collect()
    }
}

/// Applies a node's crash to the disks that it had open.
pub(crate) fn crash(world: &World, node: NodeId, how: Crash) {
    for media in &mut world.disks.borrow_mut().all {
        if media.holder == Some(node) {
            let drop_rate = media.faults.unwrap_or(world.profile.disk).drop_at_crash;
            media.crash(how, drop_rate, &world.marks);
        }
    }
}

/// Starts or ends a hang. The operations that have waited then take effect in any order.
pub(crate) fn set_hung(world: &World, id: DiskId, is_hung: bool) {
    let hung = &mut world.disks.borrow_mut().hung;
    if is_hung {
        hung.entry(id).or_default();
    } else {
        hung.remove(&id).into_iter().flatten().for_each(|operation| world.after(0, operation));
    }
}

/// Runs `operation` after `delay_ns`, or later if the disk then hangs.
pub(crate) fn schedule(
    world: &World,
    id: DiskId,
    delay_ns: u64,
    operation: impl FnOnce(&Rc<World>) + 'static,
) {
    world.after(delay_ns, move |world| {
        if let Some(waiting) = world.disks.borrow_mut().hung.get_mut(&id) {
            return waiting.push(Box::new(operation));
        }
        operation(world);
    });
}

/// Hot-removes a disk.
pub(crate) fn unplug(world: &World, id: DiskId) {
    set_hung(world, id, false);
    let mut disks = world.disks.borrow_mut();
    let media = disks.media(id);
    media.unplug(media.faults.unwrap_or(world.profile.disk).drop_at_crash, &world.marks);
}
