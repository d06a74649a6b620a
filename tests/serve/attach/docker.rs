//! The Docker plugin over its socket, with a fake host.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use ashlar_attach::{FakeHost, Host as _, Transport};
use ashlar_client::Client;
use ashlar_client::credentials::Credentials;
use ashlar_docker::{Plugin, Settings};
use serde_json::{Value, json};

use super::*;

/// A machine with a running plugin.
struct Machine {
    host: Arc<FakeHost>,
    plugin: Arc<Plugin>,
    socket: PathBuf,
    running: async_channel::Sender<()>,
    server: JoinHandle<()>,
}

impl Machine {
    fn boot(dir: &NodeDir, cluster: &Cluster, name: &str) -> Self {
        Self::start(dir, cluster, Arc::new(FakeHost::new(id(name))), "")
    }

    fn start(dir: &NodeDir, cluster: &Cluster, host: Arc<FakeHost>, prefix: &str) -> Self {
        let settings = Settings {
            state_dir: dir.path(&host.id().name()),
            prefix: prefix.to_owned(),
            node: Some("test".to_owned()),
            transport: Transport::Nvme,
            takeover_delay: Duration::ZERO,
        };
        // A child that another test is spawning may briefly share the lock of the previous plugin.
        let began = std::time::Instant::now();
        let plugin = loop {
            let shares = crate::shares::shares(cluster, host.clone(), &settings.state_dir);
            match Plugin::open(cluster.clone(), host.clone(), shares, settings.clone()) {
                Err(_) if began.elapsed() < TIMEOUT => std::thread::yield_now(),
                opened => break Arc::new(opened.unwrap()),
            }
        };
        let socket = settings.state_dir.join("socket");
        let (listener, served) = (UnixListener::bind(&socket).unwrap(), Arc::clone(&plugin));
        let (running, stop) = async_channel::bounded(1);
        let serve = move || ashlar_docker::serve(served, listener, async { _ = stop.recv().await }).unwrap();
        Self { host, plugin, socket, running, server: std::thread::spawn(serve) }
    }

    fn stop(self) -> Arc<FakeHost> {
        self.running.close();
        self.server.join().unwrap();
        std::fs::remove_file(self.socket).unwrap();
        self.host
    }

    fn call(&self, method: &str, body: &Value) -> std::result::Result<Value, String> {
        let (mut stream, body, mut reply) =
            (UnixStream::connect(&self.socket).unwrap(), body.to_string(), String::new());
        let request =
            format!("POST /VolumeDriver.{method} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_string(&mut reply).unwrap();
        let (head, body) = reply.split_once("\r\n\r\n").unwrap();
        let body: Value = serde_json::from_str(body).unwrap();
        if head.contains(" 200 ") { Ok(body) } else { Err(body["Err"].as_str().unwrap().to_owned()) }
    }

    #[track_caller]
    fn ok(&self, method: &str, user: &str) -> Value {
        self.call(method, &json!({ "Name": "db", "ID": user, "Opts": null })).unwrap()
    }

    #[track_caller]
    fn fails(&self, method: &str, user: &str, text: &str) {
        let error = self.call(method, &json!({ "Name": "db", "ID": user })).unwrap_err();
        assert!(error.contains(text), "{error}");
    }

    fn is_idle(&self) -> bool {
        self.host.mounts().is_empty() && self.host.connections().is_empty()
    }

    fn maintain_until_released(&self, node: &Node) {
        node.wait_until("the volume is released", || {
            self.plugin.maintain();
            self.is_idle() && target_count(node) == 0
        });
    }
}

#[test]
fn mounts_are_counted_by_id_across_a_restart() {
    let (dir, node, cluster) = start();
    let a = Machine::boot(&dir, &cluster, "a");
    assert_eq!(a.ok("Capabilities", "")["Capabilities"]["Scope"], "global");
    assert_eq!(a.ok("Path", "")["Mountpoint"], "");
    let paths = ["1", "1", "2"].map(|user| a.ok("Mount", user)["Mountpoint"].clone());
    assert!(paths.iter().all(|path| json!([path]) == json!(a.host.mounts())));
    assert_eq!(node.client.host("a").unwrap().node.as_deref(), Some("test"));

    let a = Machine::start(&dir, &cluster, a.stop(), "");
    a.plugin.maintain();
    for user in ["2", "2", "unknown"] {
        a.ok("Unmount", user);
    }
    assert_eq!(a.ok("Get", "")["Volume"]["Mountpoint"], paths[0]);
    a.fails("Remove", "", "in use");
    a.ok("Unmount", "1");
    assert!(a.is_idle() && target_count(&node) == 0);
    a.ok("Remove", "");
    a.ok("Remove", "");
    a.fails("Get", "", "no such volume");
    a.fails("Mount", "1", "no such volume");
}

#[test]
fn creation_validates_its_input_and_is_atomic() {
    let (dir, node, cluster) = start();
    let a = Machine::start(&dir, &cluster, Arc::new(FakeHost::new(id("a"))), "docker-");
    let create = |name, options| a.call("Create", &json!({ "Name": name, "Opts": options }));
    a.host.fail_next("ensure_file_system");
    for (name, options, text) in [
        ("../x", json!({}), "invalid"),
        ("", json!({}), "invalid"),
        ("x", json!({ "colour": "red" }), "unknown"),
        ("x", json!({ "size": 1 }), "parse"),
        ("x", json!({ "size": "100MiB", "fs": "xfs" }), "needs 300"),
        ("x", json!({ "snapshot": "db@s" }), "docker-db"),
        ("x", json!({ "transport": "iscsi" }), "--transport"),
        ("x", json!({ "fs": "xfs" }), "injected"),
    ] {
        let error = create(name, options).unwrap_err();
        assert!(error.contains(text), "{error}");
        assert_eq!(volume_names(&node), ["db"]);
    }
    for _ in 0..2 {
        create("x", json!({ "size": "10GiB", "fs": "xfs", "compress": "zstd", "dedup": "d" })).unwrap();
    }
    assert!(a.host.format_count() == 1 && a.is_idle() && target_count(&node) == 0);
    let group = node.client.group("docker-x").unwrap();
    assert_eq!(
        (group.size_bytes, group.compression.as_str(), group.dedup.as_deref()),
        (10 << 30, "zstd", Some("d"))
    );
    assert_eq!(a.ok("List", "")["Volumes"], json!([{ "Name": "x", "Mountpoint": "" }]));
}

#[test]
fn failures_and_reboots_leak_nothing() {
    let (dir, node, cluster) = start();
    let a = Machine::boot(&dir, &cluster, "a");
    for step in ["connect", "ensure_file_system", "mount"] {
        a.host.fail_next(step);
        a.fails("Mount", "1", "injected");
        assert!(a.is_idle() && target_count(&node) == 0, "{step}");
    }
    for step in ["unmount", "disconnect"] {
        a.ok("Mount", "1");
        a.host.fail_next(step);
        a.fails("Unmount", "1", "injected");
        a.maintain_until_released(&node);
    }

    // A container keeps its access after `docker cp` has used its mount ID.
    a.ok("Mount", "1");
    a.host.bind(&a.host.mounts()[0], &dir.path("container"), false).unwrap();
    a.ok("Unmount", "1");
    assert_eq!((a.host.connections().len(), target_count(&node)), (1, 1));

    a.ok("Mount", "2");
    a.stop();
    let a = Machine::boot(&dir, &cluster, "a");
    a.maintain_until_released(&node);
    a.host.set_foreign_data(node.client.volume("db").unwrap().id);
    a.fails("Mount", "3", "was not formatted");
    assert!(a.is_idle() && target_count(&node) == 0);
}

#[test]
fn a_dead_host_loses_its_volume_and_cannot_disturb_the_next() {
    let (dir, node, cluster) = start();
    let [a, b] = ["a", "b"].map(|name| Machine::boot(&dir, &cluster, name));
    let open = |machine: &Machine| {
        connect(&node, &machine.host.connections()[0], &machine.host.id().name()).unwrap()
    };
    let cut_off = |machine: &Machine, kernel: Host| {
        drop(kernel);
        machine.host.lose_paths(machine.host.connections()[0].volume_id);
        node.wait_until("the connection has ended", || !cluster.publications("db").unwrap()[0].is_connected);
    };
    a.ok("Mount", "1");
    let kernel = open(&a);
    b.fails("Mount", "2", "in use by host a");
    cut_off(&a, kernel);
    b.fails("Remove", "", "in use by host a");
    b.ok("Mount", "2");
    let kernel = open(&b);
    a.fails("Mount", "3", "in use by host b");

    // The volume returns to a host that still has the dead mount.
    cut_off(&b, kernel);
    b.fails("Unmount", "2", "all paths are down");
    a.ok("Mount", "3");
    assert!(a.host.mount_at(&a.host.mounts()[0]).unwrap().unwrap().volume_id.is_some());
    let mut kernel = open(&a);
    a.ok("Unmount", "1");
    b.ok("Unmount", "2");
    assert!(b.is_idle() && writes(&mut kernel, 1));
}

#[test]
fn an_api_outage_is_not_mistaken_for_a_missing_volume() {
    let (dir, node, _) = start();
    let client = Client::new(&format!("127.0.0.1:1,{}", node.api), Credentials::of_node(node.data()));
    let is_up = Arc::new(AtomicBool::new(true));
    let set_up = {
        let is_up = Arc::clone(&is_up);
        move |value| is_up.store(value, Ordering::SeqCst)
    };
    let cluster = Cluster::reloading(move || {
        if is_up.load(Ordering::SeqCst) {
            client.clone()
        } else {
            Client::new("127.0.0.1:1", Credentials::none())
        }
    });
    let [a, b] = ["a", "b"].map(|name| Machine::boot(&dir, &cluster, name));
    a.ok("Mount", "1");
    set_up(false);
    for method in ["Create", "Get", "List", "Mount", "Remove"] {
        b.fails(method, "1", "cannot reach");
    }
    a.plugin.maintain();
    for method in ["Get", "Mount", "Unmount"] {
        a.ok(method, "2");
    }
    a.fails("Unmount", "1", "cannot reach");
    assert!(a.is_idle());
    set_up(true);
    a.maintain_until_released(&node);
}

#[test]
fn volumes_of_others_are_hidden_and_survive() {
    let (dir, node, cluster) = start();
    let a = Machine::boot(&dir, &cluster, "a");
    let call =
        |method, name: &str, options| a.call(method, &json!({ "Name": name, "ID": "1", "Opts": options }));
    run(&node, "volume create csi-pvc --size 16MiB --label ashlar.io/owner=csi");
    run(&node, "volume create manual --size 16MiB");
    run(&node, "volume create partial/incomplete --size 16MiB");
    run(&node, "snapshot create manual@s");
    for name in ["csi-pvc", "manual", "partial"] {
        for (method, text) in
            [("Get", "no such"), ("Mount", "no such"), ("Create", "not belong"), ("Remove", "not belong")]
        {
            let error = call(method, name, json!({})).unwrap_err();
            assert!(error.contains(text), "{method} {name}: {error}");
        }
    }
    assert!(call("Create", "copy", json!({ "snapshot": "manual@s" })).unwrap_err().contains("not belong"));
    assert_eq!(a.ok("List", "")["Volumes"], json!([{ "Name": "db", "Mountpoint": "" }]));
    assert_eq!(volume_names(&node), ["csi-pvc", "db", "manual", "partial/incomplete"]);

    run(&node, "group label manual ashlar.io/owner=docker");
    call("Create", "copy", json!({ "snapshot": "manual@s" })).unwrap();
    assert!(call("Remove", "manual", json!({})).unwrap_err().contains("it has snapshots"));
    call("Remove", "copy", json!({})).unwrap();
}

#[test]
fn a_confined_token_puts_all_names_into_its_project() {
    let (dir, node, _) = start();
    run(&node, "project create acme");
    let credentials = token(&dir, &node, "acme", "--role operator --project acme");
    let a = Machine::boot(&dir, &Cluster::new(Client::new(&node.api, credentials)), "a");
    a.call("Create", &json!({ "Name": "db", "Opts": { "size": "16MiB", "dedup": "d" } })).unwrap();
    a.ok("Mount", "1");
    assert_eq!(volume_names(&node), ["acme.db", "db"]);
    assert_eq!(a.ok("List", "")["Volumes"][0]["Name"], "db");
    assert!(writes(&mut connect(&node, &a.host.connections()[0], "a").unwrap(), 1));
    assert!(node.client.host("acme.a").unwrap().targets[0].starts_with("acme.exclusive-"));
    a.ok("Unmount", "1");
    a.ok("Remove", "");
    assert!(volume_names(&node) == ["db"] && target_count(&node) == 0);
}
