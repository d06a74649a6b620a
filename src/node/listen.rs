//! Listening for hosts, and where the targets are reached.

use std::fmt;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use ashlar_state::State;

use super::RunningNode;
use super::reactor::here;
use super::view;

/// A protocol that hosts speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Nvme,
    Iscsi,
}

impl Protocol {
    /// Its table in the configuration.
    pub fn table(self) -> &'static str {
        match self {
            Self::Nvme => "[nvmeof]",
            Self::Iscsi => "[iscsi]",
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nvme => "NVMe/TCP",
            Self::Iscsi => "iSCSI",
        })
    }
}

/// An address that is not to be had.
#[derive(Debug)]
pub(crate) struct CannotListen {
    pub protocol: Protocol,
    pub address: SocketAddr,
    pub why: String,
}

/// Where the node listens for hosts.
#[derive(Debug)]
pub(crate) struct Bound {
    pub nvme: Vec<SocketAddr>,
    pub iscsi: Vec<SocketAddr>,
    /// Those among them that no interface has yet.
    pub unassigned: Vec<UnassignedAddress>,
}

/// A configured address that no interface has yet, as when the node starts before the network is up.
#[derive(Debug)]
pub(crate) struct UnassignedAddress {
    /// `None` for the API, whose socket is bound already.
    protocol: Option<Protocol>,
    address: SocketAddr,
    why: String,
}

impl UnassignedAddress {
    /// Returns the API's address, if no interface has it.
    pub fn of_api(address: SocketAddr) -> Option<Self> {
        Self::new(None, address)
    }

    fn new(protocol: Option<Protocol>, address: SocketAddr) -> Option<Self> {
        let why =
            "this machine has no such address; the node starts listening once an interface has it".to_owned();
        let unassigned = is_unassigned(address).then_some(Self { protocol, address, why })?;
        tracing::warn!("{}", unassigned.warning());
        Some(unassigned)
    }

    /// Returns the sentence for `ashlar status`.
    pub(super) fn warning(&self) -> String {
        let service = self.protocol.map_or_else(|| "the API".to_owned(), |protocol| protocol.to_string());
        format!("{service} is not listening on {}: {}", self.address, self.why)
    }

    /// Listens on the address if it has been assigned. Returns true once it is served.
    pub(super) fn try_listen(&mut self, node: &RunningNode) -> bool {
        if is_unassigned(self.address) {
            return false;
        }
        if let Some(Err(why)) = self.protocol.map(|protocol| node.listen_on(protocol, self.address)) {
            self.why = why;
            return false;
        }
        tracing::info!(
            address = %self.address,
            "configured address was assigned to an interface; now listening"
        );
        true
    }
}

fn is_unassigned(mut address: SocketAddr) -> bool {
    address.set_port(0);
    TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

impl RunningNode {
    /// Listens where the configuration says, and serves. An address that no interface has yet is no error.
    ///
    /// # Errors
    /// The address, and why not.
    pub fn listen(&self, state: &State) -> Result<Bound, CannotListen> {
        let io = self.nvmeof.listen.len();
        let nvme: Vec<_> = self.nvmeof.listen.iter().chain(&self.nvmeof.discovery).copied().collect();
        // Hosts that wait for this node connect as soon as it listens, and give up for good where their target is not known.
        self.follow_from(state, &nvme[..io], &self.iscsi.listen);
        let mut unassigned = Vec::new();
        let bound = Bound {
            nvme: self.listen_all(Protocol::Nvme, &nvme, &mut unassigned)?,
            iscsi: self.listen_all(Protocol::Iscsi, &self.iscsi.listen, &mut unassigned)?,
            unassigned,
        };
        self.follow_from(state, &bound.nvme[..io], &bound.iscsi);
        Ok(bound)
    }

    /// Serves what `state` says at these addresses.
    fn follow_from(&self, state: &State, nvme: &[SocketAddr], iscsi: &[SocketAddr]) {
        {
            let mut book = self.book.lock().expect("no panic while held");
            book.ports = view::nvmeof::ports(nvme, &self.nvmeof);
            book.portals = view::iscsi::portals(state, iscsi, &self.iscsi);
        }
        futures_lite::future::block_on(self.follow(state));
    }

    fn listen_all(
        &self,
        protocol: Protocol,
        addresses: &[SocketAddr],
        unassigned: &mut Vec<UnassignedAddress>,
    ) -> Result<Vec<SocketAddr>, CannotListen> {
        let listen = |&address: &SocketAddr| {
            // Targets know the address from the start, so its port must be known as well.
            if address.port() != 0
                && let Some(later) = UnassignedAddress::new(Some(protocol), address)
            {
                unassigned.push(later);
                return Ok(address);
            }
            self.listen_on(protocol, address).map_err(|why| CannotListen { protocol, address, why })
        };
        addresses.iter().map(listen).collect()
    }

    fn listen_on(&self, protocol: Protocol, address: SocketAddr) -> Result<SocketAddr, String> {
        let listening = self.reactors[0].call(move |_, _| async move { here().listen(protocol, address) });
        listening.wait().unwrap_or_else(|error| Err(error.to_string()))
    }
}
