//! Copies of an encrypted group: replicas, backups, clones and imports.

use ashlar_api::MirrorState;
use ashlar_attach::{Cluster, ErrorKind, VolumeOptions};

use super::site::{Contents, MIB, Site};

impl Site {
    /// Restarts the site with a new master key, and creates the encrypted volume `first`.
    pub fn add_master_key(&mut self, first: &str) {
        let create = ["volume", "create", first, "--size", "1MiB", "--encrypt"];
        self.refuses(&create.join(" "), "needs a master key");
        let (key, config) =
            (self.dir.path("master.key"), std::fs::read_to_string(self.dir.config()).unwrap());
        self.run(&format!("master-key generate {}", key.display()));
        std::fs::write(self.dir.config(), format!("{config}[security]\nmaster_key_file = {key:?}\n"))
            .unwrap();
        self.crash();
        self.start(&[]);
        self.node().wait_until("the cluster has adopted the key", || self.node().cli(&create).0 == 0);
    }

    /// Creates and fills the encrypted volume `vm/data`.
    fn fill_encrypted(&mut self) -> Contents {
        self.add_master_key("vm/data");
        let mut contents = Contents::from([("data", vec![0; MIB])]);
        self.write(&mut contents, "data", 0, MIB, 1);
        contents
    }

    fn is_encrypted(&self, group: &str) -> bool {
        self.node().client.group(group).unwrap().encrypted
    }
}

#[test]
fn replica_is_encrypted_under_its_own_key_or_refused() {
    let (mut a, mut b) = Site::pair();
    let mut contents = a.fill_encrypted();
    a.refuses("mirror enable vm --to b --interval 1h", "has no master key");
    assert!([&a, &b].iter().all(|site| site.node().client.mirror("vm").is_err()));

    b.add_master_key("other");
    a.run("mirror enable vm --to b --interval 1h");
    b.wait_for(MirrorState::Ok);
    b.run("mirror test vm drill");
    assert!(b.is_encrypted("drill"));
    for (from, to, name) in [(&a, &b, "second"), (&b, &a, "third")] {
        from.create(&mut contents, name, MIB);
        from.write(&mut contents, name, 0, 8192, 3);
        from.run("mirror failover vm");
        to.assert_has("vm", &contents);
        assert!(to.is_encrypted("vm"));
    }
}

#[test]
fn backups_and_restores_are_unencrypted_only_on_request() {
    let (mut a, mut b) = (Site::new(), Site::new());
    let contents = a.fill_encrypted();
    let add = format!("backup repository add r --create file://{}", a.dir.path("plain").display());
    a.run(&add);
    a.run("snapshot create vm@s");
    for line in ["backup create vm@s", "backup schedule vm --every 1s"] {
        a.refuses(line, "--allow-plaintext");
    }
    assert!(!a.dir.path("plain/groups").exists());
    a.run(&format!("{add} --allow-plaintext"));
    a.run("backup create vm@s");
    a.run("backup schedule vm --every 1s");
    a.run(&format!("{add} --allow-plaintext=false"));
    a.node().await_finding(&ashlar_api::codes::backups::BACKUP_FAILED);
    a.run("backup unschedule vm");

    let (key, sealed) = (a.dir.path("backup.key"), a.dir.path("sealed"));
    a.run(&format!("backup generate-key {}", key.display()));
    let add = format!(
        "backup repository add sealed --create file://{} --key-file {}",
        sealed.display(),
        key.display()
    );
    a.run(&add);
    a.run("backup create vm@s --repository sealed");
    b.run(&add);
    b.refuses("backup restore vm@s", "has no master key");
    assert!(b.node().client.group("vm").is_err());
    b.run("backup restore vm@s --to plain --no-encrypt");
    b.add_master_key("other");
    b.run("backup restore vm@s");
    b.run("snapshot create plain@s");
    b.run("backup create plain@s");
    b.run("backup restore plain@s --to converted --encrypt");
    for (group, is_encrypted) in [("plain", false), ("vm", true), ("converted", true)] {
        assert_eq!(b.is_encrypted(group), is_encrypted, "{group}");
        b.assert_has(group, &contents);
    }
}

#[test]
fn clones_inherit_and_imports_and_drivers_can_encrypt() {
    let mut site = Site::new();
    let contents = site.fill_encrypted();
    site.run("volume create plain --size 1MiB");
    site.run("snapshot create plain@s");
    site.run("snapshot create vm@s");
    site.run("volume clone vm@s clone/data");
    for line in [
        "volume clone vm@s plain/data",
        "volume clone plain@s vm/other",
        "volume clone plain@s new/data --encrypt",
        "volume clone plain@s plain/data --encrypt",
        "volume create plain/data --size 1MiB --encrypt",
    ] {
        site.refuses(line, "not encrypted");
    }
    site.refuses("volume create vm/ram --size 1MiB --memory", "is for log-structured volumes");
    let image = site.dir.path("image.raw");
    site.run(&format!("volume export vm@s {}", image.display()));
    site.run(&format!("volume import {} imported/data --encrypt", image.display()));
    for group in ["clone", "imported"] {
        assert!(
            site.is_encrypted(group) && site.run(&format!("volume show {group}/data")).contains("encrypted")
        );
        site.assert_has(group, &contents);
    }

    let cluster = Cluster::new(site.node().client.clone());
    let create = |name, option| {
        cluster.create(name, &VolumeOptions::parse([("encrypt", "true"), option]).unwrap(), None)
    };
    create("new", ("size", "1MiB")).unwrap();
    create("cloned", ("snapshot", "vm@s")).unwrap();
    assert!(site.is_encrypted("new") && site.is_encrypted("cloned"));
    assert_eq!(create("refused", ("snapshot", "plain@s")).unwrap_err().kind(), ErrorKind::Invalid);
}
