//! The remedies of findings about remotes and mirrors.

use ashlar_api::{CaStep, CreateHostRequest, MirrorState, RotateCaRequest, codes};
use ashlar_control::store::FILE_NAME;
use ashlar_state::COPIED_OBJECTS_MAX;

use crate::protection::mirror::site::{Contents, MIB, Site};

#[test]
#[ignore = "slow: the full tier runs it"]
fn slow_link() {
    let (a, b) = Site::pair();
    let mut contents = Contents::new();
    a.create(&mut contents, "data", 24 * MIB);
    a.write(&mut contents, "data", 0, 24 * MIB, 1);
    a.proxy.set_slow(true);
    a.run("mirror enable vm --to b --interval 1s");
    let remedy = b.node().await_remedy(&codes::protection::MIRROR_IN_TRANSITION, 1);
    b.refuses("mirror disable vm", "Group vm will be deleted here");
    a.proxy.set_slow(false);
    remedy.follow(b.node(), &[]);
    b.assert_replica_has(&contents);

    a.proxy.set_slow(true);
    a.write(&mut contents, "data", 0, 24 * MIB, 3);
    let remedy = a.node().await_remedy(&codes::protection::MIRROR_LAGGING, 1);
    a.proxy.set_slow(false);
    remedy.follow(a.node(), &[]);
    a.run("mirror sync vm");
    b.assert_replica_has(&contents);
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn lost_pairing_and_unconfirmed_ca() {
    let (a, b, mut contents) = Site::mirrored_pair();
    b.run("remote remove a --force -y");
    b.node().await_finding(&codes::protection::REMOTE_UNREACHABLE);
    let remedy = a.node().await_remedy(&codes::protection::REMOTE_UNREACHABLE, 2);
    let token = b.run(&format!("remote token a --replace --address {}", b.proxy.address));
    remedy.follow(a.node(), &[("TOKEN", token.trim())]);

    b.proxy.break_after(Some(0));
    a.node().client.rotate_ca(&RotateCaRequest { step: CaStep::Prepare, force: false }).unwrap();
    let remedy = a.node().await_remedy(&codes::security::ROTATION_WAITS_FOR_REMOTE, 1);
    b.proxy.break_after(None);
    remedy.follow(a.node(), &[]);
    a.write(&mut contents, "data", 0, 4096, 3);
    a.run("mirror sync vm");
    b.assert_replica_has(&contents);
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn too_many_hosts_to_copy() {
    let (a, b, contents) = Site::mirrored_pair();
    for number in 0..COPIED_OBJECTS_MAX {
        let iqn = Some(format!("iqn.2026-11.test:{number}"));
        let request = CreateHostRequest { name: format!("h{number}"), iqn, ..CreateHostRequest::default() };
        a.node().client.create_host(&request).unwrap();
        a.node().client.allow_host("t", &request.name).unwrap();
    }
    a.run("target attach t vm/data");
    a.run("mirror sync vm");
    let remedy = b.node().await_remedy(&codes::protection::MIRROR_TARGETS_OUTDATED, 1);
    a.run("target deny t h0");
    remedy.follow(b.node(), &[]);
    assert_eq!(b.view().exports.inactive_targets[0].hosts.len(), COPIED_OBJECTS_MAX);
    b.assert_replica_has(&contents);
}

/// Runs `change`, and then restarts `site` with the control state that it had before.
fn roll_back(site: &mut Site, change: impl FnOnce(&Site)) {
    let file = site.dir.data().join(FILE_NAME);
    site.crash();
    let earlier = std::fs::read(&file).unwrap();
    site.start(&[]);
    change(site);
    site.crash();
    std::fs::write(&file, earlier).unwrap();
    site.start(&["--drop-newer"]);
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn control_state_of_a_replica_rolled_back() {
    let (a, mut b, mut contents) = Site::mirrored_pair();
    roll_back(&mut b, |_| {
        a.write(&mut contents, "data", 0, 4096, 3);
        a.run("mirror sync vm");
    });
    b.node().await_remedy(&codes::protection::MIRROR_SUSPENDED, 1).follow(b.node(), &[]);
    a.run("mirror sync vm");
    b.assert_replica_has(&contents);

    roll_back(&mut b, |b| {
        a.wait_for(MirrorState::Ok);
        a.run("mirror failover vm");
        b.write(&mut contents, "data", 0, 4096, 5);
    });
    b.node().await_remedy(&codes::protection::MIRROR_WITHOUT_PRIMARY, 1).follow(b.node(), &[]);
    b.assert_has("vm", &contents);
    b.run("mirror sync vm");
    a.assert_replica_has(&contents);
}
