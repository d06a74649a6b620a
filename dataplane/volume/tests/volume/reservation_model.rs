//! Compares the reservation state machine with an independent model that tracks per-host facts.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::common::host;
use ashlar_env::VolumeError;
use ashlar_env::reservation::{
    HostId, Nexus, NexusAction, NoticeKind, ReservationAction as Action, ReservationType as Type,
};
use ashlar_env::volume::Issuer;
use ashlar_volume::Reservations;
use ashlar_volume::reservation::Access;
use proptest::prelude::*;

/// Registered keys, the type, and for each host whether it holds. Every rule goes over all hosts.
#[derive(Clone, Default)]
struct Model {
    keys: BTreeMap<HostId, u64>,
    kind: Option<Type>,
    holds: BTreeMap<HostId, bool>,
    generation: u32,
    persist: bool,
    /// The host and session that hold the SPC-2 reservation.
    unit: Option<(HostId, u64)>,
}

fn is_all(kind: Type) -> bool {
    kind as u8 >= 5
}

type Notices = Vec<(HostId, NoticeKind)>;

impl Model {
    fn holder(&self, host_id: HostId) -> bool {
        self.holds.get(&host_id) == Some(&true)
    }

    fn grant(&mut self, to: HostId, kind: Type) {
        self.kind = Some(kind);
        self.holds = self.keys.keys().map(|&host| (host, is_all(kind) || host == to)).collect();
    }

    /// Removes unregistered hosts as holders, and ends a reservation that has no holder.
    fn prune_holders(&mut self) {
        self.holds.retain(|host, _| self.keys.contains_key(host));
        if self.kind.is_some_and(is_all) {
            self.holds = self.keys.keys().map(|&host| (host, true)).collect();
        }
        if !self.holds.values().any(|&holds| holds) {
            self.kind = None;
        }
        if self.kind.is_none() {
            self.holds.clear();
        }
    }

    fn notify(&self, but: HostId, what: NoticeKind) -> Notices {
        self.keys.keys().filter(|&&host| host != but).map(|&host| (host, what)).collect()
    }

    fn apply(&mut self, host_id: HostId, action: Action) -> Result<Notices, VolumeError> {
        let own = self.keys.get(&host_id).copied();
        let conflict = Err(VolumeError::ReservationConflict);
        if self.unit.is_some() && !matches!(action, Action::SetPersist(_) | Action::Report) {
            return conflict;
        }
        let keyed = match action {
            Action::Acquire { key, .. }
            | Action::Preempt { key, .. }
            | Action::Release { key, .. }
            | Action::Clear { key } => Some(key),
            _ => None,
        };
        if keyed.is_some() && keyed != own {
            return conflict;
        }
        match action {
            Action::Register { key: 0, .. } | Action::Replace { new_key: 0, .. } => Err(VolumeError::Invalid),
            Action::Register { key, persist } if own.is_none_or(|own| own == key) => {
                Ok(self.register_host(host_id, key, persist))
            }
            Action::Replace { key, new_key, ignore_key, persist } if ignore_key || own == Some(key) => {
                Ok(self.register_host(host_id, new_key, persist))
            }
            Action::Unregister { key, ignore_key, persist }
                if own.is_some() && (ignore_key || own == Some(key)) =>
            {
                let before = self.kind;
                self.keys.remove(&host_id);
                self.prune_holders();
                self.generation += 1;
                self.persist = persist.unwrap_or(self.persist);
                let released = before.is_some_and(|kind| kind as u8 > 2) && self.kind.is_none();
                Ok(if released { self.notify(host_id, NoticeKind::ReservationReleased) } else { Vec::new() })
            }
            Action::Register { .. } | Action::Replace { .. } | Action::Unregister { .. } => conflict,
            Action::Acquire { kind, .. } => match self.kind {
                None => {
                    self.grant(host_id, kind);
                    Ok(Vec::new())
                }
                Some(held) if held == kind && self.holder(host_id) => Ok(Vec::new()),
                Some(_) => conflict,
            },
            Action::Release { kind, .. } => match self.kind {
                Some(held) if self.holder(host_id) && held != kind => Err(VolumeError::Invalid),
                Some(_) if self.holder(host_id) => {
                    self.kind = None;
                    self.holds.clear();
                    let notified = kind as u8 > 2;
                    Ok(if notified {
                        self.notify(host_id, NoticeKind::ReservationReleased)
                    } else {
                        Vec::new()
                    })
                }
                _ => Ok(Vec::new()),
            },
            Action::Clear { .. } => {
                let notified = self.notify(host_id, NoticeKind::ReservationPreempted);
                let kept = (self.generation + 1, self.persist);
                *self = Self { generation: kept.0, persist: kept.1, ..Self::default() };
                Ok(notified)
            }
            Action::Preempt { victim, kind, .. } => self.preempt(host_id, victim, kind),
            Action::SetPersist(persist) => {
                self.persist = persist;
                Ok(Vec::new())
            }
            Action::Report => Ok(Vec::new()),
        }
    }

    /// Applies a SCSI-only action.
    fn apply_nexus(&mut self, issuer: Issuer, action: &NexusAction) -> Result<Notices, VolumeError> {
        let host_id = issuer.host;
        let own = self.keys.get(&host_id).copied();
        let conflict = Err(VolumeError::ReservationConflict);
        let registers = matches!(action, NexusAction::Register { .. } | NexusAction::Move { .. });
        if registers && self.unit.is_some() {
            return conflict;
        }
        match *action {
            NexusAction::Register { key, new_key, ignore_key, persist, .. } => {
                match (own, ignore_key || own.unwrap_or(0) == key, new_key) {
                    (_, false, _) => conflict,
                    (None, true, 0) => Ok(Vec::new()),
                    (Some(own), true, 0) => {
                        let (ignore_key, persist) = (false, Some(persist));
                        self.apply(host_id, Action::Unregister { key: own, ignore_key, persist })
                    }
                    (_, true, new_key) => Ok(self.register_host(host_id, new_key, Some(persist))),
                }
            }
            NexusAction::Move { ref to, key, new_key, unregister, persist } => {
                let to = to.host();
                if own != Some(key) || !self.holder(host_id) || self.kind.is_some_and(is_all) {
                    return conflict;
                }
                if to == host_id || new_key == 0 {
                    return Err(VolumeError::Invalid);
                }
                self.register_host(to, new_key, Some(persist));
                self.grant(to, self.kind.unwrap());
                if unregister {
                    self.keys.remove(&host_id);
                    self.prune_holders();
                }
                Ok(Vec::new())
            }
            NexusAction::ResetUnit => Ok(self
                .unit
                .take()
                .map(|(holder, _)| (holder, NoticeKind::ReservationPreempted))
                .into_iter()
                .collect()),
            NexusAction::ReserveUnit | NexusAction::ReleaseUnit if !self.keys.is_empty() => {
                let shares = self.kind.is_some_and(|kind| kind as u8 > 2) && own.is_some();
                if shares || self.holder(host_id) { Ok(Vec::new()) } else { conflict }
            }
            NexusAction::ReserveUnit => match self.unit {
                Some((other, _)) if other != host_id => conflict,
                _ => {
                    self.unit = Some((host_id, issuer.session));
                    Ok(Vec::new())
                }
            },
            NexusAction::ReleaseUnit => {
                self.unit = self.unit.filter(|&unit| unit != (host_id, issuer.session));
                Ok(Vec::new())
            }
        }
    }

    fn register_host(&mut self, host_id: HostId, key: u64, persist: Option<bool>) -> Notices {
        self.keys.insert(host_id, key);
        self.prune_holders();
        self.generation += 1;
        self.persist = persist.unwrap_or(self.persist);
        Vec::new()
    }

    fn preempt(&mut self, host_id: HostId, victim: u64, kind: Type) -> Result<Notices, VolumeError> {
        let all = self.kind.is_some_and(is_all);
        let holder_key = self.keys.iter().find(|(host, _)| !all && self.holder(**host)).map(|(_, key)| *key);
        let takes = if victim == 0 { all } else { holder_key == Some(victim) };
        if victim == 0 && !all {
            return Err(VolumeError::Invalid);
        }
        let named = |host: &HostId, key: u64| {
            let by_key = victim == 0 || key == victim;
            by_key && !(takes && *host == host_id)
        };
        let gone: Vec<HostId> =
            self.keys.iter().filter(|(host, key)| named(host, **key)).map(|(host, _)| *host).collect();
        if gone.is_empty() && !takes {
            return Err(VolumeError::ReservationConflict);
        }
        self.keys.retain(|host, _| !gone.contains(host));
        let mut notified: Notices = Vec::new();
        if takes {
            if self.kind != Some(kind) {
                notified = self.notify(host_id, NoticeKind::ReservationReleased);
            }
            self.grant(host_id, kind);
        }
        self.prune_holders();
        self.generation += 1;
        notified.extend(
            gone.into_iter()
                .filter(|&host| host != host_id)
                .map(|host| (host, NoticeKind::RegistrationPreempted)),
        );
        notified.sort_by_key(|&(host, _)| host);
        Ok(notified)
    }

    fn allows(&self, host_id: HostId, access: Access) -> bool {
        if let Some((unit, _)) = self.unit {
            return unit == host_id;
        }
        match self.kind {
            None => true,
            Some(_) if access == Access::NonMedia => true,
            Some(kind) => {
                let exclusive_reads = (kind as u8).is_multiple_of(2);
                let inside =
                    if kind as u8 <= 2 { self.holder(host_id) } else { self.keys.contains_key(&host_id) };
                inside || (access == Access::Read && !exclusive_reads)
            }
        }
    }
}

fn actions() -> impl Strategy<Value = Action> {
    let key = || prop_oneof![3 => 1..4_u64, 1 => Just(0_u64)];
    let kind = || (1..7_u8).prop_map(|code| Type::from_code(code).unwrap());
    let persist = || prop_oneof![Just(None), Just(Some(true)), Just(Some(false))];
    prop_oneof![
        4 => (key(), persist()).prop_map(|(key, persist)| Action::Register { key, persist }),
        1 => (key(), any::<bool>(), persist())
            .prop_map(|(key, ignore_key, persist)| Action::Unregister { key, ignore_key, persist }),
        2 => (key(), key(), any::<bool>(), persist())
            .prop_map(|(key, new_key, ignore_key, persist)| Action::Replace { key, new_key, ignore_key, persist }),
        4 => (key(), kind()).prop_map(|(key, kind)| Action::Acquire { key, kind }),
        3 => (key(), key(), kind(), any::<bool>())
            .prop_map(|(key, victim, kind, abort)| Action::Preempt { key, victim, kind, abort }),
        2 => (key(), kind()).prop_map(|(key, kind)| Action::Release { key, kind }),
        1 => key().prop_map(|key| Action::Clear { key }),
        1 => any::<bool>().prop_map(Action::SetPersist),
    ]
}

fn nexus(n: u8) -> Arc<Nexus> {
    Arc::new(Nexus::new(&format!("iqn.2026-01.test:{n}"), [n; 6], 1).unwrap())
}

/// Hosts 1 to 3 use NVMe, 4 to 6 SCSI.
fn host_id(n: u8) -> HostId {
    if n < 4 { host(n) } else { nexus(n).host() }
}

#[derive(Clone, Debug)]
enum Step {
    Common(u8, Action),
    Scsi(u8, u64, NexusAction),
}

fn steps() -> impl Strategy<Value = Step> {
    let key = || prop_oneof![3 => 1..4_u64, 2 => Just(0_u64)];
    let register = (4..7_u8, key(), key(), any::<bool>(), any::<bool>()).prop_map(
        |(by, key, new_key, ignore_key, persist)| {
            let nexus = nexus(by);
            Step::Scsi(by, 1, NexusAction::Register { nexus, key, new_key, ignore_key, persist })
        },
    );
    let moves = (4..7_u8, 4..7_u8, key(), key(), any::<bool>(), any::<bool>()).prop_map(
        |(by, to, key, new_key, unregister, persist)| {
            let to = nexus(to);
            Step::Scsi(by, 1, NexusAction::Move { to, key, new_key, unregister, persist })
        },
    );
    let unit = prop_oneof![
        2 => Just(NexusAction::ReserveUnit),
        2 => Just(NexusAction::ReleaseUnit),
        1 => Just(NexusAction::ResetUnit),
    ];
    prop_oneof![
        6 => (1..7_u8, actions()).prop_map(|(by, action)| Step::Common(by, action)),
        4 => register,
        1 => moves,
        1 => (4..7_u8, 1..3_u64, unit).prop_map(|(by, session, action)| Step::Scsi(by, session, action)),
    ]
}

/// Checks that the state and the model agree. Called after every step.
fn compare(state: &Reservations, model: &Model) -> Result<(), TestCaseError> {
    let report = state.report();
    prop_assert_eq!(
        (report.generation, report.kind, report.persist, report.unit),
        (model.generation, model.kind, model.persist, model.unit.map(|(unit, _)| unit))
    );
    let expected: Vec<_> = model.keys.iter().map(|(&host, &key)| (host, key, model.holder(host))).collect();
    let there: Vec<_> = report.registrants.iter().map(|r| (r.host, r.key, r.holder)).collect();
    prop_assert_eq!(there, expected);
    prop_assert!(
        report.registrants.iter().all(|r| r.nexus.as_ref().is_none_or(|nexus| nexus.host() == r.host))
    );
    for host_id in (1..7).map(host_id) {
        for access in [Access::Read, Access::Write, Access::NonMedia] {
            prop_assert_eq!(state.allows(host_id, access), model.allows(host_id, access));
        }
        prop_assert!(state.allows(host_id, Access::Read) || !state.allows(host_id, Access::Write));
        prop_assert!(state.allows(host_id, Access::NonMedia) || !state.allows(host_id, Access::Read));
    }
    let text = serde_json::to_string(state).unwrap();
    let mut read_back = serde_json::from_str::<Reservations>(&text).unwrap();
    if let Some((host, session)) = model.unit {
        // The SPC-2 reservation is not persisted.
        prop_assert!(read_back.report().unit.is_none());
        read_back.apply_nexus(Issuer::new(host, session), &NexusAction::ReserveUnit).unwrap();
    }
    prop_assert_eq!(&read_back, state);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 600, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_state_machine_matches_the_model(steps in proptest::collection::vec(steps(), 1..60)) {
        let mut state = Reservations::default();
        let mut model = Model::default();
        for step in steps {
            let (before, model_before) = (state.clone(), model.clone());
            let (done, expected) = match &step {
                Step::Common(by, action) => (state.apply(host_id(*by), *action), model.apply(host_id(*by), *action)),
                Step::Scsi(by, session, action) => {
                    let issuer = Issuer::new(host_id(*by), *session);
                    (state.apply_nexus(issuer, action), model.apply_nexus(issuer, action))
                }
            };
            prop_assert_eq!(done.as_ref().map(|effect| &effect.notices), expected.as_ref(), "{:?}", step);
            match done {
                Ok(effect) => {
                    prop_assert!(effect.changed || state == before);
                    prop_assert!(effect.to_abort.is_sorted());
                }
                Err(_) => {
                    prop_assert_eq!(&state, &before);
                    model = model_before;
                }
            }
            compare(&state, &model)?;
        }
    }
}
