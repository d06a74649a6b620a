//! Nodes and connections that a cluster must refuse.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use ashlar_api::NodeRole;

use super::*;
use crate::harness::node::expect_startup_error;

#[track_caller]
fn assert_refused(dir: &NodeDir, token: &str, code: i32, cause: &str) {
    let text = expect_startup_error(serve(dir, &["--join", token]), code);
    assert!(text.contains(cause) && !text.contains(token), "{text}");
}

#[test]
fn a_token_admits_one_node_with_a_new_name() {
    let (first, second, third) = (member("a"), member("b"), member("a"));
    let a = first.start();
    let token = join_token(&a);
    assert_refused(&second, &token[..token.len() - 1], 2, "incomplete or mistyped");
    assert_refused(&NodeDir::new(), &token, 2, "[cluster] listen");
    assert_refused(&third, &token, 1, "name");
    // A refused node must not found a cluster of its own.
    assert!(third.expect_startup_error(2).contains("has not finished joining"));

    configure(&second, "b", "roles = [\"control\"]\nlabels = { rack = \"2\" }");
    let b = second.start_with(serve(&second, &["--join", &token]));
    assert_refused(&member("c"), &token, 1, "already used");
    assert_eq!(node_names(&a), ["a", "b"]);
    let record = a.client.node("b").unwrap();
    assert_eq!((record.roles, record.labels["rack"].as_str()), ([NodeRole::Control].into(), "2"));
    assert_eq!(record.api_address.unwrap().to_string(), b.api);

    let disk = second.path("disk");
    assert_fails(&b, &format!("device add {} --size 1GiB", disk.display()), 4, "storage role");
    assert!(!disk.exists());
    run(&a, "node set b --roles control,storage --label zone=z --remove-label rack");
    assert!(
        run(&b, "node list")
            .lines()
            .any(|line| line.contains("storage,control") && line.ends_with(" zone=z"))
    );
    add_device(&a, "b", &second);
    assert_fails(&a, "node set b --roles control", 4, "needs the storage role");
    assert_fails(&a, "node show x", 3, "node");
}

#[test]
fn a_reusable_token_admits_nodes_until_it_is_revoked_or_a_node_is_removed() {
    let dirs = ["a", "b", "c"].map(member);
    let a = dirs[0].start();
    let create = || run(&a, "cluster join-token --reusable --valid-for 720h");
    assert_fails(&a, "cluster join-token --valid-for 720h", 2, "7 days");
    assert_fails(&a, "cluster join-token --reusable --valid-for 8761h", 2, "365 days");
    let (token, file) = (create(), dirs[0].path("token"));
    fs::write(&file, &token).unwrap();
    let start = |dir: &NodeDir| dir.start_with(serve(dir, &["--join-file", file.to_str().unwrap()]));
    let (b, c) = (start(&dirs[1]), start(&dirs[2]));
    wait_until_healthy(&a);
    assert_refused(&member("b"), token.trim(), 1, "name");
    let list = run(&b, "cluster join-token list");
    assert!(list.contains("reusable") && list.contains("b,c") && !list.contains(token.trim()), "{list}");

    let revoke = format!("cluster join-token revoke {}", b.client.join_tokens().unwrap().tokens[0].id);
    run(&b, &revoke);
    assert_fails(&a, &revoke, 3, "no token has this id");
    assert_refused(&member("d"), token.trim(), 1, "does not know");
    // An orchestrator passes the same token at every startup.
    c.stop();
    let _c = start(&dirs[2]);

    let token = create();
    assert!(run(&a, "node remove c --yes").contains("tokens were revoked"));
    assert_refused(&member("c"), token.trim(), 1, "does not know");
    assert_eq!(node_names(&a), ["a", "b"]);
}

#[test]
fn a_node_without_a_cluster_address_admits_no_node() {
    let dir = NodeDir::new();
    let node = dir.start();
    assert_eq!(node.client.node("test").unwrap().peer_address, None);
    assert_fails(&node, "cluster join-token", 4, "[cluster] listen");
}

#[test]
fn strangers_and_garbage_are_refused() {
    let (dir, other_dir, joiner) = (member("a"), member("other"), member("b"));
    let mut a = dir.start();
    let address = a.client.node("a").unwrap().peer_address.unwrap();
    let _idle = TcpStream::connect(address).unwrap();
    for garbage in [
        &[0; 4096][..],
        &[0xff; 4096],
        &b"GET / HTTP/1.1\r\n\r\n".repeat(200),
        &[0x16, 3, 1, 0, 1].repeat(800),
    ] {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let _ = stream.write_all(garbage);
        let end = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert!(matches!(end, Ok(_) | Err(std::io::ErrorKind::ConnectionReset)), "{end:?}");
    }
    a.assert_running();
    let b = join(&joiner, &a);
    assert_eq!(node_names(&b), ["a", "b"]);

    // The port is taken, and the joiner belongs to another cluster than the token.
    let config = fs::read_to_string(other_dir.config()).unwrap();
    let taken =
        config.replace("[cluster]\nlisten = \"127.0.0.1:0", &format!("[cluster]\nlisten = \"{address}"));
    fs::write(other_dir.config(), taken).unwrap();
    assert!(other_dir.expect_startup_error(4).contains("[cluster] listen"));
    fs::write(other_dir.config(), config).unwrap();
    let foreign = other_dir.start();
    b.stop();
    assert_refused(&joiner, &join_token(&foreign), 1, "another cluster");
    assert_eq!(node_names(&joiner.start()), ["a", "b"]);
}

#[test]
fn cloned_and_wiped_directories_do_not_pass_for_a_member() {
    let (dirs, [a, b, c]) = three_nodes();
    add_device(&a, "c", &dirs[2]);
    c.stop();
    let clone = member("c");
    fs::create_dir(clone.data()).unwrap();
    fs::copy(dirs[2].data().join("control.redb"), clone.data().join("control.redb")).unwrap();
    let mut c = dirs[2].start();
    [&a, &b].into_iter().for_each(wait_until_healthy);
    assert!(clone.expect_startup_error(1).contains("was copied"));
    c.assert_running();
    write_new_volume(&c, "db", 0xc1);

    c.crash();
    fs::remove_dir_all(dirs[2].data()).unwrap();
    let token = join_token(&a);
    configure(&dirs[2], "d", "");
    let d = dirs[2].start_with(serve(&dirs[2], &["--join", &token]));
    assert_eq!(node_names(&d), ["a", "b", "c", "d"]);
    assert_eq!(d.client.group("db").unwrap().health, Health::Unavailable);

    assert_fails(&a, "node remove c --yes", 4, "no other node has");
    run(&a, "node remove c --force --yes");
    d.wait_until("the new node votes in place of the lost one", || d.client.node("d").unwrap().voter);
    assert_eq!(d.client.node("c").unwrap().state, MemberState::Removed);
}
