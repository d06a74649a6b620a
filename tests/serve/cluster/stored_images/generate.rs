//! Generates the image of a release from its script. `tests/images/README.md` says when and how.

use ashlar_state::testing::NEXT_VERSION;

use super::super::master_keys::add_chap_host;
use super::super::*;
use super::image::{ARCHIVE, NAMES, Namespace, SCRIPT, Site, TARGET, readable_seeds};
use super::model::{Model, PAGE_BYTES, Write, steps};
use super::release_folder;

#[test]
#[ignore = "writes into the repository; run once for each release"]
fn generate() {
    let folder = release_folder(&std::env::var("ASHLAR_RELEASE").expect("ASHLAR_RELEASE names the release"));
    let archive = folder.join(ARCHIVE);
    assert!(!archive.exists(), "{} exists, and the image of a release never changes", archive.display());
    let script = std::fs::read_to_string(folder.join(SCRIPT)).unwrap();

    // A test build would go on to a version that no release has. The certificates expire before anyone opens the image.
    let site = Site::new(110, &format!("max_version = {}\ncertificate_lifetime = \"10s\"", NEXT_VERSION - 1));
    let mut nodes = vec![site.dirs[0].start_with(site.serve(0, &[]))];
    for index in [1, 2] {
        nodes.push(site.dirs[index].start_with(site.serve(index, &["--join", &join_token(&nodes[0])])));
    }
    for (node, dir) in nodes.iter().zip(&site.dirs) {
        run(node, &format!("device add {} --size 4GiB", dir.path("disk").display()));
    }
    nodes.iter().for_each(wait_until_healthy);
    nodes[0].target(TARGET, &[]);
    add_chap_host(&nodes[0], &site.dirs[0]);
    std::fs::write(site.path("expired.token"), token(&nodes[0], "expired --role admin --expires 1s"))
        .unwrap();
    std::fs::write(site.path("viewer.token"), token(&nodes[0], "viewer --role viewer")).unwrap();

    let mut model = Model::default();
    for step in steps(&script) {
        println!("{}", step.join(" "));
        let volume_count = model.volumes.len();
        model.apply(&step);
        match step[..] {
            ["ashlar", ref arguments @ ..] => {
                let output =
                    nodes[0].cli_command().args(arguments).current_dir(site.shared.path()).output().unwrap();
                assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            }
            ["write", ref words @ ..] => {
                let write = Write::parse(words);
                namespace(&nodes[0], &model, &write).write(&write);
            }
            ["stop", name] => {
                assert_eq!(name, NAMES[nodes.len() - 1], "only the last node can be stopped");
                nodes.pop().unwrap().stop();
            }
            _ => break,
        }
        if let Some((name, nsid)) = model.nsids.iter().find(|(_, nsid)| **nsid as usize > volume_count) {
            run(&nodes[0], &format!("target attach {TARGET} {name} --nsid {nsid}"));
        }
    }
    interrupt(&site, nodes, &model);
    site.pack(&archive);
}

/// Creates an API token, and returns its secret.
fn token(node: &Node, arguments: &str) -> Vec<u8> {
    let output = node.cli_command().args(["token", "create"]).args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

fn namespace<'a>(node: &'a Node, model: &Model, write: &Write) -> Namespace<'a> {
    Namespace::connect(node, model.nsids[&write.volume], model.volumes[&write.volume].len())
}

/// Kills the nodes while a write has reached the replica on node a, which owns its volume, but no other.
fn interrupt(site: &Site, nodes: Vec<Node>, model: &Model) {
    let write = model.interrupted.as_ref().expect("the script ends with `interrupt`");
    let (mut host, data) = (namespace(&nodes[0], model, write).host, write.data());
    let (lba, blocks) = (write.first * PAGE_BYTES / BLOCK_BYTES, data.len() / BLOCK_BYTES);
    let sqe = io::write(model.nsids[&write.volume], lba as u64, blocks as u32, false);
    nodes[1..].iter().for_each(|node| node.signal("STOP"));
    let writer = std::thread::spawn(move || {
        let reply = host.queue.call(sqe, Data::ToController(data.len() as u32), &data, TIMEOUT);
        reply.is_ok_and(|reply| reply.completion.status.is_success())
    });
    nodes[0].wait_until("the write is in the log", || readable_seeds(&site.dirs[0]).contains(&write.seed));
    nodes.into_iter().for_each(Node::crash);
    assert!(!writer.join().unwrap(), "the write was acknowledged");
}
