//! SIGPIPE from a log pipe whose reader has gone.

use std::io::Read;
use std::process::Stdio;
use std::time::{Duration, Instant};

use ashlar_client::Client;
use ashlar_client::credentials::Credentials;

use crate::harness::node::{NodeDir, TIMEOUT};

/// If the log's reader exits, every later write to the log fails.
#[test]
fn closed_log_pipe_does_not_terminate_the_node() {
    let dir = NodeDir::new();
    let mut child = dir.command().stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = child.stderr.take().unwrap();
    let mut text = String::new();
    while !text.contains(" ready ") || !text.ends_with('\n') {
        let mut byte = [0];
        assert_eq!(log.read(&mut byte).unwrap(), 1, "{text}");
        text.push(byte[0] as char);
    }
    drop(log);
    let line = text.lines().last().unwrap();
    let api = line.split_once("api=").unwrap().1.split_whitespace().next().unwrap();
    let client = Client::new(api, Credentials::of_node(&dir.data()));
    // The control thread logs one line per error.
    for _ in 0..3 {
        assert_eq!(client.delete_volume("nothing").unwrap_err().exit_code, 3);
    }
    let kill = std::process::Command::new("kill").arg("-TERM").arg(child.id().to_string()).status();
    assert!(kill.unwrap().success());
    let deadline = Instant::now() + TIMEOUT;
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        if Instant::now() > deadline {
            child.kill().unwrap();
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    assert_eq!(status.code(), Some(0));
}
