//! The privileges of the driver, and of a machine that runs it.

use std::path::Path;

use ashlar_attach::{Host as _, KeyKind, NodeId};
use ashlar_csi::proto::*;
use tonic::Code;

use super::fixture::*;
use crate::protocols::nvme_keys::{is_admitted, with_keys};

#[tokio::test]
async fn only_volumes_that_it_created_or_was_given_are_touched() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    fixture.run("volume create data --size 16MiB");
    fixture.run("volume create csi-other --size 16MiB --label ashlar.io/owner=csi:other-");
    let id_of = |name| fixture.node.client.volume(name).unwrap().id.to_string();
    for name in ["data", "csi-other"] {
        fixture.run(&format!("snapshot create {name}@s"));
        let (id, snapshot) = (id_of(name), format!("{}@s", id_of(name)));
        let results = [
            csi.delete(&id).await,
            csi.delete_snapshot(&snapshot).await,
            csi.grant(&id, mounted("")).await,
            csi.modify(&id, &[("iops-max", "1")]).await,
            csi.expand(&id, 32 * MIB).await.map(drop),
            csi.snapshot(&id, "s").await.map(drop),
            csi.create(new_clone("copy", &id)).await.map(drop),
            csi.create(new_clone("copy", &snapshot)).await.map(drop),
        ];
        assert_eq!(results, [Err(Code::FailedPrecondition); 8], "{name}");
    }
    assert_eq!(csi.create(new_volume("other")).await, Err(Code::AlreadyExists));
    csi.delete(&csi.volume("data").await).await.unwrap();
    let listed = async || {
        let volumes = reply(csi.controller().list_volumes(ListVolumesRequest::default()).await).unwrap();
        let snapshots =
            reply(csi.controller().list_snapshots(ListSnapshotsRequest::default()).await).unwrap();
        [volumes.entries.len(), snapshots.entries.len()]
    };
    assert_eq!((listed().await, fixture.counts()), ([0, 0], [2, 2, 0]));

    fixture.run("group label data ashlar.io/owner=csi");
    assert_eq!(listed().await, [1, 1]);
    csi.grant(&id_of("data"), mounted("")).await.unwrap();
}

#[tokio::test]
async fn each_machine_has_a_key_that_no_other_can_derive() {
    let mut fixture = Fixture::new();
    let keyless = fixture.driver("keyless");
    let ids = [keyless.volume("one").await, keyless.volume("two").await];
    for kind in KeyKind::ALL {
        fixture.host_keys = Some(kind);
        let drivers = ["a", "b"].map(|name| fixture.driver(&format!("{name}-{}", kind.as_str())));
        for (csi, id) in drivers.iter().zip(&ids) {
            csi.grant(id, mounted("")).await.unwrap();
            csi.stage(id, mounted("")).await.unwrap();
        }
        let options = fixture.options(&drivers[0], &ids[0]);
        let admitted = drivers
            .each_ref()
            .map(|it| is_admitted(&with_keys(options.clone(), Path::new(&it.path("keys")))));
        assert_eq!((admitted, is_admitted(&options)), ([true, false], false));
        for (csi, id) in drivers.iter().zip(&ids) {
            csi.revoke(id).await.unwrap();
        }

        // A machine cannot take the place of another by using its name.
        let [a, b] = drivers.each_ref().map(|it| it.node_id.split_once(':').unwrap());
        assert_ne!(format!("{}:{}", a.0, b.1).parse::<NodeId>().unwrap().host(), *drivers[0].host.id());
    }

    // A first key would close the connections of a machine that has volumes.
    keyless.grant(&ids[0], mounted("")).await.unwrap();
    let request = |node_id: &str| ControllerPublishVolumeRequest {
        volume_id: ids[1].clone(),
        node_id: node_id.into(),
        volume_capability: Some(mounted("")),
        volume_context: Map::new(),
    };
    let keyed = fixture.driver("keyed");
    assert_eq!(
        reply(keyed.controller().controller_publish_volume(request("unknown")).await),
        Err(Code::NotFound)
    );
    let published = reply(keyed.controller().controller_publish_volume(request(&keyless.node_id)).await);
    assert!(
        published.unwrap().publish_context.is_empty() && is_admitted(&fixture.options(&keyless, &ids[0]))
    );
}

#[tokio::test]
async fn machine_is_declared_to_be_on_the_node_of_its_name() {
    let fixture = Fixture::in_project(Some("acme"));
    for (machine, node) in [("Test.example.org", Some("test")), ("diskless", None)] {
        let csi = fixture.driver(machine);
        csi.grant(&csi.volume(machine).await, mounted("")).await.unwrap();
        let host = fixture.node.client.host(&format!("acme.{}", csi.host.id().name())).unwrap();
        assert_eq!(host.node.as_deref(), node);
    }
}

#[tokio::test]
async fn confined_tokens_suffice_and_reach_nothing_else() {
    let mut fixture = Fixture::in_project(Some("acme"));
    fixture.host_keys = Some(KeyKind::Dhchap);
    let csi = fixture.driver("a");
    fixture.run("volume create csi-foreign --size 16MiB --label ashlar.io/owner=csi");
    let foreign = fixture.node.client.volume("csi-foreign").unwrap().id.to_string();
    assert_eq!(csi.grant(&foreign, mounted("")).await, Err(Code::NotFound));
    csi.delete(&foreign).await.unwrap();

    let id = csi.volume(&"v".repeat(124)).await;
    csi.grant(&id, mounted("")).await.unwrap();
    csi.stage(&id, mounted("")).await.unwrap();
    assert!(csi.host.connections()[0].nqn.contains(":acme.exclusive-"));
    csi.expand(&id, 20 * MIB).await.unwrap();
    let snapshot = csi.snapshot(&id, "s").await.unwrap();
    let clone = csi.create(new_clone("clone", &id)).await.unwrap().volume_id;
    fixture.node.client.volume("acme.csi-clone").unwrap();
    assert!(
        reply(csi.controller().get_capacity(GetCapacityRequest::default()).await).unwrap().available_capacity
            > 0
    );
    csi.unstage(&id).await.unwrap();
    csi.revoke(&id).await.unwrap();
    for id in [&id, &clone] {
        csi.delete(id).await.unwrap();
    }
    csi.delete_snapshot(&snapshot).await.unwrap();
    assert_eq!(fixture.counts(), [1, 0, 0]);
}

#[tokio::test]
async fn capacity_ends_at_the_quota_of_the_project() {
    let fixture = Fixture::in_project(Some("acme"));
    let csi = fixture.driver("a");
    fixture.run("volume create acme.data --size 16MiB");
    // The volume is charged 20 MiB and 128 MiB for its lane. A new one needs a lane too, and 5/4 of its size.
    for (quota, available_bytes) in [("1276MiB", 800 * MIB), ("276MiB", 0), ("8MiB", 0)] {
        fixture.run(&format!("project set acme --quota {quota}"));
        let capacity = reply(csi.controller().get_capacity(GetCapacityRequest::default()).await).unwrap();
        assert_eq!(capacity.available_capacity, available_bytes, "{quota}");
    }
}

#[tokio::test]
async fn a_reinstalled_machine_releases_its_earlier_volumes_and_no_others() {
    let fixture = Fixture::new();
    let csi = fixture.driver("w-name-of-more-than-30-letters-a");
    let id = csi.volume("v").await;
    csi.grant(&id, mounted("")).await.unwrap();
    for (machine, targets) in [("b", 1), ("a", 0)] {
        let node_id = format!("w-name-of-more-than-30-letters-{machine}:{}", "12".repeat(64));
        let request = ControllerUnpublishVolumeRequest { volume_id: id.clone(), node_id };
        reply(csi.controller().controller_unpublish_volume(request).await).unwrap();
        assert_eq!(fixture.counts(), [1, 0, targets], "{machine}");
    }
}
