//! Templates that an admin offers to all projects.

use ashlar_api::Role;

use super::Caller;
use crate::protection::mirror::site::{Contents, MIB, Site};

#[test]
fn projects_can_only_list_and_clone_a_template() {
    let site = Site::new();
    let mut contents = Contents::new();
    site.create(&mut contents, "data", MIB);
    site.write(&mut contents, "data", 0, 8192, 1);
    for line in [
        "snapshot create vm@v1",
        "snapshot create vm@private",
        "project create acme --quota 200MiB",
        "project create rival",
    ] {
        site.run(line);
    }
    let [acme, rival] = ["acme", "rival"].map(|name| Caller::new(&site, name, Role::Operator, Some(name)));
    acme.expect("volume clone vm@v1 acme.vm/data", 4, "confined");
    Caller::new(&site, "operator", Role::Operator, None).expect("template offer vm@v1", 4, "admin");
    site.run("template offer vm@v1");

    let unused = acme.send("GET /v1/templates");
    rival.expect("volume clone vm@v1 rival.vm/data", 0, "cloned");
    assert_eq!(acme.send("GET /v1/templates"), unused);
    assert!(!rival.send("GET /v1/events").1.contains("base-"), "the first clone is recognizable");
    acme.expect("volume clone vm@v1/data acme.vm/data", 0, "cloned");
    acme.expect("template list", 0, "vm@v1/data");
    acme.expect("volume show acme.vm/data", 0, "vm@v1");
    acme.expect("volume clone vm@v1 acme.second", 4, "quota");
    for list in ["volumes", "groups", "snapshots", "events", "volumes/acme.vm%2Fdata/explanation"] {
        let (status, body) = acme.send(&format!("GET /v1/{list}"));
        assert!(status == 200 && !body.contains("rival") && !body.contains("private"), "{list}: {body}");
    }
    acme.expect("target create acme.t", 0, "");
    for line in [
        "snapshot show vm@v1",
        "snapshot diff vm@v1/data",
        "snapshot protect vm@v1",
        "target attach acme.t vm@v1",
        "template withdraw vm@v1",
        "volume clone vm@v1 vm/copy",
        "volume clone vm@private acme.vm/copy",
        "volume clone vm/data acme.vm/copy",
    ] {
        acme.expect(line, 4, "confined");
    }

    rival.expect("volume clone rival.vm/data rival.vm/copy", 0, "cloned");
    rival.expect("snapshot create rival.vm@s", 0, "");
    site.refuses("template offer rival.vm@s", "belongs to project rival");
    site.refuses("group rename vm rival.gift", "would belong to a project");
    site.refuses("snapshot delete vm@v1 -y", "is a template");
    site.run("template withdraw vm@v1");
    rival.expect("volume clone vm@v1 rival.late", 4, "confined");
    site.run("group delete vm -y");
    site.assert_has("acme.vm", &contents);

    // A flattened clone remembers its source, which is no template any more.
    site.run("volume flatten acme.vm/data --watch");
    site.node().wait_until("the former source is hidden", || {
        acme.send("GET /v1/volumes/acme.vm%2Fdata").1.contains(r#""flattened_from":"(hidden)"#)
    });
}
