//! The node service.

use std::cell::Cell;
use std::path::Path;

use ashlar_attach::Host as _;
use ashlar_csi::NodeSettings;
use ashlar_csi::proto::*;
use tonic::Code;

use super::fixture::*;

#[tokio::test]
async fn repeated_calls_mount_expand_and_release_a_volume() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let other = csi.volume("other").await;
    for (name, capability, mounts, units) in
        [("fs", mounted(""), 2, 2), ("raw", block(Mode::SingleNodeWriter), 1, 1)]
    {
        let id = csi.volume(name).await;
        assert_eq!(csi.stage(&id, capability.clone()).await, Err(Code::FailedPrecondition));
        csi.grant(&id, capability.clone()).await.unwrap();
        assert_eq!(csi.publish(&id, capability.clone(), false).await, Err(Code::FailedPrecondition));
        for _ in 0..2 {
            csi.stage(&id, capability.clone()).await.unwrap();
            csi.publish(&id, capability.clone(), false).await.unwrap();
        }
        let code = if capability.block.is_some() { Code::InvalidArgument } else { Code::AlreadyExists };
        assert_eq!(csi.publish(&id, capability, true).await, Err(code));
        csi.unpublish(&other).await.unwrap();
        assert_eq!((csi.counts(), csi.host.format_count()), ([1, mounts], 1));

        let (volume_path, capacity_range) = (csi.path("pod"), range(2048 * MIB, 0));
        let grow = NodeExpandVolumeRequest { volume_id: id.clone(), volume_path, capacity_range };
        assert_eq!(reply(csi.node().node_expand_volume(grow.clone()).await), Err(Code::OutOfRange));
        csi.expand(&id, 2048 * MIB).await.unwrap();
        csi.node().node_expand_volume(grow).await.unwrap();
        let stats =
            |id: &str| NodeGetVolumeStatsRequest { volume_id: id.into(), volume_path: csi.path("pod") };
        let usage = reply(csi.node().node_get_volume_stats(stats(&id)).await).unwrap().usage;
        assert_eq!((usage[0].total, usage.len()), (2048 * MIB, units));
        assert_eq!(reply(csi.node().node_get_volume_stats(stats(&other)).await), Err(Code::NotFound));

        for _ in 0..2 {
            csi.unpublish(&id).await.unwrap();
            csi.unstage(&id).await.unwrap();
        }
        assert!(csi.counts() == [0, 0] && !Path::new(&csi.path("pod")).exists());
    }
}

#[tokio::test]
async fn failed_stage_leaves_no_connection_and_formats_no_data() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let (id, foreign, shared) =
        (csi.volume("v").await, csi.volume("foreign").await, csi.volume("shared").await);
    csi.host.set_foreign_data(foreign.parse().unwrap());
    for (id, capability) in [(foreign, mounted("")), (shared, block(Mode::MultiNodeMultiWriter))] {
        csi.grant(&id, capability).await.unwrap();
        assert_eq!(csi.stage(&id, mounted("")).await, Err(Code::FailedPrecondition));
    }
    assert_eq!((csi.counts(), csi.host.format_count()), ([0, 0], 0));
    assert_eq!(csi.stage("../escape", mounted("")).await, Err(Code::InvalidArgument));

    csi.grant(&id, mounted("")).await.unwrap();
    for step in ["connect", "mount_at", "ensure_file_system", "mount"] {
        csi.host.fail_next(step);
        assert_eq!(
            (csi.stage(&id, mounted("")).await, csi.counts()),
            (Err(Code::Internal), [0, 0]),
            "{step}"
        );
    }
    csi.stage(&id, mounted("")).await.unwrap();
    assert_eq!(csi.stage(&id, mounted("xfs")).await, Err(Code::AlreadyExists));
    assert_eq!((csi.counts(), csi.host.format_count()), ([1, 1], 1));
}

#[tokio::test]
async fn cached_writes_are_discarded_only_after_fencing() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let id = csi.volume("v").await;
    let stage_and_stall = async || {
        csi.grant(&id, mounted("")).await.unwrap();
        csi.stage(&id, mounted("")).await.unwrap();
        csi.publish(&id, mounted(""), false).await.unwrap();
        csi.host.lose_paths(id.parse().unwrap());
    };
    stage_and_stall().await;
    for responses in [0, i64::MAX] {
        fixture.fail_after(responses);
        csi.service.refresh_paths();
        assert_eq!((csi.unpublish(&id).await, csi.counts()), (Err(Code::Unavailable), [1, 2]));
    }
    csi.revoke(&id).await.unwrap();
    csi.service.refresh_paths();
    assert_eq!(csi.counts(), [0, 2]);
    assert_eq!(csi.publish(&id, mounted(""), false).await, Err(Code::FailedPrecondition));

    // The volume returns while its dead mounts are still there.
    stage_and_stall().await;
    csi.revoke(&id).await.unwrap();
    csi.unpublish(&id).await.unwrap();
    csi.unstage(&id).await.unwrap();
    assert_eq!(csi.counts(), [0, 0]);
}

#[tokio::test]
async fn call_waits_for_the_periodic_refresh_instead_of_failing() {
    let fixture = Fixture::new();
    let csi = fixture.driver("a");
    let id = csi.volume("v").await;
    csi.grant(&id, mounted("")).await.unwrap();
    csi.stage(&id, mounted("")).await.unwrap();
    let (pause, service) = (csi.host.pause_next("connect"), csi.service.clone());
    let refresh = std::thread::spawn(move || service.refresh_paths());
    pause.wait();

    // Of two calls, one is refused because of the other. That shows that the other has arrived during the refresh.
    let refusals = Cell::new(0);
    let unstage = async || {
        let result = csi.unstage(&id).await;
        if result == Err(Code::Aborted) && refusals.replace(refusals.get() + 1) == 0 {
            pause.wait();
        }
        result
    };
    let results = <[_; 2]>::from(tokio::join!(unstage(), unstage()));
    refresh.join().unwrap();
    assert!(results.contains(&Ok(())) && refusals.get() == 1, "{results:?}");
    assert_eq!(csi.counts(), [0, 0]);
}

#[tokio::test]
async fn without_staging_unpublish_disconnects() {
    let fixture = Fixture::new();
    let csi = fixture.driver_with("a", NodeSettings { no_staging: true, ..Default::default() });
    let offered = reply(csi.node().node_get_capabilities(NodeGetCapabilitiesRequest {}).await).unwrap();
    assert!(!offered.capabilities.contains(&ServiceCapability::new(NodeRpc::StageUnstageVolume)));
    let id = csi.volume("v").await;
    for capability in [mounted(""), block(Mode::SingleNodeWriter)] {
        csi.grant(&id, capability.clone()).await.unwrap();
        csi.publish(&id, capability, false).await.unwrap();
        assert_eq!(csi.counts(), [1, 1]);
        csi.unpublish(&id).await.unwrap();
        assert_eq!(csi.counts(), [0, 0]);
    }
}

#[tokio::test]
async fn several_machines_mount_a_volume_that_none_can_write() {
    let fixture = Fixture::new();
    let (a, b, raw) = (fixture.driver("a"), fixture.driver("b"), block(Mode::MultiNodeReaderOnly));
    let readers = VolumeCapability { access_mode: raw.access_mode, ..mounted("") };
    let id = a.volume("source").await;
    // This gives the simulated device of `a` a file system. That of `b` stays blank.
    a.grant(&id, mounted("")).await.unwrap();
    a.stage(&id, mounted("")).await.unwrap();
    fixture.connect(&a, &id).write(1, 0, &[1; 512]);
    assert_eq!(b.grant(&id, readers.clone()).await, Err(Code::FailedPrecondition));
    a.unstage(&id).await.unwrap();
    a.revoke(&id).await.unwrap();

    for csi in [&a, &b] {
        csi.grant(&id, readers.clone()).await.unwrap();
        let mut kernel = fixture.connect(csi, &id);
        assert!(!kernel.write(1, 0, &[2; 512]).is_success());
        assert_eq!(kernel.read(1, 0, 512), [1; 512]);
    }
    assert_eq!(a.stage(&id, mounted("")).await, Err(Code::FailedPrecondition));
    a.stage(&id, readers.clone()).await.unwrap();
    assert!(a.host.mount_at(Path::new(&a.path(&id))).unwrap().unwrap().read_only);
    assert_eq!(
        (b.stage(&id, readers.clone()).await, b.host.format_count()),
        (Err(Code::FailedPrecondition), 0)
    );
    b.stage(&id, raw.clone()).await.unwrap();
    b.publish(&id, raw, true).await.unwrap();
    a.create(CreateVolumeRequest { volume_capabilities: vec![readers], ..new_clone("clone", &id) })
        .await
        .unwrap();
}
