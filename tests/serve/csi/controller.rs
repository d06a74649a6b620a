//! The controller and identity services.

use std::cell::Cell;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use ashlar_csi::NodeSettings;
use ashlar_csi::proto::*;
use ashlar_load::client::{Data, io};
use futures_lite::future::race;
use tonic::Code;

use super::fixture::*;
use crate::harness::binary;
use crate::harness::node::cli_ok;

#[tokio::test]
async fn bad_requests_get_the_specified_code_and_create_nothing() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let source = csi.volume("source").await;
    let with = |key, value| CreateVolumeRequest { parameters: map(&[(key, value)]), ..new_volume("v") };
    let sized = |min, max| CreateVolumeRequest { capacity_range: range(min, max), ..new_volume("v") };
    let used_as =
        |all: &[VolumeCapability]| CreateVolumeRequest { volume_capabilities: all.into(), ..new_volume("v") };
    let shared = block(Mode::MultiNodeMultiWriter);
    let cases = [
        (new_volume(""), Code::InvalidArgument),
        (used_as(&[block(Mode::MultiNodeReaderOnly)]), Code::InvalidArgument),
        (with("replcas", "1"), Code::InvalidArgument),
        (with("replicas", "0"), Code::InvalidArgument),
        (with("size", "1GiB"), Code::InvalidArgument),
        (with("backup", "unscheduled"), Code::InvalidArgument),
        (with("bandwidth-max", "1KiB"), Code::InvalidArgument),
        (sized(-1, 0), Code::InvalidArgument),
        (sized(2 * MIB, MIB), Code::InvalidArgument),
        (sized(i64::MAX, 0), Code::OutOfRange),
        (sized(16 * MIB + 1, 16 * MIB + 2), Code::OutOfRange),
        (sized(0, MIB), Code::OutOfRange),
        (used_as(&[]), Code::InvalidArgument),
        (used_as(&[mounted("ntfs")]), Code::InvalidArgument),
        (
            CreateVolumeRequest { volume_capabilities: vec![shared], ..with("shared", "true") },
            Code::InvalidArgument,
        ),
        (new_clone("v", "unknown"), Code::NotFound),
        (new_clone("v", &format!("{source}@unknown")), Code::NotFound),
        (
            CreateVolumeRequest { capacity_range: range(0, 8 * MIB), ..new_clone("v", &source) },
            Code::OutOfRange,
        ),
        (CreateVolumeRequest { name: "source".into(), ..sized(32 * MIB, 0) }, Code::AlreadyExists),
        (CreateVolumeRequest { name: "source".into(), ..sized(0, 8 * MIB) }, Code::AlreadyExists),
        (CreateVolumeRequest { name: "source".into(), ..with("compress", "lz4") }, Code::AlreadyExists),
        (CreateVolumeRequest { capacity_range: None, ..new_clone("source", &source) }, Code::AlreadyExists),
    ];
    for (request, code) in cases {
        assert_eq!(csi.create(request.clone()).await, Err(code), "{request:?}");
        assert_eq!(fixture.counts(), [1, 0, 0], "{request:?}");
    }
    assert_eq!(csi.expand(&source, i64::MAX).await, Err(Code::OutOfRange));
    assert_eq!(csi.expand(&source, MIB).await, Ok(16 * MIB));
    assert_eq!(csi.create(used_as(&[mounted("xfs")])).await.unwrap().capacity_bytes, 300 * MIB);
}

#[tokio::test]
async fn delayed_delete_spares_a_new_volume_of_the_same_name() {
    let fixture = Fixture::new();
    let (csi, name) = (fixture.driver("a"), "any name/\u{e4}@");
    let first = csi.volume(name).await;
    csi.delete(&first).await.unwrap();
    let second = csi.volume(name).await;
    csi.delete(&first).await.unwrap();
    assert_eq!(csi.volume(name).await, second);
}

#[tokio::test]
async fn single_writer_is_fenced_before_the_next_one_is_admitted() {
    let fixture = Fixture::new();
    let (a, b, shared) = (fixture.driver("a"), fixture.driver("b"), block(Mode::MultiNodeMultiWriter));
    let id = a.volume("v").await;
    a.grant(&id, mounted("")).await.unwrap();
    let mut first = fixture.connect(&a, &id);
    first.write(1, 0, &[1; 512]);
    assert_eq!(b.grant(&id, mounted("")).await, Err(Code::FailedPrecondition));
    assert_eq!(b.grant(&id, shared.clone()).await, Err(Code::FailedPrecondition));
    assert_eq!(a.grant(&id, shared.clone()).await, Err(Code::AlreadyExists));
    assert_eq!(a.delete(&id).await, Err(Code::FailedPrecondition));

    a.revoke(&id).await.unwrap();
    b.grant(&id, shared.clone()).await.unwrap();
    let late = first.queue.call(
        io::write(1, 0, 1, false),
        Data::ToController(512),
        &[2; 512],
        Duration::from_secs(30),
    );
    assert!(late.is_err());
    assert_eq!(fixture.connect(&b, &id).read(1, 0, 512), [1; 512]);

    a.grant(&id, shared).await.unwrap();
    fixture.connect(&a, &id).write(1, 0, &[3; 512]);
    assert_eq!(fixture.connect(&b, &id).read(1, 0, 512), [3; 512]);
}

#[tokio::test]
async fn snapshots_and_clones_outlive_their_sources() {
    let fixture = Fixture::new();
    let (csi, name) = (fixture.driver("a"), "s".repeat(128));
    let id = csi.volume("v").await;
    csi.grant(&id, mounted("")).await.unwrap();
    fixture.connect(&csi, &id).write(1, 0, &[1; 512]);
    let snapshot = csi.snapshot(&id, &name).await.unwrap();
    assert!(snapshot.len() <= 128);
    fixture.connect(&csi, &id).write(1, 0, &[2; 512]);
    let clone = csi.create(new_clone("clone", &id)).await.unwrap();
    assert_eq!(csi.snapshot(&clone.volume_id, &name).await, Err(Code::AlreadyExists));
    assert_eq!(csi.delete(&id).await, Err(Code::FailedPrecondition));
    csi.revoke(&id).await.unwrap();
    csi.delete(&id).await.unwrap();

    assert_eq!(csi.grant(&id, mounted("")).await, Err(Code::NotFound));
    let listed = reply(csi.controller().list_volumes(ListVolumesRequest::default()).await).unwrap();
    assert_eq!(listed.entries.len(), 1);
    let request = ListSnapshotsRequest { source_volume_id: id.clone(), ..Default::default() };
    assert_eq!(reply(csi.controller().list_snapshots(request).await).unwrap().entries.len(), 1);
    let restored = csi.create(new_clone("v", &snapshot)).await.unwrap();
    csi.delete_snapshot(&snapshot).await.unwrap();
    assert_eq!(fixture.counts(), [2, 0, 0]);

    for (volume, request, byte) in
        [(restored, new_clone("v", &snapshot), 1), (clone, new_clone("clone", &id), 2)]
    {
        assert_eq!(csi.create(request).await.as_ref(), Ok(&volume));
        csi.grant(&volume.volume_id, mounted("")).await.unwrap();
        assert_eq!(fixture.connect(&csi, &volume.volume_id).read(1, 0, 512), [byte; 512]);
        csi.revoke(&volume.volume_id).await.unwrap();
        csi.delete(&volume.volume_id).await.unwrap();
    }
    fixture
        .node
        .wait_until("all groups are deleted", || fixture.node.client.groups().unwrap().groups.is_empty());
}

#[tokio::test]
async fn a_claim_is_restored_more_often_than_a_chain_of_clones_has_links() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let mut id = csi.volume("v").await;
    let mut snapshots = Vec::new();
    for generation in 1..=18 {
        csi.grant(&id, mounted("")).await.unwrap();
        fixture.connect(&csi, &id).write(1, u64::from(generation) * 8, &[generation; 512]);
        csi.revoke(&id).await.unwrap();
        let snapshot = csi.snapshot(&id, &format!("s{generation}")).await.unwrap();
        csi.delete(&id).await.unwrap();
        id = csi.create(new_clone("v", &snapshot)).await.unwrap().volume_id;
        snapshots.push(snapshot);
    }
    for snapshot in &snapshots {
        csi.delete_snapshot(snapshot).await.unwrap();
    }
    fixture
        .node
        .wait_until("the ancestors are gone", || fixture.node.client.groups().unwrap().groups.len() == 1);
    // A repeated request still recognises the flattened volume.
    assert_eq!(csi.create(new_clone("v", &snapshots[17])).await.unwrap().volume_id, id);
    csi.grant(&id, mounted("")).await.unwrap();
    let mut host = fixture.connect(&csi, &id);
    for generation in 1..=18 {
        assert_eq!(host.read(1, u64::from(generation) * 8, 512), [generation; 512]);
    }
}

/// Interrupts each call after the same number of API requests.
struct Interruption<'a> {
    fixture: &'a Fixture,
    responses: i64,
    has_occurred: Cell<bool>,
}

impl Interruption<'_> {
    async fn retry<T: PartialEq + std::fmt::Debug>(&self, call: impl AsyncFn() -> Result<T, Code>) -> T {
        self.fixture.fail_after(self.responses);
        let first = call().await;
        self.fixture.fail_after(i64::MAX);
        let second = call().await;
        assert!(first == second || first == Err(Code::Unavailable), "{first:?}, then {second:?}");
        self.has_occurred.set(self.has_occurred.get() || first.is_err());
        second.unwrap()
    }
}

#[tokio::test]
async fn retry_completes_a_call_that_was_interrupted_at_any_request() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    for responses in 0.. {
        let fault = Interruption { fixture: &fixture, responses, has_occurred: Cell::new(false) };
        let id = fault.retry(async || csi.create(new_volume("v")).await).await.volume_id;
        assert_eq!(fault.retry(async || csi.expand(&id, 20 * MIB).await).await, 20 * MIB);
        fault.retry(async || csi.grant(&id, mounted("")).await).await;
        fault.retry(async || csi.stage(&id, mounted("")).await).await;
        let snapshot = fault.retry(async || csi.snapshot(&id, "s").await).await;
        for source in [&id, &snapshot] {
            let clone = fault.retry(async || csi.create(new_clone("clone", source)).await).await;
            assert_eq!((clone.capacity_bytes, fixture.counts()), (32 * MIB, [2, 1, 1]));
            fault.retry(async || csi.delete(&clone.volume_id).await).await;
        }
        fault.retry(async || csi.unstage(&id).await).await;
        fault.retry(async || csi.revoke(&id).await).await;
        fault.retry(async || csi.delete(&id).await).await;
        fault.retry(async || csi.delete_snapshot(&snapshot).await).await;
        assert_eq!((fixture.counts(), csi.counts()), ([0; 3], [0; 2]));
        if !fault.has_occurred.get() {
            return assert!(responses > 10);
        }
    }
}

#[tokio::test]
async fn interrupted_clone_of_a_deleted_volume_leaves_nothing() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let id = csi.volume("v").await;
    for responses in 0.. {
        fixture.fail_after(responses);
        assert_eq!(csi.create(new_clone("clone", &id)).await, Err(Code::Unavailable));
        if fixture.counts() == [2, 1, 0] {
            break;
        }
    }
    fixture.fail_after(i64::MAX);
    csi.delete(&id).await.unwrap();
    assert_eq!(csi.create(new_clone("clone", &id)).await, Err(Code::NotFound));
    assert_eq!(fixture.counts(), [0; 3]);
}

#[tokio::test]
async fn cancelled_call_excludes_others_until_it_ends() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let id = csi.volume("v").await;
    fixture.node.signal("STOP");
    assert_eq!(race(csi.delete(&id), csi.delete(&id)).await, Err(Code::Aborted));
    assert_eq!(csi.expand(&id, 32 * MIB).await, Err(Code::Aborted));
    fixture.node.signal("CONT");
    fixture.node.wait_until("the volume is deleted", || fixture.counts() == [0; 3]);
}

#[tokio::test]
async fn listing_continues_after_deletions() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let mut ids = [csi.volume("a").await, csi.volume("b").await, csi.volume("c").await];
    ids.sort();
    let list = async |token: &str| {
        let request = ListVolumesRequest { max_entries: 1, starting_token: token.into() };
        let page = reply(csi.controller().list_volumes(request).await)?;
        Ok((Vec::from_iter(page.entries.into_iter().map(|it| it.volume.unwrap().volume_id)), page.next_token))
    };
    assert_eq!(list("1").await, Err(Code::Aborted));
    let (first, token) = list("").await.unwrap();
    assert_eq!(first, ids[..1]);
    csi.delete(&ids[1]).await.unwrap();
    assert_eq!(list(&token).await, Ok((ids[2..].into(), String::new())));
}

#[tokio::test]
async fn capacity_and_placement_follow_topology_and_redundancy() {
    let fixture = Fixture::new();
    let disk = fixture.dir.path("disk1");
    cli_ok(&fixture.node, &["device", "add", disk.to_str().unwrap(), "--size", "4GiB"]);
    let zone = |name| Topology { segments: map(&[("zone", name)]) };
    let settings =
        NodeSettings { segments: zone("x").segments, storage_node: Some("n".into()), ..Default::default() };
    let csi = fixture.driver_with("a", settings);
    let capacity = async |name, replicas| {
        let (parameters, accessible_topology) = (map(&[("replicas", replicas)]), Some(zone(name)));
        let request = GetCapacityRequest { parameters, accessible_topology, ..Default::default() };
        reply(csi.controller().get_capacity(request).await).unwrap().available_capacity / MIB
    };
    assert!((7000..8192).contains(&capacity("x", "1").await));
    assert!((3500..4096).contains(&capacity("x", "2").await));
    assert_eq!([capacity("x", "3").await, capacity("y", "1").await], [0, 0]);

    let disk = fixture.dir.path("disk2");
    cli_ok(&fixture.node, &["device", "add", disk.to_str().unwrap(), "--size", "2GiB", "--class", "hdd"]);
    let capacity_with = async |key, value| {
        let request = GetCapacityRequest { parameters: map(&[(key, value)]), ..Default::default() };
        reply(csi.controller().get_capacity(request).await).unwrap().available_capacity / MIB
    };
    assert!((7000..8192).contains(&capacity_with("node-selector", "!edge").await));
    assert!((1500..2048).contains(&capacity_with("class", "hdd").await));
    assert_eq!([capacity_with("class", "nvme").await, capacity_with("node-selector", "edge").await], [0, 0]);
    let parameters = map(&[("class", "hdd"), ("node-selector", "!edge")]);
    csi.create(CreateVolumeRequest { parameters, ..new_volume("cold") }).await.unwrap();
    let group = fixture.node.client.groups().unwrap().groups.remove(0);
    assert_eq!((group.class.as_deref(), group.node_selector.as_deref()), (Some("hdd"), Some("!edge")));

    let machine =
        reply(csi.node().node_get_info(NodeGetInfoRequest {}).await).unwrap().accessible_topology.unwrap();
    assert_eq!(machine.segments, map(&[("zone", "x"), ("csi.ashlar.io/node", "n")]));
    let create = |at: Topology| {
        let requirement = TopologyRequirement { requisite: vec![at.clone()], preferred: vec![at] };
        csi.create(CreateVolumeRequest { accessibility_requirements: Some(requirement), ..new_volume("v") })
    };
    assert_eq!(create(zone("y")).await, Err(Code::ResourceExhausted));
    assert_eq!(create(machine).await.unwrap().accessible_topology, [zone("x")]);
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[tokio::test]
async fn command_restarts_after_a_crash_and_serves_only_its_mode() {
    let fixture = Fixture::new();
    let socket = fixture.dir.path("csi.sock");
    let mut command = Command::new(binary::path());
    command.args(["csi", "--mode", "controller", "--api", &fixture.node.api, "--token-file"]);
    command.arg(fixture.dir.data().join("admin.token")).stderr(Stdio::null());
    command.env("CSI_ENDPOINT", format!("unix://{}", socket.display()));
    for _ in 0..2 {
        let _driver = KillOnDrop(command.spawn().unwrap());
        fixture.node.wait_until("the driver listens", || UnixStream::connect(&socket).is_ok());
        let info = identity_client::IdentityClient::new(channel(&socket))
            .get_plugin_info(GetPluginInfoRequest {})
            .await;
        assert_eq!(reply(info).unwrap().name, "csi.ashlar.io");
        let info = node_client::NodeClient::new(channel(&socket)).node_get_info(NodeGetInfoRequest {}).await;
        assert_eq!(reply(info), Err(Code::Unimplemented));
        controller_client::ControllerClient::new(channel(&socket))
            .create_volume(new_volume("v"))
            .await
            .unwrap();
        assert_eq!(fixture.counts(), [1, 0, 0]);
    }
}
