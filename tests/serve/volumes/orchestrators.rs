//! Volume names, sizes and counts as orchestrators (CSI, Docker) request them.

use std::collections::BTreeSet;

use ashlar_api::{ApiErrorKind, Backing, CreateVolumeRequest, UpdateVolumeRequest};
use ashlar_load::client::HostOptions;

use crate::harness::initiator::Initiator;
use crate::harness::node::{Host, NodeDir, cli_ok, volume};

const INITIATOR: &str = "iqn.2014-08.org.example:node1";

#[test]
fn names_of_128_characters_reach_hosts_of_both_protocols() {
    let dir = NodeDir::new();
    let node = dir.start();
    cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "2GiB"]);
    let long = "X_".repeat(64);
    let in_group = format!("{long}/{long}");
    cli_ok(&node, &["volume", "create", &in_group, "--size", "1GiB"]);
    cli_ok(&node, &["snapshot", "create", &format!("{long}@{long}")]);
    cli_ok(&node, &["volume", "clone", &format!("{long}@{long}/{long}"), &format!("{long}/clone")]);
    cli_ok(&node, &["host", "add", &long, "--iqn", INITIATOR]);
    assert_eq!(node.cli(&["target", "create", &format!("{long}x")]).0, 2);
    let targets = [long.as_str(), "a_b", "a-b", "A-b"].map(|name| {
        cli_ok(&node, &["target", "create", name, "--any-host"]);
        cli_ok(&node, &["target", "attach", name, &in_group]);
        node.client.target(name).unwrap()
    });
    node.stop();

    let node = dir.start();
    let records = Initiator::login(&node.iscsi, INITIATOR, None).unwrap().send_targets();
    let listed: BTreeSet<_> = records.iter().filter_map(|pair| pair.strip_prefix("TargetName=")).collect();
    assert_eq!(listed.len(), targets.len());
    for target in &targets {
        assert!(listed.contains(target.iqn.as_str()) && !target.iqn.contains('_'), "{}", target.iqn);
        let mut initiator = Initiator::login(&node.iscsi, INITIATOR, Some(&target.iqn)).unwrap();
        initiator.clear_attention(1);
        assert_eq!(initiator.read(1, 0), [0; 512]);
        // SPDK's tools send an empty HOSTNQN.
        let options = HostOptions { hostnqn: String::new(), ..node.host(&target.name) };
        assert_eq!(Host::connect(&options).unwrap().read(1, 0, 512), [0; 512]);
    }
}

#[test]
fn sizes_are_rounded_up_to_a_block_and_reported() {
    let dir = NodeDir::new();
    let node = dir.start();
    let output = cli_ok(&node, &["volume", "create", "a", "--null", "--size", "100MB"]);
    assert!(output.contains("rounded up from 100000000 to 100000256 bytes"), "{output}");
    let output = cli_ok(&node, &["volume", "resize", "a", "--size", "1073741825"]);
    assert!(output.contains("rounded up from 1073741825 to 1073742336 bytes"), "{output}");
    assert!(!cli_ok(&node, &["volume", "resize", "a", "--size", "2GiB"]).contains("rounded"));

    let request =
        CreateVolumeRequest { block_size_bytes: Some(4096), ..volume("b", Backing::Memory, Some(1)) };
    let created = node.client.create_volume(&request).unwrap();
    assert_eq!((created.size_bytes, created.rounded_up_from_bytes), (4096, Some(1)));
    let resize = |size_bytes| {
        let request = UpdateVolumeRequest { size_bytes: Some(size_bytes), ..Default::default() };
        let resized = node.client.update_volume("b", &request).map_err(|error| error.detail.kind)?;
        Ok((resized.size_bytes, resized.rounded_up_from_bytes))
    };
    assert_eq!(resize(4097), Ok((8192, Some(4097))));
    assert_eq!(resize(4097), Ok((8192, Some(4097))), "a repeated request must not count as shrinking");
    assert_eq!(resize(u64::MAX), Err(ApiErrorKind::Invalid));
}

#[test]
fn group_creation_fails_when_the_fence_table_is_full() {
    let dir = NodeDir::new();
    let node = dir.start();
    cli_ok(&node, &["device", "add", dir.path("disk0").to_str().unwrap(), "--size", "2GiB"]);
    let create = |name: &str, lanes| {
        let request = volume(name, Backing::Log { thick: false }, Some(1 << 30));
        node.client.create_volume(&CreateVolumeRequest { lanes, ..request }).map(drop)
    };
    for group in 0..4032 / 16 {
        create(&format!("g{group}"), Some(16)).unwrap();
    }
    let error = create("more", None).unwrap_err().detail;
    assert!(error.kind == ApiErrorKind::Limit && error.cause.contains("4033 lanes"), "{error:?}");
    create("g0/more", None).unwrap();
    node.client.delete_volume("g1").unwrap();
    create("more", None).unwrap();
}
