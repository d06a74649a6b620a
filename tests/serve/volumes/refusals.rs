//! Requests and commands with several steps: a failure changes nothing, or says that it has changed something.

use crate::harness::node::{NodeDir, cli_ok};

#[test]
fn failed_commands_state_their_true_effect() {
    let dir = NodeDir::new();
    let node = dir.start();
    let run = |line: &str| cli_ok(&node, &line.split(' ').collect::<Vec<_>>());
    let fail = |line: &str| {
        let (code, output) = node.cli(&line.split(' ').collect::<Vec<_>>());
        assert_ne!(code, 0, "{line}: {output}");
        output
    };
    let refuse = |line: &str| {
        let output = fail(line);
        assert!(
            output.contains("\n  nothing was changed\n") && !output.contains("effect:"),
            "{line}: {output}"
        );
    };

    let device = dir.path("device");
    refuse(&format!("device add {} --size 1MiB", device.display()));
    assert!(!device.exists());
    run(&format!("device add {} --size 4GiB", device.display()));

    // The policy is valid, but the group cannot change its dedup domain.
    run("volume create db --size 16MiB --compress none --dedup one");
    let compression = node.client.group("db").unwrap().compression;
    refuse("group set db --compress lz4 --dedup two --yes");
    assert_eq!(node.client.group("db").unwrap().compression, compression);

    // The command sends two requests, and the host has no CHAP secret for the second.
    run("host add esx --iqn iqn.1998-01.com.vmware:esx");
    refuse("host set esx --chap-user someone");
    let output = fail("host set esx --iops-max 1000 --chap-user someone");
    assert!(output.contains("effect: partial") && !output.contains("nothing was changed"), "{output}");
    assert_eq!(node.client.host("esx").unwrap().limits.iops_max, Some(1000));
}

#[test]
fn error_of_a_request_names_its_committed_steps() {
    let dir = NodeDir::new();
    let node = dir.start();
    let image = dir.image("lab.img", 1 << 20);
    node.image("lab", &image);
    node.stop();
    let moved = dir.path("moved.img");
    std::fs::rename(&image, &moved).unwrap();
    let node = dir.start();

    // The node records the new path, and then cannot open the file.
    let file = std::fs::File::open(&moved).unwrap();
    file.lock().unwrap();
    let (_, output) = node.cli(&["volume", "reopen", "lab", "--image", moved.to_str().unwrap(), "--yes"]);
    assert!(
        output.contains("these steps have taken effect") && output.contains("effect: partial"),
        "{output}"
    );
    assert!(cli_ok(&node, &["volume", "show", "lab"]).contains("moved.img"));
}
