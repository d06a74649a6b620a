//! One share on one machine: the thread that follows the cluster and acts on the lease, and the threads that it starts.
//!
//! This thread waits only for the cluster's API. It never touches the volume or an NFS mount, either of which can hang.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::{Arc, Once};
use std::thread::{self, sleep};
use std::time::Duration;

use ashlar_api::{MemberCommand, ShareView};
use ashlar_attach::{Cluster, Error, ErrorKind, Result};
use ashlar_state::{LeaseStep, LeaseTerms, MemberKey, Name};

use crate::Settings;
use crate::context::Context;
use crate::election::{Decision, Duty, Election};
use crate::proxy::Proxy;
use crate::server::Server;
use crate::status::{Phase, now};
use crate::tunnel::Tunnels;

const TICK: Duration = Duration::from_millis(50);

/// The intervals between two reads of the share: while its server does not answer, and while another machine serves it.
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The longest time for which the reads keep their connection, and with it their list of API addresses.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(20);

/// Starts the threads of a member whose proxy serves the kernel on `local`. They run until the [`Phase`] is `Ended`.
pub fn start(context: Context, local: TcpListener) -> Result<Arc<Context>> {
    let context = Arc::new(context);
    let failed = |error: io::Error| Error::new(ErrorKind::Failed, "start the proxy of the share", error);
    let public = listen(&context.settings)?;
    let port = public.local_addr().map_err(failed)?.port();
    let tunnels = Tunnels::new(&context.key, context.volume_id).map_err(|it| failed(io::Error::other(it)))?;
    let proxy = Proxy { status: context.status.clone(), tunnels, lease: context.settings.lease };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let register = |listener: TcpListener| {
        let _entered = runtime.enter();
        listener
            .set_nonblocking(true)
            .and_then(|()| tokio::net::TcpListener::from_std(listener))
            .map_err(failed)
    };
    let local = register(local)?;
    let public = register(public)?;
    let follower = Follower::new(context.clone(), port);
    let waker = context.clone();
    spawn_flusher(move || runtime.block_on(proxy.run(local, public)));
    spawn_flusher(move || follower.run());
    thread::spawn(move || waker.keep_client_awake());
    Ok(context)
}

/// Spawns a thread that the kernel needs to write back its NFS pages. Its allocations must not wait for that writeback. The
/// threads and the processes that it starts inherit the property.
fn spawn_flusher(work: impl FnOnce() + Send + 'static) {
    thread::spawn(move || {
        static WARNING: Once = Once::new();
        if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
            WARNING.call_once(|| {
                tracing::warn!("without CAP_SYS_RESOURCE, shares may stall when memory is short: {error}")
            });
        }
        work();
    });
}

/// Listens for other members on the first free port, on all addresses.
fn listen(settings: &Settings) -> Result<TcpListener> {
    let bind = |port| match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
        }
        bound => bound,
    };
    settings.ports.clone().find_map(|port| bind(port).ok()).ok_or_else(|| {
        let cause =
            format!("none of the ports {} to {} is free", settings.ports.start(), settings.ports.end());
        Error::new(ErrorKind::Exhausted, "listen for the members of the share", cause)
            .hint("set --share-ports")
    })
}

/// The state of the thread that follows the cluster.
struct Follower {
    context: Arc<Context>,
    /// The cluster with the credentials of some earlier moment, so that the reads can reuse their connection.
    cluster: Cluster,
    port: u16,
    election: Election,
    server: Option<Server>,
    /// The target of a lease that this machine has asked for, and has not started a server for yet.
    unused_target: Option<Name>,
    /// After a term as the server, the other members get the first chance until this time.
    unfit_until: Duration,
    /// False once the cluster no longer lists this machine.
    is_member: bool,
}

impl Follower {
    fn new(context: Arc<Context>, port: u16) -> Self {
        let cluster = context.cluster.with_present_credentials();
        let election = Election::default();
        let unfit_until = Duration::ZERO;
        Self {
            context,
            cluster,
            port,
            election,
            server: None,
            unused_target: None,
            unfit_until,
            is_member: true,
        }
    }

    fn is_leaving(&self) -> bool {
        !self.is_member || !matches!(*self.context.status.phase.borrow(), Phase::Running)
    }

    fn run(mut self) {
        let mut polled_at = None;
        let mut connected_at = now();
        loop {
            if now() >= connected_at + RECONNECT_INTERVAL {
                (self.cluster, connected_at) = (self.context.cluster.with_present_credentials(), now());
            }
            if self.server.take_if(|server| server.is_finished()).is_some() {
                (self.unfit_until, polled_at) = (now() + self.context.settings.lease, None);
            }
            if self.is_leaving() {
                let Some(server) = &self.server else { break };
                server.stop();
            }
            if polled_at.is_none_or(|last| now() >= last + self.poll_interval()) {
                polled_at = Some(now());
                self.poll();
            }
            sleep(TICK);
        }
        if self.is_member {
            // This releases the lease. If it fails, the other members challenge the lease.
            self.poll();
        } else if let Err(error) = self.context.host.abort_share(self.context.volume_id) {
            tracing::warn!(volume = %self.context.volume_id, "{error}");
        }
        self.context.status.phase.send_replace(Phase::Ended);
    }

    fn poll_interval(&self) -> Duration {
        let lease = self.context.settings.lease;
        match (self.context.is_answered(), &self.server) {
            (false, _) => OUTAGE_POLL_INTERVAL,
            (true, Some(_)) => lease / 4,
            (true, None) => IDLE_POLL_INTERVAL,
        }
    }

    fn poll(&mut self) {
        // A conflict only means that another member was faster.
        if let Err(error) = self.read_and_act()
            && error.kind() != ErrorKind::Conflict
        {
            let previous = self.context.status.failure.send_replace(Some(error.clone()));
            if previous.is_none_or(|it| it.to_string() != error.to_string()) {
                tracing::warn!(volume = %self.context.volume_id, "{error}");
            }
            self.cluster = self.context.cluster.with_present_credentials();
        }
    }

    fn read_and_act(&mut self) -> Result<()> {
        let context = self.context.clone();
        let asked_at = now();
        let host = context.host_name()?;
        let key = MemberKey(context.key.public_key());
        let share = self.cluster.call(|client| client.share_by_id(context.volume_id))?;
        let Some(share) = share.filter(|share| share.key_of(&host) == Some(key)) else {
            tracing::warn!(volume = %context.volume_id, "this machine is not a member of the share");
            self.server.iter().for_each(Server::abandon);
            self.is_member = false;
            return Ok(());
        };
        self.observe(&share, asked_at);
        let is_answered = context.is_answered();
        let step = match self.election.decide(&share, now(), self.duty(), is_answered) {
            None if is_answered && share.failed_server.is_some() && self.election.holds(&share) => {
                LeaseStep::Recover
            }
            None => return Ok(()),
            Some(Decision::Challenge) => LeaseStep::Challenge,
            Some(Decision::Renew) => LeaseStep::Renew,
            Some(Decision::Release) => {
                // Another member may take a released lease without waiting.
                self.server.iter().for_each(Server::abandon);
                if self.is_leaving() { LeaseStep::Release } else { LeaseStep::Fail }
            }
            Some(Decision::Acquire) => LeaseStep::Acquire(self.new_terms()?),
        };
        let asked_at = now();
        let share = context.command(&self.cluster, MemberCommand::Lease { version: share.version, step })?;
        self.observe(&share, asked_at);
        // This starts the wait for a challenge now, and not at the next read.
        self.election.first_seen(&share, now());
        Ok(())
    }

    fn duty(&self) -> Duty {
        match &self.server {
            Some(server) => server.duty(),
            None if self.is_leaving() || now() < self.unfit_until => Duty::Unfit,
            None => Duty::Ready,
        }
    }

    fn new_terms(&mut self) -> Result<LeaseTerms> {
        let Context { settings, host, volume_id, .. } = &*self.context;
        let ip = settings.address.map_or_else(|| self.cluster.local_address(), Ok)?;
        let target = self.cluster.new_exclusive_target(*volume_id, host.id())?;
        (self.election.own_target, self.unused_target) = (Some(target.clone()), Some(target.clone()));
        Ok(LeaseTerms { target, address: SocketAddr::new(ip, self.port), duration_ms: settings.lease_ms()? })
    }

    /// Starts, permits or ends this machine's server according to `share`, whose request began at `asked_at`.
    fn observe(&mut self, share: &ShareView, asked_at: Duration) {
        let status = &self.context.status;
        if !self.election.holds(share) {
            self.server.iter().for_each(Server::abandon);
        }
        status.share.send_if_modified(|known| known.replace(share.clone()).as_ref() != Some(share));
        if self.election.holds(share)
            && !self.is_leaving()
            && let Some(target) = self.unused_target.take()
        {
            status.failure.send_replace(None);
            self.server = Some(Server::start(&self.context, target));
        }
        if let Some(until) =
            self.election.valid_until(share, asked_at).filter(|_| self.duty() == Duty::Serving)
        {
            status.valid_until.set(until);
        }
    }
}
