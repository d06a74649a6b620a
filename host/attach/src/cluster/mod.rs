//! The cluster as the drivers use it, through the API of any of its nodes.

mod enroll;
mod provision;
pub mod publish;

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use ashlar_api::{MemberState, MemberView, VolumeView};
use ashlar_client::{Client, Reply};
use ashlar_state::VolumeName;
use uuid::Uuid;

use crate::error::unless;
use crate::{Error, ErrorKind, Result};

/// A client of a cluster that fails over between API endpoints.
#[derive(Clone)]
pub struct Cluster {
    clients: Arc<dyn Fn() -> Vec<Client> + Send + Sync>,
    /// The index of the endpoint that answered last.
    preferred: Arc<AtomicUsize>,
}

/// Returns true if `address` belongs to this network namespace, and is not a loopback address.
fn is_local(address: SocketAddr) -> bool {
    !address.ip().is_loopback() && UdpSocket::bind((address.ip(), 0)).is_ok()
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}

impl Cluster {
    /// Creates a client from those of several nodes. Does not connect yet.
    pub fn new(clients: Vec<Client>) -> Self {
        Self::reloading(move || clients.clone())
    }

    /// Creates a client that calls `clients` for each operation, so that credentials can appear or change later.
    pub fn reloading(clients: impl Fn() -> Vec<Client> + Send + Sync + 'static) -> Self {
        Self { clients: Arc::new(clients), preferred: Arc::default() }
    }

    /// Sends a request to each endpoint until one is available. The request may take effect more than once.
    pub fn call<T>(&self, request: impl Fn(&Client) -> Reply<T>) -> Result<T> {
        self.on_one_node(|client| Ok(request(client)?))
    }

    /// Runs all requests of `operation` against one endpoint, and starts over with the next if that is unavailable.
    fn on_one_node<T>(&self, operation: impl Fn(&Client) -> Result<T>) -> Result<T> {
        let (clients, first) = ((self.clients)(), self.preferred.load(Ordering::Relaxed));
        let mut failure = None;
        for index in (0..clients.len()).map(|offset| (first + offset) % clients.len()) {
            match operation(&clients[index]) {
                Err(error) if error.kind() == ErrorKind::Unavailable => failure = failure.or(Some(error)),
                result => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return result;
                }
            }
        }
        Err(failure
            .unwrap_or_else(|| Error::new(ErrorKind::Invalid, "reach the cluster", "no API address is set")))
    }

    /// Returns a volume, or `None` if the cluster confirms that it does not exist.
    pub fn volume(&self, name: &str) -> Result<Option<VolumeView>> {
        self.on_one_node(|client| find_volume(client, name))
    }

    /// Returns the log-structured volumes without a group prefix, which include all that [`Self::create`] made.
    pub fn volumes(&self) -> Result<Vec<VolumeView>> {
        let mut volumes = self.call(Client::volumes)?.volumes;
        volumes.retain(|volume| volume.backing.is_log() && volume.name == volume.group);
        Ok(volumes)
    }

    /// Returns true if the volume's owner reports that no block is mapped or inherited. False includes unknown.
    pub fn is_unwritten(&self, name: &str, volume_id: Uuid) -> Result<bool> {
        self.call(|client| {
            let volume = client.volume(name)?;
            let is_known = volume.id == volume_id && volume.backing.is_log() && volume.fault.is_none();
            let is_empty = volume.origin.is_none() && volume.space.logical_bytes == Some(0);
            Ok(is_known && is_empty)
        })
    }

    /// Returns the storage node that has an address of this network namespace, if there is exactly one.
    pub fn local_node(&self) -> Option<String> {
        let mut nodes = self.call(Client::nodes).ok()?.nodes;
        nodes.retain(|node| accepts_data(node) && node.peer_address.is_some_and(is_local));
        nodes.pop().filter(|_| nodes.is_empty()).map(|node| node.name)
    }

    /// Makes `node` the owner of a volume, unless its group is pinned or has other volumes. A replica follows in
    /// the background. A failure costs only latency, and is logged.
    pub fn move_to(&self, name: &str, node: &str) {
        let moved = self.call(|client| {
            let group = client.group(&client.volume(name)?.group)?;
            let is_movable =
                group.pinned.is_none() && group.volumes.len() == 1 && !group.replica_nodes.is_empty();
            if is_movable && group.owner != node && accepts_data(&client.node(node)?) {
                client.move_group(&group.name, node)?;
            }
            Ok(())
        });
        if let Err(error) = unless(ErrorKind::NotFound, moved) {
            tracing::info!(volume = name, node, "the volume stays with its owner: {error}");
        }
    }
}

fn accepts_data(node: &MemberView) -> bool {
    node.state == MemberState::Up && !node.draining && node.devices > 0
}

fn find_volume(client: &Client, name: &str) -> Result<Option<VolumeView>> {
    match VolumeName::parse(name) {
        Ok(_) => unless(ErrorKind::NotFound, client.volume(name)),
        Err(_) => Ok(None),
    }
}
