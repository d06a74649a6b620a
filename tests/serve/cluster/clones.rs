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
    assert_holds(&third, "vm", 0xA1);

    for line in ["target delete db --force -y", "snapshot delete db@v1 -y", "volume delete db -y"] {
        run_eventually(&third, line);
    }
    owner.crash();
    assert_holds(&third, "vm", 0xA1);

    run_eventually(&third, "volume flatten vm/boot --watch");
    third.wait_until("the template is gone", || third.client.groups().is_ok_and(|it| it.groups.len() == 1));
    assert_holds(&third, "vm", 0xA1);
}
