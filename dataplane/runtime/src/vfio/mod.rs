//! NVMe controllers driven by this process over VFIO.
//!
//! `ashlar-nvme` contains the driver logic; this module provides the system calls, memory and interrupts. A
//! controller is initialized on the thread that opens it and handed to one reactor, which polls its
//! completion queue in every loop iteration and is woken from sleep by its interrupt.

mod affinity;
pub(crate) mod bind;
pub(crate) mod controller;
mod in_use;
mod ioctl;
mod memory;
pub(crate) mod namespaces;
mod platform;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::str::FromStr;

/// The prefix of a device path that names a PCI function.
pub const PCI_PREFIX: &str = "pci:";

/// Allows devices without an IOMMU when it is set to `allow`.
pub(crate) const NO_IOMMU_VARIABLE: &str = "ASHLAR_NO_IOMMU";

/// The address of a PCI function: domain, bus, device, function.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PciAddress {
    domain: u32,
    bus: u8,
    device: u8,
    function: u8,
}

impl fmt::Display for PciAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}:{:02x}:{:02x}.{}", self.domain, self.bus, self.device, self.function)
    }
}

impl fmt::Debug for PciAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text is not a PCI address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a PCI address, such as 0000:3b:00.0")]
pub struct ParsePciAddressError;

impl FromStr for PciAddress {
    type Err = ParsePciAddressError;

    /// Parses an address such as `0000:3b:00.0`. The domain is optional and defaults to 0.
    fn from_str(text: &str) -> Result<Self, ParsePciAddressError> {
        let parts: Vec<&str> = text.split([':', '.']).collect();
        let (domain, rest) = match parts.as_slice() {
            [domain, rest @ ..] if rest.len() == 3 => (*domain, rest),
            rest => ("0", rest),
        };
        let hex = |text: &str, digits: usize| {
            let fits =
                (1..=digits).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            if fits {
                u32::from_str_radix(text, 16).map_err(|_| ParsePciAddressError)
            } else {
                Err(ParsePciAddressError)
            }
        };
        let [bus, device, function] = rest else { return Err(ParsePciAddressError) };
        let address = Self {
            domain: hex(domain, 8)?,
            bus: hex(bus, 2)? as u8,
            device: hex(device, 2)? as u8,
            function: hex(function, 1)? as u8,
        };
        // Check that the dot and the colons are in the right positions.
        let well_formed = address.to_string().ends_with(&text.to_ascii_lowercase()) || text.len() > 12;
        if address.device < 32 && address.function < 8 && well_formed {
            Ok(address)
        } else {
            Err(ParsePciAddressError)
        }
    }
}

impl PciAddress {
    /// Returns the function's sysfs directory.
    fn sysfs(self) -> PathBuf {
        PathBuf::from(format!("/sys/bus/pci/devices/{self}"))
    }

    /// Returns the number of the function's IOMMU group.
    fn iommu_group(self) -> Option<u32> {
        let link = std::fs::read_link(self.sysfs().join("iommu_group")).ok()?;
        link.file_name()?.to_str()?.parse().ok()
    }
}

/// The device path of a namespace: `pci:0000:3b:00.0`, optionally followed by a slash and the namespace id.
/// The default is the first namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PciPath {
    /// The controller.
    pub address: PciAddress,
    /// The namespace ID (NSID).
    pub namespace: Option<u32>,
}

impl FromStr for PciPath {
    type Err = ParsePciAddressError;

    fn from_str(text: &str) -> Result<Self, ParsePciAddressError> {
        let rest = text.strip_prefix(PCI_PREFIX).ok_or(ParsePciAddressError)?;
        let (address, namespace) = match rest.split_once('/') {
            Some((address, number)) => {
                let number: u32 = number.parse().map_err(|_| ParsePciAddressError)?;
                (address, Some(number).filter(|&number| number > 0).map(Some).ok_or(ParsePciAddressError)?)
            }
            None => (rest, None),
        };
        Ok(Self { address: address.parse()?, namespace })
    }
}

impl fmt::Display for PciPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PCI_PREFIX}{}", self.address)?;
        self.namespace.map_or(Ok(()), |number| write!(f, "/{number}"))
    }
}

/// Why a controller cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum VfioError {
    /// The controller is not bound to vfio-pci.
    #[error("the controller is not bound to vfio-pci; run `ashlar device bind` first")]
    NotBound,
    /// Another process has the controller's IOMMU group open.
    #[error("the controller is in use by another process")]
    InUse,
    /// There is no IOMMU, and `ASHLAR_NO_IOMMU=allow` is not set.
    #[error(
        "this machine has no IOMMU; set ASHLAR_NO_IOMMU=allow in the node's environment to accept \
         unprotected DMA"
    )]
    NoIommu,
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    Io {
        /// The action that failed.
        action: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The controller or its environment is unsuitable. Holds the reason.
    #[error("{0}")]
    Unusable(String),
}

impl VfioError {
    fn io(action: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { action, source }
    }

    /// Maps the error from opening an IOMMU group. `missing` is returned if the group does not exist.
    fn from_group_open(error: io::Error, missing: Self) -> Self {
        match error.raw_os_error() {
            Some(libc::EBUSY) => Self::InUse,
            Some(libc::ENOENT) => missing,
            _ => Self::Io { action: "open the IOMMU group", source: error },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_parse_with_and_without_a_domain() {
        let address: PciAddress = "0000:3b:1f.7".parse().unwrap();
        assert_eq!(address.to_string(), "0000:3b:1f.7");
        assert_eq!("3b:1f.7".parse(), Ok(address));
        assert_eq!("10000:3B:1F.7".parse::<PciAddress>().unwrap().to_string(), "10000:3b:1f.7");
        for wrong in ["", "3b", "3b:20.0", "3b:00.8", "0000.3b:00:0", "0000:3b:00.0.1", "+3b:00.0", "3b:0g.0"]
        {
            assert_eq!(wrong.parse::<PciAddress>(), Err(ParsePciAddressError), "{wrong}");
        }
    }

    #[test]
    fn paths_name_a_namespace() {
        let path: PciPath = "pci:0000:01:00.0/2".parse().unwrap();
        assert_eq!((path.namespace, path.to_string().as_str()), (Some(2), "pci:0000:01:00.0/2"));
        assert_eq!("pci:01:00.0".parse::<PciPath>().unwrap().to_string(), "pci:0000:01:00.0");
        for wrong in ["0000:01:00.0", "pci:", "pci:0000:01:00.0/0", "pci:0000:01:00.0/x", "/dev/pci:01:00.0"]
        {
            assert_eq!(wrong.parse::<PciPath>(), Err(ParsePciAddressError), "{wrong}");
        }
    }
}
