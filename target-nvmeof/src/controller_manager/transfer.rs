//! A command's transfer length and direction, derived from the SQE before any data is
//! accepted.

use crate::limits::Limits;
use crate::transport::Transfer;
use crate::wire::authentication::{MESSAGE_BYTES_MAX, SECURITY_PROTOCOL};
use crate::wire::fabrics::CONNECT_DATA_BYTES;
use crate::wire::feature::{HOST_BEHAVIOR_BYTES, HOST_ID_BYTES, Select, TIMESTAMP_BYTES, fid};
use crate::wire::identify::IDENTIFY_BYTES;
use crate::wire::sqe::{SGL_IN_CAPSULE, SGL_TRANSPORT};
use crate::wire::{Sqe, Status, sqe};

/// The current role of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueKind {
    /// Before Connect.
    Unconnected,
    /// After Connect, until the host has authenticated.
    Unauthenticated,
    /// An admin queue.
    Admin,
    /// An I/O queue. Only its Fabrics commands reach the controller manager.
    Io,
}

/// Returns the data transfer of an admin or Fabrics command. Validates the SGL length against the command and
/// MDTS.
///
/// # Errors
/// The status to complete the command with, without accepting its data.
pub fn data_transfer(sqe: &Sqe, queue: QueueKind, limits: &Limits) -> Result<Transfer, Status> {
    let transfer = match sqe.opcode {
        _ if queue != QueueKind::Unconnected && sqe.is_authentication() => authentication(sqe, limits)?,
        _ if queue == QueueKind::Unauthenticated => return Err(Status::AUTHENTICATION_REQUIRED),
        sqe::admin::FABRICS => fabrics(sqe)?,
        _ if queue != QueueKind::Admin => return Err(Status::INVALID_OPCODE),
        sqe::admin::IDENTIFY => Transfer::ToHost(IDENTIFY_BYTES),
        sqe::admin::GET_LOG_PAGE => {
            let bytes = sqe.as_get_log_page().bytes;
            if bytes > u64::from(limits.max_transfer_bytes) {
                return Err(Status::INVALID_FIELD);
            }
            Transfer::ToHost(bytes as u32)
        }
        sqe::admin::GET_FEATURES => get_features(sqe),
        sqe::admin::SET_FEATURES => set_features(sqe),
        sqe::admin::ABORT | sqe::admin::ASYNC_EVENT | sqe::admin::KEEP_ALIVE => Transfer::None,
        _ => return Err(Status::INVALID_OPCODE),
    };
    if queue == QueueKind::Unconnected && sqe.fabrics_type() != sqe::fabrics::CONNECT {
        return Err(Status::INVALID_OPCODE);
    }
    check_sgl(sqe, transfer)?;
    Ok(transfer)
}

fn check_sgl(sqe: &Sqe, transfer: Transfer) -> Result<(), Status> {
    if !matches!(sqe.psdt(), 0b01 | 0b10) {
        return Err(Status::INVALID_FIELD);
    }
    let (want, to_host) = match transfer {
        Transfer::None => (0, false),
        Transfer::ToHost(bytes) => (bytes, true),
        Transfer::FromHost(bytes) => (bytes, false),
    };
    if sqe.sgl.length.get() != want {
        return Err(Status::DATA_SGL_LENGTH_INVALID);
    }
    match sqe.sgl.identifier {
        SGL_TRANSPORT => Ok(()),
        SGL_IN_CAPSULE if to_host => Err(Status::INVALID_FIELD),
        SGL_IN_CAPSULE if sqe.sgl.address.get() != 0 => Err(Status::SGL_OFFSET_INVALID),
        SGL_IN_CAPSULE => Ok(()),
        // A command without data needs no descriptor.
        _ if want == 0 => Ok(()),
        _ => Err(Status::SGL_TYPE_INVALID),
    }
}

fn authentication(sqe: &Sqe, limits: &Limits) -> Result<Transfer, Status> {
    let bytes = sqe.cdw11.get();
    let (transfer, bytes_max) = match sqe.fabrics_type() {
        sqe::fabrics::AUTHENTICATION_SEND => (Transfer::FromHost(bytes), MESSAGE_BYTES_MAX),
        _ => (Transfer::ToHost(bytes), limits.max_transfer_bytes),
    };
    let is_valid = sqe.cdw10.get() & !0xFF == SECURITY_PROTOCOL
        && (1..=bytes_max).contains(&bytes)
        && sqe.fuse() == sqe::Fuse::None;
    if is_valid { Ok(transfer) } else { Err(Status::INVALID_FIELD) }
}

fn fabrics(sqe: &Sqe) -> Result<Transfer, Status> {
    match sqe.fabrics_type() {
        sqe::fabrics::CONNECT => Ok(Transfer::FromHost(CONNECT_DATA_BYTES)),
        sqe::fabrics::PROPERTY_GET | sqe::fabrics::PROPERTY_SET => Ok(Transfer::None),
        _ => Err(Status::INVALID_OPCODE),
    }
}

/// Returns the size in bytes of the feature's data structure, or 0 if the value is in the SQE or CQE.
fn feature_bytes(sqe: &Sqe) -> u32 {
    match sqe.cdw10.get() as u8 {
        fid::TIMESTAMP => TIMESTAMP_BYTES,
        fid::HOST_BEHAVIOR => HOST_BEHAVIOR_BYTES,
        fid::HOST_ID if sqe.cdw11.get() & 1 != 0 => HOST_ID_BYTES,
        fid::HOST_ID => HOST_ID_BYTES / 2,
        _ => 0,
    }
}

fn get_features(sqe: &Sqe) -> Transfer {
    let bytes = feature_bytes(sqe);
    // Supported capabilities are returned in DW0 only, but the host may still supply a buffer.
    let no_buffer =
        Select::from_cdw10(sqe.cdw10.get()) == Some(Select::Capabilities) && sqe.sgl.length.get() == 0;
    if bytes == 0 || no_buffer { Transfer::None } else { Transfer::ToHost(bytes) }
}

fn set_features(sqe: &Sqe) -> Transfer {
    match feature_bytes(sqe) {
        0 => Transfer::None,
        bytes => Transfer::FromHost(bytes),
    }
}
