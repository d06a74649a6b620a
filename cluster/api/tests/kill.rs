//! Repeatedly kills a process while it changes the control state.
//!
//! The parent runs this test program as a child, which creates volumes and prints each acknowledgement. Every
//! change acknowledged before the kill must exist afterwards.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command as Process, Stdio};
use std::time::Duration;

use ashlar_control::store::Store;
use ashlar_state::{Action, Backing, Command, NewVolume, State, VolumeId};

const FILE_OF_CHILD: &str = "ASHLAR_TEST_KILL_FILE";

fn create(index: u64) -> Command {
    let id = VolumeId(uuid::Uuid::from_u128(u128::from(index) + 1));
    let new = NewVolume {
        id,
        name: format!("v{index}").parse().unwrap(),
        backing: Backing::Memory,
        size_bytes: Some(4096),
        block_size_bytes: None,
        read_only: false,
        compression: None,
        replicas: None,
        lanes: None,
        limits: ashlar_state::QosLimits::default(),
        lazy: false,
        force: false,
        identity: Default::default(),
    };
    Command { time_ms: index, action: Action::CreateVolume(new) }
}

/// The child process. Does nothing when run as an ordinary test.
#[test]
fn child() {
    let Some(path) = std::env::var_os(FILE_OF_CHILD) else { return };
    let (mut store, mut state) = Store::open(Path::new(&path)).unwrap();
    // Ends by itself if the parent does not kill it.
    for _ in 0..5_000 {
        let command = create(state.applied());
        let before = state.clone();
        state.apply(&command).unwrap();
        store.append(&command, &before, &state).unwrap();
        // The test harness captures `println!`, not this.
        let mut out = std::io::stdout().lock();
        if writeln!(out, "acknowledged {}", state.applied()).and_then(|()| out.flush()).is_err() {
            return;
        }
    }
}

#[test]
fn acknowledged_commands_survive_kills() {
    if std::env::var_os(FILE_OF_CHILD).is_some() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("control.redb");
    let mut total = 0;
    for round in 0..8u64 {
        let mut child = Process::new(std::env::current_exe().unwrap())
            .args(["--exact", "child", "--nocapture", "--test-threads=1"])
            .env(FILE_OF_CHILD, &path)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut acknowledged = 0;
        let parse = |line: String| line.rsplit_once("acknowledged ").and_then(|(_, n)| n.parse::<u64>().ok());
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

        let (store, state) = Store::open(&path).unwrap();
        // The command in flight may be there as well.
        assert!(
            state.applied() == acknowledged || state.applied() == acknowledged + 1,
            "{} kept, {acknowledged} acknowledged",
            state.applied()
        );
        let mut expected = State::default();
        for index in 0..state.applied() {
            expected.apply(&create(index)).unwrap();
        }
        assert_eq!(state.hash(), expected.hash());
        total = state.applied();
        drop(store);
    }
    assert!(total >= 40);
}
