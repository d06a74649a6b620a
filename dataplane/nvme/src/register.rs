//! Controller registers (Base 2.0, 3.1).

use crate::platform::Platform;

/// Offsets of the registers used, in bytes.
pub(crate) mod at {
    pub(crate) const CAP: u32 = 0x00;
    pub(crate) const VS: u32 = 0x08;
    pub(crate) const CC: u32 = 0x14;
    pub(crate) const CSTS: u32 = 0x1C;
    pub(crate) const AQA: u32 = 0x24;
    pub(crate) const ASQ: u32 = 0x28;
    pub(crate) const ACQ: u32 = 0x30;
    pub(crate) const DOORBELLS: u32 = 0x1000;
}

/// Reads CSTS. Returns `None` if the controller has been removed.
pub(crate) fn status<P: Platform>(platform: &mut P) -> Option<Csts> {
    let csts = Csts(platform.read_register(at::CSTS));
    let is_present = match csts.0 {
        0 | u32::MAX => is_present(platform.read_register(at::VS)),
        _ => true,
    };
    is_present.then_some(csts)
}

/// Returns true if `version` (VS) comes from a present controller. The registers of a removed one read as all
/// ones, or possibly as zeros in a virtual machine.
pub(crate) const fn is_present(version: u32) -> bool {
    !matches!(version, 0 | u32::MAX)
}

/// CAP: the controller's capabilities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cap(pub(crate) u64);

impl Cap {
    /// Returns the maximum number of entries in an I/O queue: 2 to 65536 (MQES, 0's based).
    pub(crate) const fn entries_max(self) -> u32 {
        (self.0 & 0xFFFF) as u32 + 1
    }

    /// Returns the worst-case time to enable or disable in milliseconds: 500 to 127500 (TO, 500 ms units).
    pub(crate) const fn timeout_ms(self) -> u64 {
        let units = (self.0 >> 24) & 0xFF;
        if units == 0 { 500 } else { units * 500 }
    }

    /// Returns the doorbell stride in bytes: 4 to 131072 (DSTRD).
    pub(crate) const fn stride_bytes(self) -> u32 {
        4 << ((self.0 >> 32) & 0xF)
    }

    /// Returns true if the NVM command set is supported (CSS bit 0).
    pub(crate) const fn has_nvm(self) -> bool {
        self.0 & (1 << 37) != 0
    }

    /// Returns the base-2 logarithm of the minimum memory page size in bytes (MPSMIN).
    pub(crate) const fn page_shift_min(self) -> u32 {
        12 + ((self.0 >> 48) & 0xF) as u32
    }
}

/// CC of an enabled controller: NVM command set, pages of 4 KiB, entries of 64 and 16 bytes.
pub(crate) const CC_ENABLED: u32 = 1 | (6 << 16) | (4 << 20);
/// CC.SHN: a normal shutdown.
pub(crate) const CC_SHUTDOWN: u32 = 1 << 14;
/// CC.EN.
pub(crate) const CC_ENABLE_BIT: u32 = 1;

/// CSTS: the controller's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Csts(pub(crate) u32);

impl Csts {
    pub(crate) const fn ready(self) -> bool {
        self.0 & 1 != 0
    }

    /// Returns true after a fatal error, which only a reset clears (CFS).
    pub(crate) const fn fatal(self) -> bool {
        self.0 & 2 != 0
    }

    /// Returns true if shutdown is complete (SHST).
    pub(crate) const fn shut_down(self) -> bool {
        (self.0 >> 2) & 3 == 2
    }
}

/// Returns the offset of a submission queue's tail doorbell.
pub(crate) const fn tail_doorbell(queue: u16, stride_bytes: u32) -> u32 {
    at::DOORBELLS + 2 * queue as u32 * stride_bytes
}

/// Returns the offset of a completion queue's head doorbell.
pub(crate) const fn head_doorbell(queue: u16, stride_bytes: u32) -> u32 {
    at::DOORBELLS + (2 * queue as u32 + 1) * stride_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capability_fields_are_decoded() {
        let cap = Cap(0x0000_0020_2801_07FF | (2 << 32));
        assert_eq!(cap.entries_max(), 2048);
        assert_eq!(cap.timeout_ms(), 20_000);
        assert_eq!(cap.stride_bytes(), 16);
        assert!(cap.has_nvm());
        assert_eq!(cap.page_shift_min(), 12);
        assert_eq!(Cap(0).timeout_ms(), 500);
    }

    #[test]
    fn doorbells_follow_the_stride() {
        assert_eq!((tail_doorbell(0, 4), head_doorbell(0, 4)), (0x1000, 0x1004));
        assert_eq!((tail_doorbell(3, 16), head_doorbell(3, 16)), (0x1060, 0x1070));
    }
}
