//! Administrative operations concurrent with host writes: snapshots, clones, restores and resizes. An
//! operation that is in flight at a crash must be atomic.

use std::cell::RefCell;
use std::rc::Rc;

use ashlar_engine::ids::SnapshotNumber;
use ashlar_engine::lane::{Compression, LaneError, RestorePoint};
use ashlar_env::disk::Disk;
use ashlar_env::units::VolumeId;
use ashlar_env::{Clock, Env, Rng};
use ashlar_sim::SimEnv;
use ashlar_sim::check::volume::WriteEnd;

use crate::harness::host::{Host, Tolerance};
use crate::harness::world::{SimLane, World};

fn any_compression(env: &SimEnv) -> Compression {
    Compression::ALL[env.random_below(Compression::ALL.len() as u64) as usize]
}

/// The expected contents of each volume in a snapshot. They must never change.
pub struct ExpectedSnapshot {
    pub number: u32,
    pub volumes: Vec<(u32, Vec<u8>)>,
    /// True if `volumes` covers every volume in the snapshot.
    pub is_complete: bool,
}

/// The administrative operation that was in flight when the node crashed.
pub enum Pending {
    None,
    DeleteSnapshot(u32),
    /// The snapshot, and the only volume that is restored.
    Restore(u32, Option<u32>),
    /// The volume is temporarily shrunk.
    Shrink(u32),
}

/// A volume that is written only by copies from other volumes.
pub struct Mirror {
    pub number: u32,
    pub bytes: Vec<u8>,
    /// The copy in flight: its destination offset in bytes, and its data.
    pub pending: Option<(usize, Vec<u8>)>,
}

/// The test's model of the lane.
pub struct Model {
    pub hosts: Vec<Host>,
    pub snapshots: Vec<ExpectedSnapshot>,
    pub next_id: u128,
    pub pending: Pending,
    pub may_fill: bool,
    /// True if devices may fail, and administrative operations with them.
    pub may_fail: bool,
    pub snapshots_max: usize,
    /// True if volumes are resized.
    pub resizes: bool,
    /// The destination of copies between volumes. `None` disables all copy operations.
    pub mirror: Option<Mirror>,
}

impl Model {
    /// Removes a deleted volume, which also leaves the snapshots.
    fn forget(&mut self, volume: u32) {
        self.hosts.retain(|host| host.number != volume);
        self.snapshots
            .iter_mut()
            .for_each(|snapshot| snapshot.volumes.retain(|(number, _)| *number != volume));
    }
}

/// Issues administrative operations and checks their results against the model.
#[derive(Clone)]
pub struct Admin {
    pub world: World,
    pub model: Rc<RefCell<Model>>,
}

/// Volume contents by volume number.
type Contents = Vec<(u32, Vec<u8>)>;

impl Admin {
    pub fn fail(&self, what: impl std::fmt::Display) {
        self.world.control.fail("lane", what.to_string());
    }

    fn mark(&self, name: &str) {
        self.world.control.marks().hit(name);
    }

    pub fn hosts(&self) -> Vec<Host> {
        self.model.borrow().hosts.clone()
    }

    fn fresh_id(&self) -> VolumeId {
        let mut model = self.model.borrow_mut();
        model.next_id += 1;
        VolumeId(uuid::Uuid::from_u128(model.next_id))
    }

    /// Unwraps `result`. An error yields `None` and fails the test, unless `may_fill` or `may_fail` allows
    /// it.
    fn expect_ok<T>(&self, what: &str, result: Result<T, LaneError>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(LaneError::Full | LaneError::ReservationRefused { .. }) if self.model.borrow().may_fill => {
                self.mark(&format!("{what} ran out of space"));
                None
            }
            Err(_) if self.model.borrow().may_fail => None,
            Err(error) => {
                self.fail(format!("{what}: {error}"));
                None
            }
        }
    }

    /// Performs one random administrative operation.
    pub async fn act(&self, lane: &SimLane, env: &SimEnv) {
        if self.world.branches {
            match env.random_below(6) {
                0 | 1 => self.snapshot(lane).await,
                2 => self.restore(lane).await,
                3 => self.flatten(lane, env).await,
                _ => {}
            }
        }
        let choices = if self.model.borrow().mirror.is_some() { 20 } else { 16 };
        match env.random_below(choices) {
            0..4 => self.snapshot(lane).await,
            4..6 => self.compare(lane, env).await,
            6..10 => self.delete_random_snapshot(lane, env).await,
            10 => self.clone_host(lane, env).await,
            11 => self.drop_host(lane, env).await,
            12 | 13 => self.restore(lane).await,
            14 if self.model.borrow().resizes => self.resize(lane, env).await,
            16 | 17 => self.copy_within(lane, env).await,
            18 | 19 => self.copy_across(lane, env).await,
            _ => {
                let _ = self.expect_ok("compression", lane.set_compression(any_compression(env)).await);
            }
        }
    }

    /// Takes a snapshot while hosts write. Its contents must match one instant during the call.
    pub async fn snapshot(&self, lane: &SimLane) {
        if self.model.borrow().snapshots.len() >= self.model.borrow().snapshots_max {
            return;
        }
        let hosts = self.hosts();
        let begin = |host: &Host| host.ledger.borrow_mut().begin_read(0, host.blocks);
        let tickets: Vec<_> = hosts.iter().map(begin).collect();
        if hosts.iter().any(|host| host.active.get() > 0) {
            self.mark("a snapshot was taken during writes");
        }
        let created = lane.snapshot().await;
        // Pause new I/O until the snapshot has been read, because it is checked against the current ledgers.
        hosts.iter().for_each(|host| host.is_paused.set(true));
        if let Some(SnapshotNumber(number)) = self.expect_ok("snapshot", created) {
            let mut volumes = Vec::new();
            for (host, ticket) in hosts.iter().zip(tickets) {
                let bytes = self.read_snapshot(lane, number, host).await;
                let Some(bytes) = bytes else { break };
                if let Err(violation) = host.ledger.borrow_mut().end_read(ticket, &bytes) {
                    self.fail(format!("snapshot {number} of volume {}: {violation}", host.number));
                }
                volumes.push((host.number, bytes));
            }
            let is_complete = volumes.len() == hosts.len();
            if let Some(mirror) = &self.model.borrow().mirror {
                volumes.push((mirror.number, mirror.bytes.clone()));
            }
            self.model.borrow_mut().snapshots.push(ExpectedSnapshot { number, volumes, is_complete });
        }
        hosts.iter().for_each(Host::release);
    }

    /// Reads the host's volume in snapshot `number` through a clone. Returns `None` if space runs out.
    async fn read_snapshot(&self, lane: &SimLane, number: u32, host: &Host) -> Option<Vec<u8>> {
        let created = lane.clone_volume(self.fresh_id(), SnapshotNumber(number), host.number).await;
        let clone = self.expect_ok("clone", created)?;
        let bytes = host.read_volume(lane, clone).await;
        let _ = self.expect_ok("clone deletion", lane.delete_volume(clone).await);
        bytes
    }

    /// Checks that a random snapshot still has its original contents.
    pub async fn compare(&self, lane: &SimLane, env: &SimEnv) {
        let Some((number, volumes)) = self.any_snapshot(env) else { return };
        let hosts = self.hosts();
        for (volume, bytes) in volumes {
            let reader = Host { blocks: bytes.len() as u64 / u64::from(hosts[0].block), ..hosts[0].clone() };
            let Some(clone) = self
                .expect_ok("clone", lane.clone_volume(self.fresh_id(), SnapshotNumber(number), volume).await)
            else {
                return;
            };
            let found = reader.read_volume(lane, clone).await;
            if found.is_some_and(|found| found != bytes) {
                self.fail(format!("volume {volume} in snapshot {number} has changed"));
            }
            let _ = self.expect_ok("clone deletion", lane.delete_volume(clone).await);
        }
    }

    fn any_snapshot(&self, env: &SimEnv) -> Option<(u32, Contents)> {
        let model = self.model.borrow();
        if model.snapshots.is_empty() {
            return None;
        }
        let snapshot = &model.snapshots[env.random_below(model.snapshots.len() as u64) as usize];
        Some((snapshot.number, snapshot.volumes.clone()))
    }

    /// Deletes a random snapshot.
    pub async fn delete_random_snapshot(&self, lane: &SimLane, env: &SimEnv) {
        let Some((number, _)) = self.any_snapshot(env) else { return };
        self.delete_snapshot(lane, number).await;
    }

    /// Deletes the oldest snapshot.
    pub async fn delete_oldest_snapshot(&self, lane: &SimLane) {
        let first = self.model.borrow().snapshots.first().map(|snapshot| snapshot.number);
        if let Some(number) = first {
            self.delete_snapshot(lane, number).await;
        }
    }

    async fn delete_snapshot(&self, lane: &SimLane, number: u32) {
        self.model.borrow_mut().pending = Pending::DeleteSnapshot(number);
        let deleted = match self.world.branches {
            true => lane.retire_snapshot(SnapshotNumber(number)).await,
            false => lane.delete_snapshot(SnapshotNumber(number)).await,
        };
        match deleted {
            Err(LaneError::InUse(_)) => self.mark("a snapshot with a clone was not deleted"),
            result => {
                if self.expect_ok("snapshot deletion", result).is_some() {
                    self.model.borrow_mut().snapshots.retain(|snapshot| snapshot.number != number);
                } else if self.model.borrow().may_fail {
                    // The deletion may have taken effect despite the error.
                    return;
                }
            }
        }
        self.model.borrow_mut().pending = Pending::None;
    }

    /// Creates a clone and adds a host that writes to it.
    async fn clone_host(&self, lane: &SimLane, env: &SimEnv) {
        let Some((number, volumes)) = self.any_snapshot(env) else { return };
        if self.hosts().len() > 3 || volumes.is_empty() {
            return;
        }
        let (of, bytes) = &volumes[env.random_below(volumes.len() as u64) as usize];
        let Some(clone) =
            self.expect_ok("clone", lane.clone_volume(self.fresh_id(), SnapshotNumber(number), *of).await)
        else {
            return;
        };
        let reader = self.hosts().into_iter().find(|host| host.number == *of);
        let Some(reader) = reader else {
            let _ = self.expect_ok("clone deletion", lane.delete_volume(clone).await);
            return;
        };
        let origin = reader.origin;
        let host = Host {
            cancel_one_in: reader.cancel_one_in,
            io_bytes_max: reader.io_bytes_max,
            origin,
            ..reader.another(clone)
        };
        // Clones are thin.
        host.tolerance.set(Tolerance { full: true, ..host.tolerance.get() });
        host.reset_ledger(origin, bytes);
        self.model.borrow_mut().hosts.push(host);
        self.mark("hosts wrote to a clone");
    }

    /// Deletes a random clone that has a host.
    async fn drop_host(&self, lane: &SimLane, env: &SimEnv) {
        let clones: Vec<_> = self.hosts().into_iter().skip(2).collect();
        if clones.is_empty() {
            return;
        }
        let host = &clones[env.random_below(clones.len() as u64) as usize];
        host.hold().await;
        if self.expect_ok("volume deletion", lane.delete_volume(host.number).await).is_some() {
            self.model.borrow_mut().forget(host.number);
            host.is_deleted.set(true);
        }
        host.release();
    }

    /// Flattens the newest volume that has a host, while that writes, and completes or undoes the flattening.
    async fn flatten(&self, lane: &SimLane, env: &SimEnv) {
        self.clone_host(lane, env).await;
        let Some(host) = self.hosts().into_iter().skip(2).next_back() else { return };
        if self.expect_ok("flatten", lane.flatten(host.number).await).is_none() {
            return;
        }
        if env.random_below(2) == 0 {
            if env.random_below(2) == 0 {
                self.snapshot(lane).await;
            }
            if self.expect_ok("reshare", lane.reshare(host.number, false).await).is_some() {
                self.mark("a flattening was undone");
            }
        } else if self.expect_ok("detach", lane.detach(host.number).await) == Some(true) {
            self.mark("a clone was flattened");
        }
    }

    /// Restores the latest snapshot, or any if the world has branches, provided that its contents are all known.
    async fn restore(&self, lane: &SimLane) {
        let mut hosts = self.hosts();
        let latest = {
            let model = self.model.borrow();
            let older = match model.snapshots.len() as u64 {
                count @ 1.. if self.world.branches => self.world.env().random_below(count) as usize,
                _ => 0,
            };
            model
                .snapshots
                .iter()
                .nth_back(older)
                .filter(|snapshot| snapshot.is_complete)
                .map(|snapshot| (snapshot.number, snapshot.volumes.clone()))
        };
        let Some((number, mut volumes)) = latest else { return };
        // The hosts of the other volumes keep writing.
        let (mut only, env) = (None, self.world.env());
        if self.world.branches && env.random_below(2) == 0 {
            let (volume, bytes) = volumes.swap_remove(env.random_below(volumes.len() as u64) as usize);
            (only, volumes) = (Some(volume), vec![(volume, bytes)]);
            hosts.retain(|host| host.number == volume);
        }
        let volume = lane.report().volumes.iter().find(|it| Some(it.number) == only).map(|it| it.id);
        let of = |volume: u32| hosts.iter().find(|host| host.number == volume);
        for host in &hosts {
            host.hold().await;
        }
        self.model.borrow_mut().pending = Pending::Restore(number, only);
        match lane.restore(RestorePoint { snapshot: SnapshotNumber(number), volume }).await {
            // A clone depends on it, or an unfinished snapshot blocks the restore.
            Err(LaneError::InUse(_)) => {}
            result => {
                if self.expect_ok("restore", result).is_some() {
                    for (volume, bytes) in &volumes {
                        if let Some(host) = of(*volume) {
                            host.reset_ledger(host.origin, bytes);
                        }
                    }
                    self.set_mirror(&volumes);
                    self.mark(if only.is_some() {
                        "one volume was restored"
                    } else {
                        "volumes were restored"
                    });
                }
            }
        }
        self.model.borrow_mut().pending = Pending::None;
        hosts.iter().for_each(Host::release);
    }

    /// Shrinks a volume and grows it back. The truncated range must then read as zeros.
    async fn resize(&self, lane: &SimLane, env: &SimEnv) {
        let hosts = self.hosts();
        let host = &hosts[env.random_below(hosts.len() as u64) as usize];
        let before = host.tolerance.get();
        host.tolerance.set(Tolerance { range: true, ..before });
        let left = env.random_below(host.blocks);
        // Model this as two zeroing writes. Writes between the two resizes may or may not survive.
        let begin = || host.ledger.borrow_mut().begin_zeroes(left, host.blocks - left, true);
        let tickets = [begin(), begin()];
        self.model.borrow_mut().pending = Pending::Shrink(host.number);
        let small = lane.resize_volume(host.number, left * u64::from(host.block)).await;
        let small = self.expect_ok("resize", small).is_some();
        let large = self.grow_back(lane, env, host).await;
        // Operations that saw the smaller size may still be in flight.
        host.hold().await;
        let end = if small && large { WriteEnd::Done } else { WriteEnd::Fenced };
        for ticket in tickets {
            if let Err(violation) = host.ledger.borrow_mut().end_write(ticket, end) {
                self.fail(violation);
            }
        }
        if small && !large {
            self.fail("a volume could not grow again");
        }
        self.model.borrow_mut().pending = Pending::None;
        host.tolerance.set(before);
        host.release();
    }

    /// Quiesces a random volume, including cancelled operations, and returns its host and contents. The
    /// caller must release the host.
    async fn quiesce(&self, lane: &SimLane, env: &SimEnv) -> Option<(Host, Vec<u8>)> {
        let hosts = self.hosts();
        let host = hosts[env.random_below(hosts.len() as u64) as usize].clone();
        host.hold().await;
        // Acts as a barrier: a logged change is ordered after everything logged before it.
        let barrier = lane.set_compression(any_compression(env)).await;
        let bytes = match self.expect_ok("compression", barrier) {
            Some(()) => host.read_volume(lane, host.number).await,
            None => None,
        };
        if bytes.is_none() {
            host.release();
        }
        Some((host, bytes?))
    }

    /// Copies a range within one volume while the other volumes are written.
    async fn copy_within(&self, lane: &SimLane, env: &SimEnv) {
        let Some((host, bytes)) = self.quiesce(lane, env).await else { return };
        let count = 1 + env.random_below(host.blocks / 2);
        let from = env.random_below(host.blocks - count + 1);
        let to = env.random_below(host.blocks - count + 1);
        // Give half of the copies the same offset within a block as their source, so they can share blocks.
        let per = u64::from(4096 / host.block);
        let to = if env.random_below(2) == 0 { to / per * per + from % per } else { to };
        if to + count <= host.blocks && (from + count <= to || to + count <= from) {
            host.copy(lane, &bytes, from, to, count).await;
            self.mark("a volume was copied to itself");
        }
        host.release();
    }

    /// Copies a range of a volume to the mirror, which has no other writers.
    async fn copy_across(&self, lane: &SimLane, env: &SimEnv) {
        let Some((host, bytes)) = self.quiesce(lane, env).await else { return };
        let sectors = (bytes.len() / 512) as u64;
        let (number, size) = {
            let model = self.model.borrow();
            let mirror = model.mirror.as_ref().expect("copies are enabled");
            (mirror.number, mirror.bytes.len() as u64 / 512)
        };
        let count = 1 + env.random_below(sectors.min(size));
        let from = env.random_below(sectors - count + 1);
        let at = env.random_below(size - count + 1);
        let at = if env.random_below(3) > 0 { (at / 8 * 8 + from % 8).min(size - count) } else { at };
        let new = bytes[from as usize * 512..(from + count) as usize * 512].to_vec();
        self.set_pending(Some((at as usize * 512, new)));
        let source = ashlar_env::units::ByteRange { start: from * 512, len: count * 512 };
        let copied = self.expect_ok("copy", lane.copy(host.number, &[source], number, at * 512).await);
        host.release();
        self.check_mirror(lane, copied.is_some()).await;
        self.mark("a volume was copied to another");
    }

    fn set_pending(&self, pending: Option<(usize, Vec<u8>)>) {
        if let Some(mirror) = &mut self.model.borrow_mut().mirror {
            mirror.pending = pending;
        }
    }

    /// Checks the mirror sector by sector. After a failed copy or a crash, each sector may hold either the
    /// old or the new data.
    async fn check_mirror(&self, lane: &SimLane, copied: bool) {
        let (number, before, pending) = {
            // Leave the copy pending until the whole mirror has been read, because a crash may come first.
            let model = self.model.borrow();
            let Some(mirror) = &model.mirror else { return };
            (mirror.number, mirror.bytes.clone(), mirror.pending.clone())
        };
        let host = &self.hosts()[0];
        let reader = Host { blocks: before.len() as u64 / u64::from(host.block), ..host.clone() };
        let Some(found) = reader.read_volume(lane, number).await else { return };
        let mut after = before.clone();
        if let Some((at, new)) = &pending {
            after[*at..at + new.len()].copy_from_slice(new);
        }
        for (sector, found) in found.chunks(512).enumerate() {
            let part = sector * 512..sector * 512 + 512;
            let old = !copied && found == &before[part.clone()];
            if !old && found != &after[part] {
                return self.fail(format!("sector {sector} of the mirror does not match the copied data"));
            }
        }
        if let Some(mirror) = &mut self.model.borrow_mut().mirror {
            mirror.bytes = found;
            mirror.pending = None;
        }
    }

    /// Sets the mirror's expected contents to its contents in a snapshot.
    fn set_mirror(&self, volumes: &Contents) {
        if let Some(mirror) = &mut self.model.borrow_mut().mirror
            && let Some((_, bytes)) = volumes.iter().find(|(volume, _)| *volume == mirror.number)
        {
            mirror.bytes.clone_from(bytes);
        }
    }

    /// Grows a volume back to its original size, retrying while the disk is full. Returns true on success.
    async fn grow_back(&self, lane: &SimLane, env: &SimEnv, host: &Host) -> bool {
        for _ in 0..100 {
            let grown = lane.resize_volume(host.number, host.size_bytes()).await;
            if self.expect_ok("resize", grown).is_some() {
                return true;
            }
            env.sleep_until(env.now().plus(std::time::Duration::from_millis(5))).await;
        }
        false
    }

    /// Updates the model after a crash, according to whether the in-flight operation took effect.
    pub async fn reconcile(&self, lane: &SimLane) {
        let pending = std::mem::replace(&mut self.model.borrow_mut().pending, Pending::None);
        for host in self.hosts() {
            host.release();
            host.active.set(0);
            let mut tolerance = host.tolerance.get();
            tolerance.range = false;
            host.tolerance.set(tolerance);
        }
        let report = lane.report();
        let has = |number: u32| {
            report.snapshots.iter().any(|listed| listed.number == SnapshotNumber(number) && !listed.deleted)
        };
        if let Pending::DeleteSnapshot(number) = pending
            && !has(number)
        {
            self.mark("a snapshot deletion in flight survived a crash");
            self.model.borrow_mut().snapshots.retain(|snapshot| snapshot.number != number);
        }
        for snapshot in &self.model.borrow().snapshots {
            if !has(snapshot.number) {
                self.fail(format!("snapshot {} is gone", snapshot.number));
            }
        }
        let mut volumes = self.hosts().iter().map(|host| host.number).collect::<Vec<_>>();
        volumes.extend(self.model.borrow().mirror.as_ref().map(|mirror| mirror.number));
        for volume in &report.volumes {
            if !volumes.contains(&volume.number) {
                self.mark("a crash left a clone");
                let _ = self.expect_ok("clone deletion", lane.delete_volume(volume.number).await);
            }
        }
        for host in self.hosts() {
            match report.volumes.iter().find(|volume| volume.number == host.number) {
                None if host.number > 2 => {
                    self.mark("a volume deletion in flight survived a crash");
                    self.model.borrow_mut().forget(host.number);
                }
                None => self.fail(format!("volume {} is gone", host.number)),
                Some(volume) if volume.size_bytes != host.size_bytes() => {
                    self.reconcile_shrink(lane, &host, volume.size_bytes, &pending).await;
                }
                Some(_) => {}
            }
        }
        self.delete_unknown_snapshots(lane).await;
        if let Pending::Restore(number, only) = pending {
            self.reconcile_restore(lane, number, only).await;
        }
        self.check_mirror(lane, false).await;
    }

    async fn reconcile_shrink(&self, lane: &SimLane, host: &Host, size_bytes: u64, pending: &Pending) {
        if !matches!(pending, Pending::Shrink(number) if *number == host.number) {
            return self.fail(format!("volume {} has {size_bytes} bytes", host.number));
        }
        self.mark("a crash left a volume smaller");
        let left = size_bytes / u64::from(host.block);
        let ticket = host.ledger.borrow_mut().begin_zeroes(left, host.blocks - left, true);
        if self.expect_ok("resize", lane.resize_volume(host.number, host.size_bytes()).await).is_none() {
            return self.fail("a volume could not grow again");
        }
        let ended = host.ledger.borrow_mut().end_write(ticket, WriteEnd::Done);
        ended.expect("the write was not rejected");
    }

    /// Deletes snapshots that the model lacks because a crash interrupted the call that created them.
    async fn delete_unknown_snapshots(&self, lane: &SimLane) {
        for listed in lane.report().snapshots {
            let known =
                self.model.borrow().snapshots.iter().any(|snapshot| snapshot.number == listed.number.0);
            if !known && !listed.deleted {
                self.mark("a snapshot in flight survived a crash");
                match lane.delete_snapshot(listed.number).await {
                    Err(LaneError::InUse(_)) => {}
                    result => {
                        let _ = self.expect_ok("snapshot deletion", result);
                    }
                }
            }
        }
    }

    /// Reads all volumes of a lane that may have unreachable blocks, and therefore precedes [`Self::reconcile`]. If a restore was in
    /// flight at the crash, it is still unknown whether that has happened, so a block may also be that of the snapshot.
    pub async fn read_all_before_reconciling(&self, lane: &SimLane) {
        for host in self.hosts() {
            let Some(restored) = self.pending_restore_of(host.number) else {
                host.read_all(lane).await;
                continue;
            };
            let disk = lane.disk(host.number, host.block);
            for (block, expected) in (0..).zip(restored.chunks(host.block as usize)) {
                let buf = self.world.env().buffers().alloc(expected.len()).await;
                let read = disk.read(block * u64::from(host.block), buf).await;
                if !read.is_ok_and(|data| data[..] == *expected) {
                    host.read(lane, block, 1).await;
                }
            }
        }
    }

    /// Returns the contents that a restore in flight gives `volume`.
    fn pending_restore_of(&self, volume: u32) -> Option<Vec<u8>> {
        let model = self.model.borrow();
        let Pending::Restore(number, only) = model.pending else { return None };
        let snapshot = model.snapshots.iter().find(|snapshot| snapshot.number == number)?;
        let (_, bytes) = snapshot.volumes.iter().find(|(other, _)| *other == volume)?;
        only.is_none_or(|only| only == volume).then(|| bytes.clone())
    }

    /// Resolves a restore that was in flight at a crash: either all volumes match the snapshot, or none was
    /// restored.
    async fn reconcile_restore(&self, lane: &SimLane, number: u32, only: Option<u32>) {
        let hosts = self.hosts();
        let volumes = {
            let model = self.model.borrow();
            model
                .snapshots
                .iter()
                .find(|snapshot| snapshot.number == number)
                .map(|snapshot| snapshot.volumes.clone())
        };
        let mut all = true;
        let mut volumes = volumes.unwrap_or_default();
        volumes.retain(|(volume, _)| only.is_none_or(|only| only == *volume));
        self.reconcile_mirror(lane, &volumes).await;
        for (volume, bytes) in &volumes {
            if let Some(host) = hosts.iter().find(|host| host.number == *volume) {
                all &= host.read_volume(lane, *volume).await.as_ref() == Some(bytes);
            }
        }
        if !all {
            // The restore did not happen, so the existing ledgers must still hold.
            return;
        }
        self.mark("a restore in flight survived a crash");
        for (volume, bytes) in &volumes {
            if let Some(host) = hosts.iter().find(|host| host.number == *volume) {
                host.reset_ledger(host.origin, bytes);
            }
        }
    }

    /// Updates the mirror's expected contents if it was restored from the snapshot.
    async fn reconcile_mirror(&self, lane: &SimLane, volumes: &Contents) {
        let number = self.model.borrow().mirror.as_ref().map(|mirror| mirror.number);
        let Some(number) = number else { return };
        let Some((_, bytes)) = volumes.iter().find(|(volume, _)| *volume == number) else { return };
        let host = &self.hosts()[0];
        let reader = Host { blocks: bytes.len() as u64 / u64::from(host.block), ..host.clone() };
        if reader.read_volume(lane, number).await.as_ref() == Some(bytes) {
            self.set_mirror(volumes);
        }
    }
}
