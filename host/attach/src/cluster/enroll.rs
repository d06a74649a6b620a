//! Gives the cluster the NVMe keys of a machine.

use ashlar_api::{ChapMode, ChapRequest, NvmeKeysRequest};
use ashlar_state::ChapSecret;
use uuid::Uuid;

use super::Cluster;
use super::publish::register;
use crate::error::unless;
use crate::{Error, ErrorKind, Host, HostId, HostKeys, Result};

impl Cluster {
    /// Registers the local `host` with the kinds of key that it has and the cluster lacks.
    ///
    /// Never replaces a key: an outdated file must not bring back one that an operator has revoked.
    pub fn enroll(&self, host: &dyn Host) -> Result<()> {
        let keys = host.keys()?;
        if keys.is_empty() {
            return Ok(());
        }
        self.add_keys(host.id(), &keys, Some(!host.volumes()?.is_empty()))
    }

    /// Registers another machine as [`Self::enroll`] does. Returns false if it lacks the keys and has publications,
    /// whose connections a first key would close.
    pub fn enroll_remote(&self, host: &HostId, keys: &HostKeys) -> Result<bool> {
        Ok(unless(ErrorKind::InUse, self.add_keys(host, keys, None))?.is_some())
    }

    fn add_keys(&self, host: &HostId, keys: &HostKeys, is_connected: Option<bool>) -> Result<()> {
        let name = self.qualify(&host.name())?;
        self.on_one_node(|client| {
            let known = register(client, host, &name)?;
            let is_connected = is_connected.unwrap_or(!known.targets.is_empty());
            let missing = NvmeKeysRequest {
                dhchap_key: keys.dhchap.clone().filter(|_| known.dhchap.is_none()),
                dhchap_ctrl_key: keys.controller.clone().filter(|_| known.dhchap.is_none()),
                tls_key: keys.tls.clone().filter(|_| !known.tls),
                ..NvmeKeysRequest::default()
            };
            if missing != NvmeKeysRequest::default() {
                if is_connected {
                    let cause = "it has volumes that are connected without these keys, and would lose them";
                    return Err(Error::new(
                        ErrorKind::InUse,
                        format!("register the keys of host {name}"),
                        cause,
                    )
                    .hint("disconnect its volumes first, or remove the new key files"));
                }
                client.set_nvme_keys(&name, &missing)?;
            }
            if known.chap == ChapMode::None && known.iqn.is_some() && !is_connected {
                // The IQN alone would bypass the keys. A discarded random secret closes iSCSI for this host.
                let secret =
                    ChapSecret::parse(&Uuid::new_v4().to_string()).expect("a UUID is a valid secret");
                client
                    .set_chap(&name, &ChapRequest { chap_secret: Some(secret), ..ChapRequest::default() })?;
            }
            Ok(())
        })
    }
}
