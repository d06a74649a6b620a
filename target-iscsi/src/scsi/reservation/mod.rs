//! Reservations: PERSISTENT RESERVE IN and OUT (SPC-4), RESERVE and RELEASE (SPC-2).
//!
//! The volume owns the reservation state, which all nexuses and NVMe hosts share. This module handles the
//! CDBs and parameter data. [`notifications`] raises the unit attentions for changes.

pub mod allowed;
pub mod input;
pub mod kind;
mod notifications;
pub mod output;
#[cfg(test)]
mod tests;
pub mod transport_id;

use std::future::Future;
use std::sync::Arc;

use ashlar_env::Volume;
use ashlar_env::reservation::{NexusAction, ReservationAction};
use ashlar_env::volume::{Issuer, Operation, Outcome};

use super::nexus::NexusState;
use super::sense::{Failure, Sense};
use super::units::{Context, MappedUnit};
use super::{Cdb, Completion, Data, Status, Step, Units, finish};
use output::{Action, Requester};

pub use notifications::NoticeForwarder;

/// Executes PERSISTENT RESERVE IN.
pub(super) fn persistent_in<V: Volume>(command: &Context<'_, V>, unit: &MappedUnit<V>) -> Step<V> {
    let volume = unit.volume.clone();
    let issuer = command.issuer();
    let descriptor = unit.state.descriptor_sense();
    let cdb = &command.request.cdb;
    let action = cdb.head[1] & 0x1F;
    let allocation_bytes = usize::from(cdb.u16(7));
    Step::Long(Box::pin(async move {
        let outcome = volume.execute(issuer, Operation::Reserve(ReservationAction::Report)).await;
        let report = match outcome {
            Ok(Outcome::Reservation { report: Some(report), .. }) => report,
            Ok(_) => return Failure::from(Status::Busy).completion(descriptor),
            Err(error) => return finish::failure(&error).completion(descriptor),
        };
        if report.unit.is_some() {
            // Conflicts with any RESERVE, even that of this nexus (SPC-2, section 5.5.1).
            return Failure::from(Status::ReservationConflict).completion(descriptor);
        }
        match input::parameter_data(action, &report) {
            Some(mut bytes) => {
                bytes.truncate(allocation_bytes);
                Completion::good(Data::from_bytes(bytes))
            }
            None => Failure::from(Sense::cdb_bit(1, 4)).completion(descriptor),
        }
    }))
}

/// Executes PERSISTENT RESERVE OUT.
pub(super) fn persistent_out<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
    data: &Data,
) -> Result<Step<V>, Failure> {
    let cdb = &command.request.cdb;
    let action = Action::from_cdb(cdb).ok_or_else(|| Sense::cdb_bit(1, 4))?;
    let target = command.units.target();
    let portals = command.units.portals();
    let requester = Requester {
        nexus: Arc::clone(&command.nexus.state().reservation),
        has_port: &|port| {
            let remote = target.remote_nodes.iter().flat_map(|node| &node.portals).map(|(tag, _)| *tag);
            portals.iter().map(|portal| portal.tag).chain(remote).any(|tag| target.port_at(tag) == port)
        },
    };
    let operation = output::operation(action, cdb, &data.gather(), &requester)?;
    let volume = unit.volume.clone();
    let issuer = command.issuer();
    let shared = Arc::clone(command.nexus.shared());
    let descriptor = unit.state.descriptor_sense();
    Ok(Step::Long(Box::pin(async move {
        match volume.execute(issuer, operation).await {
            Ok(Outcome::Reservation { notices, .. }) => {
                shared.notify_and_forward(&notices);
                Completion::good(Data::None)
            }
            Ok(_) => Completion::good(Data::None),
            Err(error) => action.failure(&error).completion(descriptor),
        }
    })))
}

/// Executes RESERVE or RELEASE, (6) or (10), for the whole logical unit and the requesting nexus.
pub(super) fn reserve_or_release<V: Volume>(
    command: &Context<'_, V>,
    unit: &MappedUnit<V>,
) -> Result<Step<V>, Failure> {
    // Third-party and extent reservations are obsolete.
    if command.request.cdb.head[1] & 0x1F != 0 {
        return Err(Sense::cdb_bit(1, 4).into());
    }
    let reserves = matches!(command.request.cdb.head[0], 0x16 | 0x56);
    let volume = unit.volume.clone();
    let issuer = command.issuer();
    let descriptor = unit.state.descriptor_sense();
    let action = if reserves {
        // Record it before the attempt, so that it is released even if the session ends in between.
        command.units.note_reserved(volume.info().id, command.nexus.issuer());
        NexusAction::ReserveUnit
    } else {
        NexusAction::ReleaseUnit
    };
    let nexus = Arc::clone(command.nexus.state());
    Ok(Step::Long(Box::pin(async move {
        let id = volume.info().id;
        match volume.execute(issuer, Operation::ReserveNexus(Box::new(action))).await {
            Ok(_) => {
                nexus.set_reserved(id, reserves);
                Completion::good(Data::None)
            }
            Err(error) => finish::failure(&error).completion(descriptor),
        }
    })))
}

/// Returns a future that asks the volume whether reservations permit the command. Returns `None` if the
/// command is always allowed or does its own check.
pub(super) fn permit<V: Volume>(
    cdb: &Cdb,
    volume: &V,
    issuer: Issuer,
) -> Option<impl Future<Output = Result<(), Failure>> + 'static + use<V>> {
    let access = allowed::rule(cdb).access()?;
    let volume = volume.clone();
    Some(async move {
        let permitted = volume.execute(issuer, Operation::CheckAccess(access)).await;
        permitted.map(drop).map_err(|error| finish::failure(&error))
    })
}

/// Releases the RESERVE reservations of an ending session. The future must run to completion, even if the
/// connection is gone, before the session number can be reused.
pub fn end_session<V: Volume>(
    units: &Units<V>,
    nexus: &NexusState,
) -> impl Future<Output = ()> + 'static + use<V> {
    let session = nexus.issuer.session;
    release(units.take_reserved(|_, issuer| issuer.session == session))
}

/// Releases any RESERVE reservation that each issuer holds on its volume.
pub(super) async fn release<V: Volume>(reserved: Vec<(V, Issuer)>) {
    for (volume, issuer) in reserved {
        // Errors are ignored: a removed volume has no reservation.
        let _ = volume.execute(issuer, Operation::ReserveNexus(Box::new(NexusAction::ReleaseUnit))).await;
    }
}

/// Releases RESERVE reservations on `volumes` for a reset; persistent reservations are unaffected. Must be
/// awaited before the task management response is sent. This node's sessions get the unit attention of the reset
/// instead of the notices.
pub async fn reset<V: Volume>(volumes: Vec<V>, issuer: Issuer) {
    for volume in volumes {
        let _ = volume.execute(issuer, Operation::ReserveNexus(Box::new(NexusAction::ResetUnit))).await;
    }
}
