//! The list of a project's groups that have no copy outside the cluster.

use ashlar_api::{GroupList, Role};

use super::Caller;
use crate::protection::mirror::site::{MIB, Site};

#[test]
fn a_mirror_counts_as_a_copy_after_its_first_transfer() {
    let (a, b) = Site::pair();
    a.run("project create acme");
    a.run("remote set b --projects acme");
    a.run("volume create vm/data --size 4MiB");
    a.write_noise("data", 4 * MIB);
    a.run("group rename vm acme.vm");
    let acme = Caller::new(&a, "acme", Role::Viewer, Some("acme"));
    let count_without_copy = || {
        let (status, body) = acme.send("GET /v1/groups?without_copy=true");
        assert_eq!(status, 200, "{body}");
        serde_json::from_str::<GroupList>(&body).unwrap().groups.len()
    };
    a.proxy.break_after(Some(MIB));
    a.run("mirror enable acme.vm --to b --interval 1h");
    b.node().wait_until("the transfer has begun", || b.node().client.group("acme.vm").is_ok());
    assert_eq!(count_without_copy(), 1);
    a.proxy.break_after(None);
    a.node().wait_until("the group has a copy", || count_without_copy() == 0);
}
