//! Claims that share a group, and snapshots of several claims at one instant.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;

use ashlar_csi::proto::*;
use tonic::Code;

use super::fixture::*;

/// Returns `request` as Kubernetes sends it for the claim of that name, in a class that groups `data-*` with `wal-*`.
fn claim(namespace: &str, name: &str, request: CreateVolumeRequest) -> CreateVolumeRequest {
    let parameters = map(&[
        ("group-from-claim", "data-*,wal-*"),
        ("replicas", "1"),
        ("snapshot-every", "1h"),
        ("snapshot-keep", "last=2"),
        ("csi.storage.k8s.io/pvc/name", name),
        ("csi.storage.k8s.io/pvc/namespace", namespace),
    ]);
    CreateVolumeRequest { parameters, ..request }
}

impl Driver {
    async fn claim(&self, namespace: &str, name: &str) -> String {
        self.create(claim(namespace, name, new_volume(&format!("{namespace}-{name}"))))
            .await
            .unwrap()
            .volume_id
    }

    async fn group_snapshot(&self, name: &str, volumes: &[&String]) -> Result<VolumeGroupSnapshot, Code> {
        let source_volume_ids = volumes.iter().map(|id| (*id).clone()).collect();
        let request =
            CreateVolumeGroupSnapshotRequest { name: name.into(), source_volume_ids, parameters: Map::new() };
        Ok(reply(self.groups().create_volume_group_snapshot(request).await)?.group_snapshot.unwrap())
    }

    async fn delete_group_snapshot(&self, request: VolumeGroupSnapshotRequest) -> Result<(), Code> {
        reply(self.groups().delete_volume_group_snapshot(request).await).map(drop)
    }
}

fn reference(snapshot: &VolumeGroupSnapshot) -> VolumeGroupSnapshotRequest {
    VolumeGroupSnapshotRequest {
        group_snapshot_id: snapshot.group_snapshot_id.clone(),
        snapshot_ids: snapshot.snapshots.iter().map(|it| it.snapshot_id.clone()).collect(),
    }
}

fn member<'a>(snapshot: &'a VolumeGroupSnapshot, volume: &str) -> &'a str {
    &snapshot.snapshots.iter().find(|it| it.source_volume_id == volume).unwrap().snapshot_id
}

impl Fixture {
    fn group_of(&self, id: &str) -> String {
        self.cluster.volume_by_id(id.parse().unwrap()).unwrap().unwrap().group
    }
}

/// A writer counts on the log first, and then on the data. Two separate snapshots would differ by many steps.
#[tokio::test]
async fn a_group_snapshot_has_one_instant_and_outlives_its_claims() {
    let fixture = Fixture::in_project(Some("acme"));
    let csi = fixture.driver("a");
    let (wal, data) =
        futures_lite::future::zip(csi.claim("shop", "wal-pg-0"), csi.claim("shop", "data-pg-0")).await;
    assert_eq!([fixture.group_of(&wal), fixture.group_of(&data)], ["acme.csi-shop_pg-0"; 2]);
    for id in [&wal, &data] {
        csi.grant(id, mounted("")).await.unwrap();
    }
    let options = [&wal, &data].map(|id| fixture.options(&csi, id));
    let shared = std::sync::Arc::new((AtomicU64::new(0), AtomicBool::new(false)));
    let writer = thread::spawn({
        let shared = shared.clone();
        move || {
            let (count, must_stop) = &*shared;
            let mut hosts = options.map(|it| crate::harness::node::Host::connect(&it).unwrap());
            while !must_stop.load(SeqCst) {
                let block = (count.load(SeqCst) + 1).to_le_bytes().repeat(64);
                for host in &mut hosts {
                    host.write(1, 0, &block);
                }
                count.fetch_add(1, SeqCst);
            }
        }
    });
    fixture.node.wait_until("the writer has begun", || shared.0.load(SeqCst) > 0);
    let snapshot = csi.group_snapshot("s", &[&wal, &data]).await.unwrap();
    shared.1.store(true, SeqCst);
    writer.join().unwrap();
    assert_eq!(csi.group_snapshot("s", &[&data, &wal]).await.as_ref(), Ok(&snapshot));
    assert_eq!(csi.delete_snapshot(member(&snapshot, &wal)).await, Err(Code::InvalidArgument));

    // The claims are restored under their old names.
    for id in [&wal, &data] {
        csi.revoke(id).await.unwrap();
        csi.delete(id).await.unwrap();
    }
    let remains = fixture.node.client.group(&fixture.group_of(&wal)).unwrap();
    assert!(remains.name.starts_with("acme.csi_deleted-") && remains.labels.len() == 1, "{remains:?}");
    let found = reply(csi.groups().get_volume_group_snapshot(reference(&snapshot)).await);
    assert_eq!(found.unwrap().group_snapshot.as_ref(), Some(&snapshot));
    let mut restored = Vec::new();
    for (name, source) in [("wal-pg-0", &wal), ("data-pg-0", &data)] {
        let request = claim("shop", name, new_clone(name, member(&snapshot, source)));
        restored.push(csi.create(request).await.unwrap().volume_id);
    }
    csi.delete_group_snapshot(reference(&snapshot)).await.unwrap();
    assert_eq!(fixture.counts()[0], 2);
    let mut counts = Vec::new();
    for id in &restored {
        assert_eq!(fixture.group_of(id), "acme.csi-shop_pg-0");
        csi.grant(id, mounted("")).await.unwrap();
        counts.push(u64::from_le_bytes(fixture.connect(&csi, id).read(1, 0, 512)[..8].try_into().unwrap()));
    }
    assert!(counts[1] > 0 && [counts[1], counts[1] + 1].contains(&counts[0]), "{counts:?}");
}

#[tokio::test]
async fn only_the_claims_of_one_group_are_snapshotted_together() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let (data, wal) = (csi.claim("shop", "data-pg-0").await, csi.claim("shop", "wal-pg-0").await);
    let snapshot = csi.group_snapshot("s", &[&data, &wal]).await.unwrap();
    for (namespace, name) in [("shop", "wal-pg-1"), ("blog", "wal-pg-0"), ("shop", "pg-0")] {
        let other = csi.claim(namespace, name).await;
        assert_eq!(csi.group_snapshot("t", &[&data, &other]).await, Err(Code::FailedPrecondition));
        assert_eq!(csi.group_snapshot("s", &[&other]).await, Err(Code::AlreadyExists));
        let snapshot_ids = vec![format!("{other}@{}", snapshot.group_snapshot_id)];
        let wrong = VolumeGroupSnapshotRequest { snapshot_ids, ..reference(&snapshot) };
        assert_eq!(csi.delete_group_snapshot(wrong).await, Err(Code::InvalidArgument));
    }
    assert_eq!(csi.group_snapshot("", &[&data]).await, Err(Code::InvalidArgument));
    assert_eq!(csi.group_snapshot("t", &[]).await, Err(Code::InvalidArgument));
    assert_eq!(csi.snapshot(&data, &snapshot.group_snapshot_id).await, Err(Code::InvalidArgument));
    let unknown =
        VolumeGroupSnapshotRequest { group_snapshot_id: "unknown".into(), snapshot_ids: Vec::new() };
    assert_eq!(reply(csi.groups().get_volume_group_snapshot(unknown.clone()).await), Err(Code::NotFound));
    csi.delete_group_snapshot(unknown).await.unwrap();

    fixture.run("volume create csi-shop_mine/disk --size 1MiB --label ashlar.io/owner=other");
    assert_eq!(csi.create(claim("shop", "data-mine", new_volume("v"))).await, Err(Code::AlreadyExists));
}

/// The cluster snapshots the whole group, but the orchestrator has asked for one claim.
#[tokio::test]
async fn the_snapshot_of_one_claim_is_not_a_snapshot_of_the_others() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let (data, wal) = (csi.claim("shop", "data-pg-0").await, csi.claim("shop", "wal-pg-0").await);
    let snapshot = csi.snapshot(&data, &"s".repeat(91)).await.unwrap();
    let listed = async || {
        let entries =
            reply(csi.controller().list_snapshots(ListSnapshotsRequest::default()).await).unwrap().entries;
        let ids = entries.into_iter().map(|it| it.snapshot.unwrap().snapshot_id);
        // The schedule of the class snapshots all claims.
        ids.filter(|id| !id.contains("@auto-")).collect::<Vec<_>>()
    };
    assert_eq!(listed().await, [snapshot.as_str()]);
    assert_eq!(csi.snapshot(&wal, &"s".repeat(91)).await, Err(Code::AlreadyExists));
    csi.delete_snapshot(&snapshot.replace(&data, &wal)).await.unwrap();
    csi.delete(&wal).await.unwrap();
    assert_eq!(fixture.counts()[0], 1, "the deleted claim is not retained");
    assert_eq!(listed().await, [snapshot.as_str()]);

    let request = claim("shop", "wal-pg-0", new_clone("v", &snapshot));
    assert_eq!(csi.create(request.clone()).await.unwrap(), csi.create(request).await.unwrap());
}

#[tokio::test]
async fn one_claim_of_a_group_is_restored_and_the_last_snapshot_takes_the_group_with_it() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let (data, wal) = (csi.claim("shop", "data-pg-0").await, csi.claim("shop", "wal-pg-0").await);
    csi.grant(&data, mounted("")).await.unwrap();
    fixture.connect(&csi, &data).write(1, 0, &[7; 512]);
    csi.revoke(&data).await.unwrap();
    let snapshot = csi.snapshot(&data, "s").await.unwrap();
    csi.delete(&data).await.unwrap();
    let restored = csi.create(claim("shop", "data-pg-0", new_clone("v", &snapshot))).await.unwrap().volume_id;
    assert_eq!(fixture.group_of(&restored), fixture.group_of(&wal));
    csi.grant(&restored, mounted("")).await.unwrap();
    assert_eq!(fixture.connect(&csi, &restored).read(1, 0, 512), [7; 512]);
    csi.revoke(&restored).await.unwrap();

    csi.delete(&wal).await.unwrap();
    csi.delete(&restored).await.unwrap();
    assert!(fixture.group_of(&data).starts_with("csi_deleted-"));
    csi.delete_snapshot(&snapshot).await.unwrap();
    fixture
        .node
        .wait_until("all groups are deleted", || fixture.node.client.groups().unwrap().groups.is_empty());
}

#[tokio::test]
async fn a_new_claim_cannot_replace_the_protection_of_its_group() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let data = csi.claim("shop", "data-pg-0").await;
    fixture.run(&format!("group label {} backup=daily", fixture.group_of(&data)));
    let schedule = || {
        fixture.node.client.schedules().unwrap().schedules.pop().map(|it| (it.interval_seconds, it.retention))
    };
    let before = schedule();
    for (key, value) in [("snapshot-keep", "last=1"), ("snapshot-every", "2h"), ("backup", "none")] {
        let mut request = claim("shop", "wal-pg-0", new_volume("wal"));
        request.parameters.insert(key.into(), value.into());
        assert_eq!(csi.create(request).await, Err(Code::AlreadyExists), "{key}");
    }
    assert_eq!((fixture.counts()[0], schedule()), (1, before));
}

/// Each new snapshot of the group also contains the volume that is retained for an older one.
#[tokio::test]
async fn rolling_group_snapshots_do_not_retain_a_deleted_claim_for_ever() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let (data, wal) = (csi.claim("shop", "data-pg-0").await, csi.claim("shop", "wal-pg-0").await);
    let first = csi.group_snapshot("first", &[&data, &wal]).await.unwrap();
    let second = csi.group_snapshot("second", &[&data, &wal]).await.unwrap();
    csi.delete(&wal).await.unwrap();
    csi.group_snapshot("third", &[&data]).await.unwrap();
    csi.delete_group_snapshot(reference(&first)).await.unwrap();
    assert_eq!(fixture.counts()[0], 2);
    csi.delete_group_snapshot(reference(&second)).await.unwrap();
    assert_eq!(fixture.counts()[0], 1);
}
