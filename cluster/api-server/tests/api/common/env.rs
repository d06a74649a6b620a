//! A control reactor on tokio. The environments of `ashlar-sim` cannot do this job: the HTTP server and the store wake
//! the control task from other threads in real time, and nodes join over real sockets.

use std::cell::RefCell;
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ashlar_env::buf::PoolPlan;
use ashlar_env::net::NetError;
use ashlar_env::{BufPool, Clock, Env, Instant, Listener, Net, Rng, Spawn, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

#[derive(Clone)]
pub struct TokioEnv {
    start: tokio::time::Instant,
    buffers: BufPool,
}

/// Runs `task` on this thread.
pub fn run<F: Future>(task: impl FnOnce(TokioEnv) -> F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let env = TokioEnv {
        start: tokio::time::Instant::now(),
        buffers: BufPool::on_heap(PoolPlan::for_bytes(4 << 20)),
    };
    // Without optimisation, each frame of the runtime has its own copies of the future, which would overflow the stack.
    tokio::task::LocalSet::new().block_on(&runtime, Box::pin(task(env)))
}

impl Clock for TokioEnv {
    fn now(&self) -> Instant {
        Instant::default().plus(self.start.elapsed())
    }

    fn wall_ms(&self) -> u64 {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
    }

    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + Unpin + 'static {
        Box::pin(tokio::time::sleep_until(self.start + Duration::from_nanos(deadline.0)))
    }
}

impl Rng for TokioEnv {
    fn random_u64(&self) -> u64 {
        // The fixed bits of a UUID are at different positions in its halves.
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        high ^ low
    }
}

impl Spawn for TokioEnv {
    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        tokio::task::spawn_local(task);
    }
}

impl Env for TokioEnv {
    fn buffers(&self) -> &BufPool {
        &self.buffers
    }
}

pub struct Socket {
    stream: RefCell<TcpStream>,
    /// The local and the peer's address, which a closed socket no longer reports.
    addresses: (SocketAddr, SocketAddr),
}

pub struct Acceptor(TcpListener);

impl Net for TokioEnv {
    type Stream = Socket;
    type Listener = Acceptor;
    type Accepted = TcpStream;

    fn listen(&self, address: SocketAddr) -> Result<Acceptor, NetError> {
        let listener = std::net::TcpListener::bind(address).and_then(|listener| {
            listener.set_nonblocking(true)?;
            TcpListener::from_std(listener)
        });
        listener.map(Acceptor).map_err(|error| NetError::CannotListen(error.to_string()))
    }
    fn adopt(&self, stream: TcpStream) -> Result<Socket, NetError> {
        stream.set_nodelay(true).map_err(reset)?;
        let addresses = (stream.local_addr().map_err(reset)?, stream.peer_addr().map_err(reset)?);
        Ok(Socket { stream: RefCell::new(stream), addresses })
    }
    async fn connect(&self, address: SocketAddr) -> Result<Socket, NetError> {
        self.adopt(
            TcpStream::connect(address).await.map_err(|error| NetError::Unreachable(error.to_string()))?,
        )
    }
}

fn reset(_: std::io::Error) -> NetError {
    NetError::Reset
}

impl Listener for Acceptor {
    type Accepted = TcpStream;

    fn local_addr(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
    async fn accept(&self) -> Result<(TcpStream, SocketAddr), NetError> {
        self.0.accept().await.map_err(reset)
    }
}

impl Stream for Socket {
    fn peer_addr(&self) -> SocketAddr {
        self.addresses.1
    }
    fn local_addr(&self) -> SocketAddr {
        self.addresses.0
    }
    fn poll_recv(&self, cx: &mut Context<'_>, into: &mut [IoSliceMut<'_>]) -> Poll<Result<usize, NetError>> {
        let mut buffer =
            ReadBuf::new(into.iter_mut().find(|slice| !slice.is_empty()).expect("there is space"));
        let read = Pin::new(&mut *self.stream.borrow_mut()).poll_read(cx, &mut buffer);
        read.map_ok(|()| buffer.filled().len()).map_err(reset)
    }
    fn poll_send(&self, cx: &mut Context<'_>, from: &[IoSlice<'_>]) -> Poll<Result<usize, NetError>> {
        Pin::new(&mut *self.stream.borrow_mut()).poll_write_vectored(cx, from).map_err(reset)
    }
    fn shutdown(&self) {
        let _ =
            Pin::new(&mut *self.stream.borrow_mut()).poll_shutdown(&mut Context::from_waker(Waker::noop()));
    }
}
