//! A tenant's day on the command line, and the quotas of projects and remotes.

use ashlar_api::{MirrorState, Role, codes};
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;

use super::Caller;
use crate::harness::image::noise;
use crate::harness::node::{Host, NodeDir, TRANSFER_BYTES, cli_ok};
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
    assert!(site.run("project create acme --quota 300MiB --yes").contains("(groups: acme.old)"));
    site.refuses("token create --role admin --project acme", "cannot be confined");
    let tenant = Caller::new(&site, "tenant", Role::Operator, Some("acme"));

    let data = noise(8 * MIB);
    std::fs::write(&input, &data).unwrap();
    tenant.expect("volume create db --size 1MiB", 4, "try `acme.db`");
    tenant.expect(&format!("volume import {input} acme.db"), 0, "");
    tenant.expect("snapshot create acme.db@s", 0, "");
    tenant.expect("backup create acme.db@s --repository r", 0, "");
    // The two groups are charged 128 MiB each, and about 23 MiB for their volumes and snapshots.
    let refusal = "project acme would exceed its quota of 300 MiB";
    tenant.expect("volume clone acme.db@s acme.copy", 4, refusal);
    tenant.expect("volume resize acme.db --size 64MiB", 4, refusal);
    let (code, text) =
        site.node().cli(&["backup", "restore", "acme.db@s", "--to", "acme.back", "--repository", "r"]);
    assert!(code != 0 && text.contains(refusal), "{code}: {text}");
    assert_eq!(site.node().client.groups().unwrap().groups.len(), 2);
    tenant.expect("project show", 0, "10 MiB");
    assert!(site.node().metrics().contains("ashlar_project_provisioned_bytes{project=\"acme\"} 10485760\n"));

    // Over its quota, a project keeps its data.
    site.run("project set acme --quota 4MiB");
    let stored_bytes = || site.node().client.project("acme").unwrap().stored_bytes;
    site.node().wait_until("the usage is reported", || stored_bytes() > 4 << 20);
    assert!(stored_bytes() < 12 << 20, "{}", stored_bytes());
    tenant.expect("snapshot create acme.db@more", 4, "exceed its quota of 4 MiB");
    site.refuses("backup create acme.db --repository r", "exceed its quota of 4 MiB");
    tenant.expect(&format!("volume export acme.db@s {output}"), 0, "");
    assert!(std::fs::read(&output).unwrap() == data);
    let status = tenant.send("GET /v1/status").1;
    assert!(status.contains(codes::space::PROJECT_OVER_QUOTA.code), "{status}");

    site.refuses("project delete acme --yes", "tokens are confined to it: tenant");
    site.run("token revoke tenant --yes");
    site.run("project delete acme --yes");
    site.run("volume resize acme.db --size 64MiB");
}

/// Writes `data` to the start of the first volume of `host`, which has blocks of 512 bytes.
fn overwrite(host: &mut Host, data: &[u8]) {
    for (index, piece) in data.chunks(TRANSFER_BYTES).enumerate() {
        let write = io::write(1, (index * TRANSFER_BYTES / 512) as u64, (piece.len() / 512) as u32, false);
        assert_eq!(host.call(write, Data::ToController(piece.len() as u32), piece).0, Status::SUCCESS);
    }
}

#[test]
fn a_project_that_takes_all_the_pool_space_it_can_leaves_another_working() {
    const QUOTA_BYTES: u64 = 700 << 20;
    let dir = NodeDir::new();
    let node = dir.start();
    let run = |line: &str| cli_ok(&node, &line.split(' ').collect::<Vec<_>>());
    let is_admitted = |line: &str| {
        let (code, text) = node.cli(&line.split(' ').collect::<Vec<_>>());
        assert!(code == 0 || text.contains("would exceed its quota"), "{line}: {code}: {text}");
        code == 0
    };
    let connect = |volume: &str| {
        node.target(volume, &[volume]);
        node.connect(volume)
    };
    for disk in ["one", "two"] {
        run(&format!("device add {} --size 1GiB", dir.path(disk).display()));
    }
    run(&format!("project create acme --quota {QUOTA_BYTES}"));
    run("project create shop");
    let data = noise(16 * MIB);

    // Lanes take whole segments on each replica, however little they store.
    run("volume create acme.db --size 16MiB --block-size 512 --replicas 2");
    assert!(!is_admitted("volume create acme.wide --size 16MiB --lanes 2 --replicas 2"));
    let add_group = |number: &u32| {
        let volume = format!("acme.{number}");
        let is_created =
            is_admitted(&format!("volume create {volume} --size 1MiB --block-size 512 --replicas 2"));
        if is_created {
            overwrite(&mut connect(&volume), &data[..MIB]);
        }
        is_created
    };
    let groups = (0..15).take_while(add_group).count();
    let charged_bytes = || node.client.project("acme").unwrap().charged_bytes;
    let without_snapshots_bytes = charged_bytes();

    // Each snapshot holds a whole version of the volume, long before a usage report could tell.
    let mut host = connect("acme.db");
    let add_version = |number: &u32| {
        overwrite(&mut host, &data);
        is_admitted(&format!("snapshot create acme.db@{number}"))
    };
    let snapshots = (0..20).take_while(add_version).count();

    let used_bytes = || node.client.status().unwrap().capacity.used_bytes.unwrap_or(0);
    let written_bytes = (2 * (snapshots + 1) * data.len()) as u64;
    node.wait_until("the status includes all versions", || used_bytes() >= written_bytes);
    let (used, charged) = (used_bytes(), charged_bytes());
    assert!(used <= charged && charged <= QUOTA_BYTES, "{used} bytes are used, and {charged} are charged");
    assert_eq!((groups, snapshots), (1, 3));

    run("volume create shop.db --size 16MiB --block-size 512 --replicas 2");
    let mut other = connect("shop.db");
    overwrite(&mut other, &data[..MIB]);
    assert_eq!(other.read(1, 1, 512), data[512..1024]);

    for number in 0..snapshots {
        node.client.delete_snapshot(&format!("acme.db@{number}")).unwrap();
    }
    node.wait_until("the freed space is reported", || charged_bytes() == without_snapshots_bytes);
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
    let on_source = a.node().await_remedy(&codes::protection::MIRROR_STOPPED_ON_REMOTE, 1);
    assert!(
        on_source.finding.to_string().contains("would exceed its quota of 3 MiB"),
        "{}",
        on_source.finding
    );
    let on_replica = b.node().await_remedy(&codes::protection::MIRROR_FAILING, 1);
    assert!(b.node().client.volumes().unwrap().volumes.is_empty());
    b.run("remote set a --quota 4MiB");
    on_replica.follow(b.node(), &[]);
    on_source.follow(a.node(), &[]);
    a.wait_for(MirrorState::Ok);
    assert_eq!(b.node().client.remotes().unwrap().remotes[0].provisioned_bytes, 4 << 20);
}
