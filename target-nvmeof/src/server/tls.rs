//! TLS below the transport. The first byte of a connection tells whether it uses TLS.
//!
//! **Bounds.** A connection holds only the bytes of its ClientHello until that matches a key. The handshakes of a
//! reactor take turns, one step per [`STEP_INTERVAL`], and share the transport's deadline for the ICReq.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::clock::Instant;
use ashlar_env::net::{NetError, Stream};
use ashlar_env::rejection::Rejection;
use ashlar_env::timeout::{before, with_deadline};
use ashlar_target_common::inbox::Inbox;
use ashlar_tls::{Acceptance, HELLO_FIRST_BYTE, Peer, Session};

use super::message::Reply;
use crate::transport::Transport;
use crate::view::{DISCOVERY_NQN, HostCredentials, Targets, TlsPolicy};

/// Minimum time between two handshake steps on a reactor. A step computes for up to about 1 ms.
const STEP_INTERVAL: Duration = Duration::from_millis(2);

/// A stream that may be encrypted. After `poll_send` has returned `Pending`, it must be given the same bytes again.
pub(super) struct Channel<S> {
    stream: S,
    session: Option<RefCell<Box<Session>>>,
}

/// A stream as a non-blocking wire, which wakes a task when it is ready again.
struct Polled<'a>(&'a dyn Stream, &'a Waker);

fn to_io(poll: Poll<Result<usize, NetError>>) -> io::Result<usize> {
    match poll {
        Poll::Ready(result) => result.map_err(io::Error::other),
        Poll::Pending => Err(ErrorKind::WouldBlock.into()),
    }
}

fn to_poll<T>(result: io::Result<T>) -> Poll<Result<T, NetError>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Poll::Pending,
        result => Poll::Ready(result.map_err(|error| NetError::Other(error.to_string()))),
    }
}

impl Read for Polled<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        to_io(self.0.poll_recv(&mut Context::from_waker(self.1), &mut [IoSliceMut::new(buf)]))
    }
}

impl Write for Polled<'_> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        to_io(self.0.poll_send(&mut Context::from_waker(self.1), &[IoSlice::new(buf)]))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<S: Stream> Channel<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, session: None }
    }

    /// Takes one step of the TLS handshake. Returns true if none is left.
    async fn handshake(&self) -> Result<bool, NetError> {
        let Some(session) = &self.session else { return Ok(true) };
        poll_fn(|cx| to_poll(session.borrow_mut().handshake(&mut Polled(&self.stream, cx.waker())))).await
    }
}

impl<S: Stream> Stream for Channel<S> {
    fn peer_addr(&self) -> SocketAddr {
        self.stream.peer_addr()
    }

    fn local_addr(&self) -> SocketAddr {
        self.stream.local_addr()
    }

    #[inline]
    fn poll_recv(&self, cx: &mut Context<'_>, bufs: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        match &self.session {
            None => self.stream.poll_recv(cx, bufs),
            Some(session) => to_poll(session.borrow_mut().read(&mut Polled(&self.stream, cx.waker()), bufs)),
        }
    }

    #[inline]
    fn poll_send(&self, cx: &mut Context<'_>, bufs: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        match &self.session {
            None => self.stream.poll_send(cx, bufs),
            Some(session) => to_poll(session.borrow_mut().write(&mut Polled(&self.stream, cx.waker()), bufs)),
        }
    }

    fn shutdown(&self) {
        if let Some(session) = &self.session {
            session.borrow_mut().close(&mut Polled(&self.stream, Waker::noop()));
        }
        self.stream.shutdown();
    }
}

/// How a connection has begun.
pub(super) enum Opening {
    /// Without TLS. The transport has any bytes that were received.
    Plain,
    /// With a complete TLS handshake.
    Secured(Arc<Peer>),
    /// With a TLS handshake that failed or was not finished.
    Refused(Box<Rejection>),
    /// It ended before its first byte.
    Silent,
}

/// The TLS handshakes of one reactor.
#[derive(Default)]
pub(super) struct Handshakes {
    targets: RefCell<Arc<Targets>>,
    /// The number of hosts that have a key, and of subsystems that require one. While it is 0, no input reaches libssl.
    users: Cell<usize>,
    /// The earliest time that no step has reserved.
    next_step: Cell<Option<Instant>>,
}

impl Handshakes {
    pub fn set_targets(&self, targets: &Arc<Targets>) {
        let before = self.targets.replace(Arc::clone(targets));
        let hosts = targets.hosts.changes_since(&before.hosts);
        let hosts = hosts
            .map(|it| [it.before, it.after].map(|host| host.is_some_and(HostCredentials::may_have_tls_key)));
        let subsystems = targets.subsystems.changes_since(&before.subsystems);
        let subsystems = subsystems
            .map(|it| [it.before, it.after].map(|it| it.is_some_and(|it| it.tls == TlsPolicy::Required)));
        for [was_user, is_user] in hosts.chain(subsystems) {
            self.users.update(|users| users + usize::from(is_user) - usize::from(was_user));
        }
    }

    /// See [`Targets::check_tls`].
    pub fn check(&self, host_nqn: &str, nqn: &str, tls: Option<&Peer>) -> Result<(), &'static str> {
        self.targets.borrow().check_tls(host_nqn, nqn, tls)
    }

    /// Receives the first bytes of a connection, and performs the TLS handshake if they begin one.
    pub async fn open<E: Env>(
        &self,
        env: &E,
        channel: &mut Channel<E::Stream>,
        transport: &mut Transport,
        inbox: &Inbox<Reply>,
    ) -> Opening {
        if self.users.get() == 0 {
            return Opening::Plain;
        }
        let deadline = transport.deadline();
        let first = poll_fn(|cx| channel.poll_recv(cx, &mut transport.recv_slices()));
        let Some(Ok(len @ 1..)) = until(env, deadline, inbox, first).await else { return Opening::Silent };
        let [_, staged] = transport.recv_slices();
        if staged[0] != HELLO_FIRST_BYTE {
            transport.received(len, env.now());
            return Opening::Plain;
        }
        let mut rejection = Box::new(Rejection {
            host: String::new(),
            target: String::new(),
            peer: channel.peer_addr(),
            local: channel.local_addr(),
            is_rdma: false,
            reason: "the TLS handshake was not completed",
        });
        let handshake = self.handshake(env, channel, (staged, len), deadline, &mut rejection);
        match until(env, deadline, inbox, Box::pin(handshake)).await.flatten() {
            Some(peer) => Opening::Secured(Arc::new(peer)),
            None => Opening::Refused(rejection),
        }
    }

    /// Performs a handshake whose first `len` bytes are in `hello`. Describes a failure in `rejection`.
    async fn handshake<E: Env>(
        &self,
        env: &E,
        channel: &mut Channel<E::Stream>,
        (mut hello, mut len): (IoSliceMut<'_>, usize),
        deadline: Instant,
        rejection: &mut Rejection,
    ) -> Option<Peer> {
        let (session, peer) = loop {
            env.sleep_until(self.reserve_step(env.now(), deadline)?).await;
            match self.accept(&hello[..len]) {
                Acceptance::Accepted(session, peer) => break (session, peer),
                Acceptance::Refused { alert, names, reason } => {
                    ((rejection.host, rejection.target), rejection.reason) = (names, reason);
                    let _ = Polled(&channel.stream, Waker::noop()).write_all(&alert);
                    return None;
                }
                Acceptance::Incomplete => {
                    let more = poll_fn(|cx| channel.poll_recv(cx, &mut [IoSliceMut::new(&mut hello[len..])]));
                    let more = more.await.ok().filter(|more| *more > 0)?;
                    len += more;
                }
            }
        };
        (rejection.host, rejection.target) = (peer.host_nqn.clone(), peer.subsystem_nqn.clone());
        channel.session = Some(RefCell::new(session));
        while !channel.handshake().await.ok()? {
            env.sleep_until(self.reserve_step(env.now(), deadline)?).await;
        }
        Some(peer)
    }

    /// Returns when the caller may take its next step, or `None` if that would be too late.
    fn reserve_step(&self, now: Instant, deadline: Instant) -> Option<Instant> {
        let at = self.next_step.get().map_or(now, |next| next.max(now));
        (at < deadline).then(|| {
            self.next_step.set(Some(at.plus(STEP_INTERVAL)));
            at
        })
    }

    fn accept(&self, hello: &[u8]) -> Acceptance {
        let targets = self.targets.borrow();
        ashlar_tls::accept(hello, &|host_nqn, nqn| {
            let uses_tls = nqn == DISCOVERY_NQN
                || targets.subsystems.get(nqn).is_some_and(|subsystem| subsystem.tls != TlsPolicy::Off);
            if uses_tls { targets.tls_keys(host_nqn, nqn) } else { &[] }
        })
    }
}

/// Runs `future` until `deadline`, or until the node closes the connection. No other message can be in the inbox
/// before Connect.
async fn until<T>(
    env: &impl Env,
    deadline: Instant,
    inbox: &Inbox<Reply>,
    future: impl Future<Output = T>,
) -> Option<T> {
    let closed = poll_fn(|cx| {
        inbox.register(cx);
        inbox.pop().map_or(Poll::Pending, |_| Poll::Ready(()))
    });
    with_deadline(closed, before(env, deadline, future)).await.flatten()
}
