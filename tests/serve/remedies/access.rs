//! The remedies of findings about hosts and targets.

use ashlar_api::codes;

use crate::harness::node::{NodeDir, cli_ok};

#[test]
fn target_without_hosts() {
    let dir = NodeDir::new();
    let node = dir.start();
    node.image("db", &dir.image("db.img", 1 << 20));
    node.target("other", &[]);
    cli_ok(&node, &["target", "create", "db"]);
    cli_ok(&node, &["target", "attach", "db", "db"]);
    node.await_remedy(&codes::security::TARGET_WITHOUT_HOSTS, 1).follow(&node, &[("HOST", "host")]);
    node.connect("db");
}
