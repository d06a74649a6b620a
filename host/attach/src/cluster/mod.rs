//! The cluster as the drivers use it, through the API of any of its nodes.

mod enroll;
pub mod owner;
pub mod policy;
mod provision;
pub mod publish;
mod share;

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use ashlar_api::{MemberState, MemberView, UpdateHostRequest, VolumeView};
use ashlar_client::{Client, Reply};
use ashlar_state::{NodeRole, VolumeName};
use uuid::Uuid;

use self::publish::register;
use crate::error::unless;
use crate::names::qualified;
use crate::{ErrorKind, HostId, Result};

/// The intervals at which [`Cluster::learning_addresses`] asks for the nodes: after an answer, and after a failure.
const LEARNING_INTERVAL: Duration = Duration::from_secs(60);
const LEARNING_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A client of a cluster whose operations start over with another node if one fails.
#[derive(Clone)]
pub struct Cluster {
    client: Arc<dyn Fn() -> Client + Send + Sync>,
    project_prefix: Arc<OnceLock<String>>,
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
    /// Creates a client. Does not connect yet.
    pub fn new(client: Client) -> Self {
        Self::reloading(move || client.clone())
    }

    /// Creates a client that calls `client` for each operation, so that credentials can appear or change later.
    pub fn reloading(client: impl Fn() -> Client + Send + Sync + 'static) -> Self {
        Self { client: Arc::new(client), project_prefix: Arc::default() }
    }

    /// Returns a client that also fails over to the nodes whose addresses this client was not given. A thread asks the
    /// cluster for those addresses at once, and then every minute, for as long as the returned client or a clone exists.
    ///
    /// A driver on a storage node is often given only that node. Its shares would otherwise lose their locks whenever the
    /// node restarts.
    #[must_use]
    pub fn learning_addresses(self) -> Self {
        let learned = Arc::new(Mutex::new(None::<Client>));
        let given = self.client.clone();
        let shared = Arc::downgrade(&learned);
        thread::spawn(move || {
            while let Some(learned) = shared.upgrade() {
                // The list starts from the given addresses each time, so that removed nodes drop out of it.
                let client = given().with_other_nodes();
                let pause = if client.is_ok() { LEARNING_INTERVAL } else { LEARNING_RETRY_INTERVAL };
                if let Ok(client) = client {
                    let mut known = learned.lock().unwrap_or_else(PoisonError::into_inner);
                    if known.as_ref().is_none_or(|it| it.addresses() != client.addresses()) {
                        tracing::info!(addresses = client.addresses(), "using these API addresses");
                        *known = Some(client);
                    }
                }
                drop(learned);
                thread::sleep(pause);
            }
        });
        Self::reloading(move || {
            let given = (self.client)();
            match &*learned.lock().unwrap_or_else(PoisonError::into_inner) {
                Some(learned) => learned.with_credentials(given.credentials().clone()),
                None => given,
            }
        })
    }

    /// Returns a client that keeps the credentials and the addresses of this moment, and so can reuse its connections.
    #[must_use]
    pub fn with_present_credentials(&self) -> Self {
        Self { project_prefix: self.project_prefix.clone(), ..Self::new((self.client)()) }
    }

    /// Sends a request that is safe to repeat: it may take effect more than once.
    pub fn call<T>(&self, request: impl Fn(&Client) -> Reply<T>) -> Result<T> {
        self.on_one_node(|client| Ok(request(client)?))
    }

    /// Runs all requests of `operation` against one endpoint, and starts over with the next if that is unavailable.
    fn on_one_node<T>(&self, operation: impl Fn(&Client) -> Result<T>) -> Result<T> {
        (self.client)().repeat_on_failure(operation, |error| error.kind() == ErrorKind::Unavailable)
    }

    /// Returns `PROJECT.` if the token is confined to a project, and otherwise the empty string.
    ///
    /// The first answer is final. With another prefix, a host would not find its publications, and believe itself fenced.
    fn project_prefix(&self) -> Result<&str> {
        if let Some(prefix) = self.project_prefix.get() {
            return Ok(prefix);
        }
        let project = self.call(Client::whoami)?.project;
        Ok(self.project_prefix.get_or_init(|| project.map_or_else(String::new, |it| format!("{it}."))))
    }

    /// Returns the name that an object of the token's project has in the cluster.
    pub fn qualify(&self, name: &str) -> Result<String> {
        Ok(qualified(self.project_prefix()?, name))
    }

    /// Returns the volume with this UUID, or `None` if the cluster confirms that it does not exist.
    pub fn volume_by_id(&self, id: Uuid) -> Result<Option<VolumeView>> {
        self.call(|client| client.volume_by_id(id))
    }

    /// Returns a volume, or `None` if the cluster confirms that it does not exist.
    pub fn volume(&self, name: &str) -> Result<Option<VolumeView>> {
        self.on_one_node(|client| find_volume(client, name))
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

    /// Returns the storage node that has an address of this network namespace, if there is exactly one. It need
    /// not be in service.
    pub fn local_node(&self) -> Option<String> {
        let mut nodes = self.call(Client::nodes).ok()?.nodes;
        nodes.retain(|node| is_storage_node(node) && node.peer_address.is_some_and(is_local));
        nodes.pop().filter(|_| nodes.is_empty()).map(|node| node.name)
    }

    /// Registers `host`, and declares it to be on `node`. The groups that it uses then follow it there, and its
    /// later connections include a path to that node.
    pub fn locate(&self, host: &HostId, node: &str) -> Result<()> {
        let name = self.qualify(&host.name())?;
        self.on_one_node(|client| {
            if register(client, host, &name)?.node.as_deref() != Some(node) {
                let request = UpdateHostRequest { node: Some(node.to_owned()), ..Default::default() };
                client.update_host(&name, &request)?;
            }
            Ok(())
        })
    }

    /// Calls [`Self::locate`] if a storage node is named `node`. A failure costs only latency, and is logged.
    pub fn try_locate(&self, host: &HostId, node: &str) {
        let located = self.call(Client::nodes).and_then(|list| {
            let exists = list.nodes.iter().any(|it| it.name == node && is_storage_node(it));
            if exists { self.locate(host, node) } else { Ok(()) }
        });
        if let Err(error) = located {
            tracing::warn!(host = host.name(), node, "its volumes may not follow the host: {error}");
        }
    }
}

fn is_storage_node(node: &MemberView) -> bool {
    node.state != MemberState::Removed && node.roles.contains(&NodeRole::Storage)
}

fn find_volume(client: &Client, name: &str) -> Result<Option<VolumeView>> {
    match VolumeName::parse(name) {
        Ok(_) => unless(ErrorKind::NotFound, client.volume(name)),
        Err(_) => Ok(None),
    }
}
