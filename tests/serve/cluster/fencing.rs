//! The takeover of a volume while a gateway does not respond.

use ashlar_attach::{Access, Cluster, ErrorKind, Takeover};

use super::*;
use crate::attach::{connect, id, kind, writes};

#[test]
#[ignore = "waits for several timeouts; part of `scripts/test full`"]
fn no_host_is_admitted_until_the_revocation_is_confirmed() {
    let (_dirs, [a, _b, c]) = three_nodes();
    // Node c serves this volume even without a lease.
    run(&c, "volume create db --memory --size 16MiB");
    let cluster = Cluster::new(a.client.clone());
    let publish = |host, takeover| cluster.publish("db", &id(host), Access::Exclusive, takeover);
    let acquire = |host| {
        let mut connected = None;
        a.wait_until("the host is admitted", || {
            connected = publish(host, Takeover::Never).ok().and_then(|connection| {
                assert_eq!(connection.nvme_gateways.len(), 3);
                assert_eq!(connection.nvme_gateways[0][0].to_string(), c.nvme);
                connect(&c, &connection, host)
            });
            connected.is_some()
        });
        connected.unwrap()
    };
    let mut old = acquire("old");
    a.wait_until("the write succeeds", || writes(&mut old, 1));

    c.signal("STOP");
    a.wait_until("the revocation is committed", || {
        assert_eq!(kind(publish("new", Takeover::Force)), ErrorKind::Unavailable);
        cluster.publications("db").is_ok_and(|all| all.is_empty())
    });
    // The retry finds no rival, but c may still be serving the old host.
    assert_eq!(kind(publish("new", Takeover::Never)), ErrorKind::Unavailable);
    c.signal("CONT");

    let mut new = acquire("new");
    assert!(!writes(&mut old, 2));
    assert_eq!(retry(&c, &mut new, io::read(1, 0, 1), Data::FromController(512), &[]), [1; BLOCK_BYTES]);
}
