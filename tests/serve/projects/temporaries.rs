//! The temporary volumes of a project's imports.

use ashlar_api::Role;

use super::Caller;
use crate::protection::mirror::site::{MIB, Site};

#[test]
fn an_import_of_a_project_respects_the_host_reserve() {
    let site = Site::with_device("1GiB");
    site.run("volume create filler --size 400MiB --thick");
    site.run("project create acme");
    let acme = Caller::new(&site, "acme", Role::Operator, Some("acme"));
    let image = site.dir.path("image");
    let import = format!("volume import {} acme.vm", image.display());
    // That fits into the pool only together with the reserve.
    std::fs::write(&image, vec![1; 100 * MIB]).unwrap();
    acme.expect(&import, 1, "reserved for hosts");
    assert_eq!(site.node().client.volumes().unwrap().volumes.len(), 1);
    std::fs::write(&image, vec![1; MIB]).unwrap();
    acme.expect(&import, 0, "");
}

#[test]
fn a_protected_volume_cannot_be_deleted_as_a_temporary_one() {
    let site = Site::new();
    site.run("project create acme");
    let acme = Caller::new(&site, "acme", Role::Operator, Some("acme"));
    let send = |method: &str, group: &str, tag: &str| {
        let (status, body) = acme.send(&format!("{method} /v1/groups/{group}/temporaries/{tag}"));
        assert_eq!(status, 204, "{method} {group} {tag}: {body}");
    };
    let names =
        || Vec::from_iter(site.node().client.volumes().unwrap().volumes.into_iter().map(|it| it.name));
    let volume = "acme.db/acme.x.partial";
    site.run(&format!("volume create {volume} --size 1MiB"));
    site.run("group protect acme.db");
    send("DELETE", "acme.db", "acme.x");
    assert_eq!(names(), [volume]);

    send("PUT", "acme.other", "acme.x");
    acme.expect("group rename acme.db acme.other", 4, "reserved");
    send("PUT", "acme.db", "acme.y");
    acme.expect(&format!("volume rename {volume} acme.db/acme.y.partial"), 4, "reserved");

    // A failed import still leaves nothing in a protected group.
    site.run("volume create acme.db/acme.y.partial --size 1MiB");
    send("DELETE", "acme.db", "acme.y");
    assert_eq!(names(), [volume]);
}
