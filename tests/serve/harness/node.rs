//! Helpers to run and control a node. Every wait has a timeout.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use ashlar_api::{
    AttachVolumeRequest, CreateHostRequest, CreateTargetRequest, CreateVolumeRequest, TargetView, VolumeView,
};
use ashlar_client::Client;
use ashlar_client::credentials::{Credentials, TOKEN_FILE};
use ashlar_load::client::{Controller, Data, HostOptions, Queue, io};
use ashlar_nvmeof::wire::{Sqe, Status};
use ashlar_state::{Backing, QosLimits};
use tempfile::TempDir;

use crate::harness::binary;

/// Timeout for a startup, a shutdown or a check on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// The table of a configuration with which targets get the names that [`nqn`] predicts.
pub const FIXED_PREFIX: &str = "[targets]\nprefix = \"2026-11.io.ashlar\"\n";

/// A directory for a node, with its configuration.
pub struct NodeDir {
    dir: TempDir,
}

impl NodeDir {
    /// Creates a temporary directory, configured for kernel-assigned ports.
    pub fn new() -> Self {
        let dir = Self { dir: tempfile::tempdir().unwrap() };
        dir.configure(&["127.0.0.1:0"], "127.0.0.1:0");
        dir
    }

    /// Returns the path of `name` in the directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the data directory.
    pub fn data(&self) -> PathBuf {
        self.path("data")
    }

    pub fn config(&self) -> PathBuf {
        self.path("ashlar.toml")
    }

    /// Writes a configuration with these addresses.
    pub fn configure(&self, nvme: &[&str], api: &str) {
        self.configure_data(&self.data(), nvme, api);
    }

    pub fn configure_data(&self, data: &Path, nvme: &[&str], api: &str) {
        let text = format!(
            "[node]\nname = \"test\"\ndata = {data:?}\n{FIXED_PREFIX}[nvmeof]\nlisten = {nvme:?}\ndiscovery = []\n\
             [iscsi]\nlisten = [\"127.0.0.1:0\"]\n[api]\nlisten = \"{api}\"\n"
        );
        std::fs::write(self.config(), text).unwrap();
    }

    /// Replaces [`FIXED_PREFIX`] in the configuration by `table`.
    pub fn replace_prefix(&self, table: &str) {
        let text = std::fs::read_to_string(self.config()).unwrap();
        assert!(text.contains(FIXED_PREFIX), "{text}");
        std::fs::write(self.config(), text.replace(FIXED_PREFIX, table)).unwrap();
    }

    /// Creates a zero-filled image file of `size_bytes` and returns its path.
    pub fn image(&self, name: &str, size_bytes: u64) -> PathBuf {
        let path = self.path(name);
        File::create(&path).unwrap().set_len(size_bytes).unwrap();
        path
    }

    /// Returns the `ashlar serve` command for this directory, without running it.
    pub fn command(&self) -> Command {
        self.command_of(binary::path())
    }

    /// Returns the same command for another binary than the one under test.
    pub fn command_of(&self, binary: &str) -> Command {
        let mut command = Command::new(binary);
        command.arg("serve").arg("--config").arg(self.config());
        command
            .env_remove("ASHLAR_LOG")
            .env_remove("ASHLAR_API")
            .env_remove("ASHLAR_JOIN_TOKEN")
            .stdin(Stdio::null());
        command
    }

    /// Starts a node in this directory and waits until it is ready.
    pub fn start(&self) -> Node {
        self.start_with(self.command())
    }

    /// Starts a node with `command` and waits until it is ready.
    pub fn start_with(&self, command: Command) -> Node {
        let mut node = self.spawn(command);
        node.wait_until_ready();
        node
    }

    /// Runs `command`, and waits until the node accepts commands. It need not be ready, because a recovery may be waiting.
    pub fn start_recovering(&self, command: Command) -> Node {
        let mut node = self.spawn(command);
        node.wait_for_api(" the API is listening ");
        node.wait_until("the node accepts commands", || node.cli(&["status"]).0 == 0);
        node.client = Client::new(&node.api, Credentials::of_node(&node.data));
        node
    }

    fn spawn(&self, mut command: Command) -> Node {
        let log = self.path("log");
        let file = OpenOptions::new().create(true).append(true).open(&log).unwrap();
        let skip = file.metadata().unwrap().len() as usize;
        let child = command.stdout(Stdio::null()).stderr(file).spawn().unwrap();
        let (client, nvme, iscsi) =
            (Client::new("127.0.0.1:1", Credentials::none()), String::new(), String::new());
        Node { child, log, skip, data: PathBuf::new(), api: String::new(), client, nvme, iscsi }
    }

    /// Runs a node that must fail to start with exit code `code`. Returns its stderr.
    pub fn expect_startup_error(&self, code: i32) -> String {
        expect_startup_error(self.command(), code)
    }
}

/// Runs a command that must exit with `code` and print a usable error message. Returns its stderr.
pub fn expect_startup_error(mut command: Command, code: i32) -> String {
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let ended = wait(&mut child);
    if ended.is_none() {
        let _ = child.kill();
    }
    let Output { stderr, .. } = child.wait_with_output().unwrap();
    let text = String::from_utf8(stderr).unwrap();
    let code_seen = ended.expect("the node is running although startup should have failed").code();
    assert_eq!(code_seen, Some(code), "{text}");
    assert!(!text.contains("panicked") && !text.contains("backtrace"), "{text}");
    assert!(text.lines().any(|line| line.starts_with("error: ")), "{text}");
    text
}

/// Waits for the process to exit. Returns `None` on timeout.
fn wait(child: &mut Child) -> Option<ExitStatus> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            return Some(status);
        }
        if Instant::now() > deadline {
            return None;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A running node; killed when dropped.
pub struct Node {
    child: Child,
    log: PathBuf,
    /// Bytes of the log that earlier nodes wrote.
    skip: usize,
    data: PathBuf,
    /// The API's listen address.
    pub api: String,
    pub client: Client,
    /// The NVMe/TCP listen address.
    pub nvme: String,
    /// The iSCSI listen address.
    pub iscsi: String,
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            eprintln!("--- the node at {}\n{}", self.api, lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}

impl Node {
    /// Waits for the log line with `text`, which names the API's address and the data directory.
    fn wait_for_api(&mut self, text: &str) {
        let deadline = Instant::now() + TIMEOUT;
        (self.api, self.data) = loop {
            let log = self.log();
            if let Some(line) = log.lines().find(|line| line.contains(text)) {
                break (word_after(line, "api=").to_owned(), word_after(line, "data=").into());
            }
            assert_eq!(self.child.try_wait().unwrap(), None, "the node exited: {log}");
            assert!(Instant::now() < deadline, "the node is not ready: {log}");
            std::thread::sleep(Duration::from_millis(5));
        };
    }

    pub fn wait_until_ready(&mut self) {
        self.wait_for_api(" ready ");
        self.client = Client::new(&self.api, Credentials::of_node(&self.data));
        let node = self.client.status().unwrap().node;
        (self.nvme, self.iscsi) = (node.nvme_listen[0].to_string(), node.iscsi_listen[0].to_string());
    }

    /// Returns the data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the lines that this node has logged so far.
    pub fn log(&self) -> String {
        self.wait_for_log_thread();
        let bytes = std::fs::read(&self.log).unwrap();
        complete_lines(&bytes[self.skip..]).to_owned()
    }

    /// Waits until the node's log thread sleeps, which it does only when it has written all queued lines.
    fn wait_for_log_thread(&self) {
        let is_writing = || {
            let tasks =
                std::fs::read_dir(format!("/proc/{}/task", self.id())).into_iter().flatten().flatten();
            let mut stats = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("stat")).ok());
            stats.any(|stat| stat.contains("(log) R") || stat.contains("(log) D"))
        };
        let deadline = Instant::now() + TIMEOUT;
        while is_writing() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Sends a signal.
    pub fn signal(&self, name: &str) {
        let sent = Command::new("kill").arg(format!("-{name}")).arg(self.id().to_string()).status();
        assert!(sent.unwrap().success());
    }

    /// Sends SIGTERM and asserts that the node exits with code 0. Returns the time taken.
    pub fn stop(mut self) -> Duration {
        let asked = Instant::now();
        self.signal("TERM");
        let status = wait(&mut self.child);
        let took = asked.elapsed();
        let log = self.log();
        assert_eq!(status.and_then(|status| status.code()), Some(0), "{log}");
        assert!(!log.contains("panicked"), "{log}");
        took
    }

    /// Kills the node with SIGKILL.
    pub fn crash(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        assert!(!self.log().contains("panicked"), "{}", self.log());
    }

    /// Asserts that the node is still running and responsive.
    pub fn assert_running(&mut self) {
        assert_eq!(self.child.try_wait().unwrap(), None, "{}", self.log());
        self.client.status().unwrap();
        assert!(!self.log().contains("panicked"), "{}", self.log());
    }

    /// Returns the response to `GET /metrics`.
    pub fn metrics(&self) -> String {
        self.get("/metrics", "")
    }

    /// Returns the response to a `GET` of `path`. Each line of the additional `headers` ends with CRLF.
    pub fn get(&self, path: &str, headers: &str) -> String {
        let mut stream = TcpStream::connect(&self.api).unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    }

    /// Polls `holds` until it returns true. Panics with `what` on timeout.
    pub fn wait_until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let deadline = Instant::now() + TIMEOUT;
        while !holds() {
            assert!(Instant::now() < deadline, "timed out waiting until {what}: {}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Returns the CLI with the address and the credentials of this node.
    pub fn cli_command(&self) -> Command {
        let mut command = Command::new(binary::path());
        command.env("ASHLAR_API", &self.api).env("ASHLAR_TOKEN_FILE", self.data.join(TOKEN_FILE));
        command.env_remove("ASHLAR_CA_FILE");
        command
    }

    /// Runs a CLI command against this node. Returns the exit code, and stdout followed by stderr.
    pub fn cli(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.cli_command().args(arguments).output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code().unwrap(), String::from_utf8(text).unwrap())
    }

    pub fn image(&self, name: &str, path: &Path) -> VolumeView {
        let backing = Backing::Image { path: path.to_str().unwrap().into() };
        self.client.create_volume(&volume(name, backing, None)).unwrap()
    }

    /// Creates target `name` with `volumes`, and allows the host of [`host`] to access it.
    pub fn target(&self, name: &str, volumes: &[&str]) -> TargetView {
        let request = CreateTargetRequest { name: name.into(), ..CreateTargetRequest::default() };
        self.client.create_target(&request).unwrap();
        for &volume in volumes {
            let request = AttachVolumeRequest { volume: volume.into(), nsid: None };
            self.client.attach_volume(name, &request).unwrap();
        }
        let nqn = Some(HostOptions::new("", "").hostnqn);
        let request = CreateHostRequest { name: "host".into(), nqn, ..CreateHostRequest::default() };
        // The host may already exist, because all targets share it.
        let _ = self.client.create_host(&request);
        self.client.allow_host(name, "host").unwrap()
    }

    /// Returns the options with which the test host connects to target `name`.
    pub fn host(&self, name: &str) -> HostOptions {
        HostOptions { timeout: TIMEOUT, ..HostOptions::new(&self.nvme, &nqn(name)) }
    }

    /// Connects to target `name`, with one I/O queue.
    pub fn connect(&self, name: &str) -> Host {
        Host::connect(&self.host(name)).unwrap()
    }
}

/// Returns `log` without an unfinished last line. Linux can show a reader only the part of a write that precedes a page
/// boundary of the file.
fn complete_lines(log: &[u8]) -> &str {
    let end = log.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    str::from_utf8(&log[..end]).unwrap()
}

#[test]
fn a_half_written_log_line_is_not_read() {
    assert_eq!(complete_lines(b"opened group\nready node=test data"), "opened group\n");
    assert_eq!(complete_lines(b"ready node=test data"), "");
}

/// Returns the rest of the word after `key` in a log line.
fn word_after<'a>(line: &'a str, key: &str) -> &'a str {
    let (_, rest) = line.split_once(key).unwrap_or_else(|| panic!("no {key} in {line}"));
    rest.split_whitespace().next().unwrap()
}

/// Returns the default NQN of a target under [`FIXED_PREFIX`].
pub fn nqn(target: &str) -> String {
    format!("nqn.2026-11.io.ashlar:{target}")
}

pub fn volume(name: &str, backing: Backing, size_bytes: Option<u64>) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        backing,
        size_bytes,
        block_size_bytes: None,
        read_only: false,
        compression: None,
        replicas: None,
        erasure_code: None,
        min_replicas: None,
        failure_domain: None,
        class: None,
        node_selector: None,
        lanes: None,
        dedup: None,
        encrypt: false,
        limits: QosLimits::default(),
        force: false,
        node: None,
        preferred_node: None,
        labels: std::collections::BTreeMap::new(),
    }
}

/// A test NVMe host with one controller and one I/O queue.
pub struct Host {
    pub controller: Controller,
    pub queue: Queue,
}

/// The largest transfer of [`Host`]'s queue, in bytes.
pub const TRANSFER_BYTES: usize = 64 << 10;

impl Host {
    pub fn connect(options: &HostOptions) -> ashlar_load::client::Result<Self> {
        Self::connect_for(options, TRANSFER_BYTES)
    }

    /// Connects with a queue for transfers of up to `transfer_bytes`.
    pub fn connect_for(options: &HostOptions, transfer_bytes: usize) -> ashlar_load::client::Result<Self> {
        let mut controller = Controller::connect(options)?;
        controller.request_io_queues(1)?;
        let queue = controller.io_queue(1, 16, transfer_bytes, true)?;
        Ok(Self { controller, queue })
    }

    pub fn call(&mut self, sqe: Sqe, data: Data, payload: &[u8]) -> (Status, Vec<u8>) {
        let reply = self.queue.call(sqe, data, payload, TIMEOUT).unwrap();
        (reply.completion.status, reply.data)
    }

    /// Writes `block` as one logical block.
    pub fn write(&mut self, nsid: u32, lba: u64, block: &[u8]) -> Status {
        self.call(io::write(nsid, lba, 1, false), Data::ToController(block.len() as u32), block).0
    }

    pub fn flush(&mut self, nsid: u32) -> Status {
        self.call(io::flush(nsid), Data::None, &[]).0
    }

    /// Reads one block.
    pub fn read(&mut self, nsid: u32, lba: u64, block_bytes: u32) -> Vec<u8> {
        let (status, data) = self.call(io::read(nsid, lba, 1), Data::FromController(block_bytes), &[]);
        assert_eq!(status, Status::SUCCESS);
        data
    }
}

/// Overwrites the start of a file with `bytes`, in place.
pub fn overwrite(path: &Path, bytes: &[u8]) {
    OpenOptions::new().write(true).open(path).unwrap().write_all(bytes).unwrap();
}

/// Runs a CLI command that must succeed, and returns its output.
#[track_caller]
pub fn cli_ok(node: &Node, arguments: &[&str]) -> String {
    let (code, output) = node.cli(arguments);
    assert_eq!(code, 0, "{arguments:?}: {output}");
    output
}
