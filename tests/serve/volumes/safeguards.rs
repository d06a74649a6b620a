//! Defaults, prompts and refusals that guard against an operator's mistakes.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use crate::harness::node::{NodeDir, cli_ok};
use crate::protection::mirror::site::{Contents, MIB, Site};

#[test]
fn default_target_names_differ_between_clusters_unless_the_prefix_is_set() {
    let [east, west, chosen] = ["", "", "[targets]\nprefix = \"2014-08.com.example:a\"\n"].map(|table| {
        let dir = NodeDir::new();
        dir.replace_prefix(table);
        let node = dir.start();
        cli_ok(&node, &["target", "create", "db"]);
        ["nqn", "iqn"].map(|name| cli_ok(&node, &["target", "show", "db", "--print", name]))
    });
    assert!(east[0] != west[0] && east[1] != west[1], "{east:?} {west:?}");
    assert_eq!(chosen, ["nqn.2014-08.com.example:a:db\n", "iqn.2014-08.com.example:a:db\n"]);

    let dir = NodeDir::new();
    dir.replace_prefix("[targets]\nprefix = \"east\"\n");
    assert!(dir.expect_startup_error(2).contains("not a valid target prefix"));
}

#[test]
fn prompts_say_what_would_be_lost() {
    let site = Site::new();
    let mut contents = Contents::new();
    site.create(&mut contents, "data", MIB);
    site.refuses("volume delete vm/data", "it holds no data");
    site.refuses("group delete vm", "No data is lost");
    site.write(&mut contents, "data", 0, 8192, 1);
    site.refuses("volume delete vm/data", "its data is lost (8 KiB)");
    site.refuses("group delete vm", "Their data is lost (8 KiB");
    site.run("snapshot create vm@first");
    site.refuses("volume delete vm/data", "these snapshots go with it: vm@first");
    site.refuses("snapshot delete vm@first", "No data is lost");
    site.write(&mut contents, "data", 0, 4096, 2);
    site.refuses("snapshot delete vm@first", "This version of vm/data");
    site.refuses("snapshot restore vm@first", "The writes to vm/data since snapshot vm@first");
    site.run("snapshot create vm@second");
    site.refuses("snapshot restore vm@first", "No data is lost, because snapshot vm@second");
    site.run("snapshot restore vm@first -y");
    site.refuses("snapshot delete vm@second", "This version of vm/data");

    // The clone has no blocks of its own, but is the last user of those that it inherits.
    site.run("volume clone vm@second heir");
    site.refuses("group delete vm", "These clones keep their data: heir");
    site.run("group delete vm -y");
    site.refuses("volume delete heir", "its data is lost");
}

#[test]
fn the_prompt_of_a_restore_does_not_rely_on_a_snapshot_that_expires() {
    let site = Site::new();
    let mut contents = Contents::new();
    site.create(&mut contents, "data", MIB);
    site.run("snapshot create vm@first");
    site.write(&mut contents, "data", 0, 8192, 1);
    site.run(&format!("backup repository add r file://{} --create", site.dir.path("repository").display()));
    site.run("backup create vm");
    site.refuses("snapshot restore vm@first", "are lost, because the later snapshots expire");
    site.run("schedule set vm --every 10s --keep-last 100");
    let scheduled = || {
        let snapshots = site.node().client.snapshots(None).unwrap().snapshots;
        snapshots.into_iter().find(|it| it.name.starts_with("vm@auto-"))
    };
    site.node().wait_until("the schedule has run", || scheduled().is_some());
    site.refuses("snapshot restore vm@first", "are lost, because the later snapshots expire");
    site.run(&format!("snapshot protect {}", scheduled().unwrap().name));
    site.refuses("snapshot restore vm@first", "No data is lost, because snapshot vm@auto-");
}

#[test]
fn a_volume_is_cloned_and_snapshotted_without_a_snapshot_name() {
    let site = Site::new();
    let client = &site.node().client;
    let mut contents = Contents::new();
    site.create(&mut contents, "data", MIB);
    site.write(&mut contents, "data", 0, 8192, 1);
    site.run("group protect vm");
    site.refuses("volume clone vm/data copy/data --replicas 3", "nothing was changed");
    site.refuses("volume clone vm/data vm/data", "already exists");
    assert!(site.run("volume clone vm/data copy/data").contains("redundancy: 1 replica"));
    site.write(&mut contents.clone(), "data", 0, 4096, 2);
    site.assert_has("copy", &contents);
    assert_eq!(client.snapshots(None).unwrap().snapshots, []);

    let [first, second] = ["vm"; 2].map(|group| client.create_snapshot(group).unwrap().name);
    assert!(first.starts_with("vm@2") && first != second, "{first} {second}");
    for line in ["group unprotect vm", "group delete vm -y", "group delete copy -y"] {
        site.run(line);
    }
    site.node().wait_until("no base is left", || client.groups().unwrap().groups.is_empty());
}

#[test]
fn the_error_code_of_a_store_is_quoted() {
    let dir = NodeDir::new();
    let mut command = dir.command();
    let environment =
        [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("NO_PROXY", "127.0.0.1")];
    command.envs(environment);
    let node = dir.start_with(command);
    for (status, code, text) in [
        (404, "NoSuchBucket", "NoSuchBucket"),
        (403, "InvalidObjectState", "(InvalidObjectState): an object is archived"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                let head: Vec<_> = BufReader::new(&stream)
                    .lines()
                    .map_while(Result::ok)
                    .take_while(|it| !it.is_empty())
                    .collect();
                // Only the read of an object fails, so the code cannot come from a listing.
                let _ = match head.concat().contains("list-type") {
                    true => write!(stream, "HTTP/1.0 200 -\r\n\r\n<ListBucketResult></ListBucketResult>"),
                    false => write!(stream, "HTTP/1.0 {status} -\r\n\r\n<Error><Code>{code}</Code></Error>"),
                };
            }
        });
        let add = ["backup", "repository", "add", "r", "s3://bucket/r", "--endpoint", &endpoint];
        let output = node.cli_command().envs(environment).args(add).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains(text), "{output:?}");
    }
}

#[test]
fn a_mirror_warns_of_a_weaker_replica_and_of_a_deletion_that_spreads() {
    let (a, b) = Site::pair();
    a.run(&format!("device add {} --size 1GiB", a.dir.path("second").display()));
    for line in [
        "volume create vm/a --size 1MiB --replicas 2",
        "volume create vm/b --size 1MiB",
        "mirror enable vm --to b",
        "mirror sync vm",
    ] {
        a.run(line);
    }
    assert!(b.run("events").contains("less redundant than its primary"));
    a.refuses("volume delete vm/b", "deletes the copy in cluster b too");
}

#[test]
fn a_full_pool_refuses_a_clone_and_a_restore_without_an_effect() {
    let site = Site::with_device("1GiB");
    let mut contents = Contents::new();
    site.create(&mut contents, "data", MIB);
    site.write(&mut contents, "data", 0, 8192, 1);
    site.run(&format!("backup repository add r file://{} --create", site.dir.path("repository").display()));
    site.run("backup create vm");
    let mut clones = (0..100).map(|number| {
        let clone = site.node().cli(&["volume", "clone", "vm/data", &format!("copy{number}")]);
        // A snapshot makes the group take its slots.
        site.node().cli(&["snapshot", "create", &format!("copy{number}")]);
        clone
    });
    let (_, refusal) = clones.find(|(code, _)| *code != 0).expect("the pool fills up");
    assert!(refusal.contains("nothing was changed") && !refusal.contains("hidden base"), "{refusal}");
    site.refuses("backup restore vm@latest --to restored", "repeat the restore");
}

#[test]
fn bad_input_is_refused() {
    let site = Site::new();
    for option in [
        "volume create db --size",
        "volume resize db --size",
        "volume import file db --size",
        "volume set db --bandwidth-max",
        "device add file --size",
        "plan add d --capacity",
        "project create acme --quota",
        "remote set b --quota",
        "backup repository add r file:///r --bandwidth",
    ] {
        site.refuses(&format!("{option} 10"), "has no unit");
    }

    site.run("target create shared");
    for host in ["one", "two"] {
        site.run(&format!("host add {host} --nqn nqn.2014-08.com.example:{host}"));
    }
    let allowed = || site.node().client.target("shared").unwrap().hosts;
    site.refuses("target allow shared one three two", "there is no host three");
    assert!(allowed().is_empty());
    site.run("target allow shared one two");
    assert_eq!(allowed(), ["one", "two"]);

    for line in ["volume create db --size 1MiB", "volume create db/twin --size 1MiB", "snapshot create db@s"]
    {
        site.run(line);
    }
    for line in [
        "volume create db/db --size 1MiB",
        "volume clone db@s/twin db/db",
        "volume rename db/twin db/db",
        "group rename db twin",
    ] {
        site.refuses(line, "would have the same name");
    }
    site.run(&format!("backup repository add r file://{} --create", site.dir.path("repository").display()));
    let other = site.dir.path("other");
    site.refuses(&format!("backup repository add r file://{} --create", other.display()), "has that name");
    assert!(!other.exists());
    for line in ["backup create db@s", "backup restore db@s --to twin", "snapshot create twin@t"] {
        site.run(line);
    }
    site.refuses(&format!("volume export twin {}", site.dir.path("image").display()), "matches two volumes");
    for line in ["volume clone twin@t/twin copy", "volume clone twin copy", "snapshot restore twin@t/twin -y"]
    {
        site.refuses(line, "matches two volumes");
    }

    site.run("node set test --label rack=1");
    site.refuses("volume create spread --size 1MiB --failure-domain rack", "1 available");
}
