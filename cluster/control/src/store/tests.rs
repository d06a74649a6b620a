//! Tests of reading legacy files. The API's tests cover their import into a running node.

use std::fs;

use proptest::prelude::*;

use super::legacy::{abort_marker_path, write_for_test};
use super::*;
use ashlar_state::testing::{VERSION_1, command, name, new_host, new_target, new_volume, volume_name};
use ashlar_state::{Action, Command};

fn commands() -> Vec<Command> {
    let actions = [
        Action::CreateVolume(new_volume("db")),
        Action::CreateTarget(new_target("vmware")),
        Action::CreateHost(new_host("esx1")),
        Action::AttachVolume { target: name("vmware"), volume: volume_name("db"), nsid: None },
        Action::AllowHost { target: name("vmware"), host: name("esx1") },
    ];
    actions.map(command).into()
}

fn replay(commands: &[Command]) -> State {
    let mut state = State::default();
    commands.iter().for_each(|command| drop(state.apply(command).unwrap()));
    state
}

/// Returns the contents of a legacy file with [`commands`], and the chain value of the last one.
fn sample() -> (Vec<u8>, [u8; 32]) {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(FILE_NAME);
    let chain = write_for_test(&path, &State::default().encode(), &commands());
    (fs::read(path).unwrap(), chain)
}

/// Reads a file with the contents `bytes`, and verifies that this does not modify it.
fn read_bytes(bytes: &[u8], abort_marker: &[u8]) -> Result<State, StorageError> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(FILE_NAME);
    fs::write(&path, bytes).unwrap();
    fs::write(abort_marker_path(&path), abort_marker).unwrap();
    let result = read_state(&path);
    assert!(fs::read(&path).unwrap() == bytes, "the file was modified");
    result
}

/// Verifies that corrupt bytes yield the correct state or an error.
fn check_corrupt(bytes: &[u8], case: &str) {
    match read_bytes(bytes, &[]) {
        Ok(found) => assert_eq!(found, replay(&commands()), "{case}"),
        Err(error) => {
            assert!(
                matches!(error.kind, StorageErrorKind::Corrupt | StorageErrorKind::Version),
                "{case}: {error}"
            );
        }
    }
}

#[test]
fn log_is_replayed_without_an_aborted_command() {
    let ((bytes, last), commands) = (sample(), commands());
    assert_eq!(read_bytes(&bytes, &[0; 32]).unwrap(), replay(&commands));
    assert_eq!(read_bytes(&bytes, &last).unwrap(), replay(&commands[..4]));
}

#[test]
fn state_of_format_version_1_is_upgraded() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(FILE_NAME);
    let create = r#"{"time_ms":1,"action":{"do":"create_volume","id":"c2e5b92a-5ac4-540e-a804-8109c876bf45","name":"db","backing":{"type":"memory"},"size_bytes":1048576,"block_size_bytes":null,"read_only":false}}"#;
    let command: Command = serde_json::from_str(create).unwrap();
    assert_eq!(serde_json::to_string(&command).unwrap(), create, "the hash chain covers this form");
    write_for_test(&path, VERSION_1.trim_end().as_bytes(), &[command]);
    let state = read_state(&path).unwrap();
    assert_eq!((state.applied(), state.volumes().len()), (9, 2));
    assert_eq!(state.groups().values().filter(|group| group.id.0 != 0).count(), 2);
}

#[test]
fn inconsistent_records_are_rejected() {
    let later = format!(r#"{{"format_version":{}}}"#, ashlar_state::FORMAT_VERSION + 1);
    let other = replay(&commands()).encode();
    for (key, value, kind) in [
        ("snapshot", later.as_bytes(), StorageErrorKind::Version),
        ("format", b"7", StorageErrorKind::Version),
        ("snapshot", &other, StorageErrorKind::Corrupt),
        ("seal", b"6", StorageErrorKind::Corrupt),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE_NAME);
        fs::write(&path, sample().0).unwrap();
        let database = redb::Database::open(&path).unwrap();
        let transaction = database.begin_write().unwrap();
        let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
        transaction.open_table(meta).unwrap().insert(key, value).unwrap();
        transaction.commit().unwrap();
        drop(database);
        assert_eq!(read_state(&path).unwrap_err().kind, kind, "{key}");
        assert_eq!(open(&path).err().unwrap().impact, NOT_MODIFIED);
    }
}

#[test]
fn header_bit_flips_and_truncation_are_detected_or_harmless() {
    const HEADER_BYTES: usize = 320;
    let (bytes, _) = sample();
    for (position, bit) in (0..HEADER_BYTES).map(|at| (at, at % 8)).chain((0..8).map(|bit| (9, bit))) {
        let mut corrupt = bytes.clone();
        corrupt[position] ^= 1 << bit;
        check_corrupt(&corrupt, &format!("byte {position}, bit {bit}"));
    }
    for length in (0..bytes.len()).step_by(bytes.len() / 40 + 1).chain([1, 9, 10, 319, 4096, bytes.len() - 1])
    {
        check_corrupt(&bytes[..length], &format!("{length} of {} bytes", bytes.len()));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn corruption_is_detected_or_harmless(
        places in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 1usize..600), 1..4),
    ) {
        let (mut bytes, _) = sample();
        // Most of the file is unused, so corrupt only positions that hold data.
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        for (place, value, length) in places {
            let start = used[place.index(used.len())];
            bytes.iter_mut().skip(start).take(length).for_each(|byte| *byte ^= value);
        }
        check_corrupt(&bytes, "random corruption");
    }
}
