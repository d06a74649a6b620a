//! The failover of many groups by one command, with their targets and hosts.

use ashlar_api::MirrorState;
use ashlar_load::client::HostOptions;
use ashlar_nvmeof::wire::Status;
use ashlar_state::MirrorRole;

use super::site::Site;
use crate::harness::initiator::Initiator;
use crate::harness::node::Host;
use crate::protocols::nvme_keys::with_keys;

const GROUPS: u8 = 20;
const IQN: &str = "iqn.2026-11.test:host";
const CHAP: &str = "secret-of-the-host";

impl Site {
    /// Creates `count` groups, which target `shop` exports to a host with DH-HMAC-CHAP and CHAP, and writes to them.
    fn open_shop(&self, count: u8) {
        self.node().target("shop", &[]);
        let (keys, secret) = (self.dir.path("keys"), self.dir.path("chap"));
        std::fs::write(&secret, CHAP).unwrap();
        self.run(&format!("host set host --iqn {IQN}"));
        self.run(&format!("host rotate host --chap-secret-file {} -y", secret.display()));
        self.run(&format!("host rotate host --bidirectional --key-dir {} -y", keys.display()));
        for number in 1..=count {
            self.run(&format!("volume create g{number} --size 1MiB --label app=shop"));
            self.run(&format!("target attach shop g{number} --nsid {}", 2 * number));
        }
        self.write_shop(self, count, 0);
    }

    /// Returns the options of a host without keys for the target `shop`.
    fn shop(&self) -> HostOptions {
        let (node, nqn) = (self.node(), self.node().client.target("shop").unwrap().nqn);
        HostOptions { timeout: node.host("shop").timeout, ..HostOptions::new(&node.nvme, &nqn) }
    }

    /// Connects with the keys that `home` has issued.
    fn connect_shop(&self, home: &Self) -> ashlar_load::client::Result<Host> {
        Host::connect(&with_keys(self.shop(), &home.dir.path("keys")))
    }

    fn write_shop(&self, home: &Self, count: u8, tag: u8) {
        let mut host = self.connect_shop(home).unwrap();
        for number in 1..=count {
            assert_eq!(host.write(2 * u32::from(number), 0, &[number + tag; 512]), Status::SUCCESS);
        }
    }

    #[track_caller]
    fn assert_shop(&self, home: &Self, count: u8, tag: u8) {
        let mut host = self.connect_shop(home).unwrap();
        for number in 1..=count {
            assert_eq!(host.read(2 * u32::from(number), 0, 512), [number + tag; 512], "g{number}");
        }
    }

    fn login_shop(&self, secret: Option<&str>) -> Option<Initiator> {
        let (address, iqn) = (&self.node().iscsi, self.node().client.target("shop").unwrap().iqn);
        match secret {
            Some(secret) => Initiator::login_chap(address, (IQN, secret), &iqn, None).ok(),
            None => Initiator::login(address, IQN, Some(iqn.as_str())).ok(),
        }
    }

    /// Starts the paired sites `a` and `b`, of which `b` has no target and no host.
    fn standby() -> (Self, Self) {
        let (a, b) = Self::pair();
        b.run("target delete t -y");
        b.run("host remove host -y");
        (a, b)
    }

    fn count_role(&self, role: MirrorRole) -> usize {
        self.node().client.mirrors().unwrap().mirrors.iter().filter(|it| it.role == role).count()
    }
}

#[test]
fn twenty_groups_fail_over_by_one_command_and_their_host_keeps_its_credentials() {
    let (mut a, mut b) = Site::standby();
    b.add_master_key("local");
    a.open_shop(GROUPS);
    a.run("volume create other --size 1MiB --label app=other");
    a.run("mirror enable -l app --to b --interval 1h --copy-secrets");
    a.run("mirror sync -l app");
    let original = a.node().client.target("shop").unwrap();
    assert!(b.node().client.targets().unwrap().targets.is_empty() && b.node().client.host("host").is_err());
    let visible = [b.run("mirror list --output json"), b.run("events"), b.node().log()].concat();
    assert!(visible.contains("inactive_targets") && !visible.contains(CHAP) && !visible.contains("DHHC-1"));

    a.crash();
    b.refuses("mirror promote -l app=shoop -y", "no mirrored group matches");
    b.refuses("mirror promote -l app=shop", "These hosts of remote a will get access: host.");
    for _ in 0..2 {
        let report = b.run("mirror promote -l app=shop -y");
        assert_eq!(report.lines().filter(|line| line.contains(": primary")).count(), 20, "{report}");
    }
    assert_eq!((b.count_role(MirrorRole::Primary), b.count_role(MirrorRole::Replica)), (20, 1));
    b.assert_shop(&a, GROUPS, 0);
    let mut session = b.login_shop(Some(CHAP)).unwrap();
    session.clear_attention(40);
    assert_eq!(session.read(40, 0), [20; 512]);
    assert!(Host::connect(&b.shop()).is_err());
    assert!(b.login_shop(None).is_none() && b.login_shop(Some("not-the-right-secret")).is_none());

    // Nothing by which a host would merge paths is shared with the first site.
    let copy = b.node().client.target("shop").unwrap();
    assert!(copy.nqn != original.nqn && copy.iqn != original.iqn && copy.serial != original.serial);
    let is_new = |id| original.namespaces.iter().all(|it| it.volume_id != id);
    assert!(copy.namespaces.len() == 20 && copy.namespaces.iter().all(|it| is_new(it.volume_id)));
}

#[test]
fn site_fails_over_back_and_over_again_without_copied_secrets() {
    let (a, b) = Site::standby();
    a.open_shop(2);
    a.run("mirror enable -l app=shop --to b --interval 1h");
    a.run("mirror sync --remote b");
    assert!(b.run("mirror show g1").contains("Secrets missing"));
    for _ in 0..2 {
        assert!(b.run("mirror test -l app=shop").contains("to g2-drill"));
    }
    a.refuses("mirror failover -l app=shop", "has failed for 2 of 2 groups");
    for _ in 0..2 {
        a.run("mirror failover -l app=shop --detach -y");
    }
    assert_eq!(b.count_role(MirrorRole::Primary), 2);
    assert!(b.node().client.target("shop").is_err(), "the source has activated a target");

    b.run("target create shop");
    b.refuses("mirror promote --remote a -y", "its own target of that name");
    b.run("target delete shop -y");
    assert!(b.run("mirror promote --remote a -y").contains("host host is refused"));
    assert!(Host::connect(&b.shop()).is_err() && b.connect_shop(&a).is_err());
    assert!(b.login_shop(None).is_none() && b.login_shop(Some(CHAP)).is_none());
    let (host, controller) = (a.dir.path("keys/dhchap.key"), a.dir.path("keys/dhchap-ctrl.key"));
    b.run(&format!(
        "host rotate host --dhchap-key-file {} --dhchap-ctrl-key-file {} -y",
        host.display(),
        controller.display()
    ));
    b.assert_shop(&a, 2, 0);

    for (from, to, tag) in [(&b, &a, 10), (&a, &b, 20)] {
        from.write_shop(&a, 2, tag);
        from.node().wait_until("the mirrors have settled", || {
            from.node().client.mirrors().unwrap().mirrors.iter().all(|it| it.state == MirrorState::Ok)
        });
        from.run("mirror failover -l app=shop --detach -y");
        to.run("mirror promote -l app=shop -y");
        to.assert_shop(&a, 2, tag);
    }
}

#[test]
fn a_driver_adopts_no_host_that_a_remote_has_defined() {
    let (a, b) = Site::standby();
    let worker = crate::attach::id("worker");
    a.open_shop(1);
    a.run(&format!("host add worker --nqn {}", worker.nqn()));
    a.run("target allow shop worker");
    a.run("mirror enable g1 --to b --interval 1h");
    a.run("mirror sync g1");
    a.run("mirror failover g1 --detach -y");
    b.run("mirror promote g1 -y");
    assert!(b.run("host show worker").contains("Copied from"));
    let driver = ashlar_attach::Cluster::new(b.node().client.clone());
    let error = driver.enroll_remote(&worker, &ashlar_attach::HostKeys::default()).unwrap_err();
    assert!(error.to_string().contains("from remote a"), "{error}");
}

#[test]
fn labels_select_groups_volumes_and_schedules() {
    let site = Site::new();
    site.run("volume create db/data --size 1MiB --label app=db --label kubernetes.io/namespace=shop");
    site.run("volume create web --size 1MiB");
    site.run("volume create ram --size 1MiB --memory --label app=cache");
    assert!(site.run("group label web app=web tier=gold").contains("app=web,tier=gold"));
    site.run("group label web tier-");
    site.run("snapshot create web@s");
    site.run("volume clone web@s copy --label copy=");
    let listed = |line: &str| {
        let table = site.run(line);
        table.lines().skip(1).map(|row| row.split(' ').next().unwrap()).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(listed("group list -l app,app!=cache,!tier"), "db web");
    assert_eq!(listed("group list -l copy"), "copy");
    assert_eq!(listed("volume list -l kubernetes.io/namespace=shop"), "db/data");
    assert!(site.run("volume show db/data").contains("app=db"));
    site.refuses("group label web a,b=c", "not a valid label key");
    site.refuses("schedule set -l app=none --keep-daily 1", "no group matches");

    // A group that cannot have a schedule does not stop the others.
    site.refuses("schedule set -l app --keep-daily 1", "has failed for 1 of 3 groups");
    assert_eq!(listed("schedule list"), "db web");
    for _ in 0..2 {
        site.run("schedule remove -l app");
    }
    assert!(site.node().client.schedules().unwrap().schedules.is_empty());
}
