//! Machines with NVMe keys.

use std::fs;

use ashlar_attach::{Access, FakeHost, Host as _, KeyDirectory, Takeover, Transport};
use ashlar_state::{DhchapSecret, NvmeKey, TlsSecret};

use super::*;
use crate::harness::initiator::Initiator;
use crate::protocols::nvme_keys::{is_admitted, with_keys};

#[test]
fn a_machine_registers_its_keys_but_never_replaces_them() {
    let (dir, node, cluster) = start();
    let path = dir.path("keys");
    assert_eq!(kind(KeyDirectory { path: path.clone(), is_required: true }.read()), ErrorKind::Invalid);
    let host = FakeHost::new(id("a")).with_keys(KeyDirectory { path: path.clone(), is_required: false });
    let attach = || cluster.attach("db", &host, Access::Exclusive, Takeover::Never, Transport::Nvme);
    let (connection, _) = attach().unwrap();
    let mut keyless = connect(&node, &connection, "a").unwrap();

    fs::create_dir(&path).unwrap();
    fs::write(path.join("tls.key"), "").unwrap();
    assert_eq!(kind(attach()), ErrorKind::Invalid);
    fs::write(path.join("tls.key"), TlsSecret::from_random(&[1; 32]).expose()).unwrap();
    fs::write(path.join("dhchap.key"), DhchapSecret::from_random(&[2; 32]).expose()).unwrap();
    assert_eq!(kind(attach()), ErrorKind::InUse);
    assert!(writes(&mut keyless, 1));

    host.disconnect(connection.volume_id, false).unwrap();
    attach().unwrap();
    let target = connection.nqn.rsplit(':').next().unwrap();
    let options = with_keys(HostOptions { hostnqn: id("a").nqn(), ..node.host(target) }, &path);
    assert!(is_admitted(&options) && connect(&node, &connection, "a").is_none());
    assert!(!is_admitted(&HostOptions { dhchap: None, ..options.clone() }));
    assert!(Initiator::login(&node.iscsi, &id("a").iqn(), Some(&connection.iqn)).is_err());

    run(&node, &format!("host rotate {} --compromised", id("a").name()));
    attach().unwrap();
    assert!(!is_admitted(&options));
}
