//! Backups to a directory and to a real S3 server, through restarts, failovers and the loss of the cluster.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use ashlar_api::{Definition, OperationState, codes};

use super::failover::{name_of, owner_of, run_eventually};
use super::*;
use crate::harness::binary;
use crate::harness::bucket::start_bucket;
use crate::harness::image::noise;
use crate::harness::random::Random;

const ACCESS_KEY: &str = "ashlar-test";
/// The ids of further access keys, with the same secret.
const PRUNER_KEY: &str = "pruner";
const RESCUE_KEY: &str = "rescuer";
const ADMIN_KEY: &str = "administrator";
const SECRET_KEY: &str = "not-a-real-secret";

/// Runs a command line with S3 credentials. Returns its exit code and output.
fn with_credentials(mut command: Command, line: &str, key_id: &str) -> (i32, String) {
    command.args(line.split(' ')).env("AWS_ACCESS_KEY_ID", key_id).env("AWS_SECRET_ACCESS_KEY", SECRET_KEY);
    let output = command.output().unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Runs a command line without a cluster.
#[track_caller]
fn offline(line: &str, code: i32, text: &str) {
    offline_as(ACCESS_KEY, line, code, text);
}

#[track_caller]
fn offline_as(key_id: &str, line: &str, code: i32, text: &str) {
    let (actual, output) = with_credentials(Command::new(binary::path()), line, key_id);
    assert!(actual == code && output.contains(text), "{line}: {actual}: {output}");
}

#[track_caller]
fn add_repository(node: &Node, location: &str) {
    let (code, output) = with_credentials(
        node.cli_command(),
        &format!("backup repository add r {location} --create"),
        ACCESS_KEY,
    );
    assert_eq!(code, 0, "{output}");
}

fn import(node: &Node, files: &NodeDir, data: &[u8], arguments: &str) {
    std::fs::write(files.path("in.raw"), data).unwrap();
    run(node, &format!("volume import {} {arguments}", files.path("in.raw").display()));
}

/// Returns the contents of a volume as a host reads them.
fn export(node: &Node, files: &NodeDir, source: &str) -> Vec<u8> {
    run_eventually(node, &format!("volume export {source} {} --force", files.path("out.raw").display()));
    std::fs::read(files.path("out.raw")).unwrap()
}

/// Starts a job, and returns its number.
fn start_job(node: &Node, line: &str) -> u64 {
    let output = run(node, &format!("backup {line} --no-wait"));
    output.split_whitespace().last().unwrap().parse().unwrap()
}

fn files_in(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

fn size_of_files(directory: &Path) -> u64 {
    files_in(directory).iter().map(|path| path.metadata().unwrap().len()).sum()
}

fn has_finding(node: &Node, definition: &Definition) -> bool {
    node.findings().iter().any(|it| it.is(definition))
}

/// Starts a node with the volume `vm/a` and a repository. Also returns the data and the repository's arguments.
fn single_node(dir: &NodeDir) -> (Node, Vec<u8>, String) {
    let (node, data) = (dir.start(), noise((4 << 20) + 512));
    run(&node, &format!("device add {} --size 2GiB", dir.path("disk").display()));
    import(&node, dir, &data, "vm/a");
    run(&node, &format!("backup generate-key {}", dir.path("key").display()));
    let location =
        format!("file://{} --key-file {}", dir.path("backups").display(), dir.path("key").display());
    (node, data, location)
}

#[test]
fn backups_in_a_directory_survive_a_crash_and_report_corruption() {
    let dir = member("a");
    let (node, mut data, location) = single_node(&dir);
    import(&node, &dir, &[7; 4096], "vm/sparse --size 1TiB");
    add_repository(&node, &format!("{location} --bandwidth 64KiB"));
    let job = start_job(&node, "create vm");
    node.wait_until("the backup has begun", || dir.path("backups/groups/vm/catalogs").exists());
    add_repository(&node, &location);
    node.crash();
    let node = dir.start();
    run(&node, &format!("operation wait {job}"));

    node.target("vm", &["vm/a"]);
    write_block(&node, "vm", 9);
    data[..BLOCK_BYTES].fill(9);
    run(&node, "backup schedule vm --every 1s --keep-last 1");
    let jobs = || node.client.operations().unwrap().operations;
    node.wait_until("a backup has expired", || {
        jobs().iter().any(|it| it.remark.as_ref().is_some_and(|text| !text.contains("deleted: 0")))
    });
    run(&node, "backup unschedule vm");
    node.wait_until("all jobs are done", || jobs().iter().all(|it| it.state == OperationState::Done));
    assert_eq!(node.client.status().unwrap().counts.snapshots, 1);
    assert!(!node.client.backups("r", None).unwrap().backups[0].scheduled, "the manual backup remains");
    assert!(size_of_files(&dir.path("backups")) < 5 << 20);
    assert!(node.metrics().contains("ashlar_backup_failing{group=\"vm\",repository=\"r\"} 0"));
    run(&node, "backup prune vm --keep-last 1 --yes");
    let [backup] = &node.client.backups("r", None).unwrap().backups[..] else { panic!("one backup remains") };
    let (backup, image) = (&backup.name, dir.path("image"));

    assert_fails(&node, &format!("backup restore {backup}"), 4, "already exists");
    run(&node, &format!("backup restore {backup} --to copy"));
    assert!(export(&node, &dir, "copy/a") == data);
    let to_image = format!("backup restore {backup} --repository {location} --image {}", image.display());
    offline(&to_image, 2, "--volume");
    offline(&format!("{to_image} --volume sparse"), 0, "done");
    assert!(image.metadata().is_ok_and(|it| it.len() == 1 << 40 && it.blocks() < 2048));
    offline(&format!("{to_image} --volume a"), 4, "already exists");
    std::fs::remove_file(&image).unwrap();

    let pack = files_in(&dir.path("backups")).into_iter().max_by_key(|path| path.metadata().unwrap().len());
    let pack = pack.unwrap();
    let original = std::fs::read(&pack).unwrap();
    crate::harness::node::overwrite(&pack, b"ASHB altered");
    offline(&format!("{to_image} --volume a"), 1, "fails its checksum");
    assert_fails(&node, &format!("backup restore {backup} --to broken"), 1, "fails its checksum");
    assert!(!image.exists() && node.client.group("broken").is_err());
    node.await_remedy(&codes::backups::LATEST_BACKUP_DAMAGED, 1).follow(&node, &[]);
    let remedy = node.await_remedy(&codes::backups::BACKUP_JOB_FAILED, 1);
    run(&node, "backup restore vm@latest --to broken");
    remedy.follow(&node, &[]);
    assert!(export(&node, &dir, "broken/a") == data);
    let remedy = node.await_remedy(&codes::backups::BACKUP_DAMAGED, 1);
    std::fs::write(pack, original).unwrap();
    remedy.follow(&node, &[("BACKUP", backup)]);

    let key = std::fs::read_to_string(dir.path("key")).unwrap();
    assert!(!(node.log() + &run(&node, "backup repository list --output json")).contains(key.trim()));

    assert_fails(&node, "backup repository remove r", 2, "unless you have a copy of the encryption key");
    run(&node, "backup repository remove r --yes");
    assert_eq!(node.client.status().unwrap().counts.snapshots, 0);
    node.stop();
}

#[test]
fn restore_keeps_the_policy_or_names_the_option_that_changes_it() {
    let dir = member("a");
    let (node, _, location) = single_node(&dir);
    let spare = dir.path("spare");
    run(&node, &format!("device add {} --size 1GiB", spare.display()));
    add_repository(&node, &location);
    let policy =
        "--replicas 2 --min-replicas 2 --compress lz4 --dedup pool --label app=db --label a.io/owner=x";
    import(&node, &dir, &noise(1 << 20), &format!("db/a {policy}"));
    run(&node, "volume create db/b --size 1MiB --thick --iops-max 700");
    run(&node, "snapshot create db@s");
    run(&node, "backup create db@s");
    run(&node, "backup restore db@s --to back");
    let [original, back] = ["db", "back"].map(|name| node.client.group(name).unwrap());
    let policy =
        |it: &ashlar_api::GroupView| (it.replicas, it.min_replicas, it.compression, it.dedup.clone());
    assert_eq!((back.replicas, policy(&back)), (2, policy(&original)));
    assert_eq!(Vec::from_iter(back.labels.keys()), ["app"]);
    let [original, back] = ["db/b", "back/b"].map(|name| node.client.volume(name).unwrap());
    assert_eq!((back.backing, back.limits), (original.backing, original.limits));
    assert!(export(&node, &dir, "back/a") == noise(1 << 20));

    let small = member("b");
    let (other, ..) = single_node(&small);
    add_repository(&other, &location);
    assert_fails(&other, "backup restore -l app=db", 1, "not done for 1 of 1 group");
    assert_fails(&other, "backup restore db@s", 1, "a replica count of 2 (--replicas)");
    assert!(other.client.group("db").is_err());
    run(&other, "backup restore -l app=db --replicas 1");
    assert_eq!(other.client.group("db").unwrap().labels.len(), 2);
}

#[test]
fn damage_marks_all_its_backups_and_can_be_skipped() {
    let dir = member("a");
    let (node, mut data, location) = single_node(&dir);
    add_repository(&node, &location);
    for name in ["vm@one", "vm@two"] {
        run(&node, &format!("snapshot create {name}"));
        run(&node, &format!("backup create {name}"));
    }
    let pack = files_in(&dir.path("backups")).into_iter().max_by_key(|path| path.metadata().unwrap().len());
    crate::harness::node::overwrite(&pack.unwrap(), b"ASHB altered");
    assert_fails(&node, "backup verify vm@two", 1, "marked as damaged: 2");
    assert_eq!(run(&node, "backup list").lines().filter(|row| row.ends_with("damaged")).count(), 2);
    assert!(run(&node, "backup list").lines().any(|row| row.contains("vm@two") && row.contains(" failed ")));
    assert!(
        has_finding(&node, &codes::backups::LATEST_BACKUP_DAMAGED)
            && run(&node, "events").contains("affect 2")
    );
    assert!(node.metrics().contains("ashlar_backup_damaged{group=\"vm\",repository=\"r\"} 2"));

    run(&node, "snapshot create vm@three");
    run(&node, "backup create vm@three");
    run(&node, "backup restore vm@three --to whole --skip-damaged");
    assert!(export(&node, &dir, "whole/a") == data);
    assert_fails(&node, "backup restore vm@one --to holes --skip-damaged", 6, "4 MiB of 1 volume");
    let job = node.client.operations().unwrap().operations.pop().unwrap();
    let range = job.loss.as_ref().unwrap().volumes[0].ranges[0];
    assert_eq!((job.state, range.offset_bytes, range.length_bytes), (OperationState::Partial, 0, 4 << 20));
    data[..4 << 20].fill(0);
    assert!(export(&node, &dir, "holes/a") == data);
    node.await_remedy(&codes::backups::RESTORE_INCOMPLETE, 1)
        .follow(&node, &[("NEW_NAME", "aside"), ("BACKUP", "vm@three")]);
    assert!(export(&node, &dir, "aside/a") == data && export(&node, &dir, "holes/a") == noise(data.len()));
    let image = dir.path("image");
    offline(
        &format!("backup restore vm@one --repository {location} --skip-damaged --image {}", image.display()),
        6,
        "4194304",
    );
    assert!(std::fs::read(image).unwrap() == data);

    assert_fails(&node, "backup delete vm@three", 2, "NO intact backup of group vm will remain");
    assert_fails(&node, "backup prune vm --keep-last 2", 2, "1 backup will be lost: vm@one of");
    assert_fails(&node, "backup prune vm --keep-last 3", 2, "no data will be lost");
    assert_fails(&node, "backup delete vm@latest --yes", 3, "no backup vm@latest");
    run(&node, "backup delete vm@one --yes");
    node.await_remedy(&codes::backups::BACKUP_DAMAGED, 2).follow(&node, &[("BACKUP", "vm@two")]);

    std::fs::remove_dir_all(dir.path("backups/groups/vm/catalogs")).unwrap();
    run(&node, "backup create vm");
    assert_fails(&node, "backup delete vm@three --yes", 1, "backup repair vm");
    node.await_remedy(&codes::backups::BACKUP_CATALOG_REBUILT, 1).follow(&node, &[]);
    run(&node, "backup verify vm@three");
    run(&node, "backup prune vm --keep-last 1 --yes");
    assert!(size_of_files(&dir.path("backups")) < 5 << 20);
}

#[test]
fn groups_of_the_same_name_do_not_stand_in_for_each_other() {
    let dirs = ["a", "b"].map(member);
    let (a, _, location) = single_node(&dirs[0]);
    let (b, ..) = single_node(&dirs[1]);
    let back_up = |node: &Node, byte: u8| {
        add_repository(node, &location);
        import(node, &dirs[0], &[byte; 4096], "db/a --label app=db");
        run(node, &format!("snapshot create db@s{byte}"));
        run(node, &format!("backup create db@s{byte}"));
    };
    back_up(&a, 1);
    let mut objects = files_in(&dirs[0].path("backups")).into_iter();
    let pack = objects.find(|path| path.extension().is_some_and(|it| it == "pack")).unwrap();
    back_up(&b, 2);

    run(&a, "backup restore db@latest --to copy");
    assert!(export(&a, &dirs[0], "copy/a") == [1; 4096], "the other cluster's group was restored");
    offline(&format!("backup verify db@latest --repository {location}"), 2, "db@s1 of");
    assert_eq!(run(&a, "backup verify -l app=db").matches(" done ").count(), 2);
    assert_fails(&a, "backup delete db@s1", 2, "NO intact backup");

    std::fs::remove_file(pack).unwrap();
    assert_fails(&a, "backup verify db@latest", 1, "db@s1 is damaged");
    assert!(has_finding(&a, &codes::backups::LATEST_BACKUP_DAMAGED));

    run(&a, "group delete db --yes");
    assert_fails(&a, "backup restore db@latest", 2, "ambiguous");
    assert_fails(&a, "backup restore -l app=db", 1, "ambiguous");
}

#[test]
fn selectors_schedule_future_groups_and_a_typo_creates_nothing() {
    let dir = member("a");
    let (node, _, location) = single_node(&dir);
    let (good, typo) = (dir.path("backups"), dir.path("bakcups"));
    std::fs::create_dir(&good).unwrap();
    assert!(run(&node, &format!("backup repository add r {location}")).contains("created"));
    let nearby = format!("nearby repositories: file://{})", good.display());
    for url in [&typo, &good.join("below"), &dir.data()] {
        assert_fails(&node, &format!("backup repository add s file://{}", url.display()), 3, &nearby);
    }
    assert!(!typo.exists());

    for command in ["create", "list", "verify", "restore", "unschedule", "schedule --every 1h"] {
        assert_fails(&node, &format!("backup {command} -l app=db"), 3, "selector");
    }
    run(&node, "backup schedule -l app=db --every 366d --keep-monthly 3 --verify-every 366d --allow-empty");
    for group in ["one", "two"] {
        run(&node, &format!("volume create {group} --size 1MiB --label app=db"));
    }
    let backups = || node.client.backups("r", None).unwrap().backups;
    node.wait_until("both groups are backed up and verified", || {
        backups().iter().filter(|it| it.scheduled && it.verified_ms.is_some()).count() == 2
    });
    run(&node, "backup unschedule -l app=db");
    node.wait_until("all jobs are done", || {
        node.client.operations().unwrap().operations.iter().all(|it| it.state == OperationState::Done)
    });
    run(&node, "backup create vm");
    for command in ["create", "verify"] {
        assert_eq!(run(&node, &format!("backup {command} -l app=db")).matches(" done ").count(), 2);
    }
    assert_eq!((run(&node, "backup list -l app=db").lines().count(), backups().len()), (5, 5));
    offline(&format!("backup verify -l app --repository {location}"), 0, "verify backup two@");
}

#[test]
fn restore_in_a_rolled_back_state_spares_the_writes_of_hosts() {
    let dir = member("a");
    let (node, mut data, location) = single_node(&dir);
    add_repository(&node, &location);
    run(&node, "snapshot create vm@s");
    run(&node, "backup create vm@s");
    add_repository(&node, &format!("{location} --bandwidth 64KiB"));
    let job = start_job(&node, "restore vm@s --to copy");
    node.wait_until("the restore has begun", || node.client.volume("copy/a").is_ok());
    assert_fails(&node, "snapshot create copy@early", 4, "being restored");
    add_repository(&node, &location);
    node.stop();
    let (state, old_state) = (dir.data().join("control.redb"), dir.path("old.redb"));
    std::fs::copy(&state, &old_state).unwrap();

    let node = dir.start();
    run(&node, &format!("operation wait {job}"));
    node.target("copy", &["copy/a"]);
    write_block(&node, "copy", 9);
    data[..BLOCK_BYTES].fill(9);
    node.stop();
    std::fs::copy(&old_state, &state).unwrap();

    let node = dir.start();
    assert!(run(&node, "status").contains("device_ahead"));
    node.stop();
    let node = dir.start_with(serve(&dir, &["--drop-newer"]));
    node.await_remedy(&codes::backups::RESTORE_SUSPENDED, 1).follow(&node, &[]);
    assert!(export(&node, &dir, "copy/a --no-snapshot") == data);
}

#[test]
fn directory_must_be_the_same_on_all_nodes() {
    let dirs = ["a", "b"].map(member);
    let start = |dir: &NodeDir, arguments: &[&str]| {
        let mut command = serve(dir, arguments);
        command.current_dir(dir.path(""));
        dir.start_with(command)
    };
    let a = start(&dirs[0], &[]);
    let _b = start(&dirs[1], &["--join", &join_token(&a)]);
    // This path leads to another directory in each process.
    let add = "backup repository add r file:///proc/self/cwd/backups --create";
    assert_fails(&a, add, 2, "at this path: b.");
    assert!(
        !dirs[0].path("backups").exists() && a.client.backup_repositories().unwrap().repositories.is_empty()
    );
    std::os::unix::fs::symlink(dirs[0].path("backups"), dirs[1].path("backups")).unwrap();
    assert!(!run(&a, add).contains("warning"));
}

#[test]
fn adding_a_repository_again_keeps_its_safeguards() {
    let dir = member("a");
    let node = dir.start();
    let steps = [
        (" --append-only --allow-plaintext", (true, true)),
        ("", (true, true)),
        (" --allow-plaintext=false", (true, false)),
        (" --append-only=false", (false, false)),
    ];
    for (options, expected) in steps {
        add_repository(&node, &format!("file://{}{options}", dir.path("backups").display()));
        let view = node.client.backup_repositories().unwrap().repositories.remove(0);
        assert_eq!((view.append_only, view.allow_plaintext), expected, "with {options:?}");
    }
}

#[test]
fn failed_deletion_does_not_make_a_repository_append_only() {
    let dir = member("a");
    let node = dir.start();
    let url = format!("file://{}", dir.path("backups").display());
    add_repository(&node, &url);
    // The deletion of a directory fails, but is not denied.
    std::fs::create_dir_all(dir.path("backups/groups/.probe")).unwrap();
    assert_fails(&node, &format!("backup repository add r {url}"), 1, "a request to the store failed");
    assert!(!node.client.backup_repositories().unwrap().repositories[0].append_only);
}

/// Uses a repository in which only [`PRUNER_KEY`] may delete. Leaves one backup of `vm/a`, which has `data`.
fn use_append_only_repository(node: &Node, dir: &NodeDir, location: &str, data: &[u8]) {
    add_repository(node, location);
    let lift = format!("backup repository add r {location} --append-only=false");
    let (code, output) = with_credentials(node.cli_command(), &lift, ACCESS_KEY);
    assert!(code == 4 && output.contains("denies deletions"), "{code}: {output}");
    assert!(node.client.backup_repositories().unwrap().repositories[0].append_only);
    run(node, "backup create vm");
    assert!(
        run(node, "backup schedule vm --every 366d --keep-last 1 --verify-every 366d")
            .contains("no backup expires")
    );
    node.wait_until("the schedule has backed up and verified, and nothing else", || {
        let mut jobs = node.client.operations().unwrap().operations;
        jobs.retain(|it| it.kind.contains("backup"));
        jobs.len() == 3 && jobs.iter().all(|it| it.state == OperationState::Done)
    });
    assert_fails(node, "backup prune vm --keep-last 1 --yes", 4, "append-only");
    let prune = format!("backup prune vm --keep-last 1 --yes --repository {location}");
    offline(&prune, 1, "may not delete");
    offline_as(PRUNER_KEY, &prune, 0, "backups deleted: 1");
    run(node, "backup restore vm@latest --to copy");
    assert!(export(node, dir, "copy/a") == data);
}

#[test]
fn store_without_conditions_denies_deletions_and_every_fifth_request() {
    let dir = member("a");
    let (node, data, _) = single_node(&dir);
    let mut requests = 0;
    let address = start_bucket(move |method, _, key_id| {
        requests += 1;
        requests % 5 == 0 || (method == "DELETE" && key_id != PRUNER_KEY)
    });
    use_append_only_repository(&node, &dir, &format!("s3://bucket/r --endpoint http://{address}"), &data);
}

#[test]
#[ignore = "needs MinIO; the full tier runs it"]
fn intruder_cannot_destroy_backups_under_the_policies_of_the_manual() {
    let dir = member("a");
    let (node, data, _) = single_node(&dir);
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let _minio = Minio::start(&dir, &address, ADMIN_KEY, &node);
    let client = |key_id: &str, line: &str| {
        let mut command = Command::new("mc");
        command.args(["--config-dir", "mc"]).current_dir(dir.path(""));
        command.env("MC_HOST_store", format!("http://{key_id}:{SECRET_KEY}@{address}"));
        with_credentials(command, line, key_id)
    };
    let perform = |key_id: &str, line: &str| {
        let (code, output) = client(key_id, line);
        assert_eq!(code, 0, "{line}: {output}");
        output
    };
    let manual = include_str!("../../../docs/protection/append-only.md");
    let blocks =
        |fence: &str| Vec::from_iter(manual.split(fence).skip(1).map(|it| it.split_once("```").unwrap().0));
    let [create_vault, copy_to_vault, rescue] = blocks("```text")[..] else {
        panic!("the manual has other steps")
    };
    let [cluster_policy, pruner_policy] = blocks("```json")[..] else {
        panic!("the manual has other policies")
    };
    let follow = |key_id: &str, block: &str| {
        for line in block.lines().filter_map(|line| line.trim().strip_prefix("mc ")) {
            perform(key_id, line);
        }
    };
    let create_key = |key_id: &str, policy: &str| {
        std::fs::write(dir.path("policy.json"), policy).unwrap();
        perform(ADMIN_KEY, &format!("admin user add store {key_id} {SECRET_KEY}"));
        perform(ADMIN_KEY, &format!("admin policy create store {key_id} policy.json"));
        perform(ADMIN_KEY, &format!("admin policy attach store {key_id} --user {key_id}"));
    };
    follow(ADMIN_KEY, create_vault);
    create_key(ACCESS_KEY, cluster_policy);
    create_key(PRUNER_KEY, pruner_policy);
    // The attack shows that this is no protection.
    perform(ADMIN_KEY, "version enable store/backups");
    let access = format!("--endpoint http://{address} --key-file {}", dir.path("key").display());
    let location = format!("s3://backups/site-a {access}");
    use_append_only_repository(&node, &dir, &location, &data);
    follow(PRUNER_KEY, copy_to_vault);
    let before_attack =
        String::from_utf8(Command::new("date").args(["-u", "+%FT%T.%NZ"]).output().unwrap().stdout).unwrap();

    let overwrite = |pattern: &str| {
        for object in perform(ADMIN_KEY, &format!("find store/backups/site-a --name {pattern}")).lines() {
            overwrite_version(&object.replacen("store", &format!("http://{address}"), 1));
        }
    };
    let versions = || perform(ADMIN_KEY, "ls --recursive --versions store/vault");
    let intact = versions();
    overwrite("*.pack");
    let (_, output) = client(PRUNER_KEY, copy_to_vault.trim().strip_prefix("mc ").unwrap());
    assert!(output.contains("Overwrite not allowed"), "{output}");
    assert_eq!(versions(), intact, "an overwritten object would expire in the vault");

    // A false backup makes the pruner delete the true one. Then the intruder overwrites whatever is left.
    node.target("vm", &["vm/a"]);
    write_block(&node, "vm", 9);
    run(&node, "backup create vm --full");
    offline_as(
        PRUNER_KEY,
        &format!("backup prune vm --keep-last 1 --yes --repository {location}"),
        0,
        "deleted: 1",
    );
    overwrite("*");
    offline(&format!("backup list --repository {location}"), 1, "malformed");
    follow(PRUNER_KEY, copy_to_vault);
    let attacked = versions();
    assert!(attacked.lines().any(|it| it.contains(" DEL ") && it.ends_with(".pack")), "{attacked}");
    assert_ne!(client(ACCESS_KEY, "cp policy.json store/vault/site-a/repository.json").0, 0);
    for key_id in [ACCESS_KEY, PRUNER_KEY] {
        for attack in [
            "rm --recursive --force --versions store/vault",
            "version suspend store/vault",
            "ilm rule rm --all --force store/vault",
        ] {
            let (code, output) = client(key_id, attack);
            assert!(code != 0 && output.contains("Access Denied"), "{key_id}: {attack}: {output}");
        }
    }
    assert_eq!(versions(), attacked);

    follow(ADMIN_KEY, &rescue.replace("3d", before_attack.trim()));
    create_key(RESCUE_KEY, &cluster_policy.replace("backups", "rescue"));
    let clean_dir = member("b");
    let clean = clean_dir.start();
    run(&clean, &format!("device add {} --size 2GiB", clean_dir.path("disk").display()));
    let add = format!("backup repository add r s3://rescue/site-a {access}");
    let (code, output) = with_credentials(clean.cli_command(), &add, RESCUE_KEY);
    assert_eq!(code, 0, "{output}");
    run(&clean, "backup restore vm@latest");
    assert!(export(&clean, &clean_dir, "vm/a") == data);
}

/// Uses the cluster's key to replace the current version of the object at `url` in place, with a time in the past.
fn overwrite_version(url: &str) {
    let send = |arguments: &[&str]| {
        let mut command = Command::new("curl");
        command.args(["-sSf", "-o", "/dev/null", "-w", "%header{x-amz-version-id}"]);
        command.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &format!("{ACCESS_KEY}:{SECRET_KEY}")]);
        command.args(["-H", "x-amz-content-sha256:UNSIGNED-PAYLOAD", "-H", "content-type:text/plain"]);
        let output = command.args(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let version = send(&[url]);
    let backdate = "x-minio-source-mtime:2020-01-01T00:00:00Z";
    send(&["-X", "PUT", "-d", "destroyed", "-H", backdate, &format!("{url}?versionId={version}")]);
}

/// A MinIO server with the bucket `backups`; killed when dropped.
struct Minio(Child);

impl Minio {
    fn start(files: &NodeDir, address: &str, root_key: &str, node: &Node) -> Self {
        std::fs::create_dir_all(files.path("s3/backups")).unwrap();
        let mut command = Command::new("minio");
        command
            .args(["server", "--quiet", "--address", address, "--certs-dir"])
            .args([files.path("certs"), files.path("s3")]);
        command.env("MINIO_ROOT_USER", root_key).env("MINIO_ROOT_PASSWORD", SECRET_KEY);
        command.env("MINIO_BROWSER", "off").env("MINIO_UPDATE", "off").stdout(Stdio::null());
        let server = Self(command.spawn().expect("`scripts/setup --test full` installs minio"));
        let url = format!("http://{address}/minio/health/cluster");
        node.wait_until("MinIO is ready", || {
            Command::new("curl").args(["-fs", &url]).status().unwrap().success()
        });
        server
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn storage_cluster() -> (Vec<Node>, [NodeDir; 3]) {
    let (dirs, nodes) = three_nodes();
    for (dir, node) in dirs.iter().zip(&nodes) {
        run_eventually(node, &format!("device add {} --size 4GiB", dir.path("disk").display()));
    }
    (nodes.into(), dirs)
}

/// Waits until a throttled job has transferred some of its data.
fn wait_for_progress(node: &Node, job: u64) {
    node.wait_until("the job makes progress", || {
        node.client.operation(job).is_ok_and(|it| it.transferred_bytes > 0)
    });
    assert_eq!(node.client.operation(job).unwrap().state, OperationState::Running);
}

fn kill_owner(nodes: &mut Vec<Node>, group: &str) {
    let owner = owner_of(&nodes[0], group);
    nodes.remove(nodes.iter().position(|node| name_of(node) == owner).unwrap()).crash();
}

#[test]
#[ignore = "needs MinIO; the full tier runs it"]
fn fresh_cluster_restores_every_backup_from_s3() {
    const VOLUME_BYTES: u64 = 64 << 20;
    const VOLUMES: [&str; 2] = ["data", "log"];
    let (files, (mut nodes, dirs)) = (NodeDir::new(), storage_cluster());
    let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let minio = Minio::start(&files, &address, ACCESS_KEY, &nodes[0]);
    offline(&format!("backup generate-key {}", files.path("key").display()), 0, "");
    let location =
        format!("s3://backups/site --endpoint http://{address} --key-file {}", files.path("key").display());
    let throttled = format!("{location} --bandwidth 1MiB");
    let (code, output) = with_credentials(
        nodes[0].cli_command(),
        &format!("backup repository add r {location} --create"),
        "wrong",
    );
    assert!(code == 1 && output.contains("credentials"), "{output}");
    for (index, volume) in VOLUMES.iter().enumerate() {
        // The load expects zeros in its part of the volume.
        let mut data = noise(VOLUME_BYTES as usize - index * 4096);
        data[..4 << 20].fill(0);
        import(&nodes[0], &files, &data, &format!("vm/{volume}"));
        run(&nodes[0], &format!("target create {volume} --any-host"));
        run(&nodes[0], &format!("target attach {volume} vm/{volume}"));
    }
    let loads =
        VOLUMES.map(|volume| start_load(&nodes.iter().collect::<Vec<_>>(), volume, volume.len() as u64));
    let wait_for_writes = || loads.iter().for_each(|load| load.wait_for_hosts(30, TIMEOUT).unwrap());

    // The first backup loses the store, and then its node.
    add_repository(&nodes[0], &throttled);
    wait_for_writes();
    run_eventually(&nodes[0], "snapshot create vm@s0");
    let job = start_job(&nodes[0], "create vm@s0");
    wait_for_progress(&nodes[0], job);
    drop(minio);
    nodes[0].await_finding(&codes::backups::BACKUP_JOB_RETRYING);
    assert_fails(&nodes[0], "backup list", 1, "refused");
    wait_for_writes();
    wait_until_rebuilt(&nodes[0], &loads[0]);
    kill_owner(&mut nodes, "vm");
    let (node, _minio) = (&nodes[0], Minio::start(&files, &address, ACCESS_KEY, &nodes[0]));
    wait_for_writes();
    add_repository(node, &location);
    run(node, &format!("operation wait {job}"));
    let back_up = |round: usize| {
        run_eventually(node, &format!("snapshot create vm@s{round}"));
        run(node, &format!("backup create vm@s{round}"));
    };
    for round in 1..3 {
        wait_for_writes();
        back_up(round);
    }
    for load in loads {
        load.verify_all(TIMEOUT).unwrap();
    }
    back_up(3);

    let (mut host, mut random) = (node.connect("data"), Random::new(1));
    for block in noise((VOLUME_BYTES as usize / 100).next_multiple_of(4096)).chunks(4096) {
        let write = io::write(1, random.below(VOLUME_BYTES / 4096) * 8, 8, false);
        retry(node, &mut host, write, Data::ToController(4096), block);
    }
    let before = size_of_files(&files.path("s3/backups"));
    back_up(4);
    let growth = size_of_files(&files.path("s3/backups")) - before;
    println!("a change of 1 % uploaded {:.2} %", growth as f64 * 100.0 / VOLUME_BYTES as f64);
    assert!((VOLUME_BYTES / 110..=VOLUME_BYTES / 50).contains(&growth));
    assert!(!node.log().contains(SECRET_KEY) && !has_finding(node, &codes::backups::BACKUP_JOB_RETRYING));
    let hashes = |node: &Node, source: &str| {
        VOLUMES.map(|it| ashlar_state::SecretHash::of(&export(node, &files, &format!("{source}/{it}"))))
    };
    let expected: Vec<_> = (0..5).map(|round| hashes(node, &format!("vm@s{round}"))).collect();
    assert!(expected[0] != expected[1] && expected[1] != expected[2]);
    drop((host, nodes, dirs));

    offline(&format!("backup list --repository {location}"), 0, "vm@s4");
    let image = files.path("image");
    offline(
        &format!("backup restore vm@s2 --repository {location} --volume log --image {}", image.display()),
        0,
        "done",
    );
    assert_eq!(ashlar_state::SecretHash::of(&std::fs::read(image).unwrap()), expected[2][1]);

    let (mut nodes, _dirs) = storage_cluster();
    add_repository(&nodes[0], &location);
    for (round, expected) in expected.iter().enumerate() {
        run(&nodes[0], &format!("backup restore vm@s{round} --to r{round}"));
        assert_eq!(hashes(&nodes[0], &format!("r{round}")), *expected, "backup {round}");
    }

    // A restore continues through two pruners and the loss of its node.
    add_repository(&nodes[0], &throttled);
    let job = start_job(&nodes[0], "restore vm@s1");
    wait_for_progress(&nodes[0], job);
    add_repository(&nodes[0], &location);
    for pruner in
        [1, 2].map(|last: usize| start_job(&nodes[last], &format!("prune vm --keep-last {last} --yes")))
    {
        run(&nodes[0], &format!("operation wait {pruner}"));
    }
    assert_eq!(nodes[0].client.backups("r", None).unwrap().backups.len(), 2);
    kill_owner(&mut nodes, "vm");
    run_eventually(&nodes[0], &format!("operation wait {job}"));
    assert_eq!(hashes(&nodes[0], "vm"), expected[1]);
    run(&nodes[0], "backup verify vm@s4");
}
