//! The accept loop and connection handling, with bounds on all resources that a client can hold.

use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

use super::auth::Transport;
use super::keyring::Keyring;
use super::security::tls::{CertificateOptions, HANDSHAKE_RECORD, Tls};
use super::slots::{Slot, Slots};
use super::{Assets, Diagnostics, router};
pub use ashlar_api::CONNECTIONS_MAX;
use ashlar_control::service::ControlHandle;
use ashlar_state::{ApiError, ApiErrorKind};

/// Length of the listen backlog per slot. Eviction clears a backlog of this length in less than 1 s.
const BACKLOG_PER_SLOT: usize = 16;
/// Maximum size of a request head, in bytes.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of headers in a request.
const HEADERS_MAX: usize = 64;
/// Timeout for the first byte of a connection and its TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for receiving a request head, and therefore the idle timeout of a connection.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a response write that makes no progress.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum lifetime of a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout for in-flight requests during shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay after a failed `accept`, e.g. for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Minimum interval between warnings about a failed `accept`.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Stops a server from any thread. Dropping the trigger also stops the server.
#[derive(Debug)]
pub struct ShutdownTrigger(watch::Sender<bool>);

impl ShutdownTrigger {
    /// Tells the server to complete in-flight requests, for at most 5 s, and then return.
    pub fn stop(&self) {
        self.0.send_replace(true);
    }
}

/// The server's end of a [`ShutdownTrigger`].
#[derive(Debug, Clone)]
pub struct Shutdown(watch::Receiver<bool>);

impl Shutdown {
    async fn wait(mut self) {
        // An error means that the trigger was dropped.
        let _ = self.0.wait_for(|stop| *stop).await;
    }
}

/// Creates a shutdown trigger and its receiver.
pub fn shutdown() -> (ShutdownTrigger, Shutdown) {
    let (sender, receiver) = watch::channel(false);
    (ShutdownTrigger(sender), Shutdown(receiver))
}

/// Listens on `address`.
///
/// # Errors
///
/// Explains why the address cannot be bound. The kind is `InUse` if the port is taken.
pub fn bind(address: SocketAddr) -> Result<TcpListener, ApiError> {
    TcpListener::bind(address).map_err(|e| {
        let what = format!("serve the API on {address}");
        match e.kind() {
            io::ErrorKind::AddrInUse => {
                ApiError::new(ApiErrorKind::InUse, what, "another process is listening on that address").hint(
                    format!("stop it (`ss -ltnp sport = :{}` shows it), or set [api] listen", address.port()),
                )
            }
            io::ErrorKind::AddrNotAvailable => {
                ApiError::new(ApiErrorKind::Invalid, what, "this machine has no such address")
                    .hint("set [api] listen to an address that `ip address` shows")
            }
            io::ErrorKind::PermissionDenied => ApiError::new(ApiErrorKind::Failed, what, "permission denied")
                .hint("ports below 1024 need CAP_NET_BIND_SERVICE; choose a higher one"),
            _ => ApiError::new(ApiErrorKind::Failed, what, e.to_string()),
        }
    })
}

/// The settings of a server.
pub struct Options {
    /// The host names that requests may be addressed to.
    pub names: Vec<String>,
    /// Maximum number of connections; at least 2.
    pub connections_max: usize,
    /// The files of the web console.
    pub console: Assets,
    /// The sources of the certificates.
    pub certificates: CertificateOptions,
}

/// Serves the API on this thread until `shutdown`.
///
/// On shutdown, stops accepting connections and completes in-flight requests, so the control task must run
/// until this returns.
///
/// # Errors
///
/// Fails if the listener or the runtime cannot be set up. The node can then not be managed and should stop.
pub fn serve(
    listener: TcpListener,
    control: ControlHandle,
    diagnostics: Arc<dyn Diagnostics>,
    keyring: Arc<Keyring>,
    options: Options,
    shutdown: Shutdown,
) -> io::Result<()> {
    let Options { names, connections_max, console, certificates } = options;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let served = runtime.block_on(async {
        listener.set_nonblocking(true)?;
        // Listening again changes the backlog, which the standard library fixes at 128.
        let backlog = u32::try_from(connections_max * BACKLOG_PER_SLOT).unwrap_or(u32::MAX);
        let listener =
            TcpSocket::from_std_stream(std::net::TcpStream::from(OwnedFd::from(listener))).listen(backlog)?;
        let names: Arc<[String]> = names.into();
        let tls =
            Tls::start(&control, &names, listener.local_addr()?.ip(), certificates, keyring.directory());
        tokio::spawn(super::protection::events::supply_timestamps(control.clone()));
        tokio::spawn(super::health::refresh_space_history(control.clone()));
        tokio::spawn(Arc::clone(&keyring).follow_ca());
        tokio::spawn(super::security::api_issuer::replace_when_due(control.clone()));
        let _maintenance = Arc::clone(&keyring).maintain()?;
        let mirror = super::protection::mirror::MirrorHandle::start(control.clone())?;
        let router = router(control, diagnostics, keyring, names, console);
        let router = router.layer(axum::Extension(mirror));
        accept(listener, router, tls, Slots::new(connections_max), shutdown).await;
        Ok(())
    });
    // A revocation may be waiting for a disk or for the control task.
    runtime.shutdown_background();
    served
}

async fn accept(
    listener: tokio::net::TcpListener,
    router: Router,
    tls: Arc<Tls>,
    slots: Arc<Slots>,
    shutdown: Shutdown,
) {
    let accepting = async {
        let mut warned = None::<Instant>;
        let mut queued_since = Instant::now();
        loop {
            // The task's budget must not make a full backlog look empty.
            let queued = tokio::task::unconstrained(futures_lite::future::poll_once(listener.accept())).await;
            let accepted = match queued {
                Some(accepted) => accepted,
                None => {
                    let accepted = listener.accept().await;
                    queued_since = Instant::now();
                    accepted
                }
            };
            match accepted {
                Ok((stream, peer)) => {
                    let slot = Arc::new(slots.acquire(peer.ip(), queued_since).await);
                    tokio::spawn(connection(
                        stream,
                        router.clone(),
                        Arc::clone(&tls),
                        shutdown.clone(),
                        slot,
                    ));
                }
                Err(error) => {
                    if warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
                        warned = Some(Instant::now());
                        tracing::warn!(%error, "cannot accept connections to the API; retrying");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    };
    tokio::select! {
        biased;
        () = shutdown.clone().wait() => {}
        () = accepting => {}
    }
    drop(listener);
    if tokio::time::timeout(STOP_TIMEOUT, slots.drained()).await.is_err() {
        tracing::warn!("some API requests were still in flight when the node stopped");
    }
}

/// A TCP or TLS stream.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Performs a TLS handshake if the client starts one. Plain HTTP is accepted on every address, so that
/// `auth.rs` can answer it with an error that the client understands.
async fn handshake(stream: TcpStream, tls: &Tls) -> io::Result<(Box<dyn Stream>, Transport)> {
    let ends = [stream.local_addr()?, stream.peer_addr()?];
    let is_loopback = ends.iter().all(|end| end.ip().to_canonical().is_loopback());
    let mut first = [0];
    stream.peek(&mut first).await?;
    let is_tls = first == [HANDSHAKE_RECORD];
    let stream: Box<dyn Stream> = if is_tls { Box::new(tls.accept(stream).await?) } else { Box::new(stream) };
    Ok((
        stream,
        Transport {
            is_loopback,
            is_tls,
            source: Some(ends[1]),
            local_address: Some(ends[0].ip().to_canonical()),
        },
    ))
}

/// Serves one connection until either side ends it, or it is evicted.
async fn connection(stream: TcpStream, router: Router, tls: Arc<Tls>, shutdown: Shutdown, slot: Arc<Slot>) {
    // Responses are written in one piece, so Nagle's algorithm would only add latency.
    let _ = stream.set_nodelay(true);
    let (stream, transport) = tokio::select! {
        biased;
        outcome = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(stream, &tls)) => match outcome {
            Ok(Ok(established)) => established,
            Ok(Err(error)) => return tracing::debug!(%error, "the handshake of an API connection failed"),
            Err(_) => return,
        },
        () = slot.evicted() => return,
        () = shutdown.clone().wait() => return,
    };
    slot.await_client();
    let routes = TowerToHyperService::new(router);
    let request_slot = Arc::clone(&slot);
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        request.extensions_mut().insert(Arc::clone(&request_slot));
        request.extensions_mut().insert(transport);
        routes.call(request)
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .max_headers(HEADERS_MAX)
        .serve_connection(TokioIo::new(WriteTimeout::new(stream)), service);
    let mut connection = std::pin::pin!(connection);
    let deadline = tokio::time::sleep(CONNECTION_TIMEOUT);
    tokio::select! {
        biased;
        () = deadline => {}
        _ = connection.as_mut() => {}
        // Polls once more, which sends the refusal of a request that waits for its body.
        () = slot.evicted() => {
            let _ = poll_fn(|cx| Poll::Ready(connection.as_mut().poll(cx))).await;
        }
        () = shutdown.wait() => {
            // Ends after the request in flight, or at once if there is none.
            connection.as_mut().graceful_shutdown();
            let _ = tokio::time::timeout(STOP_TIMEOUT, connection).await;
        }
    }
}

/// A stream that fails when a write makes no progress for [`WRITE_TIMEOUT`].
struct WriteTimeout<S> {
    stream: S,
    /// Armed while a write waits.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<S> WriteTimeout<S> {
    fn new(stream: S) -> Self {
        WriteTimeout { stream, deadline: None }
    }

    /// Returns the outcome of a write, or a timeout error if it has been pending for too long.
    fn watch<T>(&mut self, cx: &mut Context<'_>, outcome: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if outcome.is_ready() {
            self.deadline = None;
            return outcome;
        }
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(tokio::time::sleep_until(Instant::now() + WRITE_TIMEOUT)));
        match deadline.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            Poll::Pending => Poll::Pending,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.watch(cx, outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.watch(cx, outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.stream).poll_flush(cx);
        self.watch(cx, outcome)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test(start_paused = true)]
    async fn stalled_reader_times_out() {
        let (local, mut peer) = tokio::io::duplex(64);
        let mut local = WriteTimeout::new(local);
        local.write_all(&[1; 64]).await.unwrap();
        let start = Instant::now();
        let error = local.write_all(&[2; 1]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed().as_secs(), WRITE_TIMEOUT.as_secs());
        // The peer can still read the data written before it stalled.
        let mut received = [0; 64];
        peer.read_exact(&mut received).await.unwrap();
        assert_eq!(received, [1; 64]);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_does_not_time_out() {
        let (local, mut peer) = tokio::io::duplex(64);
        let mut local = WriteTimeout::new(local);
        let reader = tokio::spawn(async move {
            let mut received = Vec::new();
            let mut part = [0; 64];
            while received.len() < 640 {
                tokio::time::sleep(WRITE_TIMEOUT - Duration::from_secs(1)).await;
                let count = peer.read(&mut part).await.unwrap();
                received.extend_from_slice(&part[..count]);
            }
            received
        });
        let sent: Vec<u8> = (0..=127).cycle().take(640).collect();
        local.write_all(&sent).await.unwrap();
        assert_eq!(reader.await.unwrap(), sent);
    }
}
