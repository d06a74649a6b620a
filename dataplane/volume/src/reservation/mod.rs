//! The reservation state machine of a volume: NVMe Base specification 2.x, "Reservations".
//!
//! It is pure: a state, a host and an action yield the next state and the notifications, or an error with the
//! state unchanged. Where the specification is ambiguous or leaves a choice:
//!
//! * The generation is incremented by every successful register, unregister, replace, preempt and clear, but
//!   not by acquire or release.
//! * Registering under an all-registrants reservation also makes the host a holder.
//! * Preempting a key that is not registered is a conflict. Key 0 is valid only under an all-registrants
//!   reservation, where it names all other registrants.
//! * A preempt that takes over the reservation preserves the issuer's registration even if it has the
//!   preempted key. A preempt that only removes registrations does not.
//! * A holder that acquires again succeeds with the same type and gets a conflict with another type. A
//!   release by a registrant that is not a holder succeeds and has no effect.
//!
//! SCSI (SPC-4, section 5.13) uses the same rules, plus those in `nexus`. An SPC-2 reservation of
//! the logical unit blocks changes to registrations, and any registration blocks an SPC-2 reservation.

mod nexus;
pub mod persist;
pub mod record;
pub(crate) mod shared;

use std::sync::Arc;

use ashlar_env::VolumeError;
pub use ashlar_env::reservation::Access;
use ashlar_env::reservation::{
    HostId, Nexus, NoticeKind, Registrant, ReservationAction, ReservationReport, ReservationType,
};
use serde::{Deserialize, Serialize};

use crate::reservation::record::ReservationRecord;

/// Maximum number of hosts registered with one volume.
pub const REGISTRANTS_MAX: usize = 256;

/// The registrants of a volume and the reservation held, if any.
///
/// Serialises as a [`ReservationRecord`]. Deserialisation rejects invalid states.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "ReservationRecord", into = "ReservationRecord")]
pub struct Reservations {
    pub(crate) generation: u32,
    pub(crate) persist: bool,
    pub(crate) held: Option<Held>,
    /// Ascending by host.
    pub(crate) registrants: Vec<Registration>,
    /// The SPC-2 reservation of the logical unit. Never persisted.
    pub(crate) unit: Option<UnitHolder>,
}

/// A registered host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Registration {
    pub(crate) host: HostId,
    pub(crate) key: u64,
    /// The SCSI nexus that this host id represents.
    pub(crate) nexus: Option<Arc<Nexus>>,
}

/// The holder of an SPC-2 RESERVE on the logical unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UnitHolder {
    pub(crate) host: HostId,
    /// The reserving session. It may end after the host has opened a new one.
    pub(crate) session: u64,
}

/// A reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Held {
    pub(crate) kind: ReservationType,
    /// The holder; `None` for an all-registrants reservation.
    pub(crate) holder: Option<HostId>,
}

/// The effects of a reservation action.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effect {
    /// True if the state changed, and must be stored if it is persistent.
    pub changed: bool,
    /// The notifications to send, ordered by host.
    pub notices: Vec<(HostId, NoticeKind)>,
    /// The hosts whose commands must end before the action completes, ascending.
    pub to_abort: Vec<HostId>,
}

/// Returns true for the all-registrants reservation types.
pub(crate) const fn all_registrants_hold(kind: ReservationType) -> bool {
    use ReservationType as T;
    matches!(kind, T::WriteExclusiveAllRegistrants | T::ExclusiveAccessAllRegistrants)
}

/// Returns true if the type grants access to registrants, who must then be notified of its release.
pub(crate) const fn admits_registrants(kind: ReservationType) -> bool {
    use ReservationType as T;
    !matches!(kind, T::WriteExclusive | T::ExclusiveAccess)
}

impl Reservations {
    /// Returns true if `host` is currently allowed this access.
    #[must_use]
    pub fn allows(&self, host: HostId, access: Access) -> bool {
        use ReservationType as T;
        if self.unit.is_some_and(|unit| unit.host != host) {
            return false;
        }
        let Some(held) = self.held else { return true };
        if access == Access::NonMedia {
            return true;
        }
        let reads = access == Access::Read;
        match held.kind {
            T::WriteExclusive => reads || held.holder == Some(host),
            T::ExclusiveAccess => held.holder == Some(host),
            T::WriteExclusiveRegistrantsOnly | T::WriteExclusiveAllRegistrants => {
                reads || self.key_of(host).is_some()
            }
            T::ExclusiveAccessRegistrantsOnly | T::ExclusiveAccessAllRegistrants => {
                self.key_of(host).is_some()
            }
        }
    }

    /// Applies an action of `host`. [`ReservationAction::Report`] has no effect here; see [`Self::report`].
    ///
    /// # Errors
    /// [`VolumeError::ReservationConflict`], [`VolumeError::Invalid`] or [`VolumeError::TooManyRegistrants`].
    /// The state is then unchanged.
    pub fn apply(&mut self, host: HostId, action: ReservationAction) -> Result<Effect, VolumeError> {
        use ReservationAction as A;
        if self.unit.is_some() && !matches!(action, A::SetPersist(_) | A::Report) {
            return Err(VolumeError::ReservationConflict);
        }
        match action {
            A::Register { key, persist } => self.register(host, key, persist),
            A::Unregister { key, ignore_key, persist } => self.unregister(host, key, ignore_key, persist),
            A::Replace { key, new_key, ignore_key, persist } => {
                self.replace(host, key, new_key, ignore_key, persist)
            }
            A::Acquire { key, kind } => self.acquire(host, key, kind),
            A::Preempt { key, victim, kind, abort } => self.preempt(host, key, victim, kind, abort),
            A::Release { key, kind } => self.release(host, key, kind),
            A::Clear { key } => self.clear(host, key),
            A::SetPersist(persist) => {
                let changed = std::mem::replace(&mut self.persist, persist) != persist;
                Ok(Effect { changed, ..Effect::default() })
            }
            A::Report => Ok(Effect::default()),
        }
    }

    /// Returns the state as reported to hosts.
    #[must_use]
    pub fn report(&self) -> ReservationReport {
        let holds = |host| self.held.is_some_and(|held| held.holder.is_none_or(|holder| holder == host));
        let registrant = |registration: &Registration| {
            let Registration { host, key, ref nexus } = *registration;
            Registrant { host, key, holder: holds(host), nexus: nexus.clone() }
        };
        ReservationReport {
            generation: self.generation,
            kind: self.held.map(|held| held.kind),
            persist: self.persist,
            registrants: self.registrants.iter().map(registrant).collect(),
            unit: self.unit.map(|unit| unit.host),
        }
    }

    /// Returns true if any reservation is held, so that commands need an access check.
    pub(crate) fn is_reserved(&self) -> bool {
        self.held.is_some() || self.unit.is_some()
    }

    /// Returns true if both states have the same stored form.
    pub(crate) fn has_same_record(&self, other: &Self) -> bool {
        let kept = |state: &Self| (state.generation, state.persist, state.held);
        kept(self) == kept(other) && self.registrants == other.registrants
    }

    /// Whether the state survives power loss.
    #[must_use]
    pub fn persists(&self) -> bool {
        self.persist
    }

    /// Returns the state after a restart: unchanged if it is persistent, otherwise empty.
    #[must_use]
    pub fn after_power_loss(self) -> Self {
        if self.persist { self } else { Self::default() }
    }

    pub(crate) fn key_of(&self, host: HostId) -> Option<u64> {
        self.find(host).ok().map(|at| self.registrants[at].key)
    }

    pub(crate) fn find(&self, host: HostId) -> Result<usize, usize> {
        self.registrants.binary_search_by_key(&host, |registration| registration.host)
    }

    /// Returns the host's index among the registrants, or a conflict unless it is registered under `key`.
    pub(crate) fn check_key(&self, host: HostId, key: u64) -> Result<usize, VolumeError> {
        let at = self.find(host).map_err(|_| VolumeError::ReservationConflict)?;
        if self.registrants[at].key == key { Ok(at) } else { Err(VolumeError::ReservationConflict) }
    }

    pub(crate) fn is_holder(&self, host: HostId) -> bool {
        self.held.is_some_and(|held| match held.holder {
            Some(holder) => holder == host,
            None => self.key_of(host).is_some(),
        })
    }

    fn bump_generation(&mut self) {
        self.generation = self.generation.wrapping_add(1);
    }

    pub(crate) fn insert(&mut self, at: usize, registration: Registration) -> Result<(), VolumeError> {
        if self.registrants.len() == REGISTRANTS_MAX {
            return Err(VolumeError::TooManyRegistrants);
        }
        self.registrants.insert(at, registration);
        Ok(())
    }

    fn register(&mut self, host: HostId, key: u64, persist: Option<bool>) -> Result<Effect, VolumeError> {
        if key == 0 {
            return Err(VolumeError::Invalid);
        }
        match self.find(host) {
            Ok(at) if self.registrants[at].key != key => return Err(VolumeError::ReservationConflict),
            Ok(_) => {}
            Err(at) => self.insert(at, Registration { host, key, nexus: None })?,
        }
        Ok(self.finish_register(persist))
    }

    fn replace(
        &mut self,
        host: HostId,
        key: u64,
        new_key: u64,
        ignore_key: bool,
        persist: Option<bool>,
    ) -> Result<Effect, VolumeError> {
        if new_key == 0 {
            return Err(VolumeError::Invalid);
        }
        match self.find(host) {
            Ok(at) if ignore_key || self.registrants[at].key == key => self.registrants[at].key = new_key,
            Err(at) if ignore_key => {
                self.insert(at, Registration { host, key: new_key, nexus: None })?;
            }
            _ => return Err(VolumeError::ReservationConflict),
        }
        Ok(self.finish_register(persist))
    }

    /// Completes a register action: increments the generation and updates persistence.
    pub(crate) fn finish_register(&mut self, persist: Option<bool>) -> Effect {
        self.bump_generation();
        self.persist = persist.unwrap_or(self.persist);
        Effect { changed: true, ..Effect::default() }
    }

    fn unregister(
        &mut self,
        host: HostId,
        key: u64,
        ignore_key: bool,
        persist: Option<bool>,
    ) -> Result<Effect, VolumeError> {
        let at = match self.find(host) {
            Ok(at) if ignore_key || self.registrants[at].key == key => at,
            _ => return Err(VolumeError::ReservationConflict),
        };
        Ok(self.finish_unregister(at, persist))
    }

    /// Completes an unregister action by removing the registrant at index `at`.
    pub(crate) fn finish_unregister(&mut self, at: usize, persist: Option<bool>) -> Effect {
        let mut effect = self.finish_register(persist);
        let host = self.registrants.remove(at).host;
        if let Some(held) = self.held {
            let ends = match held.holder {
                Some(holder) => holder == host,
                None => self.registrants.is_empty(),
            };
            if ends {
                self.held = None;
                effect.notices = self.released_notices(host, held.kind);
            }
        }
        effect
    }

    fn acquire(&mut self, host: HostId, key: u64, kind: ReservationType) -> Result<Effect, VolumeError> {
        self.check_key(host, key)?;
        if let Some(held) = self.held {
            if self.is_holder(host) && held.kind == kind {
                return Ok(Effect::default());
            }
            return Err(VolumeError::ReservationConflict);
        }
        self.hold(host, kind);
        Ok(Effect { changed: true, ..Effect::default() })
    }

    fn hold(&mut self, host: HostId, kind: ReservationType) {
        let holder = if all_registrants_hold(kind) { None } else { Some(host) };
        self.held = Some(Held { kind, holder });
    }

    fn preempt(
        &mut self,
        host: HostId,
        key: u64,
        victim: u64,
        kind: ReservationType,
        abort: bool,
    ) -> Result<Effect, VolumeError> {
        self.check_key(host, key)?;
        let takes_over = match self.held {
            Some(Held { holder: Some(holder), .. }) => self.key_of(holder) == Some(victim),
            Some(Held { holder: None, .. }) => victim == 0,
            None => false,
        };
        if victim == 0 && !takes_over {
            return Err(VolumeError::Invalid);
        }
        let is_victim = |other: &Registration| {
            (victim == 0 || other.key == victim) && !(takes_over && other.host == host)
        };
        let victims: Vec<HostId> =
            self.registrants.iter().filter(|other| is_victim(other)).map(|victim| victim.host).collect();
        if victims.is_empty() && !takes_over {
            return Err(VolumeError::ReservationConflict);
        }
        self.registrants.retain(|registrant| !is_victim(registrant));
        self.bump_generation();
        let mut notices: Vec<(HostId, NoticeKind)> = victims
            .iter()
            .filter(|&&victim| victim != host)
            .map(|&victim| (victim, NoticeKind::RegistrationPreempted))
            .collect();
        if takes_over {
            let before = self.held.map(|held| held.kind);
            self.hold(host, kind);
            if before != Some(kind) {
                notices.extend(self.notices_for_others(host, NoticeKind::ReservationReleased));
            }
        } else if self.registrants.is_empty() {
            // The host has removed all holders of an all-registrants reservation, including itself.
            self.held = None;
        }
        notices.sort_unstable_by_key(|&(host, _)| host);
        let to_abort = if abort { victims } else { Vec::new() };
        Ok(Effect { changed: true, notices, to_abort })
    }

    fn release(&mut self, host: HostId, key: u64, kind: ReservationType) -> Result<Effect, VolumeError> {
        self.check_key(host, key)?;
        match self.held {
            Some(held) if self.is_holder(host) => {
                if held.kind != kind {
                    return Err(VolumeError::Invalid);
                }
                self.held = None;
                Ok(Effect { changed: true, notices: self.released_notices(host, kind), to_abort: Vec::new() })
            }
            _ => Ok(Effect::default()),
        }
    }

    fn clear(&mut self, host: HostId, key: u64) -> Result<Effect, VolumeError> {
        self.check_key(host, key)?;
        let notices = self.notices_for_others(host, NoticeKind::ReservationPreempted).collect();
        self.registrants.clear();
        self.held = None;
        self.bump_generation();
        Ok(Effect { changed: true, notices, to_abort: Vec::new() })
    }

    fn released_notices(&self, by: HostId, kind: ReservationType) -> Vec<(HostId, NoticeKind)> {
        if !admits_registrants(kind) {
            return Vec::new();
        }
        self.notices_for_others(by, NoticeKind::ReservationReleased).collect()
    }

    fn notices_for_others(
        &self,
        by: HostId,
        kind: NoticeKind,
    ) -> impl Iterator<Item = (HostId, NoticeKind)> + '_ {
        self.registrants
            .iter()
            .map(|other| other.host)
            .filter(move |&host| host != by)
            .map(move |host| (host, kind))
    }
}
