//! The remedies of findings about failing and overdue backups. `cluster::backup` has those about damage and restores.

use ashlar_api::codes;

use crate::harness::image::noise;
use crate::harness::node::{Node, NodeDir, cli_ok};

#[track_caller]
fn run(node: &Node, line: &str) -> String {
    cli_ok(node, &line.split(' ').collect::<Vec<_>>())
}

/// Adds the repository `r`, or changes its bandwidth.
fn add_repository(node: &Node, dir: &NodeDir, bandwidth: &str) {
    run(
        node,
        &format!(
            "backup repository add r file://{} --create --bandwidth {bandwidth}",
            dir.path("vault").display()
        ),
    );
}

/// Starts a node whose volumes `db` and `web` have the contents of `in.raw`.
fn start(dir: &NodeDir, size_bytes: usize) -> Node {
    let node = dir.start();
    run(&node, &format!("device add {} --size 4GiB", dir.path("disk").display()));
    std::fs::write(dir.path("in.raw"), noise(size_bytes)).unwrap();
    for volume in ["db", "web"] {
        run(&node, &format!("volume import {} {volume}", dir.path("in.raw").display()));
    }
    node
}

#[track_caller]
fn assert_restorable(node: &Node, dir: &NodeDir, group: &str) {
    let image = dir.path(&format!("{group}.raw"));
    run(
        node,
        &format!(
            "backup restore {group}@latest --repository file://{} --image {}",
            dir.path("vault").display(),
            image.display()
        ),
    );
    assert!(std::fs::read(image).unwrap() == std::fs::read(dir.path("in.raw")).unwrap());
}

#[test]
fn interrupted_and_failed_backups() {
    let dir = NodeDir::new();
    let node = start(&dir, 1 << 20);
    add_repository(&node, &dir, "1GiB");

    // As if the file system were not mounted.
    std::fs::rename(dir.path("vault"), dir.path("unmounted")).unwrap();
    run(&node, "backup schedule web --every 366d");
    let remedy = node.await_remedy(&codes::backups::BACKUP_JOB_RETRYING, 1);
    std::fs::rename(dir.path("unmounted"), dir.path("vault")).unwrap();
    remedy.follow(&node, &[]);

    // A directory that everybody shares is refused for good.
    let set_mode = |mode| {
        std::fs::set_permissions(dir.path("vault"), std::os::unix::fs::PermissionsExt::from_mode(mode))
            .unwrap()
    };
    set_mode(0o1777);
    assert_eq!(node.cli(&["backup", "create", "web"]).0, 1);
    node.await_remedy(&codes::backups::BACKUP_FAILED, 2).follow(&node, &[]);
    assert_eq!(node.cli(&["backup", "create", "db"]).0, 1);
    let remedy = node.await_remedy(&codes::backups::BACKUP_FAILED, 1);
    set_mode(0o700);
    remedy.follow(&node, &[]);
    assert_restorable(&node, &dir, "db");
    assert_restorable(&node, &dir, "web");
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn backup_overdue() {
    let dir = NodeDir::new();
    let node = start(&dir, 16 << 20);
    add_repository(&node, &dir, "64KiB");
    run(&node, "backup schedule db --every 1s");
    run(&node, "backup schedule web --every 1s");
    node.await_remedy(&codes::backups::BACKUP_OVERDUE, 2).follow(&node, &[]);

    let remedy = node.await_remedy(&codes::backups::BACKUP_OVERDUE, 1);
    add_repository(&node, &dir, "1GiB");
    for job in node.client.operations().unwrap().operations.iter().filter(|it| it.kind == "backup") {
        run(&node, &format!("operation cancel {}", job.id));
    }
    remedy.follow(&node, &[]);
    assert_restorable(&node, &dir, "web");
}
