//! The contents of a simulated medium, and the faults that corrupt them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use ashlar_env::disk::{DiskError, DiskInfo};

use crate::faults::DiskFaults;
use crate::marks::Marks;
use crate::rng::{Prng, Rate};
use crate::world::disk::{Damage, DiskGeometry, DiskImage, FileSystem, read_sectors};
use crate::world::node::{Crash, NodeId};

/// A sector's content; `None` is all zeros.
pub(crate) type Content = Option<Rc<[u8]>>;

/// A version of a sector that has landed but is not durable.
struct Version {
    content: Content,
    operation: u64,
    /// The completion sequence number of its operation; `None` until it completes.
    completed: Option<u64>,
}

/// A write in flight: the contents of the sectors from `first`.
pub(crate) struct InFlight {
    pub first: u64,
    pub contents: Vec<Content>,
    pub fua: bool,
}

/// A fault that a read sees instead of the correct content.
enum Overlay {
    Unreadable,
    Shows(Content),
    Corrupt { byte: usize, flip: u8 },
}

/// The silent faults of a write, which the device does not report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SilentFaults {
    pub lost: bool,
    pub misdirected: bool,
    pub corrupt: bool,
}

pub(crate) struct Media {
    pub name: String,
    geometry: DiskGeometry,
    pub(crate) rng: Prng,
    /// The node that opened it last.
    pub holder: Option<NodeId>,
    /// Overrides the profile's faults for this disk.
    pub faults: Option<DiskFaults>,
    /// Incremented by every crash, which cancels all earlier operations in flight.
    pub epoch: u32,
    /// Incremented by every hot removal, which fails all operations of earlier handles.
    pub removals: u32,
    /// The time in nanoseconds at which the transfers so far end, if the bandwidth is limited.
    pub busy_until: u64,
    durable: BTreeMap<u64, Rc<[u8]>>,
    pending: BTreeMap<u64, Vec<Version>>,
    overlay: BTreeMap<u64, Overlay>,
    /// If writes are recorded: the operation that last wrote each sector, and the content that it replaced.
    pub writes: Option<BTreeMap<u64, (u64, Content)>>,
    /// The sectors whose fault a read has encountered since it was placed.
    encountered: BTreeSet<u64>,
    in_flight: BTreeMap<u64, InFlight>,
    completions: u64,
    next_operation: u64,
    /// The failure that makes the medium reject writes.
    pub broken: Option<String>,
    limit_sectors: Option<u64>,
    /// The file system that holds it, if it is a sparse file.
    pub file_system: Option<FileSystem>,
}

impl Media {
    pub fn new(name: &str, geometry: DiskGeometry, seed: u64, number: u64) -> Self {
        assert!(
            geometry.block_bytes.is_power_of_two() && geometry.block_bytes <= 4096,
            "a block is at most 4096 bytes"
        );
        assert!(geometry.block_bytes.is_multiple_of(geometry.sector_bytes), "a block is made of sectors");
        assert!(
            geometry.size_bytes.is_multiple_of(u64::from(geometry.block_bytes)),
            "a disk is made of blocks"
        );
        Self {
            name: name.to_owned(),
            geometry,
            rng: Prng::split(seed, name, number),
            holder: None,
            faults: None,
            epoch: 0,
            removals: 0,
            busy_until: 0,
            durable: BTreeMap::new(),
            pending: BTreeMap::new(),
            overlay: BTreeMap::new(),
            writes: None,
            encountered: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            completions: 0,
            next_operation: 0,
            broken: None,
            limit_sectors: None,
            file_system: None,
        }
    }

    pub fn info(&self) -> DiskInfo {
        let geometry = &self.geometry;
        DiskInfo {
            size_bytes: geometry.size_bytes,
            block_bytes: geometry.block_bytes,
            physical_block_bytes: geometry.block_bytes,
            volatile_cache: geometry.volatile_cache,
            read_only: geometry.read_only,
            discard_granularity_bytes: geometry.discard_granularity_bytes,
            discard_zeroes: geometry.discard_zeroes,
            atomic_write_bytes: 0,
        }
    }

    pub fn sector_bytes(&self) -> u64 {
        u64::from(self.geometry.sector_bytes)
    }

    pub fn check(&self, start: u64, len: u64) -> Result<(), DiskError> {
        let block = u64::from(self.geometry.block_bytes);
        let end = start.checked_add(len).ok_or(DiskError::OutOfRange)?;
        let fits =
            start.is_multiple_of(block) && len.is_multiple_of(block) && end <= self.geometry.size_bytes;
        if fits { Ok(()) } else { Err(DiskError::OutOfRange) }
    }

    pub fn next_operation_id(&mut self) -> u64 {
        self.next_operation += 1;
        self.next_operation
    }

    fn content(&self, sector: u64) -> Content {
        match self.pending.get(&sector).and_then(|versions| versions.last()) {
            Some(version) => version.content.clone(),
            None => self.durable.get(&sector).cloned(),
        }
    }

    /// Reads into `buf` from `start`, with injected faults applied.
    pub fn read(&mut self, start: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let size = self.geometry.sector_bytes as usize;
        for (index, chunk) in buf.chunks_mut(size).enumerate() {
            let sector = start / size as u64 + index as u64;
            let over = self.overlay.get(&sector);
            if over.is_some() {
                self.encountered.insert(sector);
            }
            let content = match over {
                Some(Overlay::Unreadable) => {
                    let at = sector * size as u64;
                    return Err(DiskError::Medium(format!("{}: sector at byte {at} unreadable", self.name)));
                }
                Some(Overlay::Shows(content)) => content.clone(),
                _ => self.content(sector),
            };
            match content {
                Some(bytes) => chunk.copy_from_slice(&bytes),
                None => chunk.fill(0),
            }
            if let Some(&Overlay::Corrupt { byte, flip }) = over {
                chunk[byte] ^= flip;
            }
        }
        Ok(())
    }

    /// With probability `rate`, makes one sector in the `len` bytes at `start` unreadable.
    pub fn decay(&mut self, start: u64, len: u64, rate: Rate) -> bool {
        let sectors = len / self.sector_bytes();
        let hit = self.rng.hits(rate);
        let sector = start / self.sector_bytes() + self.rng.below(sectors);
        if hit && sectors > 0 {
            self.overlay.insert(sector, Overlay::Unreadable);
        }
        hit
    }

    /// Returns the offset that a read of `len` bytes at `start` actually accesses. Consumes no random numbers
    /// if `rate` is zero.
    pub fn misdirect(&mut self, start: u64, len: u64, rate: Rate) -> u64 {
        if rate == Rate::NEVER || !self.rng.hits(rate) {
            return start;
        }
        let block = u64::from(self.geometry.block_bytes);
        self.rng.below((self.geometry.size_bytes - len) / block + 1) * block
    }

    /// Replaces the medium with a blank one.
    pub fn replace(&mut self) {
        self.epoch += 1;
        self.durable.clear();
        self.pending.clear();
        self.in_flight.clear();
        self.heal();
    }

    /// Splits `data` into sectors.
    pub fn contents(&self, data: &[u8]) -> Vec<Content> {
        data.chunks(self.geometry.sector_bytes as usize).map(|chunk| Some(Rc::from(chunk))).collect()
    }

    /// Charges the not yet allocated sectors of the range against the space limit.
    pub fn reserve(&mut self, first: u64, count: u64) -> Result<(), DiskError> {
        let Some(limit) = self.limit_sectors else { return Ok(()) };
        let new = (first..first + count)
            .filter(|at| !self.durable.contains_key(at) && !self.pending.contains_key(at))
            .count() as u64;
        self.limit_sectors = Some(limit.checked_sub(new).ok_or(DiskError::NoSpace)?);
        Ok(())
    }

    pub fn start_write(&mut self, operation: u64, write: InFlight) {
        self.in_flight.insert(operation, write);
    }

    /// Lands the first `count` sectors of a write in flight; the rest stays in flight.
    pub fn land_part(&mut self, operation: u64, count: usize) {
        let Some(mut write) = self.in_flight.remove(&operation) else { return };
        let rest = write.contents.split_off(count.min(write.contents.len()));
        let first = write.first + write.contents.len() as u64;
        let fua = write.fua;
        self.apply(operation, write.first, write.contents, fua);
        self.in_flight.insert(operation, InFlight { first, contents: rest, fua });
    }

    /// Lands the rest of a write in flight.
    pub fn land(&mut self, operation: u64, silent_faults: SilentFaults) {
        let Some(write) = self.in_flight.remove(&operation) else { return };
        let (first, count) = (write.first, write.contents.len());
        let old = self.content(first);
        let new = write.contents.first().cloned().flatten();
        self.apply(operation, write.first, write.contents, write.fua);
        if count == 0 {
            return;
        }
        if silent_faults.lost || silent_faults.misdirected {
            self.overlay.insert(first, Overlay::Shows(old));
        }
        if silent_faults.misdirected {
            let elsewhere = self.rng.below(self.geometry.size_bytes / self.sector_bytes());
            if elsewhere != first {
                self.overlay.insert(elsewhere, Overlay::Shows(new));
            }
        }
        if silent_faults.corrupt {
            let byte = self.rng.index(self.geometry.sector_bytes as usize);
            let flip = 1 << self.rng.below(8);
            self.overlay.insert(first + self.rng.below(count as u64), Overlay::Corrupt { byte, flip });
        }
    }

    /// Lands a random subset of a failing write's sectors.
    pub fn land_some(&mut self, operation: u64) {
        let Some(write) = self.in_flight.remove(&operation) else { return };
        for (index, content) in write.contents.into_iter().enumerate() {
            if self.rng.hits(Rate::percent(50)) {
                self.apply(operation, write.first + index as u64, vec![content], write.fua);
            }
        }
    }

    fn apply(&mut self, operation: u64, first: u64, contents: Vec<Content>, fua: bool) {
        for (sector, content) in (first..).zip(contents) {
            self.overlay.remove(&sector);
            if let Some(mut writes) = self.writes.take() {
                match content {
                    Some(_) => writes.insert(sector, (operation, self.content(sector))),
                    None => writes.remove(&sector),
                };
                self.writes = Some(writes);
            }
            if fua || !self.geometry.volatile_cache {
                self.pending.remove(&sector);
                self.settle(sector, content);
            } else {
                let version = Version { content, operation, completed: None };
                self.pending.entry(sector).or_default().push(version);
            }
        }
    }

    fn settle(&mut self, sector: u64, content: Content) {
        match content {
            Some(bytes) => self.durable.insert(sector, bytes),
            None => self.durable.remove(&sector),
        };
    }

    /// Records that `operation` completed, so that later flushes cover it.
    pub fn complete(&mut self, operation: u64, first: u64, count: u64) {
        self.completions += 1;
        for (_, versions) in self.pending.range_mut(first..first + count) {
            for version in versions.iter_mut().filter(|v| v.operation == operation) {
                version.completed = Some(self.completions);
            }
        }
    }

    /// Returns the number of completed operations, which a flush issued now covers.
    pub fn completions(&self) -> u64 {
        self.completions
    }

    /// Makes durable, for each sector, the newest version that had completed at `mark`, and drops older ones.
    pub fn flush(&mut self, mark: u64) {
        let sectors: Vec<u64> = self.pending.keys().copied().collect();
        for sector in sectors {
            let versions = self.pending.get_mut(&sector).expect("the key was there");
            let Some(last) = versions.iter().rposition(|v| v.completed.is_some_and(|c| c <= mark)) else {
                continue;
            };
            let settled = versions.drain(..=last).next_back().expect("the range is not empty");
            if versions.is_empty() {
                self.pending.remove(&sector);
            }
            self.settle(sector, settled.content);
        }
    }

    /// Returns the sectors' contents after a discard: arbitrary unless the disk guarantees zeros.
    pub fn discarded(&mut self, first: u64, count: u64) -> Vec<Content> {
        if self.geometry.discard_zeroes {
            return vec![None; count as usize];
        }
        (first..first + count)
            .map(|sector| match self.rng.below(3) {
                0 => None,
                1 => self.content(sector),
                _ => {
                    let mut garbage = vec![0; self.geometry.sector_bytes as usize];
                    self.rng.fill(&mut garbage);
                    Some(Rc::from(garbage))
                }
            })
            .collect()
    }

    pub fn resize(&mut self, size_bytes: u64) {
        self.geometry.size_bytes = size_bytes;
        let end = size_bytes / self.sector_bytes();
        self.durable.retain(|&sector, _| sector < end);
        self.pending.retain(|&sector, _| sector < end);
        self.overlay.retain(|&sector, _| sector < end);
    }

    pub fn crash(&mut self, how: Crash, drop_rate: Rate, marks: &Marks) {
        self.epoch += 1;
        self.interrupt(how, drop_rate, marks);
    }

    /// Hot-removes the medium, which cuts its power.
    pub fn unplug(&mut self, drop_rate: Rate, marks: &Marks) {
        self.removals += 1;
        self.interrupt(Crash::Power, drop_rate, marks);
    }

    /// Decides the fate of the writes in flight and, if the power fails, of the cached ones.
    fn interrupt(&mut self, how: Crash, drop_rate: Rate, marks: &Marks) {
        let mut writes_in_flight: Vec<(u64, InFlight)> =
            std::mem::take(&mut self.in_flight).into_iter().collect();
        while !writes_in_flight.is_empty() {
            let (operation, write) = writes_in_flight.swap_remove(self.rng.index(writes_in_flight.len()));
            let total = write.contents.len();
            // If only the process dies, the write stays in the cache: it was never acknowledged as durable.
            let forced = write.fua && how == Crash::Power;
            let mut landed = 0;
            for (index, content) in write.contents.into_iter().enumerate() {
                if !self.rng.hits(drop_rate) {
                    landed += 1;
                    self.apply(operation, write.first + index as u64, vec![content], forced);
                }
            }
            let name = match landed {
                0 => "disk: write in flight lost at a crash",
                n if n == total => "disk: write in flight kept at a crash",
                _ => "disk: write in flight torn at a crash",
            };
            marks.hit(name);
        }
        if how == Crash::Process {
            // The device keeps running, so the next flush covers everything that has landed.
            self.completions += 1;
            for version in self.pending.values_mut().flatten() {
                version.completed.get_or_insert(self.completions);
            }
            return;
        }
        for (sector, mut versions) in std::mem::take(&mut self.pending) {
            if self.rng.hits(drop_rate) {
                marks.hit("disk: cached write lost at a crash");
                let kept = self.rng.index(versions.len());
                if kept == 0 {
                    continue;
                }
                versions.truncate(kept);
            }
            let last = versions.pop().expect("a pending sector has a version");
            self.settle(sector, last.content);
        }
    }

    pub fn image(&self) -> DiskImage {
        DiskImage {
            size_bytes: self.geometry.size_bytes,
            sector_bytes: self.geometry.sector_bytes,
            sectors: self.durable.clone(),
        }
    }

    pub fn read_durable(&self, start: u64, len: usize) -> Vec<u8> {
        read_sectors(&self.durable, self.geometry.sector_bytes, start, len)
    }

    pub fn load(&mut self, image: &DiskImage) {
        assert_eq!(image.sector_bytes, self.geometry.sector_bytes, "an image has the disk's sectors");
        self.geometry.size_bytes = image.size_bytes;
        self.durable = image.sectors.clone();
    }

    pub fn heal(&mut self) {
        self.overlay.clear();
        self.broken = None;
    }

    pub fn break_sectors(&mut self, start: u64, bytes: u64) {
        let size = self.sector_bytes();
        for sector in start / size..(start + bytes).div_ceil(size) {
            self.overlay.insert(sector, Overlay::Unreadable);
        }
    }

    pub fn last_write(&self, offset: u64) -> Option<u64> {
        let sector = offset / self.sector_bytes();
        let (operation, _) = self.writes.as_ref()?.get(&sector)?;
        (!self.pending.contains_key(&sector)).then_some(*operation)
    }

    pub fn damage(&mut self, offset: u64, damage: Damage) -> Option<Range<u64>> {
        let (size, operation) = (self.sector_bytes(), self.last_write(offset)?);
        let mut sectors = offset / size..offset / size + 1;
        let is_lost =
            |sector: u64| damage == Damage::LostWrite && self.last_write(sector * size) == Some(operation);
        while sectors.start > 0 && is_lost(sectors.start - 1) {
            sectors.start -= 1;
        }
        while is_lost(sectors.end) {
            sectors.end += 1;
        }
        let mut has_effect = false;
        for sector in sectors.clone() {
            let overlay = match damage {
                Damage::BitRot => {
                    Overlay::Corrupt { byte: (offset % size) as usize, flip: 1 << self.rng.below(8) }
                }
                Damage::BadSector => Overlay::Unreadable,
                Damage::LostWrite => Overlay::Shows(self.writes.as_ref()?[&sector].1.clone()),
                Damage::StrayWrite(from) => Overlay::Shows(self.content(from / size)),
            };
            self.encountered.remove(&sector);
            if !matches!(&overlay, Overlay::Shows(shown) if *shown == self.content(sector)) {
                self.overlay.insert(sector, overlay);
                has_effect = true;
            }
        }
        has_effect.then_some(sectors.start * size..sectors.end * size)
    }

    pub fn remove_damage(&mut self, bytes: Range<u64>) -> bool {
        let mut was_read = false;
        for sector in bytes.start / self.sector_bytes()..bytes.end / self.sector_bytes() {
            self.overlay.remove(&sector);
            was_read |= self.encountered.remove(&sector);
        }
        was_read
    }

    pub fn limit(&mut self, bytes: Option<u64>) {
        self.limit_sectors = bytes.map(|bytes| bytes / self.sector_bytes());
    }

    /// Randomly chooses the silent faults of a write.
    pub(crate) fn silent_faults(&mut self, faults: &DiskFaults) -> SilentFaults {
        SilentFaults {
            lost: self.rng.hits(faults.lost_write),
            misdirected: self.rng.hits(faults.misdirected_write),
            corrupt: self.rng.hits(faults.bit_rot),
        }
    }
}
