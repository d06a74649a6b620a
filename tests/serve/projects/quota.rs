//! A tenant's day on the command line, and the quotas of projects and remotes.

use ashlar_api::{MirrorState, Role};

use super::Caller;
use crate::harness::image::noise;
use crate::protection::mirror::site::{MIB, Site};

#[test]
fn a_tenant_works_within_its_quota() {
    let site = Site::new();
    let [input, output, backups] =
        ["in.raw", "out.raw", "backups"].map(|it| site.dir.path(it).display().to_string());
    std::fs::create_dir(&backups).unwrap();
    site.run(&format!("backup repository add r file://{backups}"));
    site.run("volume create acme.old --size 2MiB");
    site.run("backup create acme.old --repository r");
    site.refuses("project create acme", "can restore 1 backup in repository r");
    assert!(site.run("project create acme --quota 12MiB --yes").contains("(groups: acme.old)"));
    site.refuses("token create --role admin --project acme", "cannot be confined");
    let tenant = Caller::new(&site, "tenant", Role::Operator, Some("acme"));

    let data = noise(8 * MIB);
    std::fs::write(&input, &data).unwrap();
    tenant.expect("volume create db --size 1MiB", 4, "try `acme.db`");
    tenant.expect(&format!("volume import {input} acme.db"), 0, "");
    tenant.expect("snapshot create acme.db@s", 0, "");
    tenant.expect("backup create acme.db@s --repository r", 0, "");
    let refusal =
        "project acme would exceed its quota of 12 MiB: its volumes have 10 MiB, and this adds 8 MiB";
    tenant.expect("volume clone acme.db@s acme.copy", 4, refusal);
    tenant.expect("volume resize acme.db --size 16MiB", 4, refusal);
    let (code, text) =
        site.node().cli(&["backup", "restore", "acme.db@s", "--to", "acme.back", "--repository", "r"]);
    assert!(code != 0 && text.contains(refusal), "{code}: {text}");
    assert_eq!(site.node().client.groups().unwrap().groups.len(), 2);
    tenant.expect("project show", 0, "10 MiB");
    assert!(site.node().metrics().contains("ashlar_project_provisioned_bytes{project=\"acme\"} 10485760\n"));

    // Over its quota, a project keeps its data and its backups.
    site.run("project set acme --quota 4MiB");
    let stored_bytes = || site.node().client.project("acme").unwrap().stored_bytes;
    site.node().wait_until("the usage is reported", || stored_bytes() > 4 << 20);
    assert!(stored_bytes() < 12 << 20, "{}", stored_bytes());
    tenant.expect("snapshot create acme.db@more", 4, "exceeds its quota of 4 MiB");
    tenant.expect("backup create acme.db --repository r", 0, "");
    tenant.expect(&format!("volume export acme.db@s {output}"), 0, "");
    assert!(std::fs::read(&output).unwrap() == data);
    let status = tenant.send("GET /v1/status").1;
    assert!(status.contains("project acme exceeds its quota"), "{status}");

    site.refuses("project delete acme --yes", "tokens are confined to it: tenant");
    site.run("token revoke tenant --yes");
    site.run("project delete acme --yes");
    site.run("volume resize acme.db --size 16MiB");
}

#[test]
fn the_source_learns_that_it_exceeds_its_quota() {
    let (a, b) = (Site::new(), Site::new());
    let token = b.run(&format!("remote token a --quota 3MiB --address {}", b.proxy.address));
    a.run(&format!("remote add b {token} --quota 1GiB --address {}", a.proxy.address));
    assert_eq!(a.node().client.remotes().unwrap().remotes[0].quota_bytes, Some(1 << 30));
    b.run("project create acme");
    a.run("volume create vm --size 4MiB");
    a.refuses("mirror enable vm --to b --as acme.vm", "ashlar remote set a --projects acme");
    a.run("mirror enable vm --to b --interval 1h");
    let is_reported = || a.view().detail.is_some_and(|it| it.contains("would exceed its quota of 3 MiB"));
    a.node().wait_until("the source shows the error", is_reported);
    assert!(b.node().client.volumes().unwrap().volumes.is_empty());
    b.run("remote set a --quota 4MiB");
    a.wait_for(MirrorState::Ok);
    assert_eq!(b.node().client.remotes().unwrap().remotes[0].provisioned_bytes, 4 << 20);
}
