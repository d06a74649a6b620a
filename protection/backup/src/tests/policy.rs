//! The policy of a restored group.

use ashlar_state::testing::storage_cluster_of;
use ashlar_state::{ApiError, ApiErrorKind, Backing, ErasureCode, FailureDomain, NewVolume, RestoreOptions};

use super::*;
use crate::format::Layout;
use crate::service::policy::Blueprint;

fn labels(pairs: &[(&str, &str)]) -> Labels {
    Labels::default().changed(pairs.iter().map(|(key, value)| (*key, Some(*value)))).unwrap()
}

/// Returns the request for the first volume of a restore of the group `vm`.
fn restored(to: &str, options: RestoreOptions) -> NewVolume {
    let mut manifest = Snapshot::filled(1, 1).manifest();
    manifest.layout = Some(Layout {
        replicas: Some(3),
        erasure_code: None,
        min_replicas: Some(3),
        failure_domain: FailureDomain::Node,
        class: ashlar_state::DeviceClass::HDD,
        node_selector: "zone=a".parse().ok(),
        lanes: 2,
        dedup: Some(name("pool")),
    });
    manifest.labels = labels(&[("app", "db"), ("ashlar.io/owner", "csi")]);
    (manifest.volumes[0].thick, manifest.volumes[0].limits.iops_max) = (true, Some(7));
    let manifest = Manifest::decode(&crate::format::to_json(&manifest)).unwrap();
    Blueprint::new(&storage_cluster_of(3), &manifest, &name(to), &options)
        .unwrap()
        .volume(&manifest.volumes[0], true)
}

#[test]
fn restore_keeps_each_setting_unless_an_option_changes_it() {
    let same = restored("vm", RestoreOptions::default());
    assert_eq!((same.replicas, same.min_replicas, same.lanes), (Some(3), Some(3), Some(2)));
    assert_eq!(
        (same.failure_domain, same.backing),
        (Some(FailureDomain::Node), Backing::Log { thick: true })
    );
    assert_eq!((same.limits.iops_max, same.dedup.is_some(), same.labels.iter().count()), (Some(7), true, 2));
    assert_eq!((same.class, same.node_selector), ("hdd".parse().ok(), "zone=a".parse().ok()));

    let erasure_code = ErasureCode::parse("2+1").ok();
    let options = RestoreOptions {
        erasure_code,
        thick: Some(false),
        class: "nvme".parse().ok(),
        any_node: true,
        no_dedup: true,
        no_limits: true,
        no_labels: true,
        labels: labels(&[("tier", "test")]),
        ..RestoreOptions::default()
    };
    let other = restored("vm", options);
    assert_eq!((other.replicas, other.erasure_code, other.min_replicas), (None, erasure_code, None));
    assert_eq!(
        (other.backing, other.limits, other.dedup),
        (Backing::Log { thick: false }, QosLimits::default(), None)
    );
    assert_eq!((other.class, other.node_selector), ("nvme".parse().ok(), None));
    assert_eq!(other.labels, labels(&[("tier", "test")]));
}

#[test]
fn copy_belongs_to_no_driver_and_to_no_dedup_domain_of_another_project() {
    let copy = restored("copy", RestoreOptions::default());
    assert_eq!((copy.labels, copy.dedup.is_some()), (labels(&[("app", "db")]), true));
    assert_eq!(restored("acme.vm", RestoreOptions::default()).dedup, None);
}

#[test]
fn refusal_by_a_quota_keeps_its_hint_and_blames_no_policy() {
    let new = restored("vm", RestoreOptions::default());
    let explain = |kind| {
        let error = ApiError::new(kind, "create volume vm/a", "no").hint("raise the quota");
        Blueprint::explain(&new, error.into()).to_string()
    };
    assert_eq!(explain(ApiErrorKind::Limit), "cannot create volume vm/a: no; raise the quota");
    assert!(explain(ApiErrorKind::Invalid).contains("--replicas"));
}
