//! The privileges that the Debian package and the Helm chart hand out.
//!
//! The full tier tests them with systemd and udev (`scripts/guest/package-suite`), and with Helm (`tests/helm`).

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use base64::prelude::{BASE64_STANDARD, Engine};

use crate::harness::binary;
use crate::harness::node::{NodeDir, cli_ok};

fn packaged(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/debian").join(name)
}

/// Returns the values that the unit assigns to `key`, in order.
fn settings(key: &str) -> Vec<String> {
    let unit = fs::read_to_string(packaged("ashlar.service")).unwrap();
    unit.lines().filter_map(|line| Some(line.strip_prefix(key)?.strip_prefix('=')?.to_owned())).collect()
}

#[test]
fn the_unit_has_no_group_but_its_own_and_writes_no_core_dumps() {
    assert_eq!(settings("User"), ["ashlar"]);
    assert!(settings("Group").is_empty() && settings("SupplementaryGroups").is_empty());
    assert_eq!(fs::read_to_string(packaged("sysusers.conf")).unwrap().lines().count(), 1, "no membership");
    assert_eq!([settings("LimitCORE"), settings("CoredumpFilter")], [["0"], ["0"]]);
    let grant = "-+/usr/libexec/ashlar/grant-disks /etc/ashlar/ashlar.toml";
    assert_eq!(settings("ExecStartPre"), [grant]);
    assert_eq!(settings("ExecReload")[1..], [grant, "kill -HUP $MAINPID"]);
}

#[test]
fn exactly_the_configured_disks_are_granted() {
    let dir = NodeDir::new();
    // A stand-in that prints its arguments.
    std::os::unix::fs::symlink("/bin/echo", dir.path("udevadm")).unwrap();
    std::os::unix::fs::symlink("/dev/full", dir.path("link")).unwrap();
    let programs = Path::new(binary::path()).parent().unwrap();
    let search_path = format!("{}:{}:/usr/bin:/bin", dir.path("").display(), programs.display());
    // Returns the calls of udevadm, and the conditions of the rules.
    let grant = |config: &str| {
        fs::write(dir.config(), config).unwrap();
        let mut command = Command::new(packaged("grant-disks"));
        let output =
            command.args([dir.config(), dir.path("rules")]).env("PATH", &search_path).output().unwrap();
        let rules = fs::read_to_string(dir.path("rules")).unwrap();
        let conditions = rules.lines().skip(1).map(|rule| {
            let rest = rule.strip_prefix("SUBSYSTEM==\"block\", ");
            rest.and_then(|it| it.strip_suffix(", GROUP=\"ashlar\", MODE=\"0660\"")).expect(rule)
        });
        (String::from_utf8(output.stdout).unwrap(), conditions.collect::<Vec<_>>().join(" "))
    };
    let listing = |paths: &[&str]| {
        paths.iter().map(|path| format!("[[device]]\npath = '{path}'\n")).collect::<String>()
    };

    let link = dir.path("link").display().to_string();
    let paths =
        ["/dev/null", r"/dev/disk/by-label/a\x20b", "/dev/sd*", "/dev/a|sda", "/dev/a\", RUN+=\"b", &link];
    let (calls, conditions) = grant(&listing(&paths));
    assert_eq!(calls, "control --reload\ntrigger --action=add --settle /dev/null\n");
    let expected = [
        r#"ENV{DEVNAME}=="/dev/null" SYMLINK=="null""#,
        r#"ENV{DEVNAME}=="/dev/disk/by-label/a\x20b" SYMLINK=="disk/by-label/a\x20b""#,
    ];
    assert_eq!(conditions, expected.join(" "));
    assert_eq!(grant("invalid"), (String::new(), conditions), "an invalid file changes nothing");

    let (calls, conditions) = grant(&listing(&["/dev/zero"]));
    assert_eq!(
        calls,
        "control --reload\ntrigger --action=add --settle /dev/zero\ntrigger --action=add --settle /dev/null\n"
    );
    assert_eq!(conditions, r#"ENV{DEVNAME}=="/dev/zero" SYMLINK=="zero""#);
}

#[test]
fn the_tokens_of_the_helm_chart_can_do_only_what_their_pods_need() {
    let dir = NodeDir::new();
    fs::write(
        dir.config(),
        fs::read_to_string(dir.config()).unwrap() + "[cluster]\nlisten = \"127.0.0.1:0\"\n",
    )
    .unwrap();
    let node = dir.start();
    cli_ok(&node, &["target", "create", "foreign"]);
    for directory in ["root/var/lib", "root/run/ashlar"] {
        fs::create_dir_all(dir.path(directory)).unwrap();
    }
    std::os::unix::fs::symlink(dir.data(), dir.path("root/var/lib/ashlar")).unwrap();
    let programs = Path::new(binary::path()).parent().unwrap();
    let job = Command::new(packaged("../image/ashlar-kubernetes"))
        .args(["client-secrets", "1", "kube", "operator", "viewer", "monitor"])
        .env("PATH", format!("{}:/usr/bin:/bin", programs.display()))
        .env("ASHLAR_ROOT", dir.path("root"))
        .env("ASHLAR_API", &node.api)
        .env("ASHLAR_TOKEN_FILE", dir.data().join("admin.token"))
        .output()
        .unwrap();
    assert!(job.status.success(), "{job:?}");

    let secrets = fs::read_to_string(dir.path("root/run/ashlar/secrets.yaml")).unwrap();
    let tokens = secrets.lines().filter_map(|line| line.strip_prefix("  token: "));
    let commands = [
        "status",
        "target list",
        "target create kube.t",
        "target show foreign",
        "target create t",
        "device list",
    ];
    let permitted = tokens.map(|token| {
        let file = dir.path("token");
        fs::write(&file, BASE64_STANDARD.decode(token.trim_matches('\'')).unwrap()).unwrap();
        let is_permitted = |command: &&str| {
            let words: Vec<_> = command.split(' ').chain(["--token-file", file.to_str().unwrap()]).collect();
            let (code, output) = node.cli(&words);
            assert!(code == 0 || (code == 4 && output.contains("token")), "{command}: {output}");
            code == 0
        };
        commands.into_iter().filter(is_permitted).collect::<Vec<_>>()
    });
    assert_eq!(permitted.collect::<Vec<_>>(), [&commands[..3], &commands[..2], &commands[..1]]);
}
