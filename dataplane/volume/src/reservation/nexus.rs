//! SCSI-only reservation actions: SPC-4's REGISTER and REGISTER AND MOVE (sections 5.13.7 and 5.13.8), and
//! SPC-2's RESERVE and RELEASE of the logical unit, with SPC-4's exceptions for hosts that use both kinds
//! (section 5.13.3, CRH).

use std::sync::Arc;

use ashlar_env::VolumeError;
use ashlar_env::reservation::{HostId, Nexus, NexusAction, NoticeKind};
use ashlar_env::volume::Issuer;

use crate::reservation::{
    Effect, Held, Registration, Reservations, UnitHolder, admits_registrants, all_registrants_hold,
};

/// The effect of a state change that needs no notifications or aborts.
const CHANGED: Effect = Effect { changed: true, notices: Vec::new(), to_abort: Vec::new() };

/// The parameters of REGISTER.
struct Register<'a> {
    nexus: &'a Arc<Nexus>,
    key: u64,
    new_key: u64,
    ignore_key: bool,
    persist: bool,
}

/// The parameters of REGISTER AND MOVE.
struct Move<'a> {
    to: &'a Arc<Nexus>,
    key: u64,
    new_key: u64,
    unregister: bool,
    persist: bool,
}

impl Reservations {
    /// Applies an action of the nexus of `issuer`.
    ///
    /// # Errors
    /// [`VolumeError::ReservationConflict`], [`VolumeError::Invalid`] (a nexus that is not the issuer's, a
    /// move to the issuer itself or under key 0) or [`VolumeError::TooManyRegistrants`]. The state is then
    /// unchanged.
    pub fn apply_nexus(&mut self, issuer: Issuer, action: &NexusAction) -> Result<Effect, VolumeError> {
        use NexusAction as A;
        let host = issuer.host;
        match *action {
            A::Register { .. } | A::Move { .. } if self.unit.is_some() => {
                Err(VolumeError::ReservationConflict)
            }
            A::Register { ref nexus, key, new_key, ignore_key, persist } => {
                self.register_nexus(host, &Register { nexus, key, new_key, ignore_key, persist })
            }
            A::Move { ref to, key, new_key, unregister, persist } => {
                self.move_to(host, &Move { to, key, new_key, unregister, persist })
            }
            A::ReserveUnit => self.reserve_unit(issuer),
            A::ReleaseUnit => self.release_unit(issuer),
            A::ResetUnit => Ok(self.reset_unit()),
        }
    }

    /// Releases an SPC-2 reservation. The notice is for a holder on another node, which does not see the reset.
    fn reset_unit(&mut self) -> Effect {
        let Some(holder) = self.unit.take() else { return Effect::default() };
        Effect { notices: vec![(holder.host, NoticeKind::ReservationPreempted)], ..CHANGED }
    }

    fn register_nexus(&mut self, host: HostId, request: &Register<'_>) -> Result<Effect, VolumeError> {
        if request.nexus.host() != host {
            return Err(VolumeError::Invalid);
        }
        let persist = Some(request.persist);
        match self.find(host) {
            Ok(at) if !request.ignore_key && self.registrants[at].key != request.key => {
                return Err(VolumeError::ReservationConflict);
            }
            Err(_) if !request.ignore_key && request.key != 0 => {
                return Err(VolumeError::ReservationConflict);
            }
            Ok(at) if request.new_key == 0 => return Ok(self.finish_unregister(at, persist)),
            Err(_) if request.new_key == 0 => return Ok(Effect::default()),
            Ok(at) => {
                self.registrants[at].key = request.new_key;
                self.registrants[at].nexus = Some(Arc::clone(request.nexus));
            }
            Err(at) => self.insert(at, registration(request.nexus, request.new_key))?,
        }
        Ok(self.finish_register(persist))
    }

    fn move_to(&mut self, host: HostId, request: &Move<'_>) -> Result<Effect, VolumeError> {
        self.check_key(host, request.key)?;
        let kind = match self.held {
            Some(held) if held.holder == Some(host) && !all_registrants_hold(held.kind) => held.kind,
            _ => return Err(VolumeError::ReservationConflict),
        };
        let to = request.to.host();
        if request.new_key == 0 || to == host {
            return Err(VolumeError::Invalid);
        }
        match self.find(to) {
            Ok(at) => self.registrants[at].key = request.new_key,
            Err(at) => self.insert(at, registration(request.to, request.new_key))?,
        }
        self.held = Some(Held { kind, holder: Some(to) });
        if request.unregister {
            let at = self.find(host).expect("its key was checked");
            self.registrants.remove(at);
        }
        Ok(self.finish_register(Some(request.persist)))
    }

    /// Returns the result of RESERVE or RELEASE while registrants exist: no effect for hosts that share the
    /// reservation, a conflict for all others. Returns `None` if there are no registrants.
    fn result_with_registrants(&self, host: HostId) -> Option<Result<Effect, VolumeError>> {
        if self.registrants.is_empty() {
            return None;
        }
        let shares =
            self.held.is_some_and(|held| admits_registrants(held.kind)) && self.key_of(host).is_some();
        let tolerated = shares || self.is_holder(host);
        Some(if tolerated { Ok(Effect::default()) } else { Err(VolumeError::ReservationConflict) })
    }

    fn reserve_unit(&mut self, issuer: Issuer) -> Result<Effect, VolumeError> {
        if let Some(answer) = self.result_with_registrants(issuer.host) {
            return answer;
        }
        if self.unit.is_some_and(|unit| unit.host != issuer.host) {
            return Err(VolumeError::ReservationConflict);
        }
        self.unit = Some(UnitHolder { host: issuer.host, session: issuer.session });
        Ok(CHANGED)
    }

    fn release_unit(&mut self, issuer: Issuer) -> Result<Effect, VolumeError> {
        if let Some(answer) = self.result_with_registrants(issuer.host) {
            return answer;
        }
        let unit = UnitHolder { host: issuer.host, session: issuer.session };
        if self.unit == Some(unit) {
            self.unit = None;
            return Ok(CHANGED);
        }
        Ok(Effect::default())
    }
}

fn registration(nexus: &Arc<Nexus>, key: u64) -> Registration {
    Registration { host: nexus.host(), key, nexus: Some(Arc::clone(nexus)) }
}
