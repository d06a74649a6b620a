//! The public handle.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::rc::Rc;

use ashlar_consensus::{ClusterId, Lease, Membership, Node, NodeId, Profile, Reply};
use ashlar_env::{Env, Instant};
use ashlar_peer::{CallError, Certificate, JoinToken, PublicKey, Routes, SERVERS_MAX};
use bytes::Bytes;
use futures_lite::future::or;

use crate::admission::{self, CaSource, Gate};
use crate::data_port::DataPort;
use crate::driver::{Changed, Driver, Status};
use crate::error::{Error, Halt, StartError};
use crate::executor::Executor;
use crate::machine::{Machine, peer_id};
use crate::peers::{Peers, Request, not_a_peer};
use crate::rotation::{Certify, Rotator};
use crate::start::{self, Config, Prepared, Start};

/// A member of a cluster. Clones share it. It runs until it halts, even if all clones are dropped.
///
/// Requests end within [`request_timeout`](ashlar_consensus::Config::request_timeout), or within twice that
/// time if they first repeat a failed write. Dropping the future of a proposal does not cancel it.
pub struct Member<E: Env, M: Machine> {
    driver: Rc<Driver<E, M>>,
    /// `None` without a listener.
    peers: Option<Rc<Peers<E, M>>>,
    port: Rc<DataPort<E>>,
    gate: Rc<Gate<E, M>>,
    rotator: Rc<Rotator<E, M>>,
}

impl<E: Env, M: Machine> Clone for Member<E, M> {
    fn clone(&self) -> Self {
        Self {
            driver: Rc::clone(&self.driver),
            peers: self.peers.clone(),
            port: Rc::clone(&self.port),
            gate: Rc::clone(&self.gate),
            rotator: Rc::clone(&self.rotator),
        }
    }
}

impl<E: Env, M: Machine> Member<E, M> {
    /// Starts a member on the store of `executor`, and returns once it has the cluster's state. That state may
    /// lag, unless this node is the only voter. A restart needs neither a quorum nor a successful write.
    ///
    /// # Errors
    /// See [`StartError`]. The store is then closed.
    pub async fn start(
        env: E,
        executor: Box<dyn Executor>,
        config: Config,
        start: Start<M>,
    ) -> Result<Self, StartError> {
        let executor: Rc<dyn Executor> = executor.into();
        let Prepared { node, identity, local, listener } =
            match start::prepare(&env, &*executor, &config, start).await {
                Ok(prepared) => prepared,
                Err(error) => {
                    executor.close().await;
                    return Err(error);
                }
            };
        let driver = Driver::start(env, executor, node, config.consensus.request_timeout);
        // The caller may use clones of one configuration for several members.
        let transport = ashlar_peer::Config { routes: Routes::default(), ..config.transport };
        let port = Rc::new(DataPort::new(identity, transport));
        let contacts = local.contacts.clone();
        let evidence = local.evidence.clone();
        let rotator = Rc::new(Rotator::new(&driver, port.identity(), local));
        let gate = Gate::new(&driver, &port, config.certificate_lifetime, evidence);
        let peers =
            listener.map(|listener| Peers::start(&driver, &gate, &port, listener, contacts, config.seeds));
        let halted = async { Err(StartError::Halted(driver.halted().await)) };
        let has_state = driver.wait_for(|| (driver.status().applied_index > 0).then_some(Ok(())));
        let timeout = async {
            driver.sleep(config.join_timeout).await;
            Err(driver.status().storage_error.map_or(StartError::NoState, StartError::Storage))
        };
        if let Err(error) = or(halted, or(has_state, timeout)).await {
            driver.stop().await;
            return Err(error);
        }
        Ok(Self { driver, peers, port, gate, rotator })
    }

    /// Does this node's part in the rotations of the authority and of the members' keys, which wait until it does.
    /// `certify` obtains a certificate for a key of this node from the state's authority. For one caller.
    pub async fn follow_rotations(&self, certify: &Certify<'_>) -> Infallible {
        self.rotator.run(certify).await
    }

    /// Lets this node admit joiners while the state has the authority's key only in wrapped form. Later calls
    /// have no effect.
    pub fn set_ca_source(&self, source: CaSource) {
        self.gate.set_ca_source(source);
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.driver.with_node(Node::id)
    }

    /// Returns the id of the cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.driver.with_node(Node::cluster)
    }

    /// Returns the address that peers connect to, if this node listens.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.peers.as_ref().map(|peers| peers.address())
    }

    /// Returns the data reactors' share of the peer port, if this node listens.
    #[must_use]
    pub fn data_port(&self) -> Option<DataPort<E>> {
        self.peers.is_some().then(|| DataPort::clone(&self.port))
    }

    /// Commits a command, and returns its output once this node has applied it. Concurrent proposals may apply
    /// in any order.
    ///
    /// # Errors
    /// See [`Error::is_outcome_known`].
    pub async fn propose(&self, command: Bytes) -> Result<M::Output, Error> {
        match self.driver.propose(ashlar_consensus::Request::Command(command)).await? {
            Reply::Output(output) => Ok(output),
            Reply::Member(_) | Reply::Declined(_) => unreachable!("a command has an output"),
        }
    }

    /// Waits until the state machine reflects every proposal that any node had applied at the call. The only
    /// voter returns at once, even if it cannot write.
    ///
    /// # Errors
    /// If no majority confirms the leader in time, or this node cannot write.
    pub async fn read_barrier(&self) -> Result<(), Error> {
        self.driver.read_barrier().await
    }

    /// Changes the failure domain of a member, and its eligibility as a voter.
    ///
    /// # Errors
    /// As [`Self::propose`], and [`Error::Membership`].
    pub async fn set_profile(&self, node: NodeId, profile: Profile) -> Result<(), Error> {
        self.change_member(ashlar_consensus::Request::SetProfile(node, profile)).await
    }

    /// Marks a member as leaving. [`Notice::Removed`](crate::Notice::Removed) follows once it has lost its vote
    /// and its lease.
    ///
    /// # Errors
    /// As [`Self::propose`], and [`Error::Membership`].
    pub async fn remove(&self, node: NodeId) -> Result<(), Error> {
        self.change_member(ashlar_consensus::Request::Remove(node)).await
    }

    async fn change_member(&self, request: ashlar_consensus::Request) -> Result<(), Error> {
        match self.driver.propose(request).await? {
            Reply::Member(result) => result.map(drop).map_err(Error::Membership),
            Reply::Output(_) | Reply::Declined(_) => unreachable!("the request changes a member"),
        }
    }

    /// Returns at once if the store's reserve for a full disk is complete, and tries to replenish it otherwise. Call
    /// it before a proposal that must not use the reserve.
    ///
    /// # Errors
    /// [`Error::Storage`] if the reserve remains incomplete, [`Error::Halted`].
    pub async fn check_reserve(&self) -> Result<(), Error> {
        self.driver.check_reserve().await
    }

    /// Reads the state machine. `read` must not call the member.
    pub fn with_machine<T>(&self, read: impl FnOnce(&M) -> T) -> T {
        self.driver.with_machine(read)
    }

    /// Changes local data of the state machine, such as a queue of events. `edit` must neither change the
    /// replicated state nor call the member.
    pub fn with_machine_mut<T>(&self, edit: impl FnOnce(&mut M) -> T) -> T {
        self.driver.with_machine_mut(edit)
    }

    /// Waits until the applied index differs from that of the previous return. For one consumer. Dropping the
    /// future loses no change.
    pub async fn changed(&self) -> Changed {
        self.driver.changed().await
    }

    /// Returns the members as of the applied index.
    #[must_use]
    pub fn members(&self) -> Membership {
        self.driver.with_node(|node| node.members().clone())
    }

    /// Returns the latest lease of this process, which may have expired. That of a cluster of one is unlimited, and
    /// the cluster gets no second voter while the returned value exists; see [`Lease`].
    #[must_use]
    pub fn lease(&self) -> Option<Lease> {
        self.driver.lease()
    }

    /// Sets whether this node lets its lease lapse and asks for no new incarnation. It keeps its role in Raft.
    pub fn set_resigned(&self, has_resigned: bool) {
        self.driver.set_resigned(has_resigned);
    }

    /// Waits until the latest lease differs from `known`: it was granted, renewed or revoked.
    pub async fn lease_changed(&self, known: Option<Lease>) {
        self.driver.lease_changed(known).await;
    }

    /// Returns the progress of this node.
    #[must_use]
    pub fn status(&self) -> Status {
        self.driver.status()
    }

    /// Returns the result of the latest probe of `node`. A failure shows within about 1.25 s.
    ///
    /// In a cluster of more than 9 nodes, only the voters probe every member. For a member that this node does not probe,
    /// the result is the state of the connection that a recent [`Self::call`] has opened, in which a failure shows within
    /// 2.25 s. Without such a call, the member counts as reachable while it has a lease and this node has a leader.
    ///
    /// # Errors
    /// The reason why the node is unreachable.
    pub fn reachability(&self, node: NodeId) -> Result<(), String> {
        if node == self.id() {
            return Ok(());
        }
        let probed = self.peers.as_ref().and_then(|peers| peers.reachability(node));
        probed.unwrap_or_else(|| Err("not connected".to_owned()))
    }

    /// Returns true if [`Self::reachability`] succeeds.
    #[must_use]
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.reachability(node).is_ok()
    }

    /// Returns true if `node` is a member to which this node has no standing connection. Every voter has one.
    #[must_use]
    pub fn is_unprobed(&self, node: NodeId) -> bool {
        self.peers.as_ref().is_some_and(|peers| peers.is_unprobed(node))
    }

    /// Waits until full-size packets have gone to a majority of the voters and back, all after this call. Has no timeout.
    pub async fn await_full_size_quorum(&self) {
        if let Some(peers) = &self.peers {
            peers.echo_rounds.await_pass().await;
        }
    }

    /// Returns the current state for [`Start::Restore`]. It contains the authority's key.
    ///
    /// # Errors
    /// As [`Self::read_barrier`].
    pub async fn backup(&self) -> Result<Bytes, Error> {
        self.read_barrier().await?;
        self.compute(self.driver.with_node(Node::backup).expect("a started member has a state")).await
    }

    /// Runs a long computation on another thread, so that it delays neither Raft nor the lease. Computations run
    /// one at a time, and continue if their future is dropped.
    ///
    /// # Errors
    /// [`Error::Halted`] if the executor has ended.
    pub async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.driver.compute(work).await
    }

    /// Generates a join token that names this node and up to 7 others. It is valid once the caller has
    /// committed the returned hash as a [`Token`](crate::Token).
    ///
    /// # Errors
    /// [`Error::NoListener`].
    pub fn generate_token(&self) -> Result<(JoinToken, [u8; 32]), Error> {
        let own = (self.id(), self.address().ok_or(Error::NoListener)?);
        let authority = self.with_machine(M::authority).expect("a started member has a state");
        let others =
            admission::contacts(&self.driver, SERVERS_MAX).0.into_iter().filter(|(node, _)| *node != own.0);
        let servers = [own].into_iter().chain(others).take(SERVERS_MAX);
        let servers: Vec<_> = servers.map(|(node, address)| (peer_id(node), address)).collect();
        let key_of = |node: ashlar_peer::NodeId| {
            self.with_machine(|it| it.public_key(NodeId::new(node.0)?).map(PublicKey))
        };
        let token = JoinToken::generate(
            self.driver.env(),
            ashlar_peer::ClusterId(authority.cluster.0),
            &Certificate(authority.certificate),
            &servers,
            key_of,
        )
        .expect("1 to 8 servers");
        let hash = token.hash().0;
        Ok((token, hash))
    }

    /// Sends a request to another member and returns its reply. Each has at most
    /// [`PAYLOAD_BYTES_MAX`](crate::PAYLOAD_BYTES_MAX).
    ///
    /// # Errors
    /// If there is no reply by `deadline`, the connection fails, or `to` is not another member.
    pub async fn call(&self, to: NodeId, payload: &[u8], deadline: Instant) -> Result<Vec<u8>, CallError> {
        self.peers.as_ref().ok_or_else(|| not_a_peer(to))?.call(to, payload, deadline).await
    }

    /// Waits for the next [`Self::call`] of another member. Dropping the future loses no request.
    pub async fn next_request(&self) -> Request {
        match &self.peers {
            Some(peers) => peers.next_request().await,
            None => std::future::pending().await,
        }
    }

    /// Waits until the member halts. Its state machine remains readable, and its store stays open until
    /// [`Self::stop`].
    pub async fn halted(&self) -> Halt {
        self.driver.halted().await
    }

    /// Halts the member and closes its store. Pending proposals end as unknown. If a write hangs, returns after
    /// the request timeout, with the store still open.
    pub async fn stop(&self) {
        self.driver.stop().await;
    }
}
