//! The traffic of one share on one machine.
//!
//! ```text
//! kernel's NFS client -> loopback -> [client side] -> TLS -> [server side] -> private network -> Ganesha
//! ```
//!
//! A member takes this path even if it is the server itself. Neither side parses NFS. The server side sends one byte once it has
//! reached Ganesha. Until a server has done that, the client side keeps the kernel's connection waiting, because the kernel would
//! delay its next attempt for seconds if that connection was closed.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsFd;
use std::sync::{Arc, Once};
use std::time::Duration;

use ashlar_api::ShareView;
use ashlar_state::{LeaseTerms, MemberKey};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_rustls::client::TlsStream;

use crate::ganesha::NFS_PORT;
use crate::status::{Phase, Status, now};
use crate::tunnel::Tunnels;

/// The byte with which the server side says that it has reached its NFS server.
const READY: u8 = 1;
const BUFFER_BYTES: usize = 128 << 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of connections whose peer has yet to prove that it is a member.
const HANDSHAKES_MAX: usize = 64;
/// The kernel's NFS client connects from a port below this one.
const PRIVILEGED_PORTS_END: u16 = 1024;
/// How long a local connection waits for the checks of earlier ones. The kernel repeats a connection that is refused.
const OWNER_CHECK_WAIT_MAX: Duration = Duration::from_secs(5);

/// A member probes its server this often per lease.
pub const PROBES_PER_LEASE: u32 = 8;

/// A call of the procedure NULL of NFS version 4, with its record mark and without credentials (RFC 5531, sections 9 and 11).
const NULL_CALL: [u32; 11] = [1 << 31 | 40, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];
/// The size of the reply to that call, with its record mark.
const NULL_REPLY_BYTES: usize = 28;

/// Where the server is, and how it proves itself.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Route {
    terms: LeaseTerms,
    key: MemberKey,
}

impl Route {
    fn of(share: &Option<ShareView>) -> Option<Self> {
        let server = share.as_ref()?.server.as_ref()?;
        Some(Self { terms: server.terms.clone(), key: server.key })
    }
}

fn lists(share: &Option<ShareView>, key: MemberKey) -> bool {
    share.iter().flat_map(|share| &share.members).any(|member| member.key == key)
}

/// Both sides of the proxy of one share.
pub struct Proxy {
    pub status: Arc<Status>,
    pub tunnels: Tunnels,
    pub lease: Duration,
}

impl Proxy {
    /// Serves the kernel on `local`, and the members on `public`, until the member has ended.
    pub async fn run(self, local: TcpListener, public: TcpListener) {
        let mut phase = self.status.phase.subscribe();
        let this = &Arc::new(self);
        let mut handshakes = Handshakes::default();
        tokio::select! {
            () = accept_all(local, |socket, _| this.clone().serve_kernel(socket)) => {}
            () = accept_all(public, |socket, peer| this.clone().serve_member(socket, handshakes.begin(peer))) => {}
            () = this.probe() => {}
            _ = phase.wait_for(|phase| matches!(phase, Phase::Ended)) => {}
        }
    }

    async fn serve_kernel(self: Arc<Self>, socket: TcpStream) -> io::Result<()> {
        // NFS believes the user IDs that a client states.
        if !is_from_root(&socket).await? {
            // Any user can cause this, and must not fill the log.
            static WARNING: Once = Once::new();
            WARNING.call_once(|| {
                tracing::warn!("refusing connections to shares from local users other than root")
            });
            return Ok(());
        }
        socket.set_nodelay(true)?;
        let (tunnel, route) = self.open_tunnel().await;
        tokio::select! {
            result = relay(socket, tunnel, None) => result,
            () = self.route_changes(&route) => Ok(()),
        }
    }

    /// Waits until a server accepts a tunnel.
    async fn open_tunnel(&self) -> (TlsStream<TcpStream>, Route) {
        loop {
            let route = Route::of(&self.status.share.borrow());
            if let Some(route) = route {
                let connect = async {
                    let mut tunnel = self.tunnels.connect(route.terms.address, route.key).await?;
                    tunnel.read_u8().await.map(|_| tunnel)
                };
                let opened = tokio::select! {
                    opened = timeout(self.lease, connect) => opened.ok().and_then(Result::ok),
                    () = self.route_changes(&route) => None,
                };
                if let Some(tunnel) = opened {
                    return (tunnel, route);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn route_changes(&self, route: &Route) {
        let _ =
            self.status.share.subscribe().wait_for(|share| Route::of(share).as_ref() != Some(route)).await;
    }

    /// Calls the NFS server regularly, through a tunnel of its own, and records its answers.
    async fn probe(&self) {
        let call: Vec<_> = NULL_CALL.into_iter().flat_map(u32::to_be_bytes).collect();
        loop {
            let (mut tunnel, route) = self.open_tunnel().await;
            let mut exchange = async || {
                tunnel.write_all(&call).await?;
                tunnel.flush().await?;
                tunnel.read_exact(&mut [0; NULL_REPLY_BYTES]).await
            };
            let repeat = async {
                while let Ok(Ok(_)) = timeout(self.lease, exchange()).await {
                    self.status.answered_at.set(now());
                    sleep(self.lease / PROBES_PER_LEASE).await;
                }
            };
            tokio::select! {
                () = repeat => sleep(RETRY_INTERVAL).await,
                () = self.route_changes(&route) => {}
            }
        }
    }

    async fn serve_member(
        self: Arc<Self>,
        socket: TcpStream,
        displaced: oneshot::Receiver<()>,
    ) -> io::Result<()> {
        let mut shares = self.status.share.subscribe();
        let mut servers = self.status.nfs_server.subscribe();
        let Some(namespace) = servers.borrow_and_update().clone() else { return Ok(()) };
        let accept = self.tunnels.accept(socket, |key| lists(&self.status.share.borrow(), key));
        let (mut tunnel, key) = tokio::select! {
            accepted = timeout(self.lease, accept) => accepted??,
            _ = displaced => return Ok(()),
        };
        let serve = async {
            let upstream = connect_within(namespace).await?;
            tunnel.write_u8(READY).await?;
            tunnel.flush().await?;
            relay(tunnel, upstream, Some(&self.status)).await
        };
        tokio::select! {
            biased;
            _ = servers.changed() => Ok(()),
            _ = shares.wait_for(|share| !lists(share, key)) => Ok(()),
            result = serve => result,
        }
    }
}

/// The handshakes in progress, oldest first, with the addresses of their peers.
#[derive(Default)]
struct Handshakes(Vec<(IpAddr, oneshot::Sender<()>)>);

impl Handshakes {
    /// Adds a handshake, which lasts until the result is dropped. The result completes if the handshake must give way.
    ///
    /// At the limit, the address with the most handshakes loses its oldest. A stranger therefore displaces only itself.
    fn begin(&mut self, peer: IpAddr) -> oneshot::Receiver<()> {
        self.0.retain(|(_, sender)| !sender.is_closed());
        let (sender, displaced) = oneshot::channel();
        self.0.push((peer, sender));
        if self.0.len() > HANDSHAKES_MAX {
            let count = |index: &usize| self.0.iter().filter(|(peer, _)| *peer == self.0[*index].0).count();
            let oldest = (0..self.0.len()).rev().max_by_key(count).expect("the list is not empty");
            self.0.remove(oldest);
        }
        displaced
    }
}

/// Runs `serve` for each connection and the address of its peer, as a task of its own.
async fn accept_all<F>(listener: TcpListener, mut serve: impl FnMut(TcpStream, IpAddr) -> F)
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    loop {
        match listener.accept().await {
            // The peer notices a failure, and connects again.
            Ok((socket, peer)) => drop(tokio::spawn(serve(socket, peer.ip()))),
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
        // A connection that is refused ends in its first step, so a flood cannot pile up tasks.
        tokio::task::yield_now().await;
    }
}

/// Connects to the NFS server in its network `namespace`.
async fn connect_within(namespace: Arc<File>) -> io::Result<TcpStream> {
    let (sender, socket) = oneshot::channel();
    // A thread cannot return to its former namespace without a handle of that, so each connection gets a new thread.
    std::thread::Builder::new().spawn(move || {
        let entered = move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
        let address = (Ipv4Addr::LOCALHOST, NFS_PORT);
        sender.send(entered.map_err(Into::into).and_then(|()| std::net::TcpStream::connect(address)))
    })?;
    let socket = socket.await.map_err(io::Error::other)??;
    socket.set_nodelay(true)?;
    socket.set_nonblocking(true)?;
    TcpStream::from_std(socket)
}

/// Copies in both directions until one ends. With the `server`'s status, nothing passes while its lease is not valid.
async fn relay(
    one: impl AsyncRead + AsyncWrite,
    other: impl AsyncRead + AsyncWrite,
    server: Option<&Status>,
) -> io::Result<()> {
    let ((from_one, to_one), (from_other, to_other)) = (tokio::io::split(one), tokio::io::split(other));
    tokio::select! {
        result = copy(from_one, to_other, server) => result,
        result = copy(from_other, to_one, server) => result,
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    server: Option<&Status>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = from.read(&mut buffer).await?;
        if count == 0 {
            return Ok(());
        }
        while server.is_some_and(|status| !status.is_valid()) {
            sleep(RETRY_INTERVAL).await;
        }
        to.write_all(&buffer[..count]).await?;
        to.flush().await?;
    }
}

/// Returns true if the other end of a loopback connection belongs to root or to the kernel, and has a privileged port.
///
/// The port alone proves nothing, because an administrator can open those ports to all users. But only the table of all
/// sockets has the owner, and any user can make that table take seconds to read. The port keeps ordinary users from causing
/// such a read, and the read happens on another thread than the one that relays the traffic.
async fn is_from_root(socket: &TcpStream) -> io::Result<bool> {
    static READS: Semaphore = Semaphore::const_new(1);
    let (SocketAddr::V4(peer), SocketAddr::V4(own)) = (socket.peer_addr()?, socket.local_addr()?) else {
        return Ok(false);
    };
    if peer.port() >= PRIVILEGED_PORTS_END {
        return Ok(false);
    }
    // A user who may bind those ports still cannot pile up connections without end.
    let Ok(_turn) = timeout(OWNER_CHECK_WAIT_MAX, READS.acquire()).await else { return Ok(false) };
    spawn_blocking(move || Ok(is_owned_by_root(&std::fs::read_to_string("/proc/net/tcp")?, peer, own)))
        .await?
}

/// Returns true if the `table` of `/proc/net/tcp` has an established socket of root from `local` to `remote`. The table also
/// gives the user 0 to a socket that has been closed.
fn is_owned_by_root(table: &str, local: SocketAddrV4, remote: SocketAddrV4) -> bool {
    const ESTABLISHED: &str = "01";
    #[expect(clippy::host_endian_bytes, reason = "the kernel prints the address as a number of this machine")]
    let text = |it: SocketAddrV4| format!("{:08X}:{:04X}", u32::from_ne_bytes(it.ip().octets()), it.port());
    let local = text(local);
    let remote = text(remote);
    table.lines().any(|line| {
        matches!(line.split_whitespace().collect::<Vec<_>>()[..],
            [_, from, to, ESTABLISHED, _, _, _, "0", ..] if from == local && to == remote)
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    /// Even root is refused, so the refusal cannot have come from the table of sockets.
    #[test]
    fn a_connection_from_an_ordinary_port_is_refused_without_looking_for_its_owner() {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
            let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            assert!(!is_from_root(&listener.accept().await.unwrap().0).await.unwrap());
        });
    }

    #[test]
    fn a_flood_of_handshakes_displaces_only_its_own() {
        let (mut handshakes, stranger) = (Handshakes::default(), IpAddr::from([192, 0, 2, 66]));
        let mut all = vec![handshakes.begin([192, 0, 2, 1].into())];
        all.extend((0..10 * HANDSHAKES_MAX).map(|_| handshakes.begin(stranger)));
        all.push(handshakes.begin([192, 0, 2, 2].into()));
        let lasts: Vec<_> = all.iter_mut().map(|it| it.try_recv() == Err(TryRecvError::Empty)).collect();
        assert!(lasts[0] && !lasts[1] && lasts.ends_with(&[true, true]));
        assert_eq!(lasts.iter().filter(|it| **it).count(), HANDSHAKES_MAX);
    }
}
