//! The Discovery log page (Base, section 5.16.1.23): the subsystems a host may connect to, and their
//! addresses.

use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeSet;

use zerocopy::{FromZeros, IntoBytes};

use crate::limits::ADMIN_QUEUE_ENTRIES_MAX;
use crate::view::{
    Access, DISCOVERY_NQN, Fabric, HostCredentials, Port, RemotePort, Scope, Subsystem, Targets, TlsPolicy,
    canonical,
};
use crate::wire::fabrics::CONTROLLER_ANY;
use crate::wire::log::{DiscoveryHeader, DiscoveryRecord};
use crate::wire::rdma::ADDRESS_SUBTYPE;

use super::controller::Controller;

/// The well-known discovery port. It is advertised for I/O only if no other port is reachable; otherwise
/// hosts would set up two paths over the same link.
const DISCOVERY_PORT: u16 = 8009;
/// TREQ: secure channel not specified; SQ flow control may be disabled. SECTYPE already reports that there is
/// no secure channel, and nvme-cli 2.3 requests TLS whenever TREQ is "required" or "not required".
const TREQ: u8 = 1 << 2;
/// TREQ: a secure channel is required. "Not required" is never reported, because current nvme-cli then asks for
/// secure channel concatenation.
const TREQ_SECURE_CHANNEL: u8 = 1;
/// SECTYPE: TLS 1.3.
const SECTYPE_TLS_1_3: u8 = 2;
/// EFLAGS.EPCSD: the discovery controller supports persistent connections and change notifications.
const EFLAGS_PERSISTENT: u16 = 1 << 1;
const RECORD_BYTES: u64 = size_of::<DiscoveryRecord>() as u64;

/// SUBTYPE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum Kind {
    /// A referral to another discovery subsystem.
    Referral = 1,
    /// An NVM subsystem.
    Nvm = 2,
    /// The current discovery subsystem.
    Current = 3,
}

/// A Discovery log page entry before encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    kind: Kind,
    nqn: &'a str,
    fabric: Fabric,
    address: SocketAddr,
    port_id: u16,
    /// True if the host that reads the log page must use TLS.
    tls: bool,
}

/// The differences between two configurations that a Discovery log page can show.
pub(super) struct Changes<'a> {
    versions: [&'a Targets; 2],
    have_addresses_changed: bool,
    subsystems: Vec<&'a str>,
    /// The hosts whose use of TLS may have changed.
    hosts: BTreeSet<&'a str>,
}

impl<'a> Changes<'a> {
    /// Returns `None` if the log page of no host differs.
    pub fn between(before: &'a Targets, after: &'a Targets) -> Option<Self> {
        fn visible(subsystem: &Subsystem) -> (&Access, &BTreeSet<SocketAddr>, &[RemotePort], TlsPolicy) {
            (&subsystem.access, &subsystem.listen, &subsystem.remote_ports, subsystem.tls)
        }
        fn tls_scope(host: &HostCredentials) -> Option<Option<&Scope>> {
            host.may_have_tls_key().then_some(host.scope.as_ref())
        }
        let subsystems: Vec<_> = (after.subsystems.changes_since(&before.subsystems))
            .filter_map(|it| (it.before.map(visible) != it.after.map(visible)).then_some(it.name))
            .collect();
        let hosts: BTreeSet<_> = (after.hosts.changes_since(&before.hosts))
            .filter_map(|it| {
                (it.before.and_then(tls_scope) != it.after.and_then(tls_scope)).then_some(it.name)
            })
            .collect();
        let have_addresses_changed = (&before.ports, &before.referrals) != (&after.ports, &after.referrals);
        let is_any = have_addresses_changed || !subsystems.is_empty() || !hosts.is_empty();
        is_any.then_some(Self { versions: [before, after], have_addresses_changed, subsystems, hosts })
    }

    /// Returns true if the log page of the discovery `controller` differs.
    pub fn concern(&self, controller: &Controller) -> bool {
        let [before, after] = self.versions.map(|targets| {
            if self.have_addresses_changed || self.hosts.contains(controller.host_nqn.as_str()) {
                return records(targets, controller);
            }
            let changed = self.subsystems.iter().filter_map(|nqn| targets.subsystems.get_key_value(nqn));
            records_of(targets, changed, controller)
        });
        before != after
    }
}

/// Returns the log entries of a discovery controller. They are all on its own fabric, because a host that connects to
/// every entry would otherwise mix both in one multipath device.
pub(super) fn records<'a>(targets: &'a Targets, controller: &Controller) -> Vec<Record<'a>> {
    records_of(targets, targets.subsystems.iter(), controller)
}

/// Returns the entries that the log would have if `targets` had only `subsystems`.
fn records_of<'a>(
    targets: &'a Targets,
    subsystems: impl Iterator<Item = (&'a String, &'a Subsystem)>,
    controller: &Controller,
) -> Vec<Record<'a>> {
    let host_nqn = controller.host_nqn.as_str();
    let fabric = controller.fabric;
    let local = controller.local;
    let ports = || targets.ports.iter().filter(move |port| port.fabric == fabric);
    let reachable: Vec<_> = ports()
        .filter_map(|port| address_for(port, port.listen, local).map(|address| (port, address)))
        .collect();
    let has_other_port = reachable.iter().any(|(port, _)| port.listen.port() != DISCOVERY_PORT);
    let is_advertised = |port: &&Port| !has_other_port || port.listen.port() != DISCOVERY_PORT;

    let mut records = Vec::new();
    for (nqn, subsystem) in subsystems {
        if nqn != DISCOVERY_NQN && subsystem.access.allows(host_nqn) {
            let tls = targets.needs_tls(host_nqn, nqn);
            if tls && fabric == Fabric::Rdma {
                continue;
            }
            for port in ports().filter(is_advertised) {
                let first = records.len();
                for listen in subsystem.addresses_on(port.listen) {
                    let Some(address) = address_for(port, listen, local) else { continue };
                    let record = Record { kind: Kind::Nvm, nqn, fabric, address, port_id: port.id, tls };
                    // Several addresses of a port may map to one advertised address.
                    if !records[first..].contains(&record) {
                        records.push(record);
                    }
                }
            }
            let is_reachable = |port: &&RemotePort| {
                port.fabric == fabric
                    && (!port.address.ip().is_loopback() || canonical(local).ip().is_loopback())
                    && (!has_other_port || port.address.port() != DISCOVERY_PORT)
            };
            let record = |port: &RemotePort| Record {
                kind: Kind::Nvm,
                nqn,
                fabric,
                address: port.address,
                port_id: port.id,
                tls,
            };
            records.extend(subsystem.remote_ports.iter().filter(is_reachable).map(record));
        }
    }
    let referral = |&address| Record {
        kind: Kind::Referral,
        nqn: DISCOVERY_NQN,
        fabric,
        address,
        port_id: 0,
        tls: false,
    };
    if fabric == Fabric::Tcp {
        records.extend(targets.referrals.iter().map(referral));
    }
    let current = reachable.iter().find(|(_, address)| *address == canonical(local));
    records.extend(current.map(|&(port, address)| Record {
        kind: Kind::Current,
        nqn: DISCOVERY_NQN,
        fabric,
        address,
        port_id: port.id,
        tls: false,
    }));
    records
}

/// Returns the address to advertise for `listen` on `port` to a host that connected to `local`, or `None` if
/// that host cannot reach it.
fn address_for(port: &Port, listen: SocketAddr, local: SocketAddr) -> Option<SocketAddr> {
    if let Some(advertised) = port.advertise {
        return Some(advertised);
    }
    let listen = canonical(listen);
    let local = canonical(local);
    if listen.ip().is_unspecified() {
        // A wildcard address serves only its own address family, unless the host has just connected through
        // it.
        let is_exported = listen.is_ipv4() == local.is_ipv4() || listen.port() == local.port();
        return is_exported.then(|| SocketAddr::new(local.ip(), listen.port()));
    }
    (!listen.ip().is_loopback() || local.ip().is_loopback()).then_some(listen)
}

/// Returns the size in bytes of a log page with `records` entries.
pub(super) const fn log_bytes(records: usize) -> u64 {
    (records as u64 + 1) * RECORD_BYTES
}

/// Returns up to `len` bytes of the log page from byte `offset`. Encodes only the entries in that range.
pub(super) fn window(records: &[Record<'_>], generation: u64, offset: u64, len: u32) -> Vec<u8> {
    let first = offset / RECORD_BYTES;
    let end = (offset + u64::from(len)).div_ceil(RECORD_BYTES).min(records.len() as u64 + 1);
    let mut bytes = Vec::with_capacity((end.saturating_sub(first) * RECORD_BYTES) as usize);
    for index in first..end {
        match index {
            0 => bytes.extend_from_slice(header(records.len(), generation).as_bytes()),
            _ => bytes.extend_from_slice(records[index as usize - 1].entry().as_bytes()),
        }
    }
    bytes.drain(..((offset % RECORD_BYTES) as usize).min(bytes.len()));
    bytes.truncate(len as usize);
    bytes
}

fn header(records: usize, generation: u64) -> DiscoveryHeader {
    DiscoveryHeader {
        generation: generation.into(),
        records: (records as u64).into(),
        ..DiscoveryHeader::new_zeroed()
    }
}

impl Record<'_> {
    fn entry(&self) -> DiscoveryRecord {
        let mut entry = DiscoveryRecord {
            transport: self.fabric as u8,
            family: if self.address.is_ipv4() { 1 } else { 2 },
            subtype: self.kind as u8,
            requirements: TREQ,
            port_id: self.port_id.into(),
            controller_id: CONTROLLER_ANY.into(),
            admin_queue_size: ADMIN_QUEUE_ENTRIES_MAX.into(),
            flags: (if self.kind == Kind::Current { EFLAGS_PERSISTENT } else { 0 }).into(),
            service: [b' '; 32],
            address: [b' '; 256],
            ..DiscoveryRecord::new_zeroed()
        };
        let address = match self.address.ip() {
            IpAddr::V4(v4) => v4.to_string(),
            IpAddr::V6(v6) => v6.to_string(),
        };
        if self.fabric == Fabric::Rdma {
            entry.transport_specific[..ADDRESS_SUBTYPE.len()].copy_from_slice(&ADDRESS_SUBTYPE);
        }
        if self.tls {
            entry.requirements |= TREQ_SECURE_CHANNEL;
            entry.transport_specific[0] = SECTYPE_TLS_1_3;
        }
        put(&mut entry.service, &self.address.port().to_string());
        put(&mut entry.address, &address);
        put(&mut entry.nqn, self.nqn);
        entry
    }
}

/// Copies `text` to the start of `field`, truncated to leave at least one byte of padding.
fn put(field: &mut [u8], text: &str) {
    let len = text.len().min(field.len() - 1);
    field[..len].copy_from_slice(&text.as_bytes()[..len]);
}
