//! I_T nexuses and their pending unit attentions (SAM-5, section 5.14).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use ashlar_env::reservation;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{InitiatorKey, Issuer};

use super::lock;
use super::sense::Asc;
use super::shared::Shared;

/// Maximum pending unit attentions per nexus and unit. On overflow they collapse into POWER ON, RESET.
const WAITING_MAX: usize = 8;

/// The initiator port and the target port of an I_T nexus.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NexusName {
    /// The initiator's iSCSI name, in lower case.
    pub initiator: String,
    /// The session's ISID. Together with `initiator` it names the initiator port.
    pub isid: [u8; 6],
    /// The target's iSCSI name, in lower case.
    pub target: String,
    /// The portal group tag. Together with `target` it names the target port.
    pub portal_tag: u16,
}

/// The state of a nexus that all reactors share.
#[derive(Debug)]
pub struct NexusState {
    /// The ports.
    pub name: NexusName,
    /// The identity of the nexus for reservations.
    pub reservation: Arc<reservation::Nexus>,
    /// The host ID that keys reservations, and the session.
    pub issuer: Issuer,
    /// True if any unit attention is pending. Lets the fast path skip the lock.
    any: AtomicBool,
    waiting: Mutex<BTreeMap<VolumeId, Vec<Asc>>>,
    /// The units on which the last successful RESERVE or RELEASE was a RESERVE.
    reserved: Mutex<BTreeSet<VolumeId>>,
}

impl NexusState {
    /// Creates the state for relative target port identifier `port`. Returns `None` if the initiator name is
    /// invalid.
    pub(super) fn new(name: NexusName, port: u16, session: u64) -> Option<Self> {
        let reservation = reservation::Nexus::new(&name.initiator, name.isid, port)?;
        let initiator = InitiatorKey::from_name(reservation.initiator());
        let issuer = Issuer { initiator, ..Issuer::new(reservation.host(), session) };
        Some(Self {
            name,
            reservation: Arc::new(reservation),
            issuer,
            any: AtomicBool::new(false),
            waiting: Mutex::default(),
            reserved: Mutex::default(),
        })
    }

    /// Records a successful RESERVE or RELEASE.
    pub(super) fn set_reserved(&self, unit: VolumeId, is_reserved: bool) {
        let mut reserved = lock(&self.reserved);
        if is_reserved {
            reserved.insert(unit);
        } else {
            reserved.remove(&unit);
        }
    }

    /// Raises POWER ON, RESET on the units that the initiator has reserved with RESERVE and that `is_lost` selects.
    pub fn report_lost_reservations(&self, is_lost: impl Fn(VolumeId) -> bool) {
        let lost: Vec<_> = lock(&self.reserved).extract_if(.., |unit| is_lost(*unit)).collect();
        lost.into_iter().for_each(|unit| self.raise(unit, Asc::POWER_ON));
    }

    /// Establishes a unit attention for `unit`. Duplicates are dropped, and POWER ON, RESET supersedes all
    /// earlier ones.
    pub fn raise(&self, unit: VolumeId, what: Asc) {
        let mut waiting = lock(&self.waiting);
        let queue = waiting.entry(unit).or_default();
        if what == Asc::POWER_ON || queue.len() >= WAITING_MAX {
            queue.clear();
            queue.push(Asc::POWER_ON);
        } else if !queue.contains(&what) {
            queue.push(what);
        }
        self.any.store(true, Ordering::Release);
    }

    /// Returns true if a unit attention is pending for any unit.
    #[must_use]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Removes and returns the next unit attention to report for `unit`.
    #[must_use]
    pub fn take(&self, unit: VolumeId) -> Option<Asc> {
        let mut waiting = lock(&self.waiting);
        let queue = waiting.get_mut(&unit)?;
        let first = (!queue.is_empty()).then(|| queue.remove(0));
        waiting.retain(|_, queue| !queue.is_empty());
        self.any.store(!waiting.is_empty(), Ordering::Release);
        first
    }

    /// Clears unit attention `what` on all units, after the initiator has learned of the change another way.
    pub fn clear(&self, what: Asc) {
        self.forget_where(|_| true, what);
    }

    /// Clears unit attention `what` on `unit`.
    pub fn forget(&self, unit: VolumeId, what: Asc) {
        self.forget_where(|of| of == unit, what);
    }

    fn forget_where(&self, concerns: impl Fn(VolumeId) -> bool, what: Asc) {
        let mut waiting = lock(&self.waiting);
        waiting.retain(|unit, queue| {
            queue.retain(|asc| *asc != what || !concerns(*unit));
            !queue.is_empty()
        });
        self.any.store(!waiting.is_empty(), Ordering::Release);
    }
}

/// A session's nexus with a target. Dropping it ends the nexus.
#[derive(Debug)]
pub struct Nexus {
    pub(super) state: Arc<NexusState>,
    pub(super) shared: Arc<Shared>,
    long: RefCell<Vec<LongCommand>>,
}

/// An in-flight command that consists of several volume operations.
#[derive(Debug)]
struct LongCommand {
    unit: VolumeId,
    issuer: Issuer,
    aborted: Rc<Cell<bool>>,
}

impl Nexus {
    pub(super) fn new(state: Arc<NexusState>, shared: Arc<Shared>) -> Self {
        Self { state, shared, long: RefCell::default() }
    }

    /// Registers a multi-operation command. Returns its abort flag, which it must check before each
    /// operation.
    pub(super) fn begin_long(&self, unit: VolumeId, issuer: Issuer) -> Rc<Cell<bool>> {
        let mut long = self.long.borrow_mut();
        long.retain(|command| Rc::strong_count(&command.aborted) > 1);
        let aborted = Rc::default();
        long.push(LongCommand { unit, issuer, aborted: Rc::clone(&aborted) });
        aborted
    }

    /// Aborts the multi-operation command of `issuer` on `unit`, or all of them with [`Issuer::ANY_QUEUE`].
    /// The abort takes effect after the current operation.
    pub fn abort_long(&self, unit: VolumeId, issuer: Issuer) {
        for command in self.long.borrow().iter() {
            if command.unit == unit && issuer.aborts(command.issuer) {
                command.aborted.set(true);
            }
        }
    }

    /// Returns the initiator and target ports.
    #[must_use]
    pub fn name(&self) -> &NexusName {
        &self.state.name
    }

    /// Returns the issuer for this nexus's volume operations.
    #[must_use]
    pub fn issuer(&self) -> Issuer {
        self.state.issuer
    }

    /// Returns the nexus state that all reactors share.
    #[must_use]
    pub fn state(&self) -> &Arc<NexusState> {
        &self.state
    }

    /// Returns the state that all targets share.
    #[must_use]
    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}

impl Drop for Nexus {
    fn drop(&mut self) {
        self.shared.end(&self.state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> NexusState {
        let name = NexusName {
            initiator: "iqn.2016-04.com.example:a".into(),
            isid: [0; 6],
            target: "iqn.2016-04.com.example:t".into(),
            portal_tag: 1,
        };
        NexusState::new(name, 1, 1).unwrap()
    }

    #[test]
    fn unit_attentions_come_in_order_and_once() {
        let (state, unit) = (state(), VolumeId(uuid::Uuid::from_u128(1)));
        assert!(!state.any());
        for what in [Asc::CAPACITY_CHANGED, Asc::MODE_CHANGED, Asc::CAPACITY_CHANGED] {
            state.raise(unit, what);
        }
        assert_eq!(state.take(VolumeId(uuid::Uuid::from_u128(2))), None);
        assert_eq!(state.take(unit), Some(Asc::CAPACITY_CHANGED));
        assert_eq!(state.take(unit), Some(Asc::MODE_CHANGED));
        assert_eq!(state.take(unit), None);
        assert!(!state.any());
    }

    #[test]
    fn a_reset_supersedes_earlier_unit_attentions() {
        let (state, unit) = (state(), VolumeId(uuid::Uuid::from_u128(1)));
        state.raise(unit, Asc::MODE_CHANGED);
        state.raise(unit, Asc::POWER_ON);
        state.raise(unit, Asc::LUNS_CHANGED);
        state.clear(Asc::LUNS_CHANGED);
        assert_eq!(state.take(unit), Some(Asc::POWER_ON));
        assert_eq!(state.take(unit), None);
    }

    #[test]
    fn only_the_holder_of_a_lost_reservation_sees_a_reset() {
        let (state, units) = (state(), [1, 2, 3].map(|id| VolumeId(uuid::Uuid::from_u128(id))));
        units.iter().for_each(|unit| state.set_reserved(*unit, true));
        state.set_reserved(units[1], false);
        for expected in [Some(Asc::POWER_ON), None] {
            state.report_lost_reservations(|unit| unit != units[2]);
            assert_eq!(units.map(|unit| state.take(unit)), [expected, None, None]);
        }
    }

    #[test]
    fn an_invalid_initiator_name_is_rejected() {
        let name = NexusName { initiator: "iqn.2016-04.com.example:a,b".into(), ..state().name };
        assert!(NexusState::new(name, 1, 1).is_none());
    }
}
