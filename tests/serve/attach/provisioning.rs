//! Repeated and interrupted creation, expansion and deletion.

use ashlar_attach::{Access, Takeover};

use super::*;

#[test]
fn requests_are_idempotent_and_failures_leak_nothing() {
    let (_dir, node, cluster) = start();
    let create = |name, text| cluster.create(name, &options(text), Some("unknown"));
    assert_eq!(create("db", "size=16MiB replicas=1").unwrap().id, node.client.volume("db").unwrap().id);
    for other in
        ["size=17MiB", "replicas=2", "ec=2+1", "compress=lz4", "dedup=d", "encrypt=true", "snapshot=a@b"]
    {
        assert_eq!(kind(create("db", other)), ErrorKind::Exists, "{other}");
    }
    run(&node, "snapshot create db@s");
    for size in ["size=0", "size=2048PiB", "size=1MiB snapshot=db@s"] {
        assert_eq!(kind(create("new", size)), ErrorKind::OutOfRange, "{size}");
    }
    assert_eq!(kind(create("new", "snapshot=db@missing")), ErrorKind::NotFound);
    assert!(create("new", "replicas=3").is_err() && create("new", "snapshot=db@s ec=4+2").is_err());
    run(&node, "volume create vm/boot --size 1MiB");
    assert_eq!(kind(create("vm", "")), ErrorKind::Exists);
    assert_eq!(volume_names(&node), ["db", "vm/boot"]);

    assert_eq!([32, 32, 8].map(|size| cluster.expand("db", size << 20).unwrap().size_bytes), [32 << 20; 3]);
    assert_eq!(kind(cluster.delete("db", Takeover::Never)), ErrorKind::InUse);
    node.client.delete_snapshot("db@s").unwrap();
    let deleted = node.client.volume("db").unwrap();
    for name in ["db", "db", "vm", "not a name"] {
        cluster.delete(name, Takeover::Never).unwrap();
    }
    assert_eq!(volume_names(&node), ["vm/boot"]);
    create("db", "").unwrap();
    cluster.delete_exactly(&deleted, Takeover::Never).unwrap();
    assert_eq!(volume_names(&node), ["db", "vm/boot"]);
}

#[test]
fn clones_are_resumed_and_never_count_as_unwritten() {
    let (dir, node, cluster) = start();
    let open = |name| {
        let connection = cluster.publish(name, &id("a"), Access::Exclusive, Takeover::Never).unwrap();
        (connection.volume_id, connect(&node, &connection, "a").unwrap())
    };
    let (db, mut host) = open("db");
    assert!(cluster.is_unwritten("db", db).unwrap());
    assert!(writes(&mut host, 7));
    assert!(!cluster.is_unwritten("db", db).unwrap());

    run(&node, "snapshot create db@s");
    for name in ["resumed", "abandoned", "other"] {
        run(&node, &format!("volume clone db@s {name}/incomplete"));
    }
    for name in ["fresh", "fresh", "resumed"] {
        assert_eq!(
            cluster.create(name, &options("snapshot=db@s size=1GiB"), None).unwrap().size_bytes,
            1 << 30
        );
        let (clone, mut host) = open(name);
        assert_eq!(host.read(1, 0, 512), [7; 512]);
        assert!(!cluster.is_unwritten(name, clone).unwrap());
    }
    cluster.delete("abandoned", Takeover::Never).unwrap();
    assert_eq!(kind(cluster.create("other", &options(""), None)), ErrorKind::Exists);
    assert_eq!(volume_names(&node), ["db", "fresh", "resumed"]);

    // This write exists only in the log when the node crashes.
    cluster.create("late", &options(""), None).unwrap();
    let (late, mut host) = open("late");
    assert!(writes(&mut host, 8));
    node.crash();
    let node = dir.start();
    assert!(!Cluster::new(node.client.clone()).is_unwritten("late", late).unwrap());
}
