//! Minimal implementations of SEND DIAGNOSTIC, RECEIVE DIAGNOSTIC RESULTS, LOG SENSE and START STOP UNIT.

use ashlar_env::Volume;

use super::Data;
use super::sense::{Asc, Failure, Sense};
use super::space::Space;
use super::units::Context;

/// The Supported Diagnostic Pages page, which lists only itself.
const SUPPORTED_PAGES: [u8; 5] = [0x00, 0, 0, 1, 0x00];

/// Executes SEND DIAGNOSTIC (SPC-4, section 6.42). The default self-test always passes; other self-tests are
/// not supported.
pub(super) fn send<V: Volume>(command: &Context<'_, V>, data: &Data) -> Result<Vec<u8>, Failure> {
    let cdb = &command.request.cdb;
    let code = cdb.head[1] >> 5;
    let self_test = cdb.head[1] & 0x04 != 0;
    let len = usize::from(cdb.u16(3));
    if code != 0 {
        return Err(Sense::cdb_bit(1, 7).into());
    }
    if len == 0 {
        return Ok(Vec::new());
    }
    if self_test {
        return Err(Sense::cdb(3).into());
    }
    if data.bytes() < len {
        return Err(Sense::illegal(Asc::INFORMATION_UNIT).into());
    }
    match &data.gather()[..] {
        [0x00, _, 0, 0, ..] => Ok(Vec::new()),
        [_, _, _, _, ..] => Err(Sense::parameter(0).into()),
        _ => Err(Sense::illegal(Asc::PARAMETER_LENGTH).into()),
    }
}

/// Executes RECEIVE DIAGNOSTIC RESULTS (SPC-4, section 6.32).
pub(super) fn receive<V: Volume>(command: &Context<'_, V>) -> Result<Vec<u8>, Failure> {
    let cdb = &command.request.cdb;
    if cdb.head[1] & 0x01 != 0 && cdb.head[2] != 0 {
        return Err(Sense::cdb(2).into());
    }
    let mut data = SUPPORTED_PAGES.to_vec();
    data.truncate(usize::from(cdb.u16(3)));
    Ok(data)
}

/// Informational Exceptions log parameter: no exception, temperature not available.
const EXCEPTIONS: [u8; 8] = [0x00, 0x00, 0x03, 0x04, 0x00, 0x00, 0xFF, 0x00];

/// The logical block provisioning log page (SBC-3, section 6.3.4).
const PROVISIONING: u8 = 0x0C;

/// Executes LOG SENSE (SPC-4, section 6.9) for the supported pages list, Logical Block Provisioning and
/// Informational Exceptions.
pub(super) fn log<V: Volume>(command: &Context<'_, V>, space: Option<Space>) -> Result<Vec<u8>, Failure> {
    let cdb = &command.request.cdb;
    let page = cdb.head[2] & 0x3F;
    let subpage = cdb.head[3];
    if cdb.head[1] & 0x01 != 0 {
        // SP: saving parameters is not supported.
        return Err(Sense::cdb_bit(1, 0).into());
    }
    let pages: &[u8] = if space.is_some() { &[0x00, PROVISIONING, 0x2F] } else { &[0x00, 0x2F] };
    let body = match (page, subpage) {
        (0x00, 0x00) => pages.to_vec(),
        (0x00, 0xFF) => {
            let others = pages[1..].iter().flat_map(|page| [*page, 0x00]);
            [0x00, 0x00, 0x00, 0xFF].into_iter().chain(others).collect()
        }
        _ if !pages.contains(&page) => return Err(Sense::cdb_bit(2, 5).into()),
        (_, 1..) => return Err(Sense::cdb(3).into()),
        // PARAMETER POINTER.
        _ if cdb.u16(5) != 0 => return Err(Sense::cdb(5).into()),
        _ => space.filter(|_| page == PROVISIONING).map_or_else(|| EXCEPTIONS.to_vec(), Space::log_page),
    };
    let format = if subpage == 0 { page } else { 0x40 | page };
    let mut data = vec![format, subpage];
    data.extend((body.len() as u16).to_be_bytes());
    data.extend(body);
    data.truncate(usize::from(cdb.u16(7)));
    Ok(data)
}

/// Executes START STOP UNIT (SBC-3, section 5.25) as a no-op: the unit is always started, and stopping it
/// would disrupt other initiators.
pub(super) fn start_stop<V: Volume>(command: &Context<'_, V>) -> Result<Vec<u8>, Failure> {
    let cdb = &command.request.cdb;
    match (cdb.head[4] >> 4, cdb.head[4] & 0x02 != 0) {
        // LOEJ: the medium is not removable.
        (_, true) => Err(Sense::cdb_bit(4, 1).into()),
        // START_VALID or STOP, ACTIVE, IDLE, STANDBY, LU_CONTROL.
        (0..=3 | 7, false) => Ok(Vec::new()),
        _ => Err(Sense::cdb_bit(4, 7).into()),
    }
}
