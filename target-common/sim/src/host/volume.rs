//! The hosts' model of a volume, and the paths to it.

use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Instant;
use ashlar_sim::NodeId;
use ashlar_sim::check::updates::Updates;
use ashlar_sim::check::volume::VolumeChecker;

use super::Disruptions;
use crate::counter::Counter;

/// The longest time between the moments at which the reactors and targets of one node export a new volume.
const EXPORT_SKEW: Duration = Duration::from_millis(100);

/// One network address of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path {
    /// The node.
    pub node: NodeId,
    /// The network: 0 or 1.
    pub network: u8,
}

impl Path {
    /// Returns the paths to `node`: one on each of 2 networks.
    pub fn all_to(node: NodeId) -> [Self; 2] {
        [0, 1].map(|network| Self { node, network })
    }
}

/// The names and addresses under which a volume is exported.
#[derive(Clone, Debug)]
pub struct Export {
    /// The name of the NVMe subsystem.
    pub nqn: String,
    /// The name of the iSCSI target.
    pub iqn: String,
    /// The namespace ID, which is also the LUN; below 256.
    pub nsid: u32,
    /// The addresses at which hosts reach the volume.
    pub paths: Vec<Path>,
}

impl Export {
    /// Returns true if several nodes export the volume, so that some of them forward its commands.
    pub fn is_forwarded(&self) -> bool {
        self.paths.iter().any(|path| path.node != self.paths[0].node)
    }
}

/// The ways in which a cluster under faults may differ from a single node. By default there are none.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tolerance {
    /// Commands may end with a path error during the [`Disruptions`], and briefly afterwards.
    pub path_errors: bool,
    /// A gateway may resend a write, which then takes effect again. It never resends a compare-and-write.
    pub resent_writes: bool,
    /// Reads may be stale, and are not checked.
    pub stale_reads: bool,
}

/// The model of a volume that all its hosts share.
pub struct Volume {
    /// Where hosts find the volume.
    pub export: Export,
    /// The size of a block.
    pub block_bytes: u32,
    /// Whether the target must report a volatile write cache.
    pub volatile_cache: bool,
    /// Counts the commands that hosts issue.
    pub commands: Counter,
    /// Whether every write is on several nodes. An [impairment](Self::impair) then explains only path errors.
    pub is_redundant: bool,
    /// Whether a whole node serves the volume. The targets alone do not refuse a write that its host has replaced.
    pub refuses_late_writes: bool,
    /// The deviations that hosts accept.
    pub tolerance: Cell<Tolerance>,
    /// The faults that explain path errors.
    pub disruptions: Rc<Disruptions>,
    pub(super) updates: RefCell<Updates>,
    checker: RefCell<VolumeChecker>,
    /// The ranges of blocks that hosts access. They are small, so that commands overlap.
    extents: RefCell<Vec<Range<u64>>>,
    /// The true time until which commands may fail.
    impaired_until: Cell<Option<Instant>>,
    is_retired: Cell<bool>,
    /// The true time at which each node first completed a command.
    first_served: RefCell<BTreeMap<NodeId, Instant>>,
    has_grown: Cell<bool>,
}

impl Volume {
    /// Creates the model of a volume of which hosts access `extents`.
    pub fn new(
        export: Export,
        block_bytes: u32,
        volatile_cache: bool,
        checker: VolumeChecker,
        extents: Vec<Range<u64>>,
    ) -> Self {
        Self {
            refuses_late_writes: export.is_forwarded(),
            export,
            block_bytes,
            volatile_cache,
            commands: Counter::default(),
            is_redundant: false,
            tolerance: Cell::default(),
            disruptions: Rc::default(),
            updates: RefCell::default(),
            checker: RefCell::new(checker),
            extents: RefCell::new(extents),
            impaired_until: Cell::new(None),
            is_retired: Cell::new(false),
            first_served: RefCell::default(),
            has_grown: Cell::new(false),
        }
    }

    /// Returns the checker of the volume's contents.
    pub fn checker(&self) -> RefMut<'_, VolumeChecker> {
        self.checker.borrow_mut()
    }

    /// Returns the ranges of blocks that hosts access.
    pub fn extents(&self) -> Ref<'_, Vec<Range<u64>>> {
        self.extents.borrow()
    }

    /// Lets hosts access `blocks`, which must not overlap an existing extent.
    pub fn add_extent(&self, blocks: Range<u64>) {
        self.extents.borrow_mut().push(blocks);
        self.has_grown.set(true);
    }

    /// Returns true if the volume is known to be in a cluster of several nodes, as only such a one has path errors.
    /// Its updates then need a confirmed session, even if all paths lead to the owner.
    pub fn is_routed(&self) -> bool {
        self.export.is_forwarded() || self.tolerance.get().path_errors
    }

    /// Records that `node` has completed a command at the true time `now`.
    pub fn record_service(&self, node: NodeId, now: Instant) {
        self.first_served.borrow_mut().entry(node).or_insert(now);
    }

    /// Returns true if `node` may not have known the volume at the true time `opened`. A gateway's control
    /// state can lag, but a gateway that has served the volume must never deny its existence.
    pub fn may_be_unknown(&self, node: NodeId, opened: Instant) -> bool {
        self.export.is_forwarded()
            && self.first_served.borrow().get(&node).is_none_or(|first| opened < first.plus(EXPORT_SKEW))
    }

    /// Returns true if a gateway whose control state lags may report an earlier size.
    pub fn may_seem_smaller(&self) -> bool {
        self.export.is_forwarded() && self.has_grown.get()
    }

    /// Allows commands to fail until [`Self::end_impairment`]. Data that is returned must still be correct.
    pub fn impair(&self) {
        self.impaired_until.set(Some(Instant::FAR_FUTURE));
    }

    /// Requires commands to succeed on all connections that are opened after the true time `now`.
    pub fn end_impairment(&self, now: Instant) {
        self.impaired_until.set(self.impaired_until.get().map(|until| until.min(now)));
    }

    /// Allows commands to fail from now on, and makes hosts stop at the end of their current connection.
    pub fn retire(&self) {
        self.is_retired.set(true);
    }

    /// Returns true after [`Self::retire`].
    pub fn is_retired(&self) -> bool {
        self.is_retired.get()
    }

    /// Returns true if commands may fail on a connection that was opened at the true time `opened`.
    pub fn may_fail_since(&self, opened: Instant) -> bool {
        self.is_retired() || self.impaired_until.get().is_some_and(|until| until >= opened)
    }
}
