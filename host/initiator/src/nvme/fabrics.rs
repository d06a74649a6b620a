//! Host-side builders for Fabrics commands and Connect data (Base, section 6).

use ashlar_nvmeof::wire::Sqe;
use ashlar_nvmeof::wire::fabrics::ConnectData;
use ashlar_nvmeof::wire::sqe::{SGL_IN_CAPSULE, SGL_TRANSPORT, Sgl, admin, fabrics};
use zerocopy::FromZeros;
use zerocopy::little_endian::{U16, U32, U64};

/// Builds the Connect data with which `hostnqn` requests controller `cntlid` of `subnqn`. Names are truncated
/// to 255 bytes; the controller then rejects them as unknown.
#[must_use]
pub fn connect_data(host_id: [u8; 16], cntlid: u16, subnqn: &str, hostnqn: &str) -> ConnectData {
    let mut data = ConnectData::new_zeroed();
    data.host_id = host_id;
    data.controller_id = U16::new(cntlid);
    put_name(&mut data.subsystem_nqn, subnqn);
    put_name(&mut data.host_nqn, hostnqn);
    data
}

fn put_name(field: &mut [u8; 256], name: &str) {
    let len = name.len().min(field.len() - 1);
    field[..len].copy_from_slice(&name.as_bytes()[..len]);
}

/// Builds a command with PSDT 01b, as NVMe/TCP requires. The queue sets the CID and the SGL.
#[must_use]
pub fn command(opcode: u8, nsid: u32) -> Sqe {
    let mut sqe = Sqe::zeroed();
    sqe.opcode = opcode;
    sqe.flags = 0x40;
    sqe.nsid = U32::new(nsid);
    sqe
}

/// Builds a Connect. `entries` is the queue size, `kato_ms` the keep-alive timeout (admin queue only).
#[must_use]
pub fn connect(qid: u16, entries: u16, cattr: u8, kato_ms: u32) -> Sqe {
    let mut sqe = command(admin::FABRICS, u32::from(fabrics::CONNECT));
    sqe.cdw10 = U32::new(u32::from(qid) << 16);
    sqe.cdw11 = U32::new(u32::from(entries.wrapping_sub(1)) | u32::from(cattr) << 16);
    sqe.cdw12 = U32::new(kato_ms);
    sqe
}

/// Builds a Property Get for 8 bytes if `wide` is set, otherwise for 4.
#[must_use]
pub fn property_get(offset: u32, wide: bool) -> Sqe {
    let mut sqe = command(admin::FABRICS, u32::from(fabrics::PROPERTY_GET));
    sqe.cdw10 = U32::new(u32::from(wide));
    sqe.cdw11 = U32::new(offset);
    sqe
}

/// Builds a 4-byte Property Set.
#[must_use]
pub fn property_set(offset: u32, value: u32) -> Sqe {
    let mut sqe = command(admin::FABRICS, u32::from(fabrics::PROPERTY_SET));
    sqe.cdw11 = U32::new(offset);
    sqe.cdw12 = U32::new(value);
    sqe
}

/// Returns the SGL descriptor for `bytes` of in-capsule data.
#[must_use]
pub fn sgl_in_capsule(bytes: u32) -> Sgl {
    Sgl { address: U64::ZERO, length: U32::new(bytes), reserved: [0; 3], identifier: SGL_IN_CAPSULE }
}

/// Returns the SGL descriptor for `bytes` of data transferred by C2HData or R2T.
#[must_use]
pub fn sgl_transport(bytes: u32) -> Sgl {
    Sgl { address: U64::ZERO, length: U32::new(bytes), reserved: [0; 3], identifier: SGL_TRANSPORT }
}
