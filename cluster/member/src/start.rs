//! Brings a store to the point at which a consensus node can start: by creating a cluster, by joining one, or
//! by loading it.
//!
//! Each step changes the store in one atomic write, so a crash leaves it before or after a step.

use std::net::SocketAddr;
use std::time::Duration;

use ashlar_consensus::storage::{Change, Key, MemoryStorage, Storage, StorageError};
use ashlar_consensus::{
    ClusterId, DOMAIN_BYTES_MAX, Node, NodeId, Profile, StoreError, Stored, bootstrap, local_record,
    prepare_join, put_local_record, rebuild_from_backup, rebuild_from_survivor,
};
use ashlar_env::buf::PoolPlan;
use ashlar_env::{Env, Instant, Listener};
use ashlar_peer::{ClusterCa, ConnectionError, Identity, JoinToken, Joined, PrivateKey, Refusal};
use bytes::Bytes;
use futures_lite::future::or;

use crate::error::{Halt, StartError, corrupt, undecodable};
use crate::executor::{self, Executor};
use crate::machine::{Authority, Machine, NewNode, Replicated, Succession, certificate_expiry_ms, peer_id};
use crate::peers::Seeds;
use crate::records::{Application, DETAILS_BYTES_MAX, Grant, JoinEvidence, Local, Roster, is_connectable};

/// The pause between attempts to join. A server allows one address 32 failed handshakes per second.
const JOIN_RETRY: Duration = Duration::from_millis(500);

/// The settings of a member.
#[derive(Clone, Debug)]
pub struct Config {
    /// The address to accept peers on. Only a cluster of one may lack it.
    pub listen: Option<SocketAddr>,
    /// The address that peers connect to. Default: the bound address, which must then be a specific one.
    pub advertise: Option<SocketAddr>,
    /// Further addresses to try for members that do not answer at their recorded ones.
    pub seeds: Seeds,
    /// The failure domain and the eligibility as a voter with which the node joins. A bootstrap node is eligible.
    pub profile: Profile,
    /// Becomes [`NewNode::details`]. At most [`DETAILS_BYTES_MAX`].
    pub details: Vec<u8>,
    /// The time allowed for a join, and again for receiving the state after it. Default: 30 s.
    pub join_timeout: Duration,
    /// The lifetime of the certificates that this node issues. Default: 90 days.
    pub certificate_lifetime: Duration,
    /// The parameters of Raft.
    pub consensus: ashlar_consensus::Config,
    /// The parameters of the connections. The member sets the services.
    pub transport: ashlar_peer::Config,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            listen: None,
            advertise: None,
            seeds: Seeds::default(),
            profile: Profile { domain: String::new(), eligible: true },
            details: Vec::new(),
            join_timeout: Duration::from_secs(30),
            certificate_lifetime: Duration::from_secs(90 * 86_400),
            // Startup replays the log, so a short one keeps it fast.
            consensus: ashlar_consensus::Config { snapshot_interval_bytes: 256 << 10, ..Default::default() },
            transport: ashlar_peer::Config {
                receive_pool: PoolPlan::for_bytes(4 << 20),
                ..Default::default()
            },
        }
    }
}

/// How a member starts. `Create` and `Join` are an ordinary restart if the store already belongs to a member.
#[derive(Clone, Debug)]
pub enum Start<M> {
    /// Creates a cluster of one with this state.
    Create(M),
    /// Like `Create`, but refuses a store that belongs to a member, unless that [is recovering](Machine::is_recovering).
    Recover(M),
    /// Joins the cluster of this token, or resumes an unfinished join. See [`Machine::succession`] for a member of
    /// another quorum.
    Join(JoinToken),
    /// Makes this node the only member of a cluster with a new id and authority, after the loss of a quorum.
    /// **Stop all other former members first**, because their leases cannot be revoked.
    Rebuild,
    /// Creates a cluster of one new node in an empty store, from [`Member::backup`](crate::Member::backup).
    /// **Stop all former members first.** Treats the store of a member like `Recover`.
    Restore(Bytes),
}

/// Returns the node's id and the state with which it would start, without writing. Blocks. Returns `None` if
/// the store has no state yet.
///
/// # Errors
/// If the storage fails or is corrupt.
pub fn read_machine<M: Machine>(storage: &impl Storage) -> Result<Option<(NodeId, M)>, StorageError> {
    let node = Stored::load(storage)
        .and_then(|stored| Node::<Replicated<M>>::new(Default::default(), stored, Instant(0)));
    match node {
        Ok(node) => Ok((node.status().applied_index > 0).then(|| (node.id(), node.into_machine().0))),
        Err(StoreError::Empty) => Ok(None),
        Err(StoreError::Storage(error)) => Err(error),
        Err(StoreError::Corrupt(cause)) => Err(corrupt(cause)),
        Err(StoreError::Undecodable(cause)) => Err(undecodable(&cause)),
        Err(other) => Err(corrupt(other)),
    }
}

/// The parts of a member that is ready to run.
pub(crate) struct Prepared<E: Env, M: Machine> {
    pub node: Node<Replicated<M>>,
    pub identity: Identity,
    pub local: Local,
    /// With the address that peers connect to.
    pub listener: Option<(E::Listener, SocketAddr)>,
}

pub(crate) async fn prepare<E: Env, M: Machine>(
    env: &E,
    executor: &dyn Executor,
    config: &Config,
    start: Start<M>,
) -> Result<Prepared<E, M>, StartError> {
    if config.details.len() > DETAILS_BYTES_MAX || config.profile.domain.len() > DOMAIN_BYTES_MAX {
        return Err(StartError::invalid(
            "the description of the node or the name of its failure domain is too long",
        ));
    }
    let listener = listen(env, config)?;
    let address = listener.as_ref().map(|(_, address)| *address);
    let mut setup = Setup { env, config, address, store: Draft::read(executor).await? };
    let local = setup.run(start).await?;
    let credentials = local.credentials.clone().expect("the node has created or joined a cluster");
    let identity = Identity::new(credentials, PrivateKey::from_secret_bytes(local.key)).map_err(corrupt)?;
    // Decoding the snapshot and replaying the log take time in proportion to the state.
    let records = setup.store.records;
    let consensus = config.consensus.clone();
    let now = env.now();
    let load = executor::compute(executor, move || {
        let stored = Stored::load(&records)?;
        drop(records);
        Node::new(consensus, stored, now)
    });
    let node = load.await.ok_or(StartError::Halted(Halt::StorageLost))??;
    if listener.is_none() && node.members().iter().len() != 1 {
        return Err(StartError::invalid(
            "this node belongs to a cluster of several, and needs a cluster address",
        ));
    }
    Ok(Prepared { node, identity, local, listener })
}

fn listen<E: Env>(env: &E, config: &Config) -> Result<Option<(E::Listener, SocketAddr)>, StartError> {
    let Some(address) = config.listen else { return Ok(None) };
    let listener = env.listen(address).map_err(StartError::Listen)?;
    let address = config.advertise.unwrap_or_else(|| listener.local_addr());
    if !is_connectable(address) {
        let problem =
            format!("peers cannot connect to {address}; the cluster address must be a specific one");
        return Err(StartError::Invalid(problem));
    }
    Ok(Some((listener, address)))
}

struct Setup<'a, E> {
    env: &'a E,
    config: &'a Config,
    address: Option<SocketAddr>,
    store: Draft<'a>,
}

impl<E: Env> Setup<'_, E> {
    /// Returns the local record, which has credentials.
    async fn run<M: Machine>(&mut self, start: Start<M>) -> Result<Local, StartError> {
        let local = local_record(&self.store)?.map(|record| Local::decode(&record)).transpose()?;
        let cluster = local.as_ref().and_then(|local| Some(local.credentials.as_ref()?.cluster));
        let key = match &local {
            Some(local) => PrivateKey::from_secret_bytes(local.key),
            None => PrivateKey::generate(self.env),
        };
        match (start, local) {
            (Start::Join(token), _) if cluster.is_none() => {
                // The cluster binds the token to this key, so only this key can retry.
                self.require_address()?;
                self.store.commit(Local::new(*key.secret_bytes(), None)).await?;
                self.join(&token, &key, self.config.details.clone()).await
            }
            (Start::Join(token), Some(local)) if cluster != Some(token.cluster()) => {
                let machine = read_machine::<M>(&self.store)?.map(|(_, machine)| machine);
                let quorum = ClusterId(token.cluster().0);
                let details = &self.config.details;
                match machine
                    .map_or_else(|| Succession::Join(details.clone()), |it| it.succession(quorum, details))
                {
                    Succession::Ignore => {
                        tracing::warn!(
                            "ignoring the join token, because this node's cluster was recovered from that quorum. If it \
                             still runs, stop this node, and join it with an empty data directory"
                        );
                        Ok(local)
                    }
                    Succession::Join(details) => self.join(&token, &key, details).await,
                }
            }
            (_, Some(_)) if cluster.is_none() => Err(StartError::invalid(
                "this node has not finished joining a cluster; start it with a join token, or with an empty data \
                 directory",
            )),
            (Start::Create(_) | Start::Join(_), Some(local)) => Ok(local),
            (Start::Recover(_) | Start::Restore(_), Some(local)) => match read_machine::<M>(&self.store)? {
                Some((_, machine)) if machine.is_recovering() => {
                    tracing::warn!(
                        "continuing the recovery that has begun; to begin again, as from another backup, move the data \
                         directory away"
                    );
                    Ok(local)
                }
                _ => Err(StartError::invalid(
                    "this node has a control state, so nothing was changed. If a recovery has completed, start the node \
                     without this option; for another, move its data directory away",
                )),
            },
            (Start::Rebuild, None) => {
                Err(StartError::invalid("this node has no control state to rebuild from"))
            }
            (start, _) => self.bootstrap(start, &key).await,
        }
    }

    async fn bootstrap<M: Machine>(
        &mut self,
        start: Start<M>,
        key: &PrivateKey,
    ) -> Result<Local, StartError> {
        let env = self.env;
        let config = self.config;
        let address = self.address;
        let cluster = ClusterId(u128::from(env.random_u64()) << 64 | u128::from(env.random_u64()));
        let ca = ClusterCa::create(ashlar_peer::ClusterId(cluster.0), PrivateKey::generate(env));
        let expires_at_ms = certificate_expiry_ms(env.wall_ms(), config.certificate_lifetime);
        let found = |machine: &mut Replicated<M>, id| {
            let key = key.public_key().0;
            let details = config.details.clone();
            let time_ms = env.wall_ms();
            machine.0.bootstrap(Authority::of(&ca), &NewNode { id, key, address, details, time_ms });
        };
        let store = &mut self.store;
        let domain = &config.profile.domain;
        let node = match start {
            Start::Create(machine) | Start::Recover(machine) => {
                bootstrap(store, cluster, domain, Replicated(machine), found)?
            }
            Start::Rebuild => rebuild_from_survivor(store, cluster, found)?,
            Start::Restore(backup) => {
                rebuild_from_backup(store, cluster, domain, &backup, found).map_err(|error| match error {
                    StoreError::Corrupt(cause) => {
                        StartError::Invalid(format!("the backup is not valid: {cause}"))
                    }
                    other => other.into(),
                })?
            }
            Start::Join(_) => unreachable!("a joiner creates no cluster"),
        };
        let credentials = Some(ca.issue_until(peer_id(node), &key.public_key(), expires_at_ms));
        self.store.commit(Local::new(*key.secret_bytes(), credentials)).await
    }

    fn require_address(&self) -> Result<SocketAddr, StartError> {
        self.address.ok_or_else(|| StartError::invalid("a node needs a cluster address to join"))
    }

    /// Changes the store only once the node is admitted, and then replaces all of it.
    async fn join(
        &mut self,
        token: &JoinToken,
        key: &PrivateKey,
        details: Vec<u8>,
    ) -> Result<Local, StartError> {
        let local = Local::new(*key.secret_bytes(), None);
        let application =
            Application { address: self.require_address()?, profile: self.config.profile.clone(), details };
        let Joined { identity, details } =
            self.redeem(token, key, &application.encode()).await.map_err(StartError::Join)?;
        let credentials = identity.credentials();
        let malformed = StartError::Join(ConnectionError::Protocol("malformed answer to a join"));
        let (node, Grant { contacts, endorsements }) =
            NodeId::new(credentials.node.0).zip(Grant::decode(&details).ok()).ok_or(malformed)?;
        self.store.write(&[Change::Delete((0, 0, 0), (u8::MAX, u64::MAX, u64::MAX))])?;
        self.store.sync()?;
        prepare_join(&mut self.store, ClusterId(credentials.cluster.0), node)?;
        let keys =
            token.keys().iter().filter_map(|(node, key)| Some((NodeId::new(node.0)?, key.0))).collect();
        let evidence = JoinEvidence { token_keys: Roster(keys), endorsements };
        self.store.commit(Local { credentials: Some(credentials), contacts, evidence, ..local }).await
    }

    /// Presents the token until the answer is final or the time is up.
    async fn redeem(
        &self,
        token: &JoinToken,
        key: &PrivateKey,
        details: &[u8],
    ) -> Result<Joined, ConnectionError> {
        let env = self.env;
        let mut last_error = ConnectionError::ConnectTimeout;
        let attempts = async {
            loop {
                last_error = match ashlar_peer::join(env, &self.config.transport, token, key, details).await {
                    Err(error) if is_transient(&error) => error,
                    result => return Some(result),
                };
                env.sleep_until(env.now().plus(JOIN_RETRY)).await;
            }
        };
        let timeout = async {
            env.sleep_until(env.now().plus(self.config.join_timeout)).await;
            None
        };
        let result = or(attempts, timeout).await;
        result.unwrap_or(Err(last_error))
    }
}

fn is_transient(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::Refused(refusal) => *refusal == Refusal::Unavailable,
        ConnectionError::Untrusted(_) | ConnectionError::Protocol(_) => false,
        _ => true,
    }
}

/// A copy of the store in memory. It lets the blocking operations of `ashlar-consensus` run on the reactor,
/// where the state machine lives, and collects their changes into one write.
struct Draft<'a> {
    executor: &'a dyn Executor,
    records: MemoryStorage,
    changes: Vec<Change>,
}

impl<'a> Draft<'a> {
    async fn read(executor: &'a dyn Executor) -> Result<Self, StartError> {
        let read = executor::run(executor, |storage| {
            let mut changes = Vec::new();
            storage.scan(&mut |key, value| changes.push(Change::Put(key, Bytes::copy_from_slice(value))))?;
            let mut records = MemoryStorage::default();
            records.write(&changes).and_then(|()| records.sync()).map(|()| records)
        });
        let records = read.await.ok_or(StartError::Halted(Halt::StorageLost))??;
        Ok(Self { executor, records, changes: Vec::new() })
    }

    /// Makes the changes so far durable, atomically with `local`.
    async fn commit(&mut self, local: Local) -> Result<Local, StartError> {
        let mut changes = std::mem::take(&mut self.changes);
        changes.push(put_local_record(&local.encode()));
        let write = executor::run(self.executor, move |storage| {
            storage.write(&changes).and_then(|()| storage.sync())
        });
        write.await.ok_or(StartError::Halted(Halt::StorageLost))??;
        Ok(local)
    }
}

impl Storage for Draft<'_> {
    fn write(&mut self, changes: &[Change]) -> Result<(), StorageError> {
        self.changes.extend_from_slice(changes);
        self.records.write(changes)
    }

    fn sync(&mut self) -> Result<(), StorageError> {
        self.records.sync()
    }

    fn scan(&self, visit: &mut dyn FnMut(Key, &[u8])) -> Result<(), StorageError> {
        self.records.scan(visit)
    }
}
