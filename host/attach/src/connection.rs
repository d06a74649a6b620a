//! The information with which a host reaches a published volume.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ashlar_state::{Iqn, Nqn};
use uuid::Uuid;

use crate::names::Claim;
use crate::{Error, ErrorKind, Result};

/// Maximum number of paths per protocol. More would add sockets, but no availability.
pub(crate) const PATHS_MAX: usize = 32;

/// The target of one publication. It is never valid again once the host has been fenced off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The volume's UUID, which is also that of its namespace.
    pub volume_id: Uuid,
    /// The subsystem NQN.
    pub nqn: String,
    /// The iSCSI target name.
    pub iqn: String,
    /// The namespace ID and LUN.
    pub nsid: u32,
    /// The NVMe/TCP addresses of the gateways, those of the volume's owner first.
    pub nvme_addresses: Vec<SocketAddr>,
    /// The iSCSI addresses of the gateways, those of the volume's owner first.
    pub iscsi_addresses: Vec<SocketAddr>,
}

impl Connection {
    /// Encodes it as strings, such as for a CSI publish context.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        let list = |all: &[SocketAddr]| all.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let pairs = [
            ("nqn", self.nqn.clone()),
            ("iqn", self.iqn.clone()),
            ("nsid", self.nsid.to_string()),
            ("nvme", list(&self.nvme_addresses)),
            ("iscsi", list(&self.iscsi_addresses)),
        ];
        pairs.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }

    /// Decodes the result of [`Self::to_map`], and ignores other keys.
    pub fn from_map(pairs: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> Result<Self> {
        let pairs: Vec<_> = pairs.into_iter().collect();
        let get = |key: &str| pairs.iter().find(|pair| pair.0.as_ref() == key).map(|pair| pair.1.as_ref());
        let list = |key| -> Option<Vec<SocketAddr>> {
            get(key)?.split_terminator(',').take(PATHS_MAX).map(|address| address.parse().ok()).collect()
        };
        let decode = || {
            let (nqn, iqn) = (Nqn::parse(get("nqn")?).ok()?, Iqn::parse(get("iqn")?).ok()?);
            // This also keeps further options out of the kernel's connect string.
            let claim =
                Claim::parse(nqn.as_str()).filter(|claim| Claim::parse(iqn.as_str()) == Some(*claim))?;
            Some(Self {
                volume_id: claim.volume_id,
                nqn: nqn.into(),
                iqn: iqn.into(),
                nsid: get("nsid")?.parse().ok()?,
                nvme_addresses: list("nvme")?,
                iscsi_addresses: list("iscsi")?,
            })
        };
        decode().ok_or_else(|| {
            Error::new(ErrorKind::Invalid, "read the connection details", "they are missing or malformed")
                .hint("publish the volume to this host first")
        })
    }
}
