//! Repeatedly kills a process while it changes the control state.
//!
//! The parent runs this test program as a child, which creates volumes and prints each acknowledgement. Every
//! change acknowledged before the kill must exist afterwards.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command as Process, Stdio};
use std::time::Duration;

use ashlar_control::store::{FILE_NAME, read_state};
use ashlar_state::Action;
use ashlar_state::testing::new_volume;

use crate::common::{Server, block_on};

const DIRECTORY_OF_CHILD: &str = "ASHLAR_TEST_KILL_DIRECTORY";

fn volume_name(index: usize) -> String {
    format!("v{index:04}")
}

/// The child process. Does nothing when run as an ordinary test.
#[test]
fn child() {
    let Some(directory) = std::env::var_os(DIRECTORY_OF_CHILD) else { return };
    let server = Server::start_at(Path::new(&directory));
    // Ends by itself if the parent does not kill it.
    for index in server.control.state().catalog().volumes().len()..5_000 {
        block_on(server.control.submit(Action::CreateVolume(new_volume(&volume_name(index))))).unwrap();
        // The test harness captures `println!`, not this.
        let mut out = std::io::stdout().lock();
        if writeln!(out, "acknowledged {}", index + 1).and_then(|()| out.flush()).is_err() {
            return;
        }
    }
}

#[test]
fn acknowledged_commands_survive_kills() {
    if std::env::var_os(DIRECTORY_OF_CHILD).is_some() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(FILE_NAME);
    let mut total = 0;
    for round in 0..8u64 {
        let mut child = Process::new(std::env::current_exe().unwrap())
            .args(["--exact", "kill::child", "--nocapture", "--test-threads=1"])
            .env(DIRECTORY_OF_CHILD, directory.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut acknowledged = 0;
        let parse =
            |line: String| line.rsplit_once("acknowledged ").and_then(|(_, n)| n.parse::<usize>().ok());
        // Let the child run for a different time in each round, then kill it at an arbitrary point.
        while acknowledged < total + 5 {
            let line = lines.next().expect("the child is running").unwrap();
            acknowledged = parse(line).unwrap_or(acknowledged);
        }
        std::thread::sleep(Duration::from_millis(7 * round));
        child.kill().unwrap();
        child.wait().unwrap();
        for line in lines.map_while(Result::ok) {
            acknowledged = parse(line).unwrap_or(acknowledged);
        }

        let state = read_state(&path).unwrap();
        total = state.catalog().volumes().len();
        // The command in flight may be there as well.
        assert!(total == acknowledged || total == acknowledged + 1, "{total} of {acknowledged}");
        assert!(
            state.catalog().volume_names().keys().map(ToString::to_string).eq((0..total).map(volume_name))
        );
    }
    assert!(total >= 40);
}
