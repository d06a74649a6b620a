//! Snapshot tests of error messages and exit codes. Errors from the API come from a real node.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::expected;
use crate::harness::{ashlar, run};

/// Timeout for a node's startup on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the configuration of a small node with its API on `api` and the targets on any free ports.
fn node_config(api: &str) -> String {
    format!(
        "[node]\nname = \"test\"\n[reactors]\ncores = 1\n[nvmeof]\nlisten = [\"127.0.0.1:0\"]\ndiscovery = []\n\
         [iscsi]\nlisten = [\"127.0.0.1:0\"]\n[api]\nlisten = \"{api}\"\n"
    )
}

/// A temporary working directory for commands, and optionally a node, which is killed on drop.
struct Sandbox {
    dir: TempDir,
    api: String,
    node: Option<Child>,
}

impl Sandbox {
    /// Creates a sandbox whose API address has no listener.
    fn new() -> Self {
        // Use a port that was just free, on an address where no other test listens.
        let api = TcpListener::bind("127.0.0.3:0").unwrap().local_addr().unwrap().to_string();
        Self { dir: tempfile::tempdir().unwrap(), api, node: None }
    }

    /// Creates a sandbox with a node that is ready.
    fn with_node() -> Self {
        let mut sandbox = Self::new();
        sandbox.write("node.toml", &node_config("127.0.0.1:0"));
        let log = sandbox.path("log");
        let mut serve = sandbox.command("serve --config node.toml --data data");
        sandbox.node = Some(serve.stdout(Stdio::null()).stderr(File::create(&log).unwrap()).spawn().unwrap());
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        loop {
            let log = fs::read_to_string(&log).unwrap();
            let ready = log.lines().find(|line| line.contains(" ready "));
            if let Some((api, _)) = ready.and_then(|line| line.split_once("api=")?.1.split_once(' ')) {
                sandbox.api = api.to_owned();
                return sandbox;
            }
            let is_running = sandbox.node.as_mut().unwrap().try_wait().unwrap().is_none();
            assert!(is_running && Instant::now() < deadline, "the node did not start: {log}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, contents: &str) {
        fs::write(self.path(name), contents).unwrap();
    }

    /// Returns the command for a line of space-separated arguments.
    fn command(&self, line: &str) -> Command {
        let mut command = ashlar(&line.split(' ').collect::<Vec<_>>());
        command.current_dir(&self.dir).env_clear().env("COLUMNS", "100").env("ASHLAR_API", &self.api);
        command.env("ASHLAR_TOKEN_FILE", "data/admin.token");
        command
    }

    /// Runs commands that must succeed.
    fn set_up(&self, lines: &[&str]) {
        for line in lines {
            run(self.command(line), 0);
        }
    }

    /// Runs commands that must fail, and compares their errors and exit codes with `errors/NAME.txt`.
    fn assert_errors(&self, name: &str, lines: &[&str]) {
        let mut transcript = String::new();
        for line in lines {
            let output = self.command(line).output().unwrap();
            let stderr = String::from_utf8(output.stderr).unwrap();
            assert!(!output.status.success() && output.stdout.is_empty(), "{line}: {stderr}");
            // The log of `ashlar serve` has timestamps and depends on the machine.
            let start = stderr.find("error: ").unwrap_or_else(|| panic!("{line}: {stderr}"));
            let code = output.status.code().unwrap();
            transcript += &format!("$ ashlar {line}\n{}[exit {code}]\n\n", &stderr[start..]);
        }
        let dir = self.dir.path().canonicalize().unwrap();
        let (_, port) = self.api.rsplit_once(':').unwrap();
        let transcript = transcript
            .replace(dir.to_str().unwrap(), "$DIR")
            .replace(&self.api, "$API")
            .replace(&format!("sport = :{port}"), "sport = :$PORT");
        expected::assert_matches(&format!("errors/{name}.txt"), &transcript);
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if let Some(node) = &mut self.node {
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

#[test]
fn usage_errors() {
    let sandbox = Sandbox::new();
    sandbox.write("short-secret", "elevenchars");
    let lines = [
        "volum",
        "status --output xml",
        "man nothing",
        "volume create db",
        "volume create db --sise 1G",
        "volume create db --size big",
        "volume create db --size 10Gbit",
        "volume create db --size 0.3KiB",
        "volume create db --size 16EiB",
        "volume create db --size 1G --block-size 1000",
        "volume create db --size 1G --replicas 5",
        "volume create db --size 1G --compress zip",
        "volume create db --size 1G --memory --thick",
        "volume create db --size 1G --image disk.raw",
        "volume create a/db --size 1G --group b",
        "volume create db --image pci:3b",
        "volume set db --iops-max 5k",
        "volume set db --bandwidth-max fast",
        "snapshot diff vm",
        "device bind 3b",
        "target allow vm",
        "target create vm --listen somewhere",
        "host add esx1",
        "host rotate esx1 --no-chap",
        "host rotate esx1 --chap-secret-file short-secret",
        "host rotate esx1 --chap-secret-file - --mutual-secret-file -",
        "debug dump --device disk0 segment 7",
    ];
    sandbox.assert_errors("usage", &lines);
}

#[test]
fn errors_without_a_node() {
    let lines = [
        "status",
        "volume list",
        "volume create db --size 1G",
        "host rotate esx1 --chap-secret-file missing",
        "debug check --data missing",
        "debug dump --device missing superblock",
    ];
    Sandbox::new().assert_errors("no_node", &lines);
}

#[test]
fn configuration_errors() {
    let mut sandbox = Sandbox::new();
    let taken = TcpListener::bind("127.0.0.3:0").unwrap();
    sandbox.api = taken.local_addr().unwrap().to_string();
    sandbox.write("port-in-use.toml", &node_config(&sandbox.api));
    sandbox.write("syntax.toml", "[node\n");
    sandbox.write("keys.toml", "[node]\nnam = \"a\"\n\n[reactors]\nspin = 50\n");
    sandbox.write("values.toml", "[memory]\nbuffers = \"lots\"\n\n[nvmeof]\nlisten = [\"somewhere\"]\n");
    let lines = [
        "config check missing.toml",
        "config check syntax.toml",
        "config check keys.toml",
        "config check values.toml",
        "serve --config missing.toml",
        "serve --config keys.toml",
        "serve --config port-in-use.toml --data data",
        "serve --config port-in-use.toml --data keys.toml/data",
    ];
    sandbox.assert_errors("configuration", &lines);
}

#[test]
fn api_errors() {
    let sandbox = Sandbox::with_node();
    sandbox.assert_errors("no_device", &["volume create db --size 1GiB"]);
    sandbox.set_up(&[
        "device add disk0 --size 2GiB",
        "volume create db --size 64MiB",
        "volume create logs --size 64MiB",
        "snapshot create logs@monday",
        "snapshot create logs@tuesday",
        "target create vm",
        "target attach vm db",
        "host add esx1 --iqn iqn.1998-01.com.vmware:esx1",
        "target allow vm esx1",
    ]);
    let not_found = [
        "volume show dbb",
        "volume create lab --image missing.raw",
        "volume clone logs@friday logs/test",
        "group show web",
        "snapshot create web@monday",
        "snapshot show logs@friday",
        "device add missing",
        "device show missing",
        "operation show 99",
        "target show web",
        "target attach vm web",
        "target detach vm logs",
        "target allow vm esx2",
        "host show esx2",
    ];
    sandbox.assert_errors("not_found", &not_found);
    let invalid = [
        "volume create bad!name --size 1MiB",
        "volume create a/b/c --size 1MiB",
        "volume create empty --size 0",
        "volume create huge --size 15EiB",
        "volume rename db bad!name",
        "snapshot create logs/today",
        "target create web --nqn web",
        "target create web --iqn web",
        "host add esx2 --nqn esx2",
    ];
    sandbox.assert_errors("invalid", &invalid);
    let conflicts = [
        "volume create db --size 1MiB",
        "volume create safe --size 1MiB --replicas 2",
        "volume rename logs db",
        "volume resize db --size 32MiB",
        "volume delete db --yes",
        "group delete db --yes",
        "snapshot create logs@monday",
        "group rename logs db",
        "target create vm",
        "target attach vm logs --nsid 1",
        "target delete vm --yes",
        "host add esx2 --iqn iqn.1998-01.com.vmware:esx1",
        "host remove esx1 --yes",
    ];
    sandbox.assert_errors("conflicts", &conflicts);
    let unconfirmed = [
        "volume resize db --size 32MiB --shrink",
        "volume delete db",
        "snapshot delete logs@monday",
        "device remove disk0",
        "target delete vm",
        "host remove esx1",
    ];
    sandbox.assert_errors("unconfirmed", &unconfirmed);
}

#[test]
fn authentication_errors() {
    let sandbox = Sandbox::with_node();
    for role in ["operator", "viewer"] {
        let (token, _) = run(sandbox.command(&format!("token create {role} --role {role}")), 0);
        sandbox.write(&format!("{role}.token"), &token);
    }
    sandbox.write("unknown.token", &format!("ashlar_{}", "0".repeat(64)));
    sandbox.write("disk.raw", "");
    let lines = [
        "status --token-file missing.token",
        "status --token-file node.toml",
        "status --token-file unknown.token",
        "status --ca-file missing.pem",
        "status --ca-file node.toml",
        "status --api http://192.0.2.1:7070",
        "target create vm --token-file viewer.token",
        "token list --token-file operator.token",
        "volume create lab --image disk.raw --token-file operator.token",
        "token create viewer --role viewer",
        "token revoke viewer",
        "token revoke nothing --yes",
    ];
    sandbox.assert_errors("authentication", &lines);
}
