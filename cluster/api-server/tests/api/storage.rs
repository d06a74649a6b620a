//! Tests of devices, groups, snapshots, clones and operations through the API, with a fake engine.

use ashlar_api::*;
use ashlar_client::{Client, ClientError};
use ashlar_state::{Action, GroupId, NodeReport};

use crate::common::{Server, block_on};

const DISK: &str = "/dev/nvme1n1";

fn log(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        backing: Backing::Log { thick: false },
        size_bytes: Some(1 << 20),
        block_size_bytes: None,
        read_only: false,
        compression: None,
        replicas: None,
        erasure_code: None,
        min_replicas: None,
        failure_domain: None,
        class: None,
        node_selector: None,
        lanes: None,
        dedup: None,
        encrypt: false,
        limits: QosLimits::default(),
        force: false,
        node: None,
        preferred_node: None,
        labels: std::collections::BTreeMap::new(),
    }
}

fn device(path: &str) -> AddDeviceRequest {
    AddDeviceRequest { path: path.into(), ..Default::default() }
}

#[track_caller]
fn expect_error<T: std::fmt::Debug>(
    reply: Result<T, ClientError>,
    exit_code: u8,
    cause: &str,
) -> ClientError {
    let error = reply.expect_err("the request must fail");
    assert_eq!(error.exit_code, exit_code, "{error:?}");
    assert!(error.detail.cause.contains(cause), "{error:?}");
    error
}

/// Starts a server with two disks, one of which is added as a device.
fn start() -> (Server, Client) {
    let server = Server::start();
    let client = server.client();
    for disk in [DISK, "/dev/nvme2n1"] {
        server.engine().disks.insert(disk.into(), 1 << 40);
    }
    client.add_device(&device(DISK)).unwrap();
    (server, client)
}

#[test]
fn log_volume_requires_only_a_device() {
    let server = Server::start();
    let client = server.client();
    let error = expect_error(client.create_volume(&log("db")), 4, "no device for log-structured volumes");
    assert!(error.detail.hint.contains("ashlar device add"), "{error:?}");
    let reply = server.json("POST", "/v1/devices", r#"{"path":"/srv/disk0","size_bytes":68719476736}"#);
    assert!(reply.starts_with("HTTP/1.1 201"), "{reply}");
    // A volume is log-structured and thin by default.
    let reply = server.json("POST", "/v1/volumes", r#"{"name":"db","size_bytes":1048576}"#);
    assert!(reply.starts_with("HTTP/1.1 201"), "{reply}");
    let volume = client.volume("db").unwrap();
    assert_eq!(volume.backing, Backing::Log { thick: false });
    assert_eq!((volume.space.logical_bytes, volume.space.physical_bytes), (Some(4096), None));
    assert!(reply.contains("\"physical_bytes\":null"), "{reply}");
    let capacity = client.status().unwrap().capacity;
    assert_eq!((capacity.device_bytes, capacity.used_bytes), (64 << 30, Some(1 << 20)));
    assert_eq!(capacity.reclaimable_bytes, 1 << 10);
    client.delete_volume("db").unwrap();
    assert!(server.engine().volumes.is_empty());
}

#[test]
fn devices_from_addition_to_removal() {
    let (server, client) = start();
    let added = client.device(DISK).unwrap();
    assert_eq!((added.size_bytes, added.state, added.operation), (1 << 40, DeviceState::Active, None));
    assert_eq!(added.space.free_bytes, Some(1 << 30));
    assert_eq!(client.device(&added.id.to_string()).unwrap(), added);
    expect_error(client.add_device(&device(DISK)), 4, "already");
    expect_error(client.add_device(&device("/dev/none")), 3, "no file");
    expect_error(client.add_device(&device("nvme1n1")), 2, "absolute");
    expect_error(client.device("/dev/none"), 3, "no device /dev/none");
    let as_image = CreateVolumeRequest { backing: Backing::Image { path: DISK.into() }, ..log("x") };
    expect_error(client.create_volume(&as_image), 4, "is a device of this node");

    client.create_volume(&log("db")).unwrap();
    expect_error(client.remove_device(DISK, None), 4, "no other device");
    client.add_device(&device("/dev/nvme2n1")).unwrap();
    server.engine().full = true;
    assert_eq!(expect_error(client.remove_device(DISK, None), 1, "full").detail.kind, ApiErrorKind::NoSpace);
    server.engine().full = false;
    let operation = client.remove_device(DISK, None).unwrap().unwrap();
    assert_eq!((operation.id, operation.description.as_str()), (1, "drain device /dev/nvme1n1"));
    assert_eq!((operation.state, operation.done_bytes), (OperationState::Running, Some(1)));
    assert_eq!(client.remove_device(DISK, None).unwrap().unwrap(), operation, "the same drain continues");
    let draining = client.device(DISK).unwrap();
    assert_eq!((draining.state, draining.operation), (DeviceState::Draining, Some(1)));
    assert_eq!(client.operation(1).unwrap(), operation);

    // The engine has migrated all data.
    let finish = Action::Report(NodeReport::FinishOperation { operation: 1, failure: None });
    block_on(server.control.submit(finish)).unwrap();
    let ended = client.operations().unwrap().operations;
    assert_eq!((ended.len(), ended[0].state), (1, OperationState::Done));
    assert_eq!(client.device(DISK).unwrap().state, DeviceState::Removed);
    assert_eq!(client.status().unwrap().counts.devices, 1, "removed devices do not count");
    assert_eq!(server.engine().devices.len(), 1);
    assert_eq!(client.remove_device(DISK, None).unwrap(), None);
    let paths: Vec<_> = client.devices().unwrap().devices.into_iter().map(|device| device.path).collect();
    assert_eq!(paths, ["/dev/nvme2n1"]);
    expect_error(client.operation(7), 3, "no operation 7");
    let reply =
        server.as_admin("GET /v1/operations/x HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    assert!(reply.starts_with("HTTP/1.1 400"), "{reply}");
}

#[test]
fn failed_device_raises_a_warning() {
    let (server, client) = start();
    client.create_volume(&log("db")).unwrap();
    let id = client.device(DISK).unwrap().id;
    let fail = Action::Report(NodeReport::FailDevice { device: id, cause: "a write failed".into() });
    block_on(server.control.submit(fail)).unwrap();
    let device = client.device(DISK).unwrap();
    assert_eq!((device.state, device.fault.as_deref()), (DeviceState::Failed, Some("a write failed")));
    let findings = client.status().unwrap().findings;
    assert!(findings.iter().any(|it| it.is(&codes::devices::DEVICE_FAILED)), "{findings:?}");
    expect_error(client.remove_device(DISK, None), 4, "only replica of data of these groups: db");
    let loss = client.device_loss(DISK).unwrap().loss;
    assert_eq!(client.remove_device(DISK, Some(&loss)).unwrap(), None);
    assert!(client.devices().unwrap().devices.is_empty() && server.engine().devices.is_empty());
}

#[test]
fn low_space_raises_a_warning() {
    let (server, client) = start();
    assert_eq!(client.status().unwrap().findings, []);
    let pool = ashlar_control::service::PoolSpace {
        class: ashlar_state::DeviceClass::ANY,
        total_bytes: 100,
        free_bytes: 19,
        threshold_bytes: 20,
        is_low: true,
    };
    server.engine().pools.insert(server.control.state().local_node(), pool);
    let findings = client.status().unwrap().findings;
    assert!(findings.len() == 1 && findings[0].is(&codes::space::POOL_TOO_SMALL), "{findings:?}");
}

#[test]
fn groups_and_their_policy() {
    let (server, client) = start();
    let lz4 = |name: &str| CreateVolumeRequest { compression: Some(Compression::Lz4), ..log(name) };
    client.create_volume(&lz4("vm/boot")).unwrap();
    client.create_volume(&log("vm/data")).unwrap();
    client.create_volume(&log("db")).unwrap();
    expect_error(client.create_volume(&lz4("db/more")), 4, "its compression is none");
    let groups = client.groups().unwrap().groups;
    assert_eq!(groups.iter().map(|group| group.name.as_str()).collect::<Vec<_>>(), ["db", "vm"]);
    let vm = client.group("vm").unwrap();
    assert_eq!(vm, groups[1]);
    assert_eq!((vm.compression, vm.size_bytes, vm.snapshots), (Compression::Lz4, 2 << 20, 0));
    assert_eq!(vm.volumes, ["vm/boot", "vm/data"]);
    assert_eq!(vm.space.logical_bytes, Some(4096));

    let none = UpdateGroupRequest { compression: Some(Compression::None), ..Default::default() };
    assert_eq!(client.update_group("vm", &none).unwrap().compression, Compression::None);
    let policies: Vec<Compression> =
        server.engine().policies.values().map(|policy| policy.compression).collect();
    assert_eq!(policies, [Compression::None; 2]);
    expect_error(client.update_group("vm", &UpdateGroupRequest::default()), 2, "changes nothing");
    expect_error(client.group("vn"), 3, "no group vn");
    expect_error(client.update_group("vn", &none), 3, "no group vn");
    let reply = server.json("PATCH", "/v1/groups/vm", r#"{"compression":"zip"}"#);
    assert!(reply.starts_with("HTTP/1.1 400") && reply.contains("lz4"), "{reply}");
}

#[test]
fn snapshots_from_creation_to_deletion() {
    let (server, client) = start();
    for name in ["vm/boot", "vm/data", "db"] {
        client.create_volume(&log(name)).unwrap();
    }
    let made = client.create_snapshot("vm@a").unwrap();
    assert_eq!((made.name.as_str(), made.group.as_str(), made.id), ("vm@a", "vm", 7));
    let held: Vec<_> = made.volumes.iter().map(|held| (held.volume.as_str(), held.size_bytes)).collect();
    assert_eq!(held, [("vm/boot", 1 << 20), ("vm/data", 1 << 20)]);
    assert_eq!((made.exclusive_bytes, made.shared_bytes), (Some(1), Some(2)));
    assert_eq!(client.snapshot("vm@a").unwrap(), made);
    expect_error(client.create_snapshot("vm@a"), 4, "with that name");
    expect_error(client.create_snapshot("vm/boot"), 2, "GROUP@SNAPSHOT");
    expect_error(client.create_snapshot("none@a"), 3, "no group none");
    client.create_snapshot("db@x").unwrap();
    client.create_snapshot("vm@b").unwrap();
    let names = |group| {
        let list = client.snapshots(group).unwrap().snapshots;
        list.into_iter().map(|snapshot| snapshot.name).collect::<Vec<_>>()
    };
    assert_eq!(names(None), ["db@x", "vm@a", "vm@b"]);
    assert_eq!(names(Some("vm")), ["vm@a", "vm@b"]);
    expect_error(client.snapshots(Some("none")), 3, "no group none");
    assert_eq!(client.volume("vm/boot").unwrap().snapshots, 2);
    assert_eq!(client.group("vm").unwrap().snapshots, 2);
    assert_eq!(client.status().unwrap().counts.snapshots, 3);

    // A slow space query times out, blocks no other request, and does not hide the values that are known.
    {
        let mut engine = server.engine();
        let db = *engine.snapshots.iter().find(|(_, id)| *id == 14).expect("db@x is the second snapshot");
        engine.slow.insert(db.0);
    }
    client.volumes().unwrap();
    let list = client.snapshots(None).unwrap().snapshots;
    let known: Vec<_> = list.iter().map(|snapshot| (&*snapshot.name, snapshot.exclusive_bytes)).collect();
    assert_eq!(known, [("db@x", None), ("vm@a", Some(1)), ("vm@b", Some(1))]);
    server.engine().slow.clear();

    let larger = UpdateVolumeRequest { size_bytes: Some(2 << 20), ..Default::default() };
    client.update_volume("vm/data", &larger).unwrap();
    assert_eq!(client.restore_snapshot("vm@b", false).unwrap().name, "vm@b");
    assert_eq!(client.volume("vm/data").unwrap().size_bytes, 1 << 20);
    client.restore_snapshot("vm@a", false).unwrap();
    assert_eq!(server.engine().restored, [21, 7]);

    let server = server.restart();
    let client = server.client();
    assert_eq!(client.snapshots(None).unwrap().snapshots.len(), 3, "the snapshots are retained");
}

#[test]
fn preparing_a_clone_does_not_block_other_requests() {
    let (server, client) = start();
    client.create_volume(&log("vm/boot")).unwrap();
    client.create_snapshot("vm@a").unwrap();
    server.engine().settling = true;
    let cloning = std::thread::spawn({
        let client = client.clone();
        move || client.clone_volume("vm@a", "vm/copy").unwrap()
    });
    // The clone request may or may not have arrived yet. Either way it completes after this one.
    client.create_volume(&log("other")).unwrap();
    assert!(!cloning.is_finished() && client.volume("vm/copy").is_err());
    server.engine().settling = false;
    assert_eq!(cloning.join().unwrap().name, "vm/copy");
}

#[test]
fn a_new_group_of_clones_has_the_lanes_of_its_source() {
    let (_server, client) = start();
    for (name, lanes) in [("vm/boot", 3), ("db", 1)] {
        let mut request = log(name);
        (request.lanes, request.size_bytes) = (Some(lanes), Some(1 << 30));
        client.create_volume(&request).unwrap();
    }
    for (snapshot, group, lanes) in [("vm@a", "x", 3), ("db@a", "y", 1)] {
        client.create_snapshot(snapshot).unwrap();
        client.clone_volume(snapshot, group).unwrap();
        assert_eq!(client.group(group).unwrap().lanes, lanes);
    }
}

#[test]
fn clones_outlive_their_snapshot() {
    let (server, client) = start();
    for name in ["vm/boot", "vm/data", "db"] {
        client.create_volume(&log(name)).unwrap();
    }
    client.create_snapshot("vm@a").unwrap();
    client.create_snapshot("db@a").unwrap();
    let clone = client.clone_volume("vm@a/boot", "vm/test").unwrap();
    assert_eq!((clone.name.as_str(), clone.origin.as_deref()), ("vm/test", Some("vm@a")));
    assert_eq!(client.clone_volume("db@a", "db/test").unwrap().name, "db/test");
    assert_eq!(client.snapshot("vm@a").unwrap().clones, ["vm/test"]);
    expect_error(client.clone_volume("vm@a", "x"), 2, "contains 2 volumes");
    expect_error(client.clone_volume("vm/none", "x"), 3, "no volume vm/none");
    expect_error(client.clone_volume("vm@a/boot", "x y"), 2, "' '");
    for name in ["other/x", "third/x"] {
        assert_eq!(client.clone_volume("vm@a/boot", name).unwrap().origin.as_deref(), Some("vm@a"));
    }
    assert_eq!(client.snapshot("vm@a").unwrap().clones, ["other/x", "third/x", "vm/test"]);
    assert_eq!(client.volumes().unwrap().volumes.len(), 7);
    assert_eq!(server.engine().volumes.len(), 8, "both clones share one base");

    client.delete_snapshot("vm@a").unwrap();
    expect_error(client.delete_snapshot("vm@a"), 3, "no snapshot vm@a");
    assert_eq!(server.engine().snapshots.len(), 1);
    assert_eq!(client.volume("other/x").unwrap().origin.as_deref(), Some("vm@a (deleted)"));
    let flattening = client.flatten_volume("other/x").unwrap().unwrap();
    assert_eq!((flattening.kind.as_str(), flattening.state), ("flatten", OperationState::Running));
    assert_eq!(client.volume("other/x").unwrap().operation, Some(flattening.id));
    // This node has no task that would free the copies.
    assert_eq!(client.cancel_operation(flattening.id).unwrap().state, OperationState::Running);
    assert_ne!(client.flatten_volume("other/x").unwrap().unwrap().id, flattening.id);
    assert_eq!(client.operation(flattening.id).unwrap().state, OperationState::Cancelled);
    assert_eq!(client.flatten_volume("vm/data").unwrap(), None);

    // The name of a group that only holds the data of clones is free.
    for name in ["vm/boot", "vm/data", "vm/test"] {
        client.delete_volume(name).unwrap();
    }
    assert_eq!(client.rename_group("other", "vm").unwrap().volumes, ["vm/x"]);
    expect_error(client.rename_group("third", "vm"), 4, "exists");
}

#[test]
fn diff_is_paginated() {
    let (server, client) = start();
    for name in ["vm/boot", "vm/data", "db"] {
        client.create_volume(&log(name)).unwrap();
    }
    for name in ["vm@a", "vm@b", "db@a"] {
        client.create_snapshot(name).unwrap();
    }
    let mut found = Vec::new();
    let mut from = Some(0);
    while let Some(offset) = from {
        let part = client.diff("vm@a", Some("vm@b"), Some("data"), offset).unwrap();
        assert_eq!((part.volume.as_str(), part.to.as_deref()), ("vm/data", Some("vm@b")));
        assert_eq!(part.extents.len(), 4);
        found.extend(part.extents.iter().map(|extent| extent.offset_bytes));
        from = part.next_offset_bytes;
    }
    assert_eq!(found, (0..16).map(|n| n << 16).collect::<Vec<u64>>());
    let query = server.engine().diffs[0];
    assert_ne!(query.group, GroupId(0));
    assert_eq!((query.from, query.to, query.offset_bytes), (7, Some(14), 0));
    assert_eq!(client.diff("db@a", None, None, 0).unwrap().to, None);
    expect_error(client.diff("vm@a", None, None, 0), 2, "contains 2 volumes");
    expect_error(client.diff("vm@b", Some("vm@a"), Some("data"), 0), 2, "not a later snapshot");
    expect_error(client.diff("vm@a", Some("db@a"), Some("data"), 0), 2, "belongs to another group");
    expect_error(client.diff("vm@a", Some("vm@c"), Some("data"), 0), 3, "no snapshot vm@c");
    expect_error(client.diff("vm@a", None, Some("none"), 0), 3, "no such volume");
    let get = |path: &str| {
        server.as_admin(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"))
    };
    assert!(get("/v1/snapshots/db@a/diff?extents_max=0").starts_with("HTTP/1.1 400"));
    assert!(get("/v1/snapshots/db@a/diff?extents_max=2").contains("\"next_offset_bytes\":131072"));
}

#[test]
fn full_pool_rejects_changes_and_preserves_the_state() {
    let (server, client) = start();
    client.create_volume(&log("db")).unwrap();
    server.engine().full = true;
    let thick = CreateVolumeRequest { backing: Backing::Log { thick: true }, ..log("thick") };
    let error = expect_error(client.create_volume(&thick), 1, "the devices are full");
    assert_eq!(
        (error.detail.request.as_str(), error.detail.kind),
        ("create volume thick", ApiErrorKind::NoSpace)
    );
    expect_error(client.create_snapshot("db@a"), 1, "the devices are full");
    assert_eq!(client.volumes().unwrap().volumes.len(), 1);
    server.engine().full = false;
    client.create_volume(&thick).unwrap();
    client.create_snapshot("db@a").unwrap();
}
