//! The information with which a host reaches a published volume.

use std::net::SocketAddr;

use uuid::Uuid;

use crate::Access;

/// The target of one publication. It is never valid again once the host has been fenced off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The volume's UUID, which is also that of its namespace.
    pub volume_id: Uuid,
    /// The kind of access.
    pub access: Access,
    /// The subsystem NQN.
    pub nqn: String,
    /// The iSCSI target name.
    pub iqn: String,
    /// The namespace ID and LUN.
    pub nsid: u32,
    /// The NVMe/TCP addresses of each gateway, in the order of preference.
    pub nvme_gateways: Vec<Vec<SocketAddr>>,
    /// The NVMe/RDMA addresses of each gateway, in the order of preference.
    pub rdma_gateways: Vec<Vec<SocketAddr>>,
    /// The iSCSI addresses of each gateway, in the order of preference.
    pub iscsi_gateways: Vec<Vec<SocketAddr>>,
}

/// The number of gateways that a host connects to by default. More would add sockets, but little availability.
pub const GATEWAYS_DEFAULT: u8 = 3;

/// A host adds gateways beyond its limit while fewer than this many of its own work.
const LIVE_GATEWAYS_MIN: usize = 2;

/// Decides which paths a host adds to those that it has.
pub(crate) struct PathChoice<'a> {
    gateways: &'a [Vec<SocketAddr>],
    gateways_max: usize,
    /// The address of each path, and whether it works.
    paths: Vec<(SocketAddr, bool)>,
}

impl<'a> PathChoice<'a> {
    pub fn new(gateways: &'a [Vec<SocketAddr>], gateways_max: u8, paths: Vec<(SocketAddr, bool)>) -> Self {
        Self { gateways, gateways_max: gateways_max.into(), paths }
    }

    /// Returns true if a path to `address` is to be added. A gateway that has left the cluster does not count.
    pub fn wants(&self, address: SocketAddr) -> bool {
        let used = |must_work: bool| {
            let has_path = move |gateway: &&Vec<_>| {
                self.paths.iter().any(|(address, works)| gateway.contains(address) && (*works || !must_work))
            };
            self.gateways.iter().filter(has_path)
        };
        let has_room = used(false).count() < self.gateways_max
            || used(true).count() < self.gateways_max.min(LIVE_GATEWAYS_MIN);
        self.paths.iter().all(|path| path.0 != address)
            && (has_room || used(false).any(|gateway| gateway.contains(&address)))
    }

    /// Records a new path.
    pub fn add(&mut self, address: SocketAddr) {
        self.paths.push((address, true));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ports of the paths that a host with `paths` adds. Gateway n has the ports 10n and 10n + 1.
    fn added(paths: &[(u16, bool)], unreachable: &[u16]) -> Vec<u16> {
        let address = |port| SocketAddr::from(([192, 0, 2, 1], port));
        let gateways: Vec<_> = (1..=20).map(|nth| vec![address(nth * 10), address(nth * 10 + 1)]).collect();
        let paths = paths.iter().map(|(port, works)| (address(*port), *works)).collect();
        let (mut choice, mut added) = (PathChoice::new(&gateways, GATEWAYS_DEFAULT, paths), Vec::new());
        for address in gateways.iter().flatten().filter(|it| !unreachable.contains(&it.port())) {
            if choice.wants(*address) {
                choice.add(*address);
                added.push(address.port());
            }
        }
        added
    }

    #[test]
    fn a_host_keeps_three_gateways_of_which_two_work() {
        assert_eq!(added(&[], &[]), [10, 11, 20, 21, 30, 31]);
        assert_eq!(added(&[], &[11, 20, 21]), [10, 30, 31, 40, 41]);
        assert_eq!(added(&[(50, true), (60, true), (70, false)], &[61, 71]), [51]);
        assert_eq!(added(&[(50, true), (60, false), (70, false)], &[51, 61, 71]), [10, 11]);
        assert_eq!(added(&[(50, true), (60, true), (999, false)], &[51, 61]), [10, 11]);
    }
}
