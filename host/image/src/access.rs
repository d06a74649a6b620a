//! A temporary target that exports one volume to one temporary host.

use std::net::SocketAddr;

use ashlar_api::{AttachVolumeRequest, CreateHostRequest, CreateTargetRequest, NvmeKeysRequest, VolumeView};
use ashlar_client::{Client, Reply};
use ashlar_initiator::Digests;
use ashlar_initiator::iscsi::{self, InitiatorOptions};
use ashlar_initiator::nvme::HostOptions;
use ashlar_state::{ApiErrorKind, ChapSecret, NvmeKey, TlsSecret};
use uuid::Uuid;

use crate::error::error;

/// The namespace ID and LUN of the volume.
pub(crate) const NSID: u32 = 1;

/// The paths to a volume, those through its owner first.
pub(crate) struct Access {
    /// The NVMe/TCP paths: at least one.
    pub(crate) nvme: Vec<HostOptions>,
    pub(crate) iscsi: Vec<InitiatorOptions>,
}

impl Access {
    /// Creates a target and a host, both called `name`, which must be the tag of a registration. The name of `volume`
    /// may be that of a volume in a snapshot.
    pub(crate) fn grant(client: &Client, name: &str, volume: &VolumeView) -> Reply<Self> {
        // Any viewer can read the host's names, so each protocol needs a secret.
        let id = Uuid::new_v4();
        let chap = Uuid::new_v4().to_string();
        let nqn = format!("nqn.2014-08.org.nvmexpress:uuid:{id}");
        let iqn = format!("iqn.2026-11.io.ashlar:{id}");
        let host = CreateHostRequest {
            name: name.into(),
            nqn: Some(nqn.clone()),
            iqn: Some(iqn.clone()),
            chap_secret: Some(ChapSecret::parse(&chap).expect("a UUID is a valid secret")),
            ..Default::default()
        };
        client.create_host(&host)?;
        let tls = add_tls_key(client, name)?.0;
        let target = CreateTargetRequest { name: name.into(), ..Default::default() };
        client.create_target(&target)?;
        client.allow_host(name, name)?;
        let attachment = AttachVolumeRequest { volume: volume.name.clone(), nsid: Some(NSID) };
        let mut target = client.attach_volume(name, &attachment)?;
        if target.nvme_addresses.is_empty() {
            let hint = "set nvmeof.listen on a node with the gateway role";
            return Err(error(ApiErrorKind::Failed, "no node listens for NVMe/TCP", hint));
        }
        if let Ok(owner) = client.node(&volume.node) {
            let is_indirect = |address: &SocketAddr| {
                !owner.nvme_addresses.contains(address) && !owner.iscsi_addresses.contains(address)
            };
            target.nvme_addresses.sort_by_key(is_indirect);
            target.iscsi_addresses.sort_by_key(is_indirect);
        }
        let nvme = target.nvme_addresses.iter().map(|address| HostOptions {
            hostnqn: nqn.clone(),
            host_id: id.into_bytes(),
            tls: Some(tls.clone()),
            digests: Digests::BOTH,
            ..HostOptions::new(&resolve(address, client), &target.nqn)
        });
        let iscsi = target.iscsi_addresses.iter().map(|address| InitiatorOptions {
            initiator: iqn.clone(),
            lun: NSID as u16,
            chap: Some(iscsi::ChapSecret(chap.clone())),
            digests: Digests::BOTH,
            ..InitiatorOptions::new(&resolve(address, client), &target.iqn)
        });
        Ok(Self { nvme: nvme.collect(), iscsi: iscsi.collect() })
    }
}

/// Gives `host` a new TLS key, which authenticates both sides.
fn add_tls_key(client: &Client, host: &str) -> Reply<TlsSecret> {
    let mut bytes = [0; 32];
    getrandom::fill(&mut bytes)
        .map_err(|cause| error(ApiErrorKind::Failed, format!("failed to generate a key: {cause}"), ""))?;
    let key = TlsSecret::from_random(&bytes);
    let request = NvmeKeysRequest { tls_key: Some(key.clone()), ..Default::default() };
    client.set_nvme_keys(host, &request)?;
    Ok(key)
}

/// Replaces a wildcard address, which only the responding node reports, with the host of that node's API.
fn resolve(address: &SocketAddr, client: &Client) -> String {
    if !address.ip().is_unspecified() {
        return address.to_string();
    }
    let authority = client.base().rsplit("://").next().unwrap_or_default();
    let host =
        authority.rsplit_once(':').filter(|_| !authority.ends_with(']')).map_or(authority, |(host, _)| host);
    format!("{host}:{}", address.port())
}
