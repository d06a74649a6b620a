//! A node under a service manager: readiness, the watchdog and reloads.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Instant;

use crate::harness::node::{Node, NodeDir, TIMEOUT, cli_ok};

/// The receiving end of `NOTIFY_SOCKET`.
struct Manager(Receiver<String>);

impl Manager {
    /// Returns a manager with a watchdog timeout of 200 ms, and the command of a node that reports to it.
    fn new(dir: &NodeDir) -> (Self, Command) {
        let (socket, (sender, messages)) = (UnixDatagram::bind(dir.path("notify")).unwrap(), channel());
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length) = socket.recv(&mut buffer) {
                let _ = sender.send(String::from_utf8_lossy(&buffer[..length]).into_owned());
            }
        });
        let (serve, mut command) = (dir.command(), Command::new("sh"));
        command
            .args(["-c", "export WATCHDOG_PID=$$; exec \"$@\"", "sh"])
            .arg(serve.get_program())
            .args(serve.get_args());
        command
            .env("NOTIFY_SOCKET", dir.path("notify"))
            .env("WATCHDOG_USEC", "200000")
            .env_remove("ASHLAR_LOG");
        (Self(messages), command)
    }

    /// Returns the messages up to and including the next one that contains `text`.
    #[track_caller]
    fn until(&self, text: &str) -> String {
        let (mut seen, deadline) = (String::new(), Instant::now() + TIMEOUT);
        while !seen.contains(text) {
            assert!(Instant::now() < deadline, "no {text} in {seen}");
            seen += &self.0.recv_timeout(TIMEOUT).expect(text);
        }
        seen
    }
}

fn append(dir: &NodeDir, text: &str) {
    fs::write(dir.config(), fs::read_to_string(dir.config()).unwrap() + text).unwrap();
}

/// Stops one thread of `node` with ptrace, until the returned process loses its standard input. Returns `None`
/// without the permission to do so.
fn freeze(node: &Node, thread: &str) -> Option<Child> {
    // Helper threads inherit the name of their reactor, but are listed after it.
    let mut tasks = fs::read_dir(format!("/proc/{}/task", node.id())).unwrap().flatten();
    let task = tasks.find(|task| {
        fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name.trim_end() == thread)
    });
    let id = task.expect(thread).file_name().into_string().unwrap();
    let ptrace = if cfg!(target_arch = "x86_64") { 101 } else { 117 };
    // PTRACE_SEIZE and PTRACE_INTERRUPT, from Perl because this crate has no unsafe code.
    let script =
        format!("syscall({ptrace}, $_, {id}, 0, 0) and die $! for 0x4206, 0x4207; $| = 1; print; <STDIN>");
    let mut tracer = Command::new("perl")
        .args(["-le", &script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    if BufReader::new(tracer.stdout.take().unwrap()).lines().next().is_none() {
        tracer.wait().unwrap();
        return None;
    }
    Some(tracer)
}

#[test]
fn the_watchdog_is_reset_only_while_every_reactor_runs() {
    let dir = NodeDir::new();
    let (manager, command) = Manager::new(&dir);
    let node = dir.start_with(command);
    assert!(manager.until("READY=1").contains("STATUS=opening devices"));
    for thread in ["reactor-0", "control"] {
        manager.until("WATCHDOG=1");
        let Some(mut tracer) = freeze(&node, thread) else {
            assert!(std::env::var_os("ASHLAR_GATE").is_none(), "ptrace is not permitted");
            return eprintln!("skipped: ptrace is not permitted");
        };
        let reports = || node.log().matches("a reactor is not responding").count();
        // Messages from before the freeze may still arrive.
        let mut before = reports();
        node.wait_until("5 probes have failed without a reset", || {
            if manager.0.try_iter().count() > 0 {
                before = reports();
            }
            reports() >= before + 5
        });
        // Waiting closes its standard input.
        tracer.wait().unwrap();
    }
    manager.until("WATCHDOG=1");
    node.stop();
    manager.until("STOPPING=1");
}

#[test]
fn a_node_without_systemd_aborts_while_a_reactor_hangs() {
    let dir = NodeDir::new();
    let (_manager, mut command) = Manager::new(&dir);
    command.env_remove("NOTIFY_SOCKET").env("WATCHDOG_USEC", "4000000");
    let node = dir.start_with(command);
    let Some(mut tracer) = freeze(&node, "reactor-0") else {
        assert!(std::env::var_os("ASHLAR_GATE").is_none(), "ptrace is not permitted");
        return eprintln!("skipped: ptrace is not permitted");
    };
    // The process stays a zombie until the tracer has released the frozen thread.
    let is_dead = || fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap().contains("State:\tZ");
    node.wait_until("the node still runs", is_dead);
    assert!(node.log().contains("the node aborts"), "{}", node.log());
    tracer.wait().unwrap();
    drop(node);
    dir.start().stop();
}

#[test]
fn startup_is_extended_while_the_cluster_does_not_answer() {
    let (first, second) = (NodeDir::new(), NodeDir::new());
    let config = fs::read_to_string(second.config()).unwrap();
    fs::write(second.config(), config.replace("\"test\"", "\"second\"")).unwrap();
    for dir in [&first, &second] {
        append(dir, "[reactors]\ncores = 1\n[cluster]\nlisten = \"127.0.0.1:0\"\n");
    }
    let (leader, mut join) = (first.start(), second.command());
    join.env("ASHLAR_JOIN_TOKEN", cli_ok(&leader, &["cluster", "join-token"]));
    second.start_with(join).stop();

    leader.signal("STOP");
    let (manager, command) = Manager::new(&second);
    std::thread::scope(|scope| {
        let starting = scope.spawn(|| second.start_with(command));
        manager.until("STATUS=waiting for a quorum");
        for _ in 0..10 {
            assert!(!manager.until("EXTEND_TIMEOUT_USEC=").contains("READY"));
        }
        leader.signal("CONT");
        manager.until("READY=1");
        starting.join().unwrap().assert_running();
    });
}

#[test]
fn a_join_that_reaches_no_member_is_reported_as_a_join() {
    let (first, second) = (NodeDir::new(), NodeDir::new());
    for dir in [&first, &second] {
        append(dir, "[reactors]\ncores = 1\n[cluster]\nlisten = \"127.0.0.1:0\"\n");
    }
    let (member, (manager, mut command)) = (first.start(), Manager::new(&second));
    command.env("ASHLAR_JOIN_TOKEN", cli_ok(&member, &["cluster", "join-token"]));
    member.stop();
    let mut joiner = command.stderr(Stdio::null()).spawn().unwrap();
    let seen = manager.until("STATUS=");
    joiner.kill().unwrap();
    joiner.wait().unwrap();
    assert!(seen.contains("STATUS=joining the cluster"), "{seen}");
}

#[test]
fn sighup_applies_a_valid_file_and_names_the_keys_that_need_a_restart() {
    let dir = NodeDir::new();
    let (manager, command) = Manager::new(&dir);
    let node = dir.start_with(command);
    let reload = |text: &str| {
        fs::write(dir.config(), text).unwrap();
        node.signal("HUP");
        manager.until("RELOADING=1");
        manager.until("READY=1").rsplit("STATUS=").next().unwrap().trim_end().to_owned()
    };
    let logs_debug = || {
        let start = node.log().len();
        (0..2).for_each(|_| drop(cli_ok(&node, &["node", "set", "test", "--label", "zone=a"])));
        node.log()[start..].contains("DEBUG")
    };
    let rack = || node.client.node("test").unwrap().labels.remove("rack");
    let has_device =
        |size_bytes| node.client.devices().unwrap().devices.iter().any(|it| it.size_bytes == size_bytes);
    let original = fs::read_to_string(dir.config()).unwrap();
    let changed = format!(
        "{original}[node.labels]\nrack = \"7\"\n[log]\nlevel = \"debug\"\n[iscsi.limits]\nqueue_depth = 64\n\
         [[device]]\nfile = {:?}\nsize = \"1GiB\"\n",
        dir.path("disk")
    );

    assert_eq!(reload(&format!("{changed}[scrub]\nrat = 1\n")), "serving; the last reload failed");
    assert!(node.log().contains("unknown key `rat`"));
    assert!(!logs_debug() && rack().is_none() && !dir.path("disk").exists());

    assert_eq!(reload(&changed), "serving; restart to apply iscsi.limits.queue_depth");
    assert!(node.log().contains("node.labels, log.level, device"));
    assert!(logs_debug() && rack().unwrap() == "7");
    node.wait_until("the device is added", || has_device(1 << 30));
    assert_eq!(
        reload(&changed.replace("1GiB", "2GiB")),
        "serving; restart to apply iscsi.limits.queue_depth"
    );
    node.wait_until("the device is extended", || has_device(2 << 30));

    // The file is valid, but a node with a device needs the storage role.
    let refused = original.replace("[node]\n", "[node]\nroles = [\"control\"]\n");
    assert_eq!(reload(&refused), "serving; the last reload failed");
    assert!(logs_debug());

    assert_eq!(reload(&original), "serving");
    assert!(!logs_debug() && has_device(2 << 30));
    node.stop();
}
