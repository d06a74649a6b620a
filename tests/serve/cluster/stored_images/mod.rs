//! The images of clusters that releases have written, in `tests/images`, must open for ever.
//!
//! If one of these tests fails, the change has broken compatibility with stored data. Do not regenerate the image.

mod generate;
mod image;
mod model;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use ashlar_engine::ids::SegmentKind;
use ashlar_state::{Compression, SecretHash};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use self::image::{ARCHIVE, Namespace, SCRIPT, Site, readable_seeds};
use self::model::{Contents, Model, PAGE_BYTES, Write};
use super::failover::run_eventually;
use super::master_keys::{admits_host, stored_state};
use super::recovery::{join_recovery, list_disk};
use super::*;
use crate::harness::slots::chunks_on;

/// Each release with its cluster version and the SHA-256 of its archive. Rows are added, and never changed.
const RELEASES: [(&str, u16, &str); 1] =
    [("0.1.0", 100, "93be3d6697661b2eea35dd5ebda9ff6e5d290f124ebb34a00c2741324a87bb16")];

fn release_folder(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/images").join(release)
}

/// Unpacks the image of each release in turn, for nodes with addresses from the host number `first_host` on.
fn images(first_host: usize) -> impl Iterator<Item = (Site, Model)> {
    RELEASES.into_iter().map(move |(release, cluster_version, _)| {
        println!("the image of {release}");
        let (folder, site) = (release_folder(release), Site::new(first_host, ""));
        site.unpack(&folder.join(ARCHIVE));
        assert_eq!(stored_state(&site.dirs[0]).membership().cluster_version(), cluster_version);
        (site, Model::of(&fs::read_to_string(folder.join(SCRIPT)).unwrap()))
    })
}

#[test]
fn the_images_are_those_that_were_released() {
    let entries = fs::read_dir(release_folder("")).unwrap().map(|entry| entry.unwrap().path());
    let folders: BTreeSet<_> = entries.filter(|path| path.is_dir()).collect();
    assert_eq!(folders, RELEASES.iter().map(|(release, ..)| release_folder(release)).collect());
    for (release, _, sha256) in RELEASES {
        let archive = fs::read(release_folder(release).join(ARCHIVE)).unwrap();
        assert_eq!(hex::encode(SecretHash::of(&archive).0), sha256, "the image of {release} has changed");
    }
}

#[test]
fn a_stored_cluster_starts_with_all_its_data_and_takes_writes() {
    for (site, mut model) in images(120) {
        assert_devices_have_each_structure(&site, &model);
        site.dirs.iter().for_each(assert_certificate_has_expired);
        let data_shard_holder = site.dirs.iter().position(holds_first_data_shard).unwrap();
        site.dirs.iter().for_each(list_disk);
        let mut nodes = Vec::from(std::thread::scope(|scope| {
            let site = &site;
            let start =
                |index: usize| scope.spawn(move || site.dirs[index].start_with(site.serve(index, &[])));
            [0, 1, 2].map(start).map(|started| started.join().unwrap())
        }));
        settle_interrupted_write(&nodes[1], &mut model);
        assert_volumes(&nodes[1], &model);
        assert_exports(&nodes[2], &site, &model.snapshots);
        wait_until_healthy(&nodes[0]);
        assert_logs_were_replayed(&nodes);
        assert_groups_have_each_feature(&nodes[0]);
        assert_credentials(&nodes[0], &site);
        assert_backups(&nodes[0], &site, &model);

        for (volume, data) in model.volumes.clone() {
            let write = Write { volume, first: 3, count: 20, seed: 9999 };
            Namespace::connect(&nodes[0], model.nsids[&write.volume], data.len()).write(&write);
            model.write(write);
        }
        run_eventually(&nodes[0], "debug check");
        // The other nodes have to decode the stored parity, and to replay what old and new code have written to one log.
        nodes.remove(data_shard_holder).crash();
        assert_volumes(&nodes[0], &model);
        assert_exports(&nodes[1], &site, &model.snapshots);
    }
}

#[test]
fn a_stored_cluster_is_recovered_from_its_devices_alone() {
    for (site, mut model) in images(130) {
        for dir in &site.dirs {
            fs::remove_dir_all(dir.data()).unwrap();
            list_disk(dir);
        }
        let mut first = site.dirs[0].start_recovering(site.serve(0, &["--recover", "--yes"]));
        let _others = [1, 2].map(|index| join_recovery(&site.dirs[index], &first));
        first.wait_until_ready();
        settle_interrupted_write(&first, &mut model);
        assert_volumes(&first, &model);
        assert_exports(&first, &site, &model.snapshots);
        assert!(admits_host(&first));
    }
}

#[test]
fn a_stored_backup_of_the_control_state_is_restored() {
    for (site, model) in images(140) {
        // The node gets no device, because the control state on a device would replace that of the backup.
        fs::remove_dir_all(site.dirs[0].data()).unwrap();
        let node = site.dirs[0].start_recovering(site.serve(0, &["--restore", "control.backup", "--yes"]));
        let volumes = node.client.volumes().unwrap().volumes.into_iter();
        let restored: BTreeSet<_> = volumes.map(|it| (it.name, it.size_bytes as usize)).collect();
        assert_eq!(restored, model.volumes.iter().map(|(name, data)| (name.clone(), data.len())).collect());
        let hosts = node.client.hosts().unwrap().hosts;
        assert_eq!(hosts.iter().map(|host| host.name.as_str()).collect::<Vec<_>>(), ["h", "host"]);
    }
}

#[track_caller]
fn assert_same(name: &str, found: &[u8], expected: &[u8]) {
    assert_eq!(found.len(), expected.len(), "the size of {name}");
    let differing =
        found.chunks(PAGE_BYTES).zip(expected.chunks(PAGE_BYTES)).position(|(one, other)| one != other);
    assert_eq!(differing, None, "a page of {name} differs");
}

/// Adds the interrupted write to the model if the cluster has kept it. A host may find all of that write, or nothing.
fn settle_interrupted_write(node: &Node, model: &mut Model) {
    let write = model.interrupted.take().unwrap();
    let size_bytes = model.volumes[&write.volume].len();
    let found = Namespace::connect(node, model.nsids[&write.volume], size_bytes).read(size_bytes);
    if Write::seed_at(&found[write.first * PAGE_BYTES..]) == Some(write.seed) {
        model.write(write);
    }
}

/// Reads all volumes as a host of the stored target.
fn assert_volumes(node: &Node, model: &Model) {
    for (name, data) in &model.volumes {
        assert_same(name, &Namespace::connect(node, model.nsids[name], data.len()).read(data.len()), data);
    }
}

/// Reads volumes or snapshots that no target has.
fn assert_exports(node: &Node, site: &Site, contents: &Contents) {
    let file = site.path("export.raw");
    for (name, data) in contents {
        run_eventually(node, &format!("volume export {name} {} --force", file.display()));
        assert_same(name, &fs::read(&file).unwrap(), data);
    }
}

fn assert_backups(node: &Node, site: &Site, model: &Model) {
    let mut backups = node.client.backups("r", None).unwrap().backups;
    backups.sort_by_key(|backup| backup.created_ms);
    assert_eq!(backups.len(), model.backups.len());
    for (index, (backup, volumes)) in backups.iter().zip(&model.backups).enumerate() {
        run(node, &format!("backup restore {} --to restored{index}", backup.name));
        let restored = volumes.iter().map(|(name, data)| (format!("restored{index}/{name}"), data.clone()));
        assert_exports(node, site, &restored.collect());
    }
}

/// Checks the stored devices, before a node has opened them.
fn assert_devices_have_each_structure(site: &Site, model: &Model) {
    use SegmentKind::{Checkpoint, Log, Map, Relocated, Shard};
    for dir in &site.dirs {
        let kinds: Vec<_> = chunks_on(&dir.path("disk")).iter().map(|(_, label)| label.id.kind).collect();
        assert!(
            [Log, Map, Relocated, Checkpoint, Shard].iter().all(|kind| kinds.contains(kind)),
            "{kinds:?}"
        );
    }
    let seeds = site.dirs.each_ref().map(readable_seeds);
    let holders = |write: &Write| seeds.each_ref().map(|seeds| seeds.contains(&write.seed));
    let first_write = |volume| model.writes.iter().find(|write| write.volume == volume).unwrap();
    assert_eq!(holders(first_write("plain/a")), [true; 3], "three replicas");
    assert_eq!(holders(first_write("secret/a")), [false; 3], "ciphertext");
    assert_eq!(holders(model.writes.last().unwrap()), [true, true, false], "node c lacks the last writes");
    assert_eq!(holders(model.interrupted.as_ref().unwrap()), [true, false, false], "an interrupted log");
}

fn holds_first_data_shard(dir: &NodeDir) -> bool {
    let ids = chunks_on(&dir.path("disk")).into_iter().map(|(_, label)| label.id);
    ids.filter(|id| id.kind == SegmentKind::Shard).any(|id| id.creation.get().is_multiple_of(32))
}

/// Returns the number after each `key` in `text`.
fn numbers_after<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = u64> + 'a {
    text.split(key).skip(1).map(|rest| rest.split_whitespace().next().unwrap().parse().unwrap())
}

fn assert_logs_were_replayed(nodes: &[Node]) {
    let logs: Vec<_> = nodes.iter().map(Node::log).collect();
    let replayed_lanes = numbers_after(&logs.concat(), " replayed=").filter(|count| *count > 0).count();
    assert!(replayed_lanes >= 7, "{replayed_lanes} lanes were replayed: {logs:?}");
    let headers_read: Vec<_> =
        logs.iter().flat_map(|log| numbers_after(log, " headers_read=").next()).collect();
    assert!(headers_read[2] < headers_read[0], "node c has not used its saved slot table: {headers_read:?}");
}

fn assert_groups_have_each_feature(node: &Node) {
    let group = |name| node.client.group(name).unwrap();
    let is_positive = |bytes: Option<u64>| bytes.is_some_and(|bytes| bytes > 0);
    assert_eq!((group("plain").replicas, group("striped").lanes), (3, 2));
    assert_eq!((group("lz4").compression, group("zstd").compression), (Compression::Lz4, Compression::Zstd));
    assert_eq!(group("coded").erasure_code.as_deref(), Some("2+1"));
    assert!(group("secret").encrypted);
    node.wait_until("the space of the groups shows compression, deduplication and clones", || {
        ["lz4", "zstd"].iter().all(|name| is_positive(group(name).space.compression_saved_bytes))
            && ["twin1", "twin2"].iter().all(|name| is_positive(group(name).space.deduplicated_bytes))
            && is_positive(group("plain").space.clone_saved_bytes)
            && group("plain").clones.contains(&"child/a".to_owned())
    });
}

fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

/// The certificates of an image expire seconds after its generation, so every run finds what a run in decades will find.
fn assert_certificate_has_expired(dir: &NodeDir) {
    let der = CertificateDer::from_pem_file(dir.data().join("api.pem")).unwrap();
    assert!(ashlar_peer::Certificate(der.to_vec()).expires_at_ms().unwrap() / 1000 < now_seconds());
}

fn assert_credentials(node: &Node, site: &Site) {
    assert!(admits_host(node));
    for (file, text) in [("viewer.token", "plain/a"), ("expired.token", "token_expired")] {
        let output =
            node.cli_command().env("ASHLAR_TOKEN_FILE", site.path(file)).args(["volume", "list"]).output();
        let output = output.map(|it| String::from_utf8([it.stdout, it.stderr].concat()).unwrap()).unwrap();
        assert!(output.contains(text), "{file}: {output}");
    }
    let in_an_hour = now_seconds() + 3600;
    for certificate in ["node", "api"] {
        let key = format!("ashlar_certificate_expiry_timestamp_seconds{{certificate=\"{certificate}\"}} ");
        node.wait_until(&format!("the {certificate} certificate is renewed"), || {
            numbers_after(&node.metrics(), &key).any(|expiry| expiry > in_an_hour)
        });
    }
}
