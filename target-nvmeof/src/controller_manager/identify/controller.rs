//! Identify Controller.

use zerocopy::FromZeros;

use crate::controller_manager::controller::Controller;
use crate::controller_manager::error_log::ERROR_ENTRIES_MAX;
use crate::controller_manager::events::{OAES_DISCOVERY, OAES_IO};
use crate::controller_manager::keep_alive::KAS;
use crate::controller_manager::property::VERSION;
use crate::controller_manager::{ANA_GROUPS_MAX, ManagerConfig, NAMESPACES_MAX};
use crate::limits::{
    ABORTS_MAX, ADMIN_QUEUE_ENTRIES_MAX, AERS_MAX, DSM_BLOCKS_ADVISED, IN_CAPSULE_BYTES,
    RDMA_IN_CAPSULE_BYTES,
};
use crate::view::{Fabric, Subsystem};
use crate::wire::identify::{IdentifyController, IdentifyControllerNvm};

/// VID and SSVID. The project has no PCI-SIG vendor ID. Hosts only display the value, and display nothing for
/// 0.
const VENDOR: u16 = 0xA51A;
/// IEEE OUI, least significant byte first. The project has no assigned OUI; this value has the locally
/// administered bit set, so it cannot collide with an assigned one.
const OUI: [u8; 3] = [0x53, 0x41, 0x02];
/// Serial number of the discovery subsystem. It has no storage, so the number need not be unique.
const DISCOVERY_SERIAL: &str = "DISCOVERY";
/// Maximum time in seconds that an ANA group may be in the Change state (ANATT).
const ANA_TRANSITION_S: u8 = 10;
/// All five states are reported (ANACAP).
const ANA_STATES: u8 = 0b1_1111;

const CMIC: u8 = 1 << 0 | 1 << 1 | 1 << 3;
const CTRATT: u32 = 1 << 0 | 1 << 6;
/// LPA bit 1: log page 05h, Commands Supported and Effects. Discovery controllers do not have that page.
const LPA_EFFECTS: u8 = 1 << 1;
/// LPA bit 2: Get Log Page supports extended data (offsets and 32-bit lengths).
const LPA_EXTENDED_DATA: u8 = 1 << 2;
/// Compare, Dataset Management, Write Zeroes, Save and Select fields, Reservations, Timestamp, Verify, Copy.
const ONCS: u16 = 1 << 0 | 1 << 2 | 1 << 3 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 7 | 1 << 8;
const FUSES_COMPARE_AND_WRITE: u16 = 1 << 0;
const COPY_FORMAT_0: u16 = 1 << 0;
/// SGLs with offsets into the capsule, and the Transport SGL Data Block descriptor.
const SGLS_TCP: u32 = 1 << 0 | 1 << 20 | 1 << 21;
/// SGLs with offsets into the capsule, and the Keyed SGL Data Block descriptor.
const SGLS_RDMA: u32 = 1 << 0 | 1 << 2 | 1 << 20;
const VWC_PRESENT: u8 = 1 << 0;
/// VWC bits 2:1 = 10b: Flush with NSID FFFFFFFFh is not supported.
const VWC_NO_FLUSH_ALL: u8 = 0b10 << 1;
const FRMW_ONE_READ_ONLY_SLOT: u8 = 1 << 0 | 1 << 1;
const CNTRLTYPE_IO: u8 = 1;
const CNTRLTYPE_DISCOVERY: u8 = 2;

/// Builds the Identify Controller data structure.
pub(super) fn identify(
    config: &ManagerConfig,
    controller: &Controller,
    subsystem: Option<&Subsystem>,
) -> IdentifyController {
    let mut identify = IdentifyController {
        vid: VENDOR.into(),
        ssvid: VENDOR.into(),
        serial: padded(DISCOVERY_SERIAL),
        model: padded(&config.model),
        firmware: padded(&config.firmware),
        ieee: OUI,
        mdts: (config.limits.max_transfer_bytes / 4096).ilog2() as u8,
        cntlid: controller.cntlid.into(),
        ver: VERSION.into(),
        acl: ABORTS_MAX - 1,
        aerl: AERS_MAX - 1,
        lpa: LPA_EXTENDED_DATA,
        elpe: (ERROR_ENTRIES_MAX - 1) as u8,
        frmw: FRMW_ONE_READ_ONLY_SLOT,
        kas: KAS.into(),
        ctratt: CTRATT.into(),
        sgls: (if controller.fabric == Fabric::Rdma { SGLS_RDMA } else { SGLS_TCP }).into(),
        ..IdentifyController::new_zeroed()
    };
    let name = controller.subsystem.as_bytes();
    identify.subnqn[..name.len()].copy_from_slice(name);
    match subsystem {
        Some(subsystem) => fill_io_fields(&mut identify, config, controller.fabric, subsystem),
        None => {
            identify.cntrltype = CNTRLTYPE_DISCOVERY;
            identify.oaes = OAES_DISCOVERY.into();
            identify.maxcmd = ADMIN_QUEUE_ENTRIES_MAX.into();
        }
    }
    identify
}

/// Fills in the fields specific to I/O controllers.
///
/// AWUN, AWUPF and ACWU stay 0 (one block), because hosts read them once and would apply them to
/// namespaces attached later. Each namespace reports its own values.
fn fill_io_fields(
    identify: &mut IdentifyController,
    config: &ManagerConfig,
    fabric: Fabric,
    subsystem: &Subsystem,
) {
    identify.serial = padded(&subsystem.serial);
    identify.cmic = CMIC;
    identify.lpa |= LPA_EFFECTS;
    identify.oaes = OAES_IO.into();
    identify.cntrltype = CNTRLTYPE_IO;
    identify.anatt = ANA_TRANSITION_S;
    identify.anacap = ANA_STATES;
    identify.anagrpmax = ANA_GROUPS_MAX.into();
    identify.nanagrpid = ANA_GROUPS_MAX.into();
    identify.nn = NAMESPACES_MAX.into();
    identify.mnan = NAMESPACES_MAX.into();
    identify.sqes = 0x66;
    identify.cqes = 0x44;
    identify.maxcmd = config.limits.io_queue_entries_on(fabric).into();
    identify.oncs = ONCS.into();
    identify.fuses = FUSES_COMPARE_AND_WRITE.into();
    identify.copy_formats = COPY_FORMAT_0.into();
    let in_capsule_bytes = if fabric == Fabric::Rdma { RDMA_IN_CAPSULE_BYTES } else { IN_CAPSULE_BYTES };
    identify.ioccsz = ((64 + in_capsule_bytes) / 16).into();
    identify.iorcsz = 1.into();
    identify.msdbd = 1;
    identify.vwc = VWC_NO_FLUSH_ALL;
    if subsystem.volatile_cache {
        identify.vwc |= VWC_PRESENT;
    }
}

/// Builds the Identify Controller data structure of the NVM Command Set, which holds limits other than MDTS.
pub(super) fn identify_nvm_command_set() -> IdentifyControllerNvm {
    IdentifyControllerNvm {
        dmrsl: DSM_BLOCKS_ADVISED.into(),
        dmsl: u64::from(DSM_BLOCKS_ADVISED).into(),
        ..IdentifyControllerNvm::new_zeroed()
    }
}

/// Returns `text` as a space-padded ASCII field. Unprintable characters become question marks.
pub(in crate::controller_manager) fn padded<const N: usize>(text: &str) -> [u8; N] {
    let mut field = [b' '; N];
    for (byte, char) in field.iter_mut().zip(text.chars()) {
        *byte = if matches!(char, ' '..='~') { char as u8 } else { b'?' };
    }
    field
}
