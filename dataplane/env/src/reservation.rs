//! Persistent reservation types shared by NVMe and SCSI.
//!
//! Types and actions follow NVMe (Base specification 2.x, "Reservations"). SCSI commands map onto them
//! according to the NVMe SCSI translation reference, and SCSI-only behaviour has its own actions
//! ([`NexusAction`]). The state machine is `ashlar_volume::reservation`.

use std::sync::Arc;

use uuid::Uuid;

use crate::units::VolumeId;

/// The identity of a registrant: the 128-bit NVMe Host Identifier, or an id derived from a SCSI nexus
/// ([`Nexus::host`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostId(pub [u8; 16]);

/// Maximum length of an iSCSI name in bytes (RFC 7143, section 4.2.7.2).
pub const INITIATOR_NAME_BYTES_MAX: usize = 223;

/// An I_T nexus as SCSI reservations know it: the initiator port's TransportID (SPC-4, section 7.6.4.6,
/// format 01b) and the relative identifier of the target port.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Nexus {
    initiator: Box<str>,
    isid: [u8; 6],
    port: u16,
}

impl Nexus {
    /// Creates a nexus from an initiator name, ISID and relative target port identifier. Names are
    /// case-insensitive and stored in lower case. Returns `None` if the name is empty, longer than
    /// [`INITIATOR_NAME_BYTES_MAX`], or contains a NUL or a comma (which ends the name in a TransportID).
    #[must_use]
    pub fn new(initiator: &str, isid: [u8; 6], port: u16) -> Option<Self> {
        let fits = (1..=INITIATOR_NAME_BYTES_MAX).contains(&initiator.len());
        if !fits || initiator.contains([',', '\0']) {
            return None;
        }
        // Some letters take more bytes in lower case.
        let initiator = initiator.to_lowercase();
        (initiator.len() <= INITIATOR_NAME_BYTES_MAX).then(|| Self {
            initiator: initiator.into(),
            isid,
            port,
        })
    }

    /// The initiator's name, in lower case.
    #[must_use]
    pub fn initiator(&self) -> &str {
        &self.initiator
    }

    /// The initiator session id.
    #[must_use]
    pub fn isid(&self) -> [u8; 6] {
        self.isid
    }

    /// The relative target port identifier.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the nexus's host id: a version 5 UUID of the TransportID and the port, stable across nodes and
    /// restarts.
    #[must_use]
    pub fn host(&self) -> HostId {
        const NAMESPACE: Uuid = Uuid::from_u128(0x6c1c_09f4_93b5_4a3e_8f0a_52d8_4b1f_7a60);
        let mut bytes = self.initiator.as_bytes().to_vec();
        bytes.push(b',');
        bytes.extend(self.isid);
        bytes.extend(self.port.to_be_bytes());
        HostId(*Uuid::new_v5(&NAMESPACE, &bytes).as_bytes())
    }
}

/// The access type of a command, for reservation checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read, compare, verify, the source of a copy, and other commands that SPC-4 treats as reads.
    Read,
    /// Any command that modifies or flushes the volume.
    Write,
    /// Neither reads nor writes. Conflicts only with another host's SPC-2 reservation
    /// ([`NexusAction::ReserveUnit`]).
    NonMedia,
}

/// Reservation types, with the codes of NVMe's RTYPE field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ReservationType {
    /// Only the holder writes.
    WriteExclusive = 1,
    /// Only the holder reads and writes.
    ExclusiveAccess = 2,
    /// Only registrants write; one of them holds.
    WriteExclusiveRegistrantsOnly = 3,
    /// Only registrants read and write; one of them holds.
    ExclusiveAccessRegistrantsOnly = 4,
    /// Only registrants write; all of them hold.
    WriteExclusiveAllRegistrants = 5,
    /// Only registrants read and write; all of them hold.
    ExclusiveAccessAllRegistrants = 6,
}

impl ReservationType {
    /// The type with this code.
    #[must_use]
    pub const fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            1 => Self::WriteExclusive,
            2 => Self::ExclusiveAccess,
            3 => Self::WriteExclusiveRegistrantsOnly,
            4 => Self::ExclusiveAccessRegistrantsOnly,
            5 => Self::WriteExclusiveAllRegistrants,
            6 => Self::ExclusiveAccessAllRegistrants,
            _ => return None,
        })
    }
}

/// A reservation action requested by a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservationAction {
    /// Register the host under `key`. Succeeds again with the same key; conflicts with another.
    Register {
        /// the key to register
        key: u64,
        /// persist through power loss: `None` leaves it as it is
        persist: Option<bool>,
    },
    /// Remove the registration under `key` (any key, with `ignore_key`) and release a reservation it holds.
    Unregister {
        /// the key registered
        key: u64,
        /// do not compare the key (NVMe IEKEY)
        ignore_key: bool,
        /// persist through power loss: `None` leaves it as it is
        persist: Option<bool>,
    },
    /// Replace the registered `key` by `new_key` (registering the host if `ignore_key` is set).
    Replace {
        /// the key registered
        key: u64,
        /// the key to register
        new_key: u64,
        /// do not compare the key (NVMe IEKEY)
        ignore_key: bool,
        /// persist through power loss: `None` leaves it as it is
        persist: Option<bool>,
    },
    /// Take the reservation.
    Acquire {
        /// the host's own key
        key: u64,
        /// the type to hold
        kind: ReservationType,
    },
    /// Preempt the hosts registered under `victim`.
    Preempt {
        /// the host's own key
        key: u64,
        /// the key to preempt; under an all-registrants reservation, 0 means all other registrants
        victim: u64,
        /// the type to hold afterwards
        kind: ReservationType,
        /// also abort the victims' commands in flight, before this completes
        abort: bool,
    },
    /// Release the reservation; the registration remains.
    Release {
        /// the host's own key
        key: u64,
        /// the type held
        kind: ReservationType,
    },
    /// Remove the reservation and all registrations.
    Clear {
        /// the host's own key
        key: u64,
    },
    /// Set persistence through power loss (NVMe feature 83h).
    SetPersist(bool),
    /// Report the state.
    Report,
}

/// A SCSI-only reservation action. All other SCSI actions map to [`ReservationAction`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NexusAction {
    /// SPC-4's REGISTER: a nexus that is registered changes its key or, with a new key of 0, unregisters; one
    /// that is not registers under the new key, and has no effect with a new key of 0.
    Register {
        /// the nexus to register; must be the issuer's
        nexus: Arc<Nexus>,
        /// the key registered, 0 where there is none
        key: u64,
        /// the key to register
        new_key: u64,
        /// do not compare the key (REGISTER AND IGNORE EXISTING KEY)
        ignore_key: bool,
        /// persist through power loss (APTPL)
        persist: bool,
    },
    /// SPC-4's REGISTER AND MOVE: the holder registers another nexus and gives it the reservation.
    Move {
        /// the new holder
        to: Arc<Nexus>,
        /// the issuer's own key
        key: u64,
        /// the key to register the other under
        new_key: u64,
        /// also unregister the issuer
        unregister: bool,
        /// persist through power loss (APTPL)
        persist: bool,
    },
    /// SPC-2's RESERVE: excludes all others, NVMe hosts among them, until released; does not survive the
    /// process.
    ReserveUnit,
    /// SPC-2's RELEASE, also issued when the session ends. Has no effect unless the issuer's session reserved
    /// the unit.
    ReleaseUnit,
    /// Logical unit reset: releases the SPC-2 reservation, regardless of its holder.
    ResetUnit,
}

/// One registered host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registrant {
    /// the host's id
    pub host: HostId,
    /// the registered key
    pub key: u64,
    /// whether it holds the reservation
    pub holder: bool,
    /// the SCSI nexus behind it; `None` for an NVMe host
    pub nexus: Option<Arc<Nexus>>,
}

/// The reservation state of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservationReport {
    /// Raised by every register, unregister, replace, preempt and clear that succeeds.
    pub generation: u32,
    /// The reservation, if any.
    pub kind: Option<ReservationType>,
    /// Whether the state survives power loss.
    pub persist: bool,
    /// The registrants, ascending by host.
    pub registrants: Vec<Registrant>,
    /// The holder of the SPC-2 reservation ([`NexusAction::ReserveUnit`]).
    pub unit: Option<HostId>,
}

/// How another host's action affected a host's registration or reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeKind {
    /// its registration was removed
    RegistrationPreempted,
    /// the reservation was released
    ReservationReleased,
    /// its reservation was taken over
    ReservationPreempted,
}

/// A reservation notification for one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notice {
    /// the affected volume
    pub volume: VolumeId,
    /// the host to notify
    pub host: HostId,
    /// the event
    pub kind: NoticeKind,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nexus_is_its_name_isid_and_port() {
        let nexus = |name, isid, port| Nexus::new(name, [isid; 6], port).unwrap();
        let one = nexus("iqn.2026-01.test:a", 1, 1);
        assert_eq!(one, nexus("IQN.2026-01.Test:A", 1, 1));
        let others =
            [("iqn.2026-01.test:b", 1, 1), ("iqn.2026-01.test:a", 2, 1), ("iqn.2026-01.test:a", 1, 2)];
        for (name, isid, port) in others {
            assert_ne!(one.host(), nexus(name, isid, port).host());
        }
        // Stored reservation states contain this id, so it must never change.
        assert_eq!(Uuid::from_bytes(one.host().0).to_string(), "e29c427e-3968-5516-a0a6-32088cdaaeac");
    }

    #[test]
    fn names_that_do_not_fit_a_transport_id_are_rejected() {
        let long = "i".repeat(INITIATOR_NAME_BYTES_MAX + 1);
        for name in ["", "iqn.a,i,0x1", "iqn.\0", &long] {
            assert!(Nexus::new(name, [0; 6], 1).is_none(), "{name:?}");
        }
        assert!(Nexus::new(&long[1..], [0; 6], 1).is_some());
    }
}
