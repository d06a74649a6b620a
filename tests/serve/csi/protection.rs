//! Limits, schedules and labels, and their end when a volume is deleted. The driver's token is confined.

use ashlar_csi::proto::*;
use tonic::Code;

use super::fixture::*;

/// Starts a node that backs up the groups with the label `backup=often`.
fn start() -> Fixture {
    let fixture = Fixture::in_project(Some("acme"));
    fixture.run(&format!("backup repository add r file://{} --create", fixture.dir.path("vault").display()));
    fixture.run("backup schedule --selector backup=often --allow-empty --every 1h");
    fixture
}

#[tokio::test]
async fn parameters_apply_at_creation_and_modification() {
    let fixture = start();
    fixture.run(&format!("device add {} --size 1GiB", fixture.dir.path("disk1").display()));
    let (csi, client) = (fixture.driver("a"), &fixture.node.client);
    let parameters = map(&[
        ("csi.storage.k8s.io/pvc/name", "data"),
        ("csi.storage.k8s.io/pvc/namespace", "shop"),
        ("ec", "4+2"),
        ("iops-max", "100"),
        ("bandwidth-max", "1MiB"),
        ("snapshot-every", "1h"),
        ("snapshot-keep", "hourly=24,daily=7"),
        ("labels", "tier=gold,team=a"),
    ]);
    let mutable_parameters = map(&[("replicas", "2"), ("iops-max", "200"), ("labels", "tier=silver")]);
    let source = csi.volume("source").await;
    let mut id = String::new();
    for request in [new_clone("clone", &source), new_volume("v")] {
        let name = format!("acme.csi-{}", request.name);
        let (parameters, mutable_parameters) = (parameters.clone(), mutable_parameters.clone());
        id = csi
            .create(CreateVolumeRequest { parameters, mutable_parameters, ..request })
            .await
            .unwrap()
            .volume_id;
        let volume = client.volume(&name).unwrap();
        assert_eq!((volume.limits.iops_max, volume.limits.bandwidth_max_bytes), (Some(200), Some(1 << 20)));
        let labels = [
            ("ashlar.io/owner", "csi"),
            ("kubernetes.io/claim", "data"),
            ("kubernetes.io/namespace", "shop"),
            ("team", "a"),
            ("tier", "silver"),
        ];
        assert_eq!((volume.labels, client.group(&name).unwrap().replicas), (map(&labels), 2));
    }
    let schedules = || client.schedules().unwrap().schedules;
    assert_eq!(
        Vec::from_iter(schedules().iter().map(|it| (it.interval_seconds, it.retention.daily))),
        [(3600, 7); 2]
    );

    let before = client.volume("acme.csi-v").unwrap().limits;
    for bad in [("fs", "xfs"), ("encrypt", "true"), ("colour", "red"), ("backup", "oftne")] {
        assert_eq!(csi.modify(&id, &[bad, ("iops-max", "1")]).await, Err(Code::InvalidArgument), "{bad:?}");
    }
    assert_eq!(client.volume("acme.csi-v").unwrap().limits, before);
    let changes = [
        ("iops-max", "none"),
        ("replicas", "1"),
        ("compress", "lz4"),
        ("snapshot-every", "none"),
        ("backup", "often"),
    ];
    for _ in 0..2 {
        csi.modify(&id, &changes).await.unwrap();
    }
    let (limits, group) = (client.volume("acme.csi-v").unwrap().limits, client.group("acme.csi-v").unwrap());
    assert_eq!((limits.iops_max, limits.bandwidth_max_bytes), (None, Some(1 << 20)));
    assert_eq!((group.replicas, group.compression.as_str(), schedules().len()), (1, "lz4", 1));
    fixture.node.wait_until("it is backed up", || fixture.run("backup list").contains("acme.csi-v@"));
}

#[tokio::test]
async fn deletion_leaves_only_volume_snapshots_and_backups() {
    let fixture = start();
    let (csi, client) = (fixture.driver("a"), &fixture.node.client);
    let parameters = map(&[("snapshot-every", "1h"), ("snapshot-keep", "last=2"), ("backup", "often")]);
    let mut ids = Vec::new();
    for name in ["plain", "kept"] {
        let request = CreateVolumeRequest { parameters: parameters.clone(), ..new_volume(name) };
        ids.push(csi.create(request).await.unwrap().volume_id);
    }
    fixture.run("backup schedule acme.csi-kept --every 2h");
    fixture.node.wait_until("both have a scheduled snapshot and a backup", || {
        let series = client.backup_repositories().unwrap().repositories.remove(0).groups;
        series.iter().filter(|it| it.last_success_ms.is_some()).count() == 2
            && client.schedules().unwrap().schedules.iter().all(|it| it.snapshots > 0)
    });
    csi.grant(&ids[1], mounted("")).await.unwrap();
    let mut kernel = fixture.connect(&csi, &ids[1]);
    kernel.write(1, 8, &[1; 512]);
    let snapshot = csi.snapshot(&ids[1], "s").await.unwrap();
    for lba in (8..808).step_by(8) {
        kernel.write(1, lba, &[2; 512]);
    }
    csi.revoke(&ids[1]).await.unwrap();
    for id in ids.iter().chain(&ids) {
        csi.delete(id).await.unwrap();
    }

    assert_eq!(fixture.counts(), [1, 1, 0]);
    assert!(client.schedules().unwrap().schedules.is_empty());
    assert!(
        client.backup_repositories().unwrap().repositories[0].groups.iter().all(|it| it.schedule.is_none())
    );
    let retained = || client.volumes().unwrap().volumes.remove(0);
    assert_eq!((retained().size_bytes, retained().labels), (512, map(&[("ashlar.io/owner", "csi/deleted")])));
    fixture.node.wait_until("the later writes are freed", || retained().space.logical_bytes == Some(0));

    let restored = csi.create(new_clone("restored", &snapshot)).await.unwrap().volume_id;
    csi.delete_snapshot(&snapshot).await.unwrap();
    assert_eq!(fixture.counts(), [1, 0, 0]);
    csi.grant(&restored, mounted("")).await.unwrap();
    assert_eq!(fixture.connect(&csi, &restored).read(1, 8, 512), [1; 512]);
    let backups = fixture.run("backup list");
    assert!(backups.contains("acme.csi-plain@") && backups.contains("acme.csi-kept@"), "{backups}");
}

#[tokio::test]
async fn a_protected_clone_of_a_template_survives_its_claim_unchanged() {
    let fixture = Fixture::in_project(Some("acme"));
    for line in ["volume create debian --size 1MiB", "snapshot create debian@v1", "template offer debian@v1"]
    {
        fixture.run(line);
    }
    let csi = fixture.driver("a");
    let parameters = map(&[("snapshot", "debian@v1"), ("labels", "tier=gold")]);
    let id = csi.create(CreateVolumeRequest { parameters, ..new_volume("v") }).await.unwrap().volume_id;
    // With a snapshot, the driver would rename the volume and remove its labels.
    fixture.run("snapshot create acme.csi-v@kept");
    fixture.run("group protect acme.csi-v");
    assert_eq!(csi.delete(&id).await, Err(Code::FailedPrecondition));
    let volume = fixture.node.client.volume("acme.csi-v").unwrap();
    assert_eq!((volume.origin.as_deref(), volume.labels["tier"].as_str()), (Some("debian@v1"), "gold"));
    fixture.run("group unprotect acme.csi-v");
    csi.delete(&id).await.unwrap();
}
