//! Shares with a real node, real file systems, NFS-Ganesha and libnfs. Each machine is a process group with a mount namespace
//! of its own, so that a signal hits its driver, its NFS server and its initiator at once. The guests of `swarm-suite` cover the
//! kernel's NFS client.

mod loop_host;

use std::fs;
use std::io::{Read, Write};
use std::net::SocketAddrV4;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

use ashlar_api::ShareView;
use ashlar_attach::{Access, Cluster, ErrorKind, FakeHost, Host, KeyDirectory, KeySeed, Takeover, Transport};
use ashlar_client::Client;
use ashlar_client::credentials::Credentials;
use ashlar_csi::proto::controller_client::ControllerClient;
use ashlar_csi::proto::node_client::NodeClient;
use ashlar_csi::proto::*;
use ashlar_share::{Settings, Shares};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use self::loop_host::LoopHost;
use crate::attach::token;
use crate::csi::fixture::{MIB, channel, mounted, new_volume, range, reply};
use crate::harness::node::{Node, NodeDir, cli_ok};
use crate::harness::scratch_fs::ScratchFs;

/// Has the driver, the directory and the API address of a machine, separated by spaces.
const MACHINE_VARIABLE: &str = "ASHLAR_TEST_MACHINE";

/// Returns the shares of a machine with the default times, whose state is in `directory`.
pub fn shares(cluster: &Cluster, host: Arc<dyn Host>, directory: &Path) -> Shares {
    let settings = Settings { ports: 0..=0, ..Settings::new(directory.join("shares")) };
    Shares::new(cluster.clone(), host, KeySeed::load(directory).unwrap(), settings).unwrap()
}

/// Runs the driver of a [`Machine`]. The CSI node service has a viewer's token.
#[test]
#[ignore = "the other tests run it as a process"]
fn machine() {
    let Ok(variable) = std::env::var(MACHINE_VARIABLE) else { return };
    let [driver, directory, api] = variable.split(' ').collect::<Vec<_>>()[..] else { panic!("{variable}") };
    let directory = PathBuf::from(directory);
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let cluster = |role| {
        let credentials = Credentials::load(Some(&directory.with_file_name(role)), None, &[]);
        Cluster::new(Client::new(&format!("http://{api}"), credentials))
    };
    let name = directory.file_name().unwrap().to_str().unwrap().parse().unwrap();
    let listener = UnixListener::bind(directory.join("socket")).unwrap();
    // The whole group must end with the test, which has the other end of the pipe.
    std::thread::spawn(|| {
        let _ = std::io::stdin().read(&mut [0]);
        rustix::process::kill_current_process_group(Signal::KILL)
    });
    if driver == "docker" {
        let (cluster, host) = (cluster("operator"), Arc::new(LoopHost::new(name, directory.clone())));
        let shares = shares(&cluster, host.clone(), &directory);
        let (prefix, transport, takeover_delay) = (String::new(), Transport::Iscsi, Default::default());
        let settings =
            ashlar_docker::Settings { state_dir: directory, prefix, node: None, transport, takeover_delay };
        let plugin = ashlar_docker::Plugin::open(cluster, host, shares, settings).unwrap();
        return ashlar_docker::serve(plugin.into(), listener, std::future::pending()).unwrap();
    }
    let seed = KeySeed::load(&directory).unwrap();
    let (id, keys) = (seed.node_id(&name), KeyDirectory { path: directory.join("keys"), is_required: false });
    let (viewer, host) = (cluster("viewer"), Arc::new(LoopHost::new(id.host(), directory.clone())));
    let (machine, shares) =
        (ashlar_csi::Machine { id, seed, keys }, shares(&viewer, host.clone(), &directory));
    let node = ashlar_csi::Node::new(viewer, host, machine, shares, Default::default());
    let controller = ashlar_csi::Controller::new(cluster("operator"), String::new(), Map::new());
    ashlar_csi::serve(Some(controller), Some(node.into()), listener, std::future::pending()).unwrap();
}

struct Testbed {
    node: Node,
    dir: NodeDir,
}

impl Testbed {
    /// Returns `None` if this process may not mount.
    fn start() -> Option<Self> {
        let dir = NodeDir::new();
        drop(ScratchFs::mount(dir.path("probe"), "1m")?);
        let node = dir.start();
        cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "4GiB"]);
        for role in ["operator", "viewer"] {
            token(&dir, &node, role, &format!("--role {role}"));
        }
        Some(Self { node, dir })
    }

    fn boot(&self, driver: &str, name: &str) -> Machine<'_> {
        let directory = self.dir.path(name);
        fs::create_dir(&directory).unwrap();
        let mut command = Command::new("unshare");
        command.arg("--mount").arg(std::env::current_exe().unwrap());
        command
            .args(["--exact", "shares::machine", "--ignored", "--nocapture"])
            .stdin(Stdio::piped())
            .process_group(0);
        let variable = format!("{driver} {} {}", directory.display(), self.node.api);
        let process = command.env(MACHINE_VARIABLE, variable).spawn().unwrap();
        self.node.wait_until("the driver listens", || UnixStream::connect(directory.join("socket")).is_ok());
        Machine { testbed: self, directory, process }
    }

    /// Returns the only share.
    fn share(&self) -> ShareView {
        let [share] = self.node.client.shares().unwrap().shares.try_into().unwrap();
        share
    }

    fn is_served_by(&self, name: &str) -> bool {
        self.share().server.is_some_and(|server| server.host.starts_with(name))
    }

    fn assert_nothing_is_left(&self) {
        assert_eq!(self.node.client.shares().unwrap().shares, []);
        assert_eq!(self.node.client.targets().unwrap().targets, []);
    }
}

struct Machine<'a> {
    testbed: &'a Testbed,
    directory: PathBuf,
    process: Child,
}

impl Machine<'_> {
    fn signal(&self, signal: Signal) {
        kill_process_group(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Calls the Docker plugin about the volume `name`.
    fn docker(&self, method: &str, name: &str, options: Value) -> Result<(), String> {
        let body = json!({ "Name": name, "ID": "container", "Opts": options }).to_string();
        let (mut stream, mut reply) =
            (UnixStream::connect(self.directory.join("socket")).unwrap(), String::new());
        write!(
            stream,
            "POST /VolumeDriver.{method} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        stream.read_to_string(&mut reply).unwrap();
        if reply.starts_with("HTTP/1.0 200") { Ok(()) } else { Err(reply) }
    }

    /// Returns the URL of the file `name` in the only share of this machine, through its proxy.
    fn url(&self, name: &str) -> String {
        let share = fs::read_dir(self.directory.join("shares")).unwrap().next().unwrap().unwrap();
        let record: Value =
            serde_json::from_slice(&fs::read(share.path().join("proxy.json")).unwrap()).unwrap();
        let proxy: SocketAddrV4 = record["proxy"].as_str().unwrap().parse().unwrap();
        format!(
            "nfs://{}/{}/{name}?version=4&nfsport={}",
            proxy.ip(),
            share.file_name().display(),
            proxy.port()
        )
    }

    /// Creates the file `name` with that name as its contents, and syncs it. libnfs reclaims nothing, and fails during the grace
    /// period of a server, so this repeats the attempt.
    fn write(&self, name: &str) {
        let source = self.directory.join("source");
        fs::write(&source, name).unwrap();
        self.testbed.node.wait_until("the file is written", || {
            let output =
                Command::new("timeout").args(["20", "nfs-cp"]).arg(&source).arg(self.url(name)).output();
            output.unwrap().status.success() || {
                std::thread::sleep(std::time::Duration::from_millis(200));
                false
            }
        });
    }

    /// Returns true if a client with the user ID `uid` can read the file that [`Self::write`] has created.
    fn reads_as(&self, uid: u32, name: &str) -> bool {
        let output =
            Command::new("timeout").args(["20", "nfs-cat", &self.url(name)]).uid(uid).output().unwrap();
        output.stdout == name.as_bytes()
    }

    fn reads(&self, name: &str) -> bool {
        self.reads_as(0, name)
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        let _ = kill_process_group(Pid::from_child(&self.process), Signal::KILL);
        let _ = self.process.wait();
    }
}

#[test]
fn a_docker_share_survives_the_death_and_the_departure_of_its_servers() {
    let Some(testbed) = &Testbed::start() else { return };
    let [a, b, c] = ["a", "b", "c"].map(|name| testbed.boot("docker", name));
    a.docker("Create", "files", json!({ "shared": "true", "size": "512MiB" })).unwrap();
    for machine in [&a, &b] {
        machine.docker("Mount", "files", Value::Null).unwrap();
    }
    a.write("from-a");
    b.write("from-b");
    assert!(a.reads("from-b") && b.reads("from-a") && !b.reads_as(65_534, "from-a"));
    assert!(cli_ok(&testbed.node, &["status"]).contains("files, 2 members, served by a"));

    let died = Instant::now();
    drop(a);
    b.write("after-the-death");
    eprintln!("a client wrote again {:.1?} after the death of the server", died.elapsed());
    assert!(testbed.is_served_by("b") && b.reads("from-a") && b.reads("from-b"));

    c.docker("Mount", "files", Value::Null).unwrap();
    assert!(c.docker("Remove", "files", Value::Null).is_err());
    b.docker("Unmount", "files", Value::Null).unwrap();
    c.write("after-the-departure");
    assert!(c.reads("after-the-death"));
    c.docker("Unmount", "files", Value::Null).unwrap();
    // Nobody serves the share now. The dead machine is still a member, and might only be cut off.
    assert!(c.docker("Remove", "files", Value::Null).unwrap_err().contains("ashlar share deny"));
    let cluster = Cluster::new(testbed.node.client.clone());
    let direct = cluster.publish("files", &"d".parse().unwrap(), Access::Exclusive, Takeover::Never);
    assert_eq!(direct.unwrap_err().kind(), ErrorKind::InUse);
    cli_ok(&testbed.node, &["share", "deny", "files", &testbed.share().members[0].host, "--yes"]);
    c.docker("Remove", "files", Value::Null).unwrap();
    testbed.assert_nothing_is_left();
}

/// A new server must write its records, although the programs have left no space.
#[test]
#[ignore = "it copies 240 MiB; `scripts/test shares` runs it"]
fn a_full_share_refuses_writes_and_still_fails_over() {
    let Some(testbed) = &Testbed::start() else { return };
    let [a, b] = ["a", "b"].map(|name| testbed.boot("docker", name));
    a.docker("Create", "files", json!({ "shared": "true", "size": "300MiB", "fs": "xfs" })).unwrap();
    for machine in [&a, &b] {
        machine.docker("Mount", "files", Value::Null).unwrap();
    }
    a.write("before");
    // XFS has taken 64 MiB for its journal.
    let large = testbed.dir.image("large", 280 << 20);
    assert!(!Command::new("nfs-cp").arg(large).arg(a.url("large")).output().unwrap().status.success());
    assert!(testbed.is_served_by("a") && a.reads("before"));
    drop(a);
    testbed.node.wait_until("the other machine serves the share", || {
        std::thread::sleep(std::time::Duration::from_millis(200));
        b.reads("before")
    });
}

#[test]
#[ignore = "it waits for a lease and a grace period; `scripts/test shares` runs it"]
fn a_failure_of_the_server_is_a_finding_until_the_share_works_again() {
    let Some(testbed) = &Testbed::start() else { return };
    let a = testbed.boot("docker", "a");
    a.docker("Create", "files", json!({ "shared": "true", "size": "64MiB" })).unwrap();
    a.docker("Mount", "files", Value::Null).unwrap();
    a.write("before");
    let is_reported = || cli_ok(&testbed.node, &["status"]).contains("share_not_served");
    assert!(!is_reported());
    let group = a.process.id().to_string();
    assert!(Command::new("pkill").args(["-KILL", "-g", &group, "ganesha"]).status().unwrap().success());
    testbed.node.wait_until("the failure is reported", is_reported);
    a.write("after");
    testbed.node.wait_until("the finding has ended", || !is_reported());
}

#[test]
fn a_volume_with_other_contents_is_not_served_and_not_changed() {
    let Some(testbed) = &Testbed::start() else { return };
    let a = testbed.boot("docker", "a");
    let import = |name: &str, fill: &dyn Fn(&Path)| {
        let image = testbed.dir.image(&format!("{name}.raw"), 320 << 20);
        fill(&image);
        cli_ok(&testbed.node, &["volume", "import", image.to_str().unwrap(), name]);
        image
    };
    let mount_as = |name: &str, file_system: &str| {
        let label = format!("shared-files={file_system}");
        cli_ok(&testbed.node, &["group", "label", name, "ashlar.io/owner=docker", &label]);
        let error = a.docker("Mount", name, Value::Null).unwrap_err();
        testbed.assert_nothing_is_left();
        error
    };
    import("raw", &|image| crate::harness::node::overwrite(image, b"a database"));
    assert!(mount_as("raw", "any").contains("it contains data, but neither ext4 nor xfs"));

    let tree = testbed.dir.path("tree");
    fs::create_dir_all(tree.join("photos")).unwrap();
    import("plain", &|image| {
        assert!(
            Command::new("mkfs.ext4").args(["-q", "-d"]).args([&tree, image]).status().unwrap().success()
        );
    });
    assert!(mount_as("plain", "xfs").contains("it contains ext4, not xfs"));
    assert!(mount_as("plain", "any").contains("the volume has files, but is not a share"));

    // A tenant has prepared an ordinary volume, and then uses a clone of it as a share.
    let (tree, victim) = (testbed.dir.path("hostile"), testbed.dir.path("victim"));
    fs::write(&victim, "a file of the machine").unwrap();
    fs::create_dir_all(tree.join(".ashlar-share")).unwrap();
    std::os::unix::fs::symlink(&victim, tree.join(".ashlar-share/reserve")).unwrap();
    import("hostile", &|image| {
        assert!(
            Command::new("mkfs.ext4").args(["-q", "-d"]).args([&tree, image]).status().unwrap().success()
        );
    });
    assert!(mount_as("hostile", "any").contains("neither a directory nor a regular file"));
    assert_eq!(fs::read_to_string(&victim).unwrap(), "a file of the machine");
}

#[test]
fn a_failed_mount_command_leaves_the_volume_as_it_was() {
    let dir = NodeDir::new();
    let node = dir.start();
    cli_ok(&node, &["volume", "create", "db", "--memory", "--size", "8MiB"]);
    let (state, target) = (dir.path("state"), dir.path("mounted"));
    // Whichever of the kernel's NFS client and its initiator is missing, no file system fits into this volume.
    let arguments = [
        "share",
        "mount",
        "db",
        target.to_str().unwrap(),
        "--fs",
        "xfs",
        "--state-dir",
        state.to_str().unwrap(),
    ];
    assert_ne!(node.cli(&arguments).0, 0);
    assert_eq!(node.client.shares().unwrap().shares, []);
}

#[test]
fn an_admin_allows_a_machine_under_the_name_that_its_project_gives_it() {
    let dir = NodeDir::new();
    let node = dir.start();
    cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "1GiB"]);
    cli_ok(&node, &["project", "create", "acme"]);
    let cases = [
        ("acme.files", "a", None, "acme.a-"),
        ("acme.more", "b", Some("--unconfined"), "b-"),
        ("my.files", "c", None, "c-"),
    ];
    for (volume, machine, option, name_start) in cases {
        cli_ok(&node, &["volume", "create", volume, "--size", "8MiB"]);
        let id = KeySeed::load(&dir.path(machine)).unwrap().node_id(&machine.parse().unwrap()).to_string();
        let arguments: Vec<_> = ["share", "allow", volume, &id].into_iter().chain(option).collect();
        let output = cli_ok(&node, &arguments);
        assert!(output.contains(&format!("allowed host {name_start}")), "{output}");
    }
}

/// Once another member has fenced it, the device of the former process would block `sync` and the shutdown of the machine.
#[test]
fn a_restarted_driver_drops_the_device_that_it_had_served() {
    let Some(testbed) = &Testbed::start() else { return };
    cli_ok(&testbed.node, &["volume", "create", "files", "--size", "64MiB"]);
    let (cluster, directory) = (Cluster::new(testbed.node.client.clone()), testbed.dir.path("a"));
    let host = Arc::new(FakeHost::new("a".parse().unwrap()));
    let connection = cluster.publish("files", host.id(), Access::Exclusive, Takeover::Never).unwrap();
    let (volume_id, proxy) = (connection.volume_id, "127.127.0.1:204");
    host.connect(&connection, Transport::Nvme).unwrap();
    host.mount_share(volume_id, proxy.parse().unwrap(), &directory.join("mounted"), &[]).unwrap();
    let share = directory.join(format!("shares/{volume_id}"));
    fs::create_dir_all(&share).unwrap();
    fs::write(share.join("proxy.json"), json!({ "proxy": proxy }).to_string()).unwrap();

    shares(&cluster, host.clone(), &directory).resume();
    assert!(host.volumes().unwrap().is_empty());
}

impl Machine<'_> {
    async fn publication(&self, volume_id: &str) -> ControllerPublishVolumeRequest {
        let info = reply(
            NodeClient::new(channel(&self.directory.join("socket")))
                .node_get_info(NodeGetInfoRequest {})
                .await,
        );
        let (volume_id, node_id) = (volume_id.to_owned(), info.unwrap().node_id);
        ControllerPublishVolumeRequest {
            volume_id,
            node_id,
            volume_capability: Some(many_writers()),
            ..Default::default()
        }
    }

    async fn stage(&self, volume_id: &str) -> Result<(), tonic::Code> {
        let request = NodeStageVolumeRequest {
            volume_id: volume_id.to_owned(),
            staging_target_path: self.directory.join("staged").display().to_string(),
            volume_capability: Some(many_writers()),
            ..Default::default()
        };
        reply(NodeClient::new(channel(&self.directory.join("socket"))).node_stage_volume(request).await)
            .map(drop)
    }
}

fn many_writers() -> VolumeCapability {
    VolumeCapability {
        access_mode: Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() }),
        ..mounted("")
    }
}

#[tokio::test]
#[ignore = "a paused loop device stalls the tests that mount one; `scripts/test shares` runs it"]
async fn a_paused_server_of_a_claim_is_fenced_and_returns_as_a_client() {
    let Some(testbed) = &Testbed::start() else { return };
    let [a, b] = ["a", "b"].map(|name| testbed.boot("csi", name));
    let mut controller = ControllerClient::new(channel(&b.directory.join("socket")));
    let request = CreateVolumeRequest {
        capacity_range: range(64 * MIB, 0),
        volume_capabilities: vec![many_writers()],
        ..new_volume("files")
    };
    let volume = reply(controller.create_volume(request).await).unwrap().volume.unwrap();
    assert_eq!(volume.volume_context["shared"], "true");
    for machine in [&a, &b] {
        assert_eq!(machine.stage(&volume.volume_id).await, Err(tonic::Code::FailedPrecondition));
        reply(controller.controller_publish_volume(machine.publication(&volume.volume_id).await).await)
            .unwrap();
        machine.stage(&volume.volume_id).await.unwrap();
    }
    a.write("before");
    let ControllerPublishVolumeRequest { volume_id, node_id, .. } = a.publication(&volume.volume_id).await;
    assert!(testbed.is_served_by("a"));

    let paused = Instant::now();
    a.signal(Signal::STOP);
    b.write("meanwhile");
    eprintln!("a client wrote again {:.1?} after the pause of the server", paused.elapsed());
    a.signal(Signal::CONT);
    // The former server would not find that file. A connection that its own proxy has begun with it ends without an answer.
    testbed.node.wait_until("the former server is a client", || a.reads("meanwhile"));
    a.write("after");
    assert!(testbed.is_served_by("b") && b.reads("before") && b.reads("after"));

    reply(
        controller.controller_unpublish_volume(ControllerUnpublishVolumeRequest { volume_id, node_id }).await,
    )
    .unwrap();
    testbed.node.wait_until("the machine has lost the share", || !a.reads("before"));
    assert!(b.reads("before"));
}
