//! A node, drivers, and requests.

use std::cell::RefCell;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::SeqCst};
use std::thread;

use ashlar_attach::{Cluster, FakeHost, Host as _, KeyDirectory, KeyKind, KeySeed};
use ashlar_client::Client;
use ashlar_csi::proto::controller_client::ControllerClient;
use ashlar_csi::proto::group_controller_client::GroupControllerClient;
use ashlar_csi::proto::node_client::NodeClient;
use ashlar_csi::proto::*;
use ashlar_csi::{Controller, Machine, NodeSettings};
use ashlar_load::client::HostOptions;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use crate::attach::token;
use crate::harness::node::{Host, Node, NodeDir, cli_ok};

pub const MIB: i64 = 1 << 20;

/// Returns a call's message or error code.
pub fn reply<T>(result: Result<Response<T>, Status>) -> Result<T, Code> {
    result.map(Response::into_inner).inspect_err(|status| eprintln!("{status}")).map_err(|it| it.code())
}

pub fn channel(socket: &Path) -> Channel {
    Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap().connect_lazy()
}

pub fn map(pairs: &[(&str, &str)]) -> Map {
    pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect()
}

pub fn block(mode: Mode) -> VolumeCapability {
    VolumeCapability {
        block: Some(BlockVolume {}),
        mount: None,
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

pub fn mounted(fs_type: &str) -> VolumeCapability {
    let mount = Some(MountVolume { fs_type: fs_type.into(), mount_flags: Vec::new() });
    VolumeCapability { block: None, mount, ..block(Mode::SingleNodeWriter) }
}

pub fn range(required_bytes: i64, limit_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes, limit_bytes })
}

/// Returns the request for a volume of 16 MiB.
pub fn new_volume(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: range(16 * MIB, 0),
        volume_capabilities: vec![mounted("")],
        ..Default::default()
    }
}

/// Returns the request for a clone of 32 MiB. `source` is a volume or a snapshot.
pub fn new_clone(name: &str, source: &str) -> CreateVolumeRequest {
    let id = Some(SourceId { id: source.into() });
    let (snapshot, volume) = if source.contains('@') { (id, None) } else { (None, id) };
    let volume_content_source = Some(VolumeContentSource { snapshot, volume });
    CreateVolumeRequest { capacity_range: range(32 * MIB, 0), volume_content_source, ..new_volume(name) }
}

/// A node whose API the drivers reach through a proxy. Controllers have an operator token, and nodes a viewer token.
pub struct Fixture {
    pub node: Node,
    pub dir: NodeDir,
    pub cluster: Cluster,
    viewer: Cluster,
    /// The keys that new controllers give to machines.
    pub host_keys: Option<KeyKind>,
    /// The number of responses that the proxy will still deliver. Once negative, it drops requests too.
    responses: Arc<AtomicI64>,
}

impl Fixture {
    pub fn new() -> Self {
        Self::in_project(None)
    }

    pub fn in_project(project: Option<&str>) -> Self {
        let dir = NodeDir::new();
        let node = dir.start();
        cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "4GiB"]);
        let (proxy, responses) =
            (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(AtomicI64::new(i64::MAX)));
        let address = format!("http://{}", proxy.local_addr().unwrap());
        if let Some(project) = project {
            cli_ok(&node, &["project", "create", project]);
        }
        let [cluster, viewer] = ["operator", "viewer"].map(|role| {
            let confinement = project.map_or(String::new(), |project| format!(" --project {project}"));
            Cluster::new(Client::new(
                &address,
                token(&dir, &node, role, &format!("--role {role}{confinement}")),
            ))
        });
        let (api, budget) = (node.api.clone(), responses.clone());
        thread::spawn(move || {
            for client in proxy.incoming().flatten() {
                let Ok(server) = TcpStream::connect(&api) else { return };
                forward(&client, &server, budget.clone());
                forward(&server, &client, budget.clone());
            }
        });
        Self { node, dir, cluster, viewer, host_keys: None, responses }
    }

    /// Delivers `count` more responses. The next request takes effect without a response, and later ones are lost.
    pub fn fail_after(&self, count: i64) {
        self.responses.store(count, SeqCst);
    }

    pub fn driver(&self, name: &str) -> Driver {
        self.driver_with(name, NodeSettings::default())
    }

    /// Starts a driver with all services. `name` is that of its machine.
    pub fn driver_with(&self, name: &str, settings: NodeSettings) -> Driver {
        let (socket, dir) = (self.dir.path(&format!("{name}.sock")), self.dir.path(name));
        let listener = UnixListener::bind(&socket).unwrap();
        let seed = KeySeed::load(&dir).unwrap();
        let (id, keys) = (
            seed.node_id(&name.parse().unwrap()),
            KeyDirectory { path: dir.join("keys"), is_required: false },
        );
        let (node_id, host) = (id.to_string(), Arc::new(FakeHost::new(id.host()).with_keys(keys.clone())));
        let mut controller = Controller::new(self.cluster.clone(), "csi-".into(), settings.segments.clone());
        if let Some(kind) = self.host_keys {
            controller = controller.with_host_keys(kind, KeySeed::new(&[b'x'; 32]).unwrap());
        }
        let machine = Machine { id, seed, keys };
        let shares = crate::shares::shares(&self.viewer, host.clone(), &dir);
        let service =
            Arc::new(ashlar_csi::Node::new(self.viewer.clone(), host.clone(), machine, shares, settings));
        let (node, (_running, stop)) = (service.clone(), async_channel::bounded(1));
        thread::spawn(move || {
            ashlar_csi::serve(Some(controller), Some(node), listener, async move { _ = stop.recv().await })
        });
        Driver {
            node_id,
            context: RefCell::default(),
            host,
            service,
            channel: channel(&socket),
            dir,
            _running,
        }
    }

    /// Connects to a published volume over NVMe/TCP, with the identity of `driver`.
    pub fn connect(&self, driver: &Driver, volume: &str) -> Host {
        Host::connect(&self.options(driver, volume)).unwrap()
    }

    /// Returns the options of that connection, without keys.
    pub fn options(&self, driver: &Driver, volume: &str) -> HostOptions {
        let id = driver.host.id();
        let nqn = self.cluster.connection(volume.parse().unwrap(), id).unwrap().unwrap().nqn;
        HostOptions { hostnqn: id.nqn(), ..self.node.host(nqn.rsplit(':').next().unwrap()) }
    }

    /// Runs a command as an admin.
    #[track_caller]
    pub fn run(&self, line: &str) -> String {
        cli_ok(&self.node, &line.split(' ').collect::<Vec<_>>())
    }

    /// Returns the numbers of volumes, snapshots and targets.
    pub fn counts(&self) -> [u64; 3] {
        let counts = self.node.client.status().unwrap().counts;
        [counts.volumes, counts.snapshots, counts.targets]
    }
}

fn forward(from: &TcpStream, to: &TcpStream, responses: Arc<AtomicI64>) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let cost = i64::from(buffer[..length].starts_with(b"HTTP/1.1 "));
            if responses.fetch_sub(cost, SeqCst) < cost || to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
    });
}

/// A driver and its gRPC client.
pub struct Driver {
    pub node_id: String,
    /// The latest publish context.
    pub context: RefCell<Map>,
    pub host: Arc<FakeHost>,
    pub service: Arc<ashlar_csi::Node>,
    channel: Channel,
    dir: PathBuf,
    _running: async_channel::Sender<()>,
}

impl Driver {
    pub fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel.clone())
    }

    pub fn groups(&self) -> GroupControllerClient<Channel> {
        GroupControllerClient::new(self.channel.clone())
    }

    pub fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel.clone())
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.join(name).to_str().unwrap().into()
    }

    pub async fn create(&self, request: CreateVolumeRequest) -> Result<Volume, Code> {
        Ok(reply(self.controller().create_volume(request).await)?.volume.unwrap())
    }

    /// Creates a volume and returns its ID.
    pub async fn volume(&self, name: &str) -> String {
        self.create(new_volume(name)).await.unwrap().volume_id
    }

    pub async fn delete(&self, id: &str) -> Result<(), Code> {
        reply(self.controller().delete_volume(DeleteVolumeRequest { volume_id: id.into() }).await).map(drop)
    }

    pub async fn expand(&self, id: &str, size_bytes: i64) -> Result<i64, Code> {
        let request =
            ControllerExpandVolumeRequest { volume_id: id.into(), capacity_range: range(size_bytes, 0) };
        Ok(reply(self.controller().controller_expand_volume(request).await)?.capacity_bytes)
    }

    pub async fn modify(&self, id: &str, parameters: &[(&str, &str)]) -> Result<(), Code> {
        let request =
            ControllerModifyVolumeRequest { volume_id: id.into(), mutable_parameters: map(parameters) };
        reply(self.controller().controller_modify_volume(request).await).map(drop)
    }

    pub async fn snapshot(&self, id: &str, name: &str) -> Result<String, Code> {
        let request =
            CreateSnapshotRequest { source_volume_id: id.into(), name: name.into(), parameters: Map::new() };
        Ok(reply(self.controller().create_snapshot(request).await)?.snapshot.unwrap().snapshot_id)
    }

    pub async fn delete_snapshot(&self, id: &str) -> Result<(), Code> {
        reply(self.controller().delete_snapshot(DeleteSnapshotRequest { snapshot_id: id.into() }).await)
            .map(drop)
    }

    /// Calls `ControllerPublishVolume` for this driver's machine.
    pub async fn grant(&self, id: &str, capability: VolumeCapability) -> Result<(), Code> {
        let request = ControllerPublishVolumeRequest {
            volume_id: id.into(),
            node_id: reply(self.node().node_get_info(NodeGetInfoRequest {}).await)?.node_id,
            volume_capability: Some(capability),
            volume_context: Map::new(),
        };
        self.context
            .replace(reply(self.controller().controller_publish_volume(request).await)?.publish_context);
        Ok(())
    }

    /// Calls `ControllerUnpublishVolume` for this driver's machine.
    pub async fn revoke(&self, id: &str) -> Result<(), Code> {
        let request =
            ControllerUnpublishVolumeRequest { volume_id: id.into(), node_id: self.node_id.clone() };
        reply(self.controller().controller_unpublish_volume(request).await).map(drop)
    }

    pub async fn stage(&self, id: &str, capability: VolumeCapability) -> Result<(), Code> {
        let request = NodeStageVolumeRequest {
            volume_id: id.into(),
            publish_context: self.context.borrow().clone(),
            staging_target_path: self.path(id),
            volume_capability: Some(capability),
            volume_context: map(&[("storage.kubernetes.io/csiProvisionerIdentity", "1")]),
        };
        reply(self.node().node_stage_volume(request).await).map(drop)
    }

    pub async fn unstage(&self, id: &str) -> Result<(), Code> {
        let request = NodeUnstageVolumeRequest { volume_id: id.into(), staging_target_path: self.path(id) };
        reply(self.node().node_unstage_volume(request).await).map(drop)
    }

    /// Calls `NodePublishVolume` with the target path `pod`.
    pub async fn publish(&self, id: &str, capability: VolumeCapability, readonly: bool) -> Result<(), Code> {
        let request = NodePublishVolumeRequest {
            volume_id: id.into(),
            publish_context: self.context.borrow().clone(),
            staging_target_path: self.path(id),
            target_path: self.path("pod"),
            volume_capability: Some(capability),
            readonly,
            volume_context: Map::new(),
        };
        reply(self.node().node_publish_volume(request).await).map(drop)
    }

    pub async fn unpublish(&self, id: &str) -> Result<(), Code> {
        let request = NodeUnpublishVolumeRequest { volume_id: id.into(), target_path: self.path("pod") };
        reply(self.node().node_unpublish_volume(request).await).map(drop)
    }

    /// Returns the numbers of connections and mounts.
    pub fn counts(&self) -> [usize; 2] {
        [self.host.connections().len(), self.host.mounts().len()]
    }
}
