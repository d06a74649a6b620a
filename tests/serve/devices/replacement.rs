//! `ashlar device replace` and `ashlar device reopen`, and the prompts that state a loss of data.

use std::fs;
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use ashlar_api::{DeviceState, Health, codes};
use ashlar_nvmeof::wire::Status;

use super::faults::LoopDevice;
use super::identity::{assert_filled, assert_rejected, configure, copy, create_and_fill, fill, text};
use crate::cluster::{add_device, join, member};
use crate::harness::node::{Node, NodeDir, cli_ok, overwrite};

const GIB: u64 = 1 << 30;

fn first_page(path: &Path) -> [u8; 4096] {
    let mut page = [0; 4096];
    fs::File::open(path).unwrap().read_exact(&mut page).unwrap();
    page
}

fn states(node: &Node) -> Vec<DeviceState> {
    node.client.devices().unwrap().devices.iter().map(|device| device.state).collect()
}

fn create_mirror(node: &Node) {
    cli_ok(node, &["volume", "create", "db", "--size", "16MiB", "--replicas", "2", "--block-size", "4096"]);
    fill(node, &["db"]);
}

fn await_health(node: &Node) {
    node.wait_until("the replicas are rebuilt", || node.client.status().unwrap().health == Health::Ok);
}

/// Runs the command `line` at a terminal, and confirms its prompt only after `meanwhile`. The prompt must contain `promise`,
/// and the node must then refuse the command.
#[track_caller]
fn assert_stale_prompt_is_refused(node: &Node, line: &str, promise: &str, meanwhile: impl FnOnce()) {
    let cli = node.cli_command();
    let mut terminal = Command::new("script")
        .args(["--quiet", "--command", &format!("{} {line}", cli.get_program().display()), "/dev/null"])
        .envs(cli.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut screen = terminal.stdout.take().unwrap();
    let mut output = String::new();
    let mut byte = [0];
    while !output.ends_with("Type yes to continue: ") && screen.read(&mut byte).unwrap() == 1 {
        output.push(byte[0].into());
    }
    assert!(output.contains(promise), "{output}");
    meanwhile();
    terminal.stdin.as_ref().unwrap().write_all(b"yes\n").unwrap();
    screen.read_to_string(&mut output).unwrap();
    terminal.wait().unwrap();
    assert!(output.contains("code: loss_not_accepted") && !output.contains("effect:"), "{output}");
}

/// Sets the capacity of `disk`, whose file is `backing`, to `size_bytes`.
fn resize(node: &Node, disk: &LoopDevice, backing: &Path, size_bytes: u64) {
    let size_path = format!("/sys/block/{}/size", disk.0.file_name().unwrap().display());
    // A write between the two steps extends the file again.
    node.wait_until("the disk has its new size", || {
        fs::File::options().write(true).open(backing).unwrap().set_len(size_bytes).unwrap();
        assert!(Command::new("losetup").arg("--set-capacity").arg(&disk.0).status().unwrap().success());
        fs::read_to_string(&size_path).unwrap().trim() == (size_bytes / 512).to_string()
    });
}

#[test]
fn a_healthy_disk_is_replaced_and_stays_out() {
    let dir = NodeDir::new();
    let old = dir.path("old");
    let new = dir.image("new", GIB);
    overwrite(&new, &[7; 4096]);
    configure(&dir, &[&old]);
    let node = dir.start();
    create_and_fill(&node);
    let replace =
        |options: &[&'static str]| [&["device", "replace", text(&old), text(&new)], options].concat();
    assert_rejected(&node, &replace(&[]), "volumes stay online. No data will be lost.");
    assert_rejected(&node, &replace(&["--yes"]), "--force erases it");
    assert_rejected(&node, &replace(&["--force"]), "All data on the disk will be lost");
    assert_rejected(&node, &["device", "add", text(&new), "--force"], "its contents are unknown");
    assert_rejected(&node, &["device", "add", text(&old), "--force"], "is never erased");
    assert_rejected(
        &node,
        &["device", "replace", text(&old), text(&old), "--force", "--yes"],
        "still the old disk",
    );
    let small = dir.image("small", 16 << 20);
    assert_rejected(&node, &["device", "replace", text(&old), text(&small), "--yes"], "use a larger disk");
    cli_ok(&node, &replace(&["--force", "--yes", "--dry-run"]));
    assert_eq!((states(&node), first_page(&new)), (vec![DeviceState::Active], [7; 4096]));

    for _ in 0..2 {
        cli_ok(&node, &replace(&["--force", "--yes", "--watch"]));
    }
    node.stop();
    let node = dir.start();
    let remedy = node.await_remedy(&codes::devices::DEVICE_ENTRY_OUTDATED, 1);
    configure(&dir, &[&new, &dir.path("mistyped/disk")]);
    node.signal("HUP");
    remedy.follow(&node, &[]);
    let remedy = node.await_remedy(&codes::devices::DEVICE_NOT_ADDED, 2);
    configure(&dir, &[&new]);
    node.signal("HUP");
    remedy.follow(&node, &[]);
    assert_eq!(node.client.device(text(&new)).unwrap().state, DeviceState::Active);
    assert_eq!(states(&node).len(), 1);
    assert_filled(&node, 1);
}

#[test]
fn a_mistyped_disk_does_not_become_a_file_in_memory() {
    let dir = NodeDir::new();
    let old = dir.path("old");
    configure(&dir, &[&old]);
    let node = dir.start();
    let typo = format!("/dev/ashlar-typo-{}", node.id());
    let memory = tempfile::tempdir_in("/dev/shm").unwrap();
    let file = memory.path().join("disk");
    for command in [&["device", "replace", text(&old), "--dry-run"][..], &["device", "add"]] {
        for size in [&[][..], &["--size", "1GiB"]] {
            let (code, output) = node.cli(&[command, &[typo.as_str()], size].concat());
            assert!(fs::remove_file(&typo).is_err(), "a file was created: {output}");
            assert!(code != 0 && output.contains("lsblk") && !output.contains("--size"), "{output}");
        }
        assert_rejected(&node, &[command, &[text(memory.path())]].concat(), "is a directory");
        let output = node.cli_command().args(command).args([text(&file), "--size", "1GiB"]).output().unwrap();
        let has_warned = String::from_utf8_lossy(&output.stderr).contains("is in memory");
        assert!(output.status.success() && has_warned, "{output:?}");
    }
}

#[test]
fn a_node_without_a_configuration_forgets_its_replaced_file() {
    // Such a node has fixed ports, so it needs a network namespace.
    const NAMESPACES: [&str; 4] = ["--net", "--pid", "--kill-child", "--mount-proc"];
    const SCRIPT: &str = r#"
        ip link set lo up
        start() { "$0" serve & until "$0" status >/dev/null 2>&1; do sleep 0.1; done; }
        start
        "$0" device replace ashlar-data/disk0 new --size 1GiB --watch --yes
        kill $!
        wait
        rm ashlar-data/disk0
        start
        "$0" status
        test ! -e ashlar-data/disk0"#;
    if !Command::new("unshare").args(NAMESPACES).arg("true").status().is_ok_and(|it| it.success()) {
        assert!(std::env::var_os("ASHLAR_GATE").is_none(), "cannot create namespaces");
        return println!("skipped: cannot create namespaces");
    }
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("unshare");
    command.args(NAMESPACES).args(["timeout", "120", "sh", "-ec", SCRIPT, crate::harness::binary::path()]);
    let output = command.current_dir(&dir).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success() && !text.contains("was replaced"), "{text}");
    assert!(text.contains("the old disk can be unplugged"), "{text}");
}

#[test]
fn an_overwritten_disk_is_reused_as_the_refusal_of_its_replacement_advises() {
    let dir = NodeDir::new();
    let wiped = dir.path("wiped");
    configure(&dir, &[&wiped, &dir.path("intact")]);
    let node = dir.start();
    create_mirror(&node);
    let punch = Command::new("fallocate").args(["--punch-hole", "--length", "1TiB", text(&wiped)]).status();
    assert!(punch.unwrap().success());
    node.await_finding(&codes::devices::DEVICE_FAILED);
    let (_, refusal) = node.cli(&["device", "replace", text(&wiped), text(&wiped), "--yes"]);
    let commands: Vec<_> = refusal.split('`').filter(|it| it.starts_with("ashlar device ")).collect();
    assert_eq!(commands.len(), 2, "{refusal}");
    for command in commands {
        cli_ok(&node, &command.split(' ').skip(1).chain(["--yes"]).collect::<Vec<_>>());
    }
    await_health(&node);
    assert_filled(&node, 1);
}

#[test]
fn a_failed_disk_that_is_still_open_is_replaced_at_its_own_path() {
    let dir = NodeDir::new();
    let path = dir.path("disk");
    configure(&dir, &[&path]);
    let node = dir.start();
    create_and_fill(&node);
    fs::rename(dir.image("blank", GIB), &path).unwrap();
    node.await_remedy(&codes::devices::DEVICE_FAILED, 1).follow(&node, &[("NEW_DISK", text(&path))]);
    node.stop();
    let node = dir.start();
    assert_eq!(states(&node), [DeviceState::Active]);
    assert_filled(&node, 1);
}

#[test]
fn the_only_replica_is_abandoned_only_if_its_loss_is_accepted() {
    let dir = NodeDir::new();
    let path = dir.path("disk");
    configure(&dir, &[&path]);
    let node = dir.start();
    create_and_fill(&node);
    node.stop();
    fs::rename(dir.image("blank", GIB), &path).unwrap();
    let node = dir.start();
    let disk = text(&path);
    let loss = "Data of group db will be lost";
    assert_rejected(&node, &["device", "reopen", disk, "--path", disk], "is not this device");
    assert_rejected(&node, &["device", "remove", disk, "--force"], loss);
    assert_rejected(&node, &["device", "replace", disk, disk, "--force", "--yes"], loss);
    assert_rejected(&node, &["device", "replace", disk, disk, "--accept-loss"], loss);
    assert_eq!((states(&node), first_page(&path)), (vec![DeviceState::Active], [0; 4096]));
    cli_ok(&node, &["device", "replace", disk, disk, "--accept-loss", "--yes"]);
    assert_eq!(node.client.device(disk).unwrap().fault, None);
}

#[test]
fn a_path_of_two_devices_is_refused() {
    let dir = NodeDir::new();
    let path = dir.path("disk");
    configure(&dir, &[&path, &dir.path("other")]);
    let node = dir.start();
    create_mirror(&node);
    let disk = text(&path);
    let old = node.client.device(disk).unwrap().id.to_string();
    node.stop();
    fs::rename(dir.image("blank", GIB), &path).unwrap();
    let node = dir.start();
    cli_ok(&node, &["device", "add", disk]);
    assert_rejected(&node, &["device", "remove", disk, "--force", "--yes"], &old);
    assert_rejected(&node, &["device", "replace", disk, disk, "--yes"], &old);
    assert_rejected(&node, &["device", "replace", &old, disk, "--yes"], "may hold data");
    assert_eq!(states(&node), [DeviceState::Active; 3]);
    assert_filled(&node, 1);
    assert_rejected(&node, &["device", "remove", &old, "--force"], "No data will be lost");
    cli_ok(&node, &["device", "replace", &old, disk, "--force", "--yes"]);
    await_health(&node);
    assert_filled(&node, 1);
}

/// Linux sets the capacity of a disk to 0 when its controller dies. Writes then fail with `ENOSPC`.
#[test]
fn a_disk_without_capacity_is_dead_and_not_full() {
    let dir = NodeDir::new();
    let backing = dir.image("backing", GIB);
    let Some(disk) = LoopDevice::over(&dir, &backing) else { return };
    configure(&dir, &[&dir.path("other")]);
    let node = dir.start();
    cli_ok(&node, &["device", "add", text(&disk.0)]);
    create_mirror(&node);
    assert_rejected(&node, &["device", "remove", text(&disk.0), "--force"], "will be drained");
    // The node must not see a disk that has merely shrunk.
    node.signal("STOP");
    resize(&node, &disk, &backing, 0);
    node.signal("CONT");
    assert_eq!(node.connect("t").write(1, 1, &[9; 4096]), Status::SUCCESS);
    let remedy = node.await_remedy(&codes::devices::DEVICE_MISSING, 2);
    remedy.follow(&node, &[("NEW_DISK", text(&dir.image("new", GIB)))]);
    await_health(&node);
    assert_filled(&node, 1);
    assert_eq!(node.connect("t").read(1, 1, 4096), [9; 4096]);
}

/// The node has seen the disk blank, before it formatted the disk. It must not go by that memory.
#[test]
fn a_new_disk_that_vanishes_and_returns_is_used_again() {
    let dir = NodeDir::new();
    let (backing, saved) = (dir.image("backing", GIB), dir.path("saved"));
    let Some(disk) = LoopDevice::over(&dir, &backing) else { return };
    configure(&dir, &[&dir.path("other"), &disk.0]);
    let node = dir.start();
    create_mirror(&node);
    node.signal("STOP");
    copy(&backing, &saved);
    resize(&node, &disk, &backing, 0);
    node.signal("CONT");
    assert_eq!(node.connect("t").write(1, 1, &[9; 4096]), Status::SUCCESS);
    node.await_finding(&codes::devices::DEVICE_MISSING);
    copy(&saved, &backing);
    resize(&node, &disk, &backing, GIB);
    await_health(&node);
    assert_filled(&node, 1);
}

#[test]
fn a_disk_that_shrinks_has_failed_and_is_not_full() {
    let dir = NodeDir::new();
    let backing = dir.image("backing", GIB);
    let Some(disk) = LoopDevice::over(&dir, &backing) else { return };
    configure(&dir, &[&dir.path("other")]);
    let node = dir.start();
    cli_ok(&node, &["device", "add", text(&disk.0)]);
    create_mirror(&node);
    let mut host = node.connect("t");
    resize(&node, &disk, &backing, 64 << 10);
    assert_eq!(host.write(1, 1, &[9; 4096]), Status::SUCCESS);
    node.await_finding(&codes::devices::DEVICE_FAILED);
    let diagnosis = node.diagnosis();
    assert!(!diagnosis.contains("is full") && !node.log().contains("is full"), "{diagnosis}");
    node.stop();
    let node = dir.start();
    let diagnosis = node.diagnosis();
    assert!(diagnosis.contains("has shrunk") && !diagnosis.contains("was changed"), "{diagnosis}");
}

#[test]
fn a_device_is_not_abandoned_if_its_mirror_fails_during_the_prompt() {
    let dir = NodeDir::new();
    let [first, second] = ["first", "second"].map(|name| dir.path(name));
    configure(&dir, &[&first, &second]);
    let node = dir.start();
    create_mirror(&node);
    let fail = |path: &Path| {
        fs::remove_file(path).unwrap();
        node.wait_until("the device fails", || {
            node.client.device(text(path)).unwrap().state == DeviceState::Failed
        });
    };
    fail(&first);
    let line = format!("device remove {} --force", text(&first));
    assert_stale_prompt_is_refused(&node, &line, "No data will be lost", || fail(&second));
    assert_eq!(states(&node), [DeviceState::Failed; 2]);
}

#[test]
fn a_node_is_not_abandoned_if_it_gets_data_during_the_prompt() {
    let dirs = [member("a"), member("b")];
    let a = dirs[0].start();
    let b = join(&dirs[1], &a);
    add_device(&a, "b", &dirs[1]);
    let create =
        |name| cli_ok(&b, &["volume", "create", name, "--size", "1MiB", "--replicas", "1", "--thick"]);
    for (promise, name) in [("No data will be lost", "db"), ("Data of group db will be lost", "logs")] {
        assert_stale_prompt_is_refused(&a, "node remove b --force", promise, || drop(create(name)));
    }
    fill(&b, &["db", "logs"]);
    assert_filled(&b, 2);
}

#[test]
fn a_disk_that_is_swapped_during_the_prompt_is_not_erased() {
    let dir = NodeDir::new();
    let old = dir.path("old");
    let new = dir.image("new", GIB);
    configure(&dir, &[&old]);
    let node = dir.start();
    for command in ["add".to_owned(), format!("replace {}", text(&old))] {
        let line = format!("device {command} {} --force", text(&new));
        assert_stale_prompt_is_refused(&node, &line, "All data on the disk will be lost", || {
            fs::rename(dir.image("other", GIB), &new).unwrap();
            overwrite(&new, &[7; 4096]);
        });
        assert_eq!((states(&node), first_page(&new)), (vec![DeviceState::Active], [7; 4096]));
    }
}

#[test]
fn only_the_original_disk_is_reopened_without_a_prompt() {
    let dir = NodeDir::new();
    let [path, outdated, moved, other] = ["disk", "outdated", "moved", "other"].map(|name| dir.path(name));
    configure(&dir, &[&path]);
    dir.start().stop();
    copy(&path, &outdated);
    copy(&path, &other);
    let node = dir.start();
    create_and_fill(&node);
    node.stop();
    fs::rename(&path, &moved).unwrap();
    let node = dir.start();
    let loss = "Data of group db may be lost: the disk may be an outdated copy";
    let reopen = ["device", "reopen", text(&path), "--path", text(&outdated)];
    assert_rejected(&node, &reopen, loss);
    assert_rejected(&node, &["device", "add", text(&outdated), "--yes"], loss);
    assert_rejected(&node, &["device", "add", text(&outdated), "--force"], loss);
    assert_stale_prompt_is_refused(&node, &reopen.join(" "), loss, || fs::rename(&other, &outdated).unwrap());
    cli_ok(&node, &["device", "reopen", text(&path), "--path", text(&moved)]);
    assert_filled(&node, 1);
}
