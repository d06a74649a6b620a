//! The SCSI commands for copies with tokens (ODX), on LUN 1.

use ashlar_iscsi::scsi::token::rod::TOKEN_BYTES;
use ashlar_iscsi::scsi::token::{POPULATE_TOKEN, RECEIVE_INFORMATION, WRITE_USING_TOKEN};

use super::initiator::{GOOD, Initiator, Response};

const MIB: u64 = 1 << 20;

/// Builds the CDB of a command for copies with tokens. `list` identifies the copy.
fn token_cdb(opcode: u8, action: u8, list: u32, length_bytes: usize) -> [u8; 16] {
    let mut cdb = [0; 16];
    let list_offset = if action == RECEIVE_INFORMATION { 2 } else { 6 };
    cdb[..2].copy_from_slice(&[opcode, action]);
    cdb[list_offset..list_offset + 4].copy_from_slice(&list.to_be_bytes());
    cdb[10..14].copy_from_slice(&(length_bytes as u32).to_be_bytes());
    cdb
}

/// Sends a command whose parameters are `header`, and one range of 1 MiB that starts at `first_mib`.
fn send_with_range(
    session: &mut Initiator,
    action: u8,
    list: u32,
    header: &[u8],
    first_mib: u64,
) -> Response {
    let blocks = (MIB / 512) as u32;
    let first = first_mib * u64::from(blocks);
    let mut parameters = [header, &[0, 16], &first.to_be_bytes(), &blocks.to_be_bytes(), &[0; 4]].concat();
    let length_bytes = parameters.len();
    parameters[..2].copy_from_slice(&(length_bytes as u16 - 2).to_be_bytes());
    session.command(1, &token_cdb(0x83, action, list, length_bytes), &parameters, 0)
}

/// Returns the response to RECEIVE ROD TOKEN INFORMATION.
pub fn copy_information(session: &mut Initiator, list: u32) -> Vec<u8> {
    session.command(1, &token_cdb(0x84, RECEIVE_INFORMATION, list, 1024), &[], 1024).data
}

/// Asks for a token for the first MiB, which lasts for 10 minutes.
pub fn create_token(session: &mut Initiator) -> Result<Vec<u8>, Response> {
    let mut header = [0; 14];
    header[4..8].copy_from_slice(&600_u32.to_be_bytes());
    let response = send_with_range(session, POPULATE_TOKEN, 0, &header, 0);
    if response.status != GOOD {
        return Err(response);
    }
    let information = copy_information(session, 0);
    Ok(information[information.len() - TOKEN_BYTES..].to_vec())
}

/// Copies the data of `token` to the second MiB.
pub fn copy(session: &mut Initiator, list: u32, token: &[u8], is_background: bool) -> Response {
    let mut header = [&[0; 16][..], token, &[0; 6]].concat();
    header[2] = is_background.into();
    send_with_range(session, WRITE_USING_TOKEN, list, &header, 1)
}
