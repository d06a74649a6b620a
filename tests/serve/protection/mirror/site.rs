//! A single-node cluster behind a link that can break, and a model of the group `vm`.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ashlar_api::{MirrorState, MirrorView};
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;

use crate::harness::node::{Host, Node, NodeDir, TRANSFER_BYTES, cli_ok};

pub const MIB: usize = 1 << 20;
const SECTOR_BYTES: usize = 512;

/// The contents of a group, by the names of its volumes within it.
pub type Contents = BTreeMap<&'static str, Vec<u8>>;

#[derive(Default)]
struct Route {
    target: String,
    /// The traffic so far, in both directions.
    bytes: usize,
    /// The traffic at which the link breaks.
    bytes_max: Option<usize>,
    /// If the link is slow, the time until which the traffic so far occupies it.
    busy_until: Option<Instant>,
}

/// Forwards connections to the API of a site. Its address survives restarts of that site.
pub struct Proxy {
    pub address: String,
    route: Arc<Mutex<Route>>,
}

impl Proxy {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Self { address: listener.local_addr().unwrap().to_string(), route: Arc::default() };
        let route = Arc::clone(&proxy.route);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let target = route.lock().unwrap().target.clone();
                let Ok(server) = TcpStream::connect(target) else { continue };
                for (from, to) in
                    [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)]
                {
                    let route = Arc::clone(&route);
                    std::thread::spawn(move || forward(from, to, &route));
                }
            }
        });
        proxy
    }

    pub fn bytes(&self) -> usize {
        self.route.lock().unwrap().bytes
    }

    /// Limits the link to 500 kB/s, or lifts that limit.
    pub fn set_slow(&self, is_slow: bool) {
        self.route.lock().unwrap().busy_until = is_slow.then(Instant::now);
    }

    /// Breaks the link after `bytes` more, or repairs it.
    pub fn break_after(&self, bytes: Option<usize>) {
        let mut route = self.route.lock().unwrap();
        route.bytes_max = bytes.map(|bytes| route.bytes + bytes);
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, route: &Mutex<Route>) {
    let _ = to.set_nodelay(true);
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        let (is_broken, busy_until) = {
            let mut route = route.lock().unwrap();
            route.bytes += length;
            let transmission = Duration::from_micros(2 * length as u64);
            route.busy_until = route.busy_until.map(|until| until.max(Instant::now()) + transmission);
            (route.bytes_max.is_some_and(|max| route.bytes > max), route.busy_until)
        };
        if let Some(until) = busy_until {
            std::thread::sleep(until.saturating_duration_since(Instant::now()));
        }
        if is_broken || to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
}

pub struct Site {
    node: Option<Node>,
    pub dir: NodeDir,
    pub proxy: Proxy,
}

impl Site {
    pub fn new() -> Self {
        Self::with_device("4GiB")
    }

    pub fn with_device(size: &str) -> Self {
        let mut site = Self { node: None, dir: NodeDir::new(), proxy: Proxy::start() };
        site.start(&[]);
        site.run(&format!("device add {} --size {size}", site.dir.path("disk").display()));
        site.node().target("t", &[]);
        site
    }

    /// Starts the paired sites `a` and `b`.
    pub fn pair() -> (Self, Self) {
        Self::pair_of(Self::new(), Self::new())
    }

    pub fn pair_of(a: Self, b: Self) -> (Self, Self) {
        let token = a.run(&format!("remote token b --address {}", a.proxy.address));
        b.run(&format!("remote add a {token} --address {}", b.proxy.address));
        (a, b)
    }

    /// Starts the paired sites `a` and `b`, and mirrors the two volumes of `vm` from `a`. Only commands cause
    /// further transfers.
    pub fn mirrored_pair() -> (Self, Self, Contents) {
        let (a, b) = Self::pair();
        let mut contents = Contents::new();
        a.create(&mut contents, "data", 16 * MIB);
        a.create(&mut contents, "log", MIB + SECTOR_BYTES);
        a.write(&mut contents, "data", 0, 4 * MIB, 1);
        a.write(&mut contents, "log", MIB, SECTOR_BYTES, 2);
        a.run("mirror enable vm --to b --interval 1h");
        b.wait_for(MirrorState::Ok);
        (a, b, contents)
    }

    pub fn node(&self) -> &Node {
        self.node.as_ref().expect("the site is running")
    }

    pub fn start(&mut self, arguments: &[&str]) {
        let mut command = self.dir.command();
        command.args(arguments);
        let node = self.node.insert(self.dir.start_with(command));
        self.proxy.route.lock().unwrap().target.clone_from(&node.api);
    }

    pub fn crash(&mut self) {
        self.proxy.route.lock().unwrap().target.clear();
        self.node.take().unwrap().crash();
    }

    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        cli_ok(self.node(), &line.split_whitespace().collect::<Vec<_>>())
    }

    #[track_caller]
    pub fn refuses(&self, line: &str, cause: &str) {
        let (code, text) = self.node().cli(&line.split_whitespace().collect::<Vec<_>>());
        assert!(code != 0 && text.contains(cause), "{line}: {code}: {text}");
    }

    pub fn view(&self) -> MirrorView {
        self.node().client.mirror("vm").unwrap()
    }

    pub fn wait_for(&self, state: MirrorState) {
        self.node().wait_until(&format!("the state is {}", state.as_str()), || self.view().state == state);
    }

    /// Returns the full names of the snapshots of `vm` that start with `prefix`.
    pub fn snapshots(&self, prefix: &str) -> Vec<String> {
        let all = self.node().client.snapshots(Some("vm")).unwrap().snapshots.into_iter().map(|it| it.name);
        all.filter(|name| name.starts_with(&format!("vm@{prefix}"))).collect()
    }

    pub fn create(&self, contents: &mut Contents, name: &'static str, size_bytes: usize) {
        self.run(&format!("volume create vm/{name} --size {size_bytes}B"));
        contents.insert(name, vec![0; size_bytes]);
    }

    fn with_host(&self, volume: &str, visit: impl FnOnce(&mut Host)) {
        self.run(&format!("target attach t {volume} --nsid 1"));
        visit(&mut self.node().connect("t"));
        self.run(&format!("target detach t {volume}"));
    }

    /// Writes a pattern that depends on `tag` and on the position, or zeros if `tag` is 0.
    pub fn write(&self, contents: &mut Contents, name: &str, offset: usize, length: usize, tag: u8) {
        let range = &mut contents.get_mut(name).unwrap()[offset..offset + length];
        self.with_host(&format!("vm/{name}"), |host| {
            for (index, piece) in range.chunks_mut(TRANSFER_BYTES).enumerate() {
                let pattern = [tag, tag.wrapping_mul(index as u8)].repeat(piece.len() / 2);
                piece.copy_from_slice(&pattern);
                let lba = (offset + index * TRANSFER_BYTES) / SECTOR_BYTES;
                let write = io::write(1, lba as u64, (piece.len() / SECTOR_BYTES) as u32, false);
                assert_eq!(
                    host.call(write, Data::ToController(piece.len() as u32), piece).0,
                    Status::SUCCESS
                );
            }
        });
    }

    /// Overwrites the first `length` bytes of a volume with data that cannot be compressed.
    pub fn write_noise(&self, name: &str, length: usize) {
        let mut noise = Vec::new();
        let source = std::fs::File::open("/dev/urandom").unwrap();
        std::io::copy(&mut Read::take(source, length as u64), &mut noise).unwrap();
        self.with_host(&format!("vm/{name}"), |host| {
            for (index, piece) in noise.chunks(TRANSFER_BYTES).enumerate() {
                let lba = index * TRANSFER_BYTES / SECTOR_BYTES;
                let write = io::write(1, lba as u64, (piece.len() / SECTOR_BYTES) as u32, false);
                let (status, _) = host.call(write, Data::ToController(piece.len() as u32), piece);
                assert_eq!(status, Status::SUCCESS);
            }
        });
    }

    /// Asserts that `group` has exactly these volumes, sizes and data.
    #[track_caller]
    pub fn assert_has(&self, group: &str, contents: &Contents) {
        let volumes = self.node().client.volumes().unwrap().volumes;
        let sizes = volumes
            .iter()
            .filter_map(|it| Some((it.name.strip_prefix(&format!("{group}/"))?, it.size_bytes)));
        let expected = contents.iter().map(|(name, data)| (*name, data.len() as u64));
        assert_eq!(sizes.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        for (name, data) in contents {
            let mut difference = None;
            self.with_host(&format!("{group}/{name}"), |host| {
                difference = data.chunks(TRANSFER_BYTES).enumerate().position(|(index, piece)| {
                    let lba = index * TRANSFER_BYTES / SECTOR_BYTES;
                    let read = io::read(1, lba as u64, (piece.len() / SECTOR_BYTES) as u32);
                    let (status, data) = host.call(read, Data::FromController(piece.len() as u32), &[]);
                    status != Status::SUCCESS || data != piece
                });
            });
            assert_eq!(difference, None, "a piece of {group}/{name} differs");
        }
    }

    /// Asserts by a test failover that the replica has `contents`.
    #[track_caller]
    pub fn assert_replica_has(&self, contents: &Contents) {
        self.run("mirror test vm drill");
        self.assert_has("drill", contents);
        for name in contents.keys() {
            self.run(&format!("volume delete drill/{name} -y"));
        }
    }
}
