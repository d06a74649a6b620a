//! The remedies of findings about projects, snapshot schedules and dedup domains.

use ashlar_api::{Health, codes};
use ashlar_client::Client;
use ashlar_client::credentials::Credentials;

use crate::cluster::{add_device, assert_holds, join, member, run, write_block, write_new_volume};
use crate::harness::node::{Node, NodeDir};

/// Creates the project `acme`, and returns a client whose token is confined to that project.
fn tenant_client(node: &Node, dir: &NodeDir) -> Client {
    run(node, "project create acme");
    let output = run(node, "token create tenant --role operator --project acme");
    std::fs::write(dir.path("tenant"), output.lines().next().unwrap()).unwrap();
    Client::new(
        &node.api,
        Credentials::load(Some(&dir.path("tenant")), Some(&dir.data().join("ca.pem")), &[]),
    )
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn exceeded_quota_stops_a_schedule() {
    let dir = member("a");
    let mut node = dir.start();
    add_device(&node, "a", &dir);
    let tenant = tenant_client(&node, &dir);
    write_new_volume(&node, "acme.db", 1);
    run(&node, "project set acme --quota 1MiB");
    run(&node, "schedule set acme.db --every 10s --keep-last 5 --yes");
    let schedule = node.await_remedy(&codes::protection::SCHEDULED_SNAPSHOT_FAILING, 1);
    let administrator = std::mem::replace(&mut node.client, tenant);
    node.await_remedy(&codes::space::PROJECT_OVER_QUOTA, 1).follow(&node, &[("SIZE", "1GiB")]);
    node.client = administrator;
    schedule.follow(&node, &[]);
    assert!(!node.client.snapshots(Some("acme.db")).unwrap().snapshots.is_empty());
    assert_holds(&node, "acme.db", 1);
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn stopped_owner_delays_a_schedule_and_a_tenant_learns_only_the_health() {
    let dirs = ["a", "b"].map(member);
    let mut a = dirs[0].start();
    let b = join(&dirs[1], &a);
    add_device(&a, "b", &dirs[1]);
    let tenant = tenant_client(&a, &dirs[0]);
    write_new_volume(&b, "payroll", 1);
    run(&a, "schedule set payroll --every 10s --keep-last 5 --yes");
    b.crash();
    let schedule = a.await_remedy(&codes::protection::SCHEDULED_SNAPSHOT_OVERDUE, 1);

    let administrator = std::mem::replace(&mut a.client, tenant);
    let remedy = a.await_remedy(&codes::cluster::CLUSTER_NEEDS_ADMINISTRATOR, 1);
    let status = a.client.status().unwrap();
    assert_eq!([status.health, Health::of(&status.findings)], [Health::Unavailable; 2]);
    assert!(!format!("{status:?}").contains("payroll"), "{status:?}");
    let b = dirs[1].start();
    remedy.follow(&a, &[]);
    a.client = administrator;
    schedule.follow(&a, &[]);
    assert_holds(&b, "payroll", 1);
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn block_store_on_the_devices_of_another_node() {
    let dirs = ["a", "b"].map(member);
    let a = dirs[0].start();
    let _b = join(&dirs[1], &a);
    for (name, dir) in ["a", "b"].into_iter().zip(&dirs) {
        add_device(&a, name, dir);
        let policy = "--replicas 1 --failure-domain device --dedup vms";
        run(&a, &format!("volume create {name} --size 16MiB --node {name} {policy}"));
        a.target(name, &[name]);
        write_block(&a, name, 1);
    }
    a.await_remedy(&codes::data::BLOCK_STORE_LESS_REDUNDANT, 1).follow(&a, &[]);
    for name in ["a", "b"] {
        assert_holds(&a, name, 1);
    }
}
