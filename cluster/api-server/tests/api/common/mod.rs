//! A node without a data path, and a server over it on a loopback port.

#![allow(dead_code, reason = "each test file uses a part of this")]

mod env;
pub mod storage;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ashlar_api::{Phase, ReactorLoadView};
use ashlar_api_server::http::{self, Diagnostics, Keyring, ShutdownTrigger, Unanswered};
use ashlar_client::Client;
use ashlar_client::credentials::{Credentials, TOKEN_FILE};
use ashlar_control::service::{
    ControlHandle, ControlMetrics, ControlPlane, DataPlane, Live, LiveController, LiveSession, LiveTarget,
    LocalBoxFuture, NodeConfig, Scope, Startup, Storage,
};
use ashlar_control::store;
use ashlar_env::counts::VolumeCounts;
use ashlar_state::{Action, ApiError, ApiErrorKind, Backing, Event, Name, State};
use prometheus_client::registry::Registry;
use storage::{Engine, FakeStorage};
use tempfile::TempDir;

const ANY_PORT: &str = "127.0.0.1:0";

/// The fake node's configuration and recorded calls.
#[derive(Debug)]
pub struct Recorded {
    /// Sizes of the images that exist, by path.
    pub images: BTreeMap<String, u64>,
    /// Images that are open.
    pub open: BTreeSet<String>,
    pub events: Vec<Event>,
    /// Number of `prepare` calls started, and completed.
    pub preparing: usize,
    pub prepared: usize,
    pub abandoned: usize,
    /// How long `live` takes.
    pub live_delay: Duration,
    /// Number of `live` calls.
    pub reports: usize,
    /// While true, `live` does not complete.
    pub live_hangs: bool,
    /// How long `prepare` takes.
    pub prepare_delay: Duration,
    /// While true, `prepare` blocks the control thread.
    pub blocks_control: bool,
    /// What `probe` returns.
    pub unanswered: Option<Unanswered>,
}

pub struct FakeNode {
    pub recorded: Mutex<Recorded>,
    pub storage: FakeStorage,
    registry: Registry,
}

/// Supplies the sessions, figures and errors that the API renders, and is steered from the test's thread in real time.
/// The model in the tests of `ashlar-control` has another job: it checks the order of calls across simulated crashes,
/// and so must accept the repeated deletions that this one rejects.
struct FakeDataPlane(Arc<FakeNode>);

impl DataPlane for FakeDataPlane {
    fn prepare<'a>(
        &'a self,
        _: &'a Arc<State>,
        action: &'a mut Action,
    ) -> LocalBoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let delay = {
                let mut recorded = self.0.recorded.lock().unwrap();
                recorded.preparing += 1;
                recorded.prepare_delay
            };
            tokio::time::sleep(delay).await;
            while self.0.recorded.lock().unwrap().blocks_control {
                std::thread::sleep(Duration::from_millis(1));
            }
            let what = action.describe();
            let mut recorded = self.0.recorded.lock().unwrap();
            recorded.prepared += 1;
            let Action::CreateVolume(new) = action else { return Ok(()) };
            let Backing::Image { path } = &new.backing else { return Ok(()) };
            if path.starts_with("/full/") {
                return Err(ApiError::new(ApiErrorKind::NoSpace, what, "the file system is full"));
            }
            let Some(size) = recorded.images.get(path).copied() else {
                return Err(ApiError::new(ApiErrorKind::NotFound, what, format!("there is no file {path}")));
            };
            recorded.open.insert(path.clone());
            new.size_bytes.get_or_insert(size);
            new.block_size_bytes.get_or_insert(512);
            Ok(())
        })
    }

    fn abandoned<'a>(&'a self, _: &'a Arc<State>, action: &'a Action) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let mut recorded = self.0.recorded.lock().unwrap();
            recorded.abandoned += 1;
            if let Action::CreateVolume(new) = action
                && let Backing::Image { path } = &new.backing
            {
                recorded.open.remove(path);
            }
        })
    }

    fn changed<'a>(&'a self, _: &'a Arc<State>, events: &'a [Event]) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move { self.0.recorded.lock().unwrap().events.extend_from_slice(events) })
    }

    fn live<'a>(&'a self, state: &'a Arc<State>, scope: &'a Scope) -> LocalBoxFuture<'a, Live> {
        Box::pin(async move {
            self.0.recorded.lock().unwrap().reports += 1;
            let delay = self.0.recorded.lock().unwrap().live_delay;
            tokio::time::sleep(delay).await;
            while self.0.recorded.lock().unwrap().live_hangs {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let controller = LiveController {
                gateway: state.local_node(),
                controller_id: 7,
                host_nqn: "nqn.2014-08.org.example:esx1".into(),
                io_queues: 4,
                authenticated: false,
                tls: false,
                rdma: false,
                uses_previous_key: false,
                age_ms: 1000,
            };
            let session = LiveSession {
                gateway: state.local_node(),
                tsih: 9,
                isid: [0x80, 0, 0, 0, 0, 1],
                initiator: "iqn.1991-05.com.microsoft:win1".into(),
                portal: 2,
                age_ms: 500,
            };
            let target = |name: &Name| {
                let here = LiveTarget {
                    connections: 5,
                    controllers: vec![controller.clone()],
                    nvme_addresses: vec!["127.0.0.1:4420".parse().unwrap()],
                    rdma_addresses: Vec::new(),
                    sessions: vec![session.clone()],
                    iscsi_addresses: vec!["127.0.0.1:3260".parse().unwrap()],
                    vhost_devices: Vec::new(),
                };
                (name.clone(), here)
            };
            let io = |id: &_| (*id, VolumeCounts { reads: 3, ..VolumeCounts::default() });
            let storage = self.0.storage.report().await;
            Live {
                storage,
                uptime_ms: 1234,
                reactors: 2,
                reduced_limits: Vec::new(),
                open_to_all: false,
                nvme_listen: vec!["127.0.0.1:4420".parse().unwrap()],
                connections: 5,
                controllers: 1,
                iscsi_listen: vec!["127.0.0.1:3260".parse().unwrap()],
                sessions: 1,
                targets: state.exports().targets().keys().map(target).collect(),
                io: match scope {
                    Scope::Summary => Default::default(),
                    Scope::All => state.catalog().volumes().keys().map(io).collect(),
                    Scope::Objects { volumes, .. } => volumes.iter().map(io).collect(),
                },
                loads: vec![ReactorLoadView { busy_ns: 5, connections: 5, ..ReactorLoadView::default() }],
                ..Live::default()
            }
        })
    }

    fn resync<'a>(&'a self, _: &'a Arc<State>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn storage(&self) -> &dyn Storage {
        &self.0.storage
    }
}

impl Diagnostics for FakeNode {
    fn probe(&self, _: Instant) -> Option<Unanswered> {
        self.recorded.lock().unwrap().unanswered
    }

    fn metrics(&self, _: &State, live: Option<&Live>) -> String {
        format!("data_path_up {}\n{}", live.is_some(), ashlar_control::metrics::render(&self.registry))
    }
}

/// A control plane with its API, on a thread of its own as in the binary.
pub struct Server {
    pub address: SocketAddr,
    pub node: Arc<FakeNode>,
    pub control: ControlHandle,
    pub keyring: Arc<Keyring>,
    stop: Option<ShutdownTrigger>,
    thread: Option<JoinHandle<std::io::Result<()>>>,
    data: PathBuf,
    directory: Option<TempDir>,
}

impl Server {
    pub fn start() -> Self {
        Self::start_on(ANY_PORT)
    }

    pub fn start_on(address: &str) -> Self {
        let (directory, config) = (tempfile::tempdir().unwrap(), NodeConfig::new("rack1-a".parse().unwrap()));
        let mut server = Self::start_with(directory.path(), config, Startup::Normal, address);
        server.directory = Some(directory);
        server
    }

    /// Starts a single node on the store in `directory`, which is removed with the server.
    pub fn start_in(directory: TempDir) -> Self {
        let mut server = Self::start_at(directory.path());
        server.directory = Some(directory);
        server
    }

    /// Starts a single node on the store in `directory`.
    pub fn start_at(directory: &Path) -> Self {
        Self::start_with(directory, NodeConfig::new("rack1-a".parse().unwrap()), Startup::Normal, ANY_PORT)
    }

    /// Starts a node that listens for other nodes.
    pub fn start_member(directory: &Path, name: &str, startup: Startup) -> Self {
        let mut config = NodeConfig::new(name.parse().unwrap());
        config.member.listen = Some("127.0.0.1:0".parse().unwrap());
        Self::start_with(directory, config, startup, ANY_PORT)
    }

    fn start_with(directory: &Path, config: NodeConfig, startup: Startup, address: &str) -> Self {
        let mut registry = Registry::default();
        let metrics = ControlMetrics::register(&mut registry);
        let recorded = Recorded {
            images: BTreeMap::from([("/srv/disk.raw".into(), 1 << 30)]),
            open: BTreeSet::new(),
            events: Vec::new(),
            preparing: 0,
            prepared: 0,
            abandoned: 0,
            live_delay: Duration::ZERO,
            reports: 0,
            live_hangs: false,
            prepare_delay: Duration::ZERO,
            blocks_control: false,
            unanswered: None,
        };
        let node =
            Arc::new(FakeNode { recorded: Mutex::new(recorded), storage: FakeStorage::default(), registry });
        let (store, _) = store::open(&directory.join(store::FILE_NAME)).unwrap();
        let (stop_control, control_stopped) = tokio::sync::oneshot::channel::<()>();
        let (send_handle, handle) = std::sync::mpsc::channel();
        let data_plane = FakeDataPlane(node.clone());
        let control_thread = std::thread::spawn(move || {
            env::run(|env| async move {
                let plane = ControlPlane::start(env, store, config, startup, metrics).await.unwrap();
                send_handle.send(plane.handle()).unwrap();
                plane.run(Rc::new(data_plane), async { drop(control_stopped.await) }).await.unwrap();
            });
        });
        let control = handle.recv().unwrap();
        block_on(control.wait_until_current()).unwrap();
        control.set_phase(Phase::Ready);
        let keyring = Keyring::new(directory, &control);
        assert!(keyring.update());
        // Tests count only what they cause.
        let mut recorded = node.recorded.lock().unwrap();
        (recorded.events, recorded.preparing, recorded.prepared) = (Vec::new(), 0, 0);
        drop(recorded);
        let listener = TcpListener::bind(address).unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = http::shutdown();
        let (handle, diagnostics, tokens) = (control.clone(), node.clone(), keyring.clone());
        let thread = std::thread::spawn(move || {
            let names = vec!["rack1-a".into()];
            let options = http::Options {
                names,
                connections_max: http::CONNECTIONS_MAX,
                console: &[],
                certificates: Default::default(),
            };
            let served = http::serve(listener, handle, diagnostics, tokens, options, stopped);
            drop(stop_control);
            control_thread.join().unwrap();
            served
        });
        Server {
            address,
            node,
            control,
            keyring,
            data: directory.to_owned(),
            stop: Some(stop),
            thread: Some(thread),
            directory: None,
        }
    }

    pub fn client(&self) -> Client {
        Client::new(&self.address.to_string(), Credentials::of_node(self.directory()))
    }

    /// Returns the data directory.
    pub fn directory(&self) -> &Path {
        &self.data
    }

    /// Returns the node's admin token.
    pub fn token(&self) -> String {
        std::fs::read_to_string(self.directory().join(TOKEN_FILE)).unwrap().trim_end().to_owned()
    }

    /// Inserts the admin token after the request line of `request`.
    pub fn authorized(&self, request: &str) -> String {
        request.replacen("\r\n", &format!("\r\nauthorization: Bearer {}\r\n", self.token()), 1)
    }

    pub fn store_path(&self) -> PathBuf {
        self.data.join(store::FILE_NAME)
    }

    pub fn recorded(&self) -> std::sync::MutexGuard<'_, Recorded> {
        self.node.recorded.lock().unwrap()
    }

    pub fn engine(&self) -> std::sync::MutexGuard<'_, Engine> {
        self.node.storage.engine.lock().unwrap()
    }

    /// Stops the server and starts another one over the same store.
    pub fn restart(mut self) -> Self {
        self.stop();
        Self::start_in(self.directory.take().unwrap())
    }

    /// Stops the server and waits until its thread has ended.
    pub fn stop(&mut self) {
        if let (Some(stop), Some(thread)) = (self.stop.take(), self.thread.take()) {
            stop.stop();
            thread.join().unwrap().unwrap();
        }
    }

    /// Opens a raw connection, for requests that a proper client would never send.
    pub fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        stream
    }

    /// Sends `request` and returns all data received until the server closes the connection.
    pub fn raw(&self, request: impl AsRef<[u8]>) -> String {
        let mut stream = self.connect();
        // The server may answer and close before it has read everything.
        let _ = stream.write_all(request.as_ref());
        let mut reply = Vec::new();
        let _ = stream.read_to_end(&mut reply);
        String::from_utf8_lossy(&reply).into_owned()
    }

    /// Sends `request` with the admin token, and returns the response as text.
    pub fn as_admin(&self, request: impl AsRef<str>) -> String {
        self.raw(self.authorized(request.as_ref()))
    }

    /// Sends a request with the admin token, a JSON body and `connection: close`, and returns the response as text.
    pub fn json(&self, method: &str, path: &str, body: &str) -> String {
        self.as_admin(format!(
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        ))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.stop();
        }
    }
}

/// Waits for a future that needs no executor of its own.
pub fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Arc::new(Unpark(std::thread::current())).into();
    let mut future = std::pin::pin!(future);
    loop {
        match future.as_mut().poll(&mut std::task::Context::from_waker(&waker)) {
            std::task::Poll::Ready(output) => return output,
            std::task::Poll::Pending => std::thread::park(),
        }
    }
}
