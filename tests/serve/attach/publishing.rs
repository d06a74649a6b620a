//! Mutual exclusion and fencing.

use std::sync::Barrier;
use std::time::{Duration, Instant};

use ashlar_attach::Access::{Exclusive, ReadOnly, Shared};
use ashlar_attach::Takeover::{After, Force, Never};

use super::*;
use crate::harness::initiator::Initiator;

#[test]
fn volume_connect_fails_for_an_unknown_node_before_it_takes_the_volume() {
    let (dir, node, _) = start();
    let state_dir = dir.path("host").display().to_string();
    let (code, output) =
        node.cli(&["volume", "connect", "db", "--node", "absent", "--state-dir", &state_dir]);
    assert!(code == 3 && output.contains("absent"), "{code}: {output}");
    assert_eq!(target_count(&node), 0);
}

#[test]
fn volume_disconnect_spares_a_volume_whose_name_another_has_taken() {
    let (dir, node, cluster) = start();
    let state_dir = dir.path("host");
    std::fs::create_dir(&state_dir).unwrap();
    let local = format!("--host-id a --state-dir {}", state_dir.display());
    let create = || {
        run(&node, "volume create first --memory --size 1MiB");
        cluster.publish("first", &id("a"), Exclusive, Never).unwrap().volume_id
    };
    let is_published = |name: &str| !cluster.publications(name).unwrap().is_empty();

    std::fs::write(state_dir.join("first.uuid"), create().to_string()).unwrap();
    run(&node, "volume rename first second");
    create();
    run(&node, &format!("volume disconnect first {local}"));
    assert!(is_published("second") && !is_published("first"));

    // The unknown node ends the command after it has recorded the name, and before it needs the kernel.
    let connect = format!("volume connect second --node absent {local}");
    assert_eq!(node.cli(&connect.split(' ').collect::<Vec<_>>()).0, 3);
    assert!(!state_dir.join("first.uuid").exists());

    // A name that no other volume has taken still leads to the one that was connected under it.
    run(&node, "volume rename second third");
    run(&node, &format!("volume disconnect second {local}"));
    assert!(!is_published("third") && !state_dir.join("second.uuid").exists());
}

#[test]
fn the_previous_user_is_fenced_off_for_good() {
    let (_dir, node, cluster) = start();
    let publish = |host, takeover| cluster.publish("db", &id(host), Exclusive, takeover);
    let first = publish("a", Never).unwrap();
    assert_eq!(publish("a", Never).unwrap(), first);
    assert!(connect(&node, &first, "b").is_none());
    assert_eq!(kind(publish("b", Never)), ErrorKind::InUse);
    let mut a = connect(&node, &first, "a").unwrap();
    assert_eq!(kind(publish("b", After(Duration::ZERO))), ErrorKind::InUse);
    assert_eq!(kind(cluster.delete("db", After(Duration::ZERO))), ErrorKind::InUse);
    assert!(writes(&mut a, 1));

    let second = publish("b", Force).unwrap();
    assert!(!writes(&mut a, 2));
    let mut b = connect(&node, &second, "b").unwrap();
    cluster.unpublish("db", Some(&id("a"))).unwrap();
    assert_eq!(b.read(1, 0, 512), [1; 512]);

    drop(b);
    node.wait_until("b has no connection", || !cluster.publications("db").unwrap()[0].is_connected);
    let (began, delay) = (Instant::now(), Duration::from_millis(500));
    let third = publish("a", After(delay)).unwrap();
    assert!(began.elapsed() >= delay);
    assert!(connect(&node, &first, "a").is_none(), "an outdated mount could reconnect");
    assert!(connect(&node, &second, "b").is_none() && connect(&node, &third, "a").is_some());
}

#[test]
fn racing_hosts_never_both_get_the_volume() {
    let (_dir, node, cluster) = start();
    for _ in 0..4 {
        let barrier = Barrier::new(3);
        let publish = |host| {
            cluster.register(&id(host)).unwrap();
            barrier.wait();
            cluster.publish("db", &id(host), Exclusive, Never).err().map(|error| error.kind())
        };
        let errors = std::thread::scope(|scope| {
            ["a", "b", "c"]
                .map(|host| scope.spawn(move || publish(host)))
                .map(|thread| thread.join().unwrap())
        });
        assert_eq!(errors.into_iter().flatten().collect::<Vec<_>>(), [ErrorKind::InUse; 2]);
        assert_eq!(target_count(&node), 1);
        cluster.unpublish("db", None).unwrap();
    }
}

#[test]
fn shared_access_and_other_targets_exclude_a_single_writer() {
    let (_dir, node, cluster) = start();
    let publish = |host, access, takeover| cluster.publish("db", &id(host), access, takeover);
    node.target("vm", &["db"]);
    assert_eq!(kind(publish("a", Shared, After(Duration::ZERO))), ErrorKind::InUse);
    cluster.unpublish("db", None).unwrap();
    let mut vm = node.connect("vm");
    assert!(writes(&mut vm, 1));

    let [mut a, mut b] =
        ["a", "b"].map(|host| connect(&node, &publish(host, Shared, Force).unwrap(), host).unwrap());
    assert!(!writes(&mut vm, 2) && writes(&mut a, 3) && writes(&mut b, 4));
    assert_eq!(kind(publish("c", Exclusive, Never)), ErrorKind::InUse);
    cluster.unpublish("db", Some(&id("a"))).unwrap();
    assert!(!writes(&mut a, 5) && writes(&mut b, 6));
    assert_eq!(kind(publish("b", Exclusive, Never)), ErrorKind::Exists);
}

#[test]
fn an_interrupted_publication_is_replaced() {
    let (_dir, node, cluster) = start();
    let publish = || cluster.publish("db", &id("a"), Exclusive, Never).unwrap();
    for was_attached in [true, false] {
        let target = publish().nqn.rsplit(':').next().unwrap().to_owned();
        node.client.deny_host(&target, "a").unwrap();
        if !was_attached {
            node.client.detach_volume(&target, "db").unwrap();
        }
        assert!(writes(&mut connect(&node, &publish(), "a").unwrap(), 1));
        assert_eq!(target_count(&node), 1);
    }
}

#[test]
fn readers_cannot_write_and_exclude_writers() {
    let (_dir, node, cluster) = start();
    let publish = |host, access| cluster.publish("db", &id(host), access, Never);
    assert!(writes(&mut connect(&node, &publish("a", Shared).unwrap(), "a").unwrap(), 1));
    assert_eq!(kind(publish("b", ReadOnly)), ErrorKind::InUse);
    cluster.unpublish("db", None).unwrap();

    let [a, b] = ["a", "b"].map(|host| publish(host, ReadOnly).unwrap());
    assert_eq!([Exclusive, Shared].map(|access| kind(publish("c", access))), [ErrorKind::InUse; 2]);
    let mut nvme = connect(&node, &a, "a").unwrap();
    assert!(!writes(&mut nvme, 2));

    let mut iscsi = Initiator::login(&node.iscsi, &id("b").iqn(), Some(&b.iqn)).unwrap();
    iscsi.clear_attention(1);
    assert_eq!(iscsi.write(1, 0, &[3; 512]).sense, Some((7, 0x2700)));
    // Hosts learn it from the WP bit of MODE SENSE (6).
    assert_eq!(iscsi.command(1, &[0x1A, 0, 0x3F, 0, 255, 0], &[], 255).data[2] & 0x80, 0x80);
    assert_eq!((nvme.read(1, 0, 512), iscsi.read(1, 0)), (vec![1; 512], vec![1; 512]));
}
