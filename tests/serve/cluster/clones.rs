//! Clones whose owner is another node than that of their template.

use super::failover::{name_of, owner_of, replicated, run_eventually};
use super::*;

#[test]
fn a_clone_survives_the_deletion_of_its_template_and_the_loss_of_its_owner() {
    let (_dirs, [owner, second, third]) = replicated();
    write_block(&owner, "db", 0xA1);
    run(&third, "snapshot create db@v1");
    write_block(&owner, "db", 0xEE);
    run(&third, &format!("volume clone db@v1 vm/boot --node {}", name_of(&second)));
    assert_eq!(owner_of(&third, "vm"), name_of(&second));
    run(&third, "target create vm --any-host");
    run(&third, "target attach vm vm/boot");
    // The snapshot keeps the owner from flattening the clone by itself.
    run(&third, "snapshot create vm@new");
    assert_holds(&third, "vm", 0xA1);

    for line in ["target delete db --force -y", "snapshot delete db@v1 -y", "volume delete db -y"] {
        run_eventually(&third, line);
    }
    owner.crash();
    assert_holds(&third, "vm", 0xA1);

    run_eventually(&third, "snapshot delete vm@new -y");
    third.wait_until("the template is gone", || third.client.groups().is_ok_and(|it| it.groups.len() == 1));
    assert_holds(&third, "vm", 0xA1);
}

#[test]
fn a_new_group_gets_its_options_and_its_preferred_node_if_that_is_suitable() {
    let (_dirs, [first, second, third]) = replicated();
    let preferred = name_of(&second);
    write_block(&first, "db", 0xA1);
    run(&first, "snapshot create db@v1");
    assert_fails(&first, "volume clone db@v1 db/copy --ec 2+1", 2, "storage policy");
    run(
        &first,
        &format!("volume clone db@v1 vm/boot --ec 2+1 --dedup vms --compress zstd --prefer-node {preferred}"),
    );
    assert_eq!(owner_of(&first, "vm"), preferred);
    let group = run(&first, "group show vm");
    assert!(["2+1", "vms", "zstd"].iter().all(|option| group.contains(option)), "{group}");
    run(&first, "target create vm --any-host");
    run(&first, "target attach vm vm/boot");
    assert_holds(&first, "vm", 0xA1);

    let create = |group: &str, hint: &str| {
        run_eventually(&first, &format!("volume create {group}/new --size 1MiB --prefer-node {hint}"));
        owner_of(&first, group)
    };
    assert_eq!(create("by-host-name", &format!("{}.example.com", preferred.to_uppercase())), preferred);
    assert_eq!(create("db", &preferred), name_of(&first));
    assert_eq!(create("unknown", "elsewhere"), name_of(&first));
    let down = name_of(&third);
    third.stop();
    assert_eq!(create("down", &down), name_of(&first));
}

#[test]
fn a_default_that_lacks_replicas_is_reported() {
    let dirs = ["a", "b"].map(member);
    let first = dirs[0].start();
    let second = join(&dirs[1], &first);
    let add_device = |node: &Node, dir: &NodeDir| {
        run(node, &format!("device add {} --size 1GiB", dir.path("disk").display()))
    };
    add_device(&first, &dirs[0]);
    let import = format!("volume import {} imported", dirs[0].image("image", 4096).display());
    for line in ["volume create db --size 1MiB", "volume clone db copy", import.as_str()] {
        let output = run(&first, line);
        assert!(output.contains("has 1 instead of 2 replicas"), "{line}: {output}");
    }
    assert!(run(&first, "events").contains("Group db has 1 instead of 2 replicas"));
    assert!(!run(&first, "volume create chosen --size 1MiB --replicas 1").contains("warning"));

    add_device(&second, &dirs[1]);
    let output = run(&second, "volume create full --size 1MiB");
    assert!(output.contains("2 replicas spread by node") && !output.contains("warning"), "{output}");
    assert!(run(&second, "group set db --replicas 2").contains("spread by node"));
}
