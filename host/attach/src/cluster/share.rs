//! The membership of machines in shares.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use ashlar_api::AllowMemberRequest;
use ashlar_client::Client;
use ashlar_state::{MemberKey, Name};
use uuid::Uuid;

use super::Cluster;
use super::publish::{register, responding_address};
use crate::error::unless;
use crate::names::Claim;
use crate::{Access, Error, ErrorKind, HostId, Result};

impl Cluster {
    /// Lets the machine `host`, which has `key`, mount a volume as a share.
    pub fn allow_member(&self, volume: &str, host: &HostId, key: MemberKey) -> Result<()> {
        self.allow_member_as(volume, host, &self.qualify(&host.name())?, key)
    }

    /// Like [`Self::allow_member`], for a machine whose token may be in another project than this one's, and which
    /// therefore has the `name` of that project.
    pub fn allow_member_as(&self, volume: &str, host: &HostId, name: &str, key: MemberKey) -> Result<()> {
        self.on_one_node(|client| {
            register(client, host, name)?;
            client.allow_member(volume, name, &AllowMemberRequest { key })?;
            Ok(())
        })
    }

    /// Takes a share away from `host`. Succeeds if the share or the membership does not exist.
    pub fn deny_member(&self, volume_id: Uuid, host: &HostId) -> Result<()> {
        let name = self.qualify(&host.name())?;
        self.deny_members(volume_id, |member| member == name)
    }

    /// Takes a share away from the members whose host names satisfy `is_selected`.
    pub(super) fn deny_members(&self, volume_id: Uuid, is_selected: impl Fn(&str) -> bool) -> Result<()> {
        self.on_one_node(|client| {
            let Some(share) = client.share_by_id(volume_id)? else { return Ok(()) };
            for member in share.members.iter().filter(|member| is_selected(&member.host)) {
                unless(ErrorKind::NotFound, client.deny_member(&share.volume, &member.host))?;
            }
            Ok(())
        })
    }

    /// Returns a name that no target has ever had, for the exclusive access of `host` to a volume.
    pub fn new_exclusive_target(&self, volume_id: Uuid, host: &HostId) -> Result<Name> {
        let claim = Claim { access: Access::Exclusive, volume_id, host_key: host.key() };
        let prefix = match self.project_prefix()? {
            // An unconfined driver may use the volume of a project.
            "" => {
                self.volume_by_id(volume_id)?.and_then(|it| Some(format!("{}.", it.group.split_once('.')?.0)))
            }
            prefix => Some(prefix.to_owned()),
        };
        Name::parse(&claim.new_target_name(&prefix.unwrap_or_default())).map_err(|error| {
            Error::new(ErrorKind::Invalid, format!("name a target for volume {volume_id}"), error)
        })
    }

    /// Returns the address from which this machine reaches the cluster's gateways. It is a loopback address only if the cluster has
    /// no other.
    pub fn local_address(&self) -> Result<IpAddr> {
        let nodes = self.call(Client::nodes)?.nodes;
        let all = nodes.iter().flat_map(|node| node.nvme_addresses.iter().chain(&node.iscsi_addresses));
        let gateway = match all.map(SocketAddr::ip).find(|ip| !ip.is_unspecified() && !ip.is_loopback()) {
            Some(ip) => ip,
            None => self.on_one_node(responding_address)?,
        };
        let any = if gateway.is_ipv4() {
            IpAddr::from(Ipv4Addr::UNSPECIFIED)
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        // Connecting a UDP socket sends nothing, but selects a route.
        let routed =
            UdpSocket::bind((any, 0)).and_then(|it| it.connect((gateway, 1)).and_then(|()| it.local_addr()));
        routed.map(|address| address.ip()).map_err(|error| {
            Error::new(ErrorKind::Failed, format!("find this machine's route to {gateway}"), error)
                .hint("set --share-address")
        })
    }
}
