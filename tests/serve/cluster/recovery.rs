//! Recovery after the loss of a quorum.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::harness::node::expect_startup_error;

#[test]
fn a_survivor_rebuilds_the_quorum_and_retains_its_data() {
    let (dirs, [a, b, c]) = three_nodes();
    add_device(&a, "b", &dirs[1]);
    write_new_volume(&b, "db", 0xb1);
    run(&a, "volume create ram --memory --size 1MiB");
    // The survivor has this change only once it has read it.
    run(&b, "volume show ram");
    [a, b, c].into_iter().for_each(Node::crash);

    assert!(expect_startup_error(serve(&dirs[1], &["--rebuild-quorum"]), 2).contains("--yes"));
    let b = dirs[1].start_with(serve(&dirs[1], &["--rebuild-quorum", "--yes"]));
    assert_holds(&b, "db", 0xb1);
    let nodes = b.client.nodes().unwrap().nodes;
    let states: Vec<_> = nodes.iter().map(|node| (node.name.as_str(), node.state)).collect();
    assert_eq!(states, [("a", MemberState::Removed), ("b", MemberState::Up)]);
    assert_eq!(b.client.status().unwrap().health, Health::Unavailable);
    run(&b, "volume delete ram --yes");
    assert_eq!(b.client.status().unwrap().health, Health::Ok);

    let replacement = member("c");
    let c = join(&replacement, &b);
    assert_eq!(c.client.volume("db").unwrap().fault, None);
}

#[test]
fn a_backup_restores_a_joined_node_with_its_data() {
    let (first, second) = (member("a"), member("b"));
    let a = first.start();
    let b = join(&second, &a);
    add_device(&a, "b", &second);
    write_new_volume(&b, "db", 0xb1);
    let backup = first.path("backup");
    let (file, command) = (backup.to_str().unwrap(), format!("cluster backup {}", backup.display()));
    run(&a, &command);
    assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_fails(&a, &command, 4, "exists");
    assert_eq!(b.connect("db").write(1, 0, &[0xb2; BLOCK_BYTES]), Status::SUCCESS);
    write_new_volume(&b, "newer", 0xb3);
    [a, b].into_iter().for_each(Node::crash);

    assert!(expect_startup_error(serve(&second, &["--restore", file]), 2).contains("empty data directory"));
    let original = second.path("original");
    fs::rename(second.data(), &original).unwrap();
    let (bytes, truncated) = (fs::read(file).unwrap(), first.path("truncated"));
    fs::write(&truncated, &bytes[..bytes.len() - 1]).unwrap();
    let restore_truncated = serve(&second, &["--restore", truncated.to_str().unwrap()]);
    assert!(expect_startup_error(restore_truncated, 2).contains("not valid"));

    let b = second.start_with(serve(&second, &["--restore", file]));
    assert_holds(&b, "db", 0xb2);
    assert_eq!(node_names(&b), ["b"]);
    assert!(run(&b, "status").contains("older than the data"));
    b.stop();

    // The volume that the backup lacks was retained.
    fs::remove_dir_all(second.data()).unwrap();
    fs::rename(&original, second.data()).unwrap();
    let b = second.start_with(serve(&second, &["--rebuild-quorum", "--yes"]));
    assert_holds(&b, "newer", 0xb3);
}
