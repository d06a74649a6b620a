//! The remedies of findings about hosts and targets.

use std::sync::Arc;

use ashlar_api::{MemberCommand, MemberRequest, codes};
use ashlar_attach::{Access, Cluster, FakeHost, Host, KeySeed, Takeover};
use ashlar_state::{LeaseStep, LeaseTerms};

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

#[test]
fn hosts_without_a_secret_for_one_protocol() {
    let dir = NodeDir::new();
    let node = dir.start();
    let run = |line: &str| cli_ok(&node, &line.split(' ').collect::<Vec<_>>());
    let allow_new_host = |name: &str, options: &str| {
        run(&format!("host add {name} --iqn iqn.2026-11.test:{name} {options}"));
        run(&format!("target allow db {name}"));
    };
    node.image("db", &dir.image("db.img", 1 << 20));
    node.target("db", &["db"]);
    let mut bystander = node.connect("db");
    assert!(bystander.write(1, 0, &[7; 512]).is_success());
    allow_new_host("a", "--nqn nqn.2026-11.test:a --dhchap");
    node.await_remedy(&codes::security::HOST_WITHOUT_CHAP, 1).follow(&node, &[]);
    allow_new_host("b", "--nqn nqn.2026-11.test:b --chap");
    node.await_remedy(&codes::security::HOST_WITHOUT_DHCHAP, 1).follow(&node, &[]);

    run("target create secure");
    run("target tls secure required --yes");
    run("target allow secure a");
    node.await_remedy(&codes::security::HOST_WITHOUT_TLS_KEY, 1).follow(&node, &[]);
    allow_new_host("c", "--chap");
    run("target allow secure c");
    node.await_remedy(&codes::security::HOST_CANNOT_USE_TLS, 1)
        .follow(&node, &[("NQN", "nqn.2026-11.test:c")]);
    assert_eq!(node.findings(), []);
    assert_eq!(bystander.read(1, 0, 512), [7; 512]);
}

#[test]
fn share_not_served() {
    let dir = NodeDir::new();
    let node = dir.start();
    cli_ok(&node, &["volume", "create", "files", "--memory", "--size", "8MiB"]);
    let (cluster, directory) = (Cluster::new(node.client.clone()), dir.path("a"));
    let host = Arc::new(FakeHost::new("a".parse().unwrap()));
    let seed = KeySeed::load(&directory).unwrap();
    cluster.allow_member("files", host.id(), seed.member_key()).unwrap();
    let volume_id = node.client.volume("files").unwrap().id;
    let send = |step| {
        let share = node.client.share_by_id(volume_id).unwrap().unwrap();
        let (name, command) = (&share.members[0].host, MemberCommand::Lease { version: share.version, step });
        let signature = seed.signing_key().sign(&command.signed_bytes(volume_id, name));
        node.client.member_command("files", name, &MemberRequest { command, signature }).unwrap();
    };
    let target = cluster.new_exclusive_target(volume_id, host.id()).unwrap();
    send(LeaseStep::Acquire(LeaseTerms {
        target,
        address: ([192, 0, 2, 1], 7100).into(),
        duration_ms: 4000,
    }));
    send(LeaseStep::Fail);
    node.await_remedy(&codes::data::SHARE_NOT_SERVED, 1).follow(&node, &[]);
    cluster.publish("files", host.id(), Access::Exclusive, Takeover::Never).unwrap();
}
