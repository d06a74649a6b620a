//! The knowledge that a thorough host has of its target.
//!
//! If nothing changes a target's configuration and no gateway resends a write, a host can check more: that no admin
//! command fails, what Identify reports, and that a compare-and-write is atomic. It can also afford to behave worse.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_sim::check::Value;
use ashlar_sim::check::updates::Tick;
use ashlar_sim::{Crash, SimEnv};

use super::{Host, Protocol, Volume};

/// The size of the ranges that a host gets for its exclusive use.
pub(super) const PRIVATE_BLOCKS: u64 = 2;
/// The coverage mark that counts the media errors that hosts have received.
pub(crate) const MEDIA_ERROR: &str = "host: media error";

/// An NVMe subsystem, and an iSCSI target with the same volumes.
pub(crate) struct Target {
    pub nqn: &'static str,
    pub iqn: &'static str,
    pub namespaces: BTreeMap<u32, Rc<Namespace>>,
    pub has_media_errors: bool,
    /// Whether most NVMe controllers are to use RDMA.
    pub offers_rdma: bool,
    /// The size of the largest command.
    pub transfer_bytes_max: u64,
    /// Whether the faults have ended, so that hosts must behave well.
    pub is_calm: Cell<bool>,
}

/// A volume, which may be in several targets.
pub(crate) struct Namespace {
    pub volume: Rc<Volume>,
    /// The blocks at the end of the volume that are in none of its extents.
    pub private: Range<u64>,
    /// The first block of each private range that no command can still access.
    pub(super) free: RefCell<Vec<u64>>,
    /// The blocks and values that a compare-and-write has replaced since `power_failed_at`.
    replaced: RefCell<BTreeSet<(u64, Value)>>,
    power_failed_at: Cell<Tick>,
}

impl Namespace {
    pub fn new(volume: Volume, private: Range<u64>) -> Self {
        let free = RefCell::new(private.clone().step_by(PRIVATE_BLOCKS as usize).collect());
        let (replaced, power_failed_at) = Default::default();
        Self { volume: Rc::new(volume), private, free, replaced, power_failed_at }
    }

    pub fn record_crash(&self, how: Crash) {
        if how == Crash::Process {
            return self.volume.checker().process_died();
        }
        self.volume.checker().power_failed();
        // A value that was replaced in the cache may return.
        self.replaced.take();
        self.power_failed_at.set(self.volume.updates.borrow_mut().tick());
    }

    /// Records that a compare-and-write that started at `began` has replaced `value` in block `lba`. Returns false if
    /// another one has done so too.
    pub(super) fn record_swap(&self, lba: u64, value: Value, began: Tick) -> bool {
        value == Value::ZERO
            || began < self.power_failed_at.get()
            || self.replaced.borrow_mut().insert((lba, value))
    }
}

impl Host {
    /// Creates a thorough host for namespace `nsid`. Over NVMe, it uses the others of `target` on the same controller.
    pub(crate) fn thorough(
        env: &SimEnv,
        protocol: Protocol,
        number: u32,
        target: &Rc<Target>,
        nsid: u32,
    ) -> Self {
        let left = Rc::default();
        let create = |nsid: u32| {
            let mut host =
                Self::new(env.clone(), protocol, number, Rc::clone(&target.namespaces[&nsid].volume));
            (host.export.nqn, host.export.iqn, host.export.nsid) =
                (target.nqn.into(), target.iqn.into(), nsid);
            Self { target: Some(Rc::clone(target)), left: Rc::clone(&left), ..host }
        };
        let others = target.namespaces.keys().copied().filter(|other| *other != nsid);
        Self { siblings: others.map(create).collect(), ..create(nsid) }
    }

    /// Returns the number of new commands that the host has still to issue.
    pub(crate) fn commands_left(&self) -> &Cell<u64> {
        &self.left
    }

    pub(super) fn namespace(&self) -> Option<&Namespace> {
        self.target.as_ref().map(|target| &*target.namespaces[&self.export.nsid])
    }

    /// Returns true if the host may use unusual parameters, read slowly and vanish.
    pub(super) fn is_rough(&self) -> bool {
        self.target.as_ref().is_some_and(|target| !target.is_calm.get())
    }

    /// Chooses the longest pause in reading for a new session.
    pub(super) fn read_pause_max(&self) -> Duration {
        let is_slow = self.is_rough() && self.random_below(4) == 0;
        Duration::from_millis(if is_slow { [5, 200, 40_000][self.random_below(3) as usize] } else { 0 })
    }

    /// Handles the status for a fault of the medium. Returns true if the disk has such faults.
    pub(super) fn check_media_error(&self, error: String) -> bool {
        let is_expected = self.target.as_ref().is_some_and(|target| target.has_media_errors);
        if is_expected {
            self.env.marks().hit(MEDIA_ERROR);
        } else {
            self.check_error(error);
        }
        is_expected
    }
}
