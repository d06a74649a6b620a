//! The copy of the control state that each device carries: a snapshot, and the changes since.
//!
//! A copy is a list of payloads. Each begins with the [`Position`] that it leads to. The first continues with the
//! compressed state, and the others with inputs of the state machine. No payload has a secret that is not wrapped.
//! `FORMATS.md` specifies them.

use std::collections::VecDeque;
use std::sync::Arc;

use ashlar_member::{Bytes, Committed, Incarnation, Input, NodeId, Notice, StateMachine};
use ashlar_state::{ClusterSecret, OFFER_BYTES_MAX, Position, State};
use uuid::Uuid;

use crate::machine::{ControlMachine, Step};

const POSITION_BYTES: usize = 64;

/// The size of an input without the data of a command, in bytes.
const INPUT_HEADER_BYTES: usize = 17;

/// The inputs that are retained for devices that lag, in bytes. A device that lags further gets a snapshot.
const JOURNAL_BYTES_MAX: usize = 1 << 20;

const COMPRESSION_LEVEL: i32 = 3;

/// A payload for the state area of a device.
#[derive(Clone, Debug)]
pub struct Payload {
    /// The bytes to store.
    pub bytes: Arc<[u8]>,
    /// The state that the copy has with them.
    pub position: Position,
    /// The argument with which to ask for the next payload.
    pub cursor: u64,
}

/// The latest inputs of the state machine.
#[derive(Default)]
pub(crate) struct Journal {
    inputs: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The number of steps so far.
    cursor: u64,
    /// Its value after the last urgent one.
    urgent_cursor: u64,
}

impl Journal {
    pub fn push(&mut self, step: &Step) {
        self.cursor += 1;
        if !matches!(step, Step::Input { is_urgent: false, .. }) {
            self.urgent_cursor = self.cursor;
        }
        let Step::Input { input, .. } = step else {
            self.bytes = 0;
            return self.inputs.clear();
        };
        let encoded = encode_input(input);
        self.bytes += encoded.len();
        self.inputs.push_back(encoded);
        while let Some(oldest) = self.inputs.pop_front_if(|_| self.bytes > JOURNAL_BYTES_MAX) {
            self.bytes -= oldest.len();
        }
    }

    /// Returns the cursor of the latest state, and that after the last urgent change.
    pub fn cursors(&self) -> (u64, u64) {
        (self.cursor, self.urgent_cursor)
    }

    /// Returns the changes from `cursor` to the latest state, which is at `position`, if they are retained.
    pub fn since(&self, cursor: u64, position: Position) -> Option<Payload> {
        let count = usize::try_from(self.cursor.checked_sub(cursor)?).ok()?;
        let mut bytes = encode_position(&position);
        self.inputs.range(self.inputs.len().checked_sub(count)?..).for_each(|input| bytes.extend(input));
        Some(Payload { bytes: bytes.into(), position, cursor: self.cursor })
    }
}

/// Returns the first payload of a copy of `state`. Takes linear time.
#[must_use]
pub fn snapshot(state: &State, cursor: u64) -> Payload {
    let position = state.position();
    let encoded = state.without_plain_secrets().encode();
    let mut bytes = encode_position(&position);
    bytes.resize(POSITION_BYTES + zstd_safe::compress_bound(encoded.len()), 0);
    let length = zstd_safe::compress(&mut bytes[POSITION_BYTES..], &encoded, COMPRESSION_LEVEL);
    bytes.truncate(POSITION_BYTES + length.expect("the buffer has the size of the bound"));
    Payload { bytes: bytes.into(), position, cursor }
}

/// Returns the position that the copy with these `payloads` claims, or `None` if there is no copy.
#[must_use]
pub fn position_of(payloads: &[Vec<u8>]) -> Option<Position> {
    split(payloads.last()?).map(|(position, _)| position)
}

/// Returns the state in the copy with these `payloads`. Takes linear time.
///
/// # Errors
/// The defect. A copy is used completely or not at all.
pub fn decode(payloads: &[Vec<u8>]) -> Result<State, String> {
    let mut machine = None::<ControlMachine>;
    for payload in payloads {
        let (position, mut body) = split(payload).ok_or("a payload is truncated")?;
        let machine = match &mut machine {
            Some(machine) => machine,
            None => machine.insert(ControlMachine::restore(&decompress(std::mem::take(&mut body))?)?),
        };
        while !body.is_empty() {
            let input = decode_input(&mut body).ok_or("a change cannot be decoded")?;
            machine.apply(&[Committed { index: 0, input }]);
        }
        if machine.state().position() != position {
            return Err("its changes do not lead to the state that it names".to_owned());
        }
    }
    machine.map(|machine| machine.state().clone()).ok_or_else(|| "it is empty".to_owned())
}

fn decompress(compressed: &[u8]) -> Result<Vec<u8>, String> {
    let invalid = || "its snapshot cannot be decompressed".to_owned();
    let length =
        zstd_safe::get_frame_content_size(compressed).ok().flatten().filter(|it| *it <= OFFER_BYTES_MAX);
    let mut bytes = vec![0; length.ok_or_else(invalid)? as usize];
    zstd_safe::decompress(&mut bytes[..], compressed).map_err(|_| invalid())?;
    Ok(bytes)
}

fn encode_position(Position { cluster, secret, history, revision, applied }: &Position) -> Vec<u8> {
    [
        &cluster.as_bytes()[..],
        secret.0.as_bytes(),
        history.as_bytes(),
        &revision.to_le_bytes(),
        &applied.to_le_bytes(),
    ]
    .concat()
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

fn take_u64(bytes: &mut &[u8]) -> Option<u64> {
    take(bytes).map(u64::from_le_bytes)
}

/// Returns the position of a payload, and its body.
fn split(mut bytes: &[u8]) -> Option<(Position, &[u8])> {
    let cluster = Uuid::from_bytes(take(&mut bytes)?);
    let secret = ClusterSecret(Uuid::from_bytes(take(&mut bytes)?));
    let history = Uuid::from_bytes(take(&mut bytes)?);
    let revision = take_u64(&mut bytes)?;
    let applied = take_u64(&mut bytes)?;
    Some((Position { cluster, secret, history, revision, applied }, bytes))
}

fn encode_input(input: &Input) -> Vec<u8> {
    let (kind, node, number, data) = match input {
        Input::Command { proposer, data } => (1, proposer, data.len() as u64, &data[..]),
        Input::Notice(Notice::Joined(node)) => (2, node, 0, &[][..]),
        Input::Notice(Notice::Removed(node)) => (3, node, 0, &[][..]),
        Input::Notice(Notice::Began(it)) => (4, &it.node, it.number, &[][..]),
        Input::Notice(Notice::Ended(it)) => (5, &it.node, it.number, &[][..]),
    };
    let mut bytes = Vec::with_capacity(INPUT_HEADER_BYTES + data.len());
    bytes.push(kind);
    [&node.get().to_le_bytes(), &number.to_le_bytes(), data].into_iter().for_each(|part| bytes.extend(part));
    bytes
}

fn decode_input(bytes: &mut &[u8]) -> Option<Input> {
    let ([kind], node, number) = (take(bytes)?, NodeId::new(take_u64(bytes)?)?, take_u64(bytes)?);
    Some(match kind {
        1 => {
            let data = bytes.split_off(..usize::try_from(number).ok()?)?;
            ControlMachine::check_command(data).ok()?;
            Input::Command { proposer: node, data: Bytes::copy_from_slice(data) }
        }
        2 => Input::Notice(Notice::Joined(node)),
        3 => Input::Notice(Notice::Removed(node)),
        4 => Input::Notice(Notice::Began(Incarnation { node, number })),
        5 => Input::Notice(Notice::Ended(Incarnation { node, number })),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use ashlar_state::testing::*;
    use ashlar_state::{
        Action, Change, NAME_CHARS_MAX, NewDevice, NewVolume, Placement, ProjectAction, ProjectLimits,
        ProjectName, Proposal, state_area_bytes,
    };

    use super::*;
    use crate::machine::member_id;

    /// Applies `action`, and adds its steps to `journal`.
    fn apply(machine: &mut ControlMachine, journal: &mut Journal, action: Action) {
        let change = Change::submit(machine.state(), action, Placement::default());
        let data = Proposal { time_ms: TIME_MS, actor: None, change }.encode().into();
        machine.apply(&[Committed { index: 0, input: Input::Command { proposer: member_id(N1), data } }]);
        machine.take_steps().iter().for_each(|step| journal.push(step));
    }

    #[test]
    fn copy_follows_the_state_without_its_plain_secrets() {
        const SECRET: &str = "of-the-host-1";
        let (mut machine, mut journal) = (ControlMachine::new(storage_cluster_of(1)), Journal::default());
        machine.collect(N1);
        apply(&mut machine, &mut journal, Action::CreateHost(chap_host("h", SECRET)));
        assert!(journal.since(0, machine.state().position()).is_none(), "the command has the secret");
        let first = snapshot(machine.state(), journal.cursors().0);
        apply(&mut machine, &mut journal, Action::CreateTarget(new_target("t")));
        let changes = journal.since(first.cursor, machine.state().position()).unwrap();
        let payloads = [first.bytes.to_vec(), changes.bytes.to_vec()];
        let copy = decode(&payloads).unwrap();
        assert_eq!(copy, machine.state().without_plain_secrets());
        let has_secret = |state: &State| String::from_utf8(state.encode()).unwrap().contains(SECRET);
        assert!(has_secret(machine.state()) && !has_secret(&copy));

        for (index, payload) in payloads.iter().enumerate() {
            for length in 0..payload.len() {
                let mut torn = payloads.clone();
                torn[index].truncate(length);
                assert!(decode(&torn).is_err(), "payload {index} with {length} bytes");
            }
        }
    }

    #[test]
    fn the_start_and_the_cancellation_of_an_operation_do_not_wait_for_further_changes() {
        let (mut machine, mut journal) = (ControlMachine::new(cluster_with_volumes()), Journal::default());
        machine.collect(N1);
        let actions = [Action::OptimizeGroup { group: name("v1") }, Action::CancelOperation { operation: 1 }];
        for (steps, action) in (1..).zip(actions) {
            apply(&mut machine, &mut journal, action);
            assert_eq!(journal.cursors(), (steps, steps));
        }
    }

    /// Returns a name within `project` that has the maximum length, and cannot be compressed.
    fn long_name(project: &str, number: usize) -> String {
        const LETTERS: &[u8; 62] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
        let random = (0..).flat_map(|part| id_of(&format!("{project} {number} {part}")).into_bytes());
        let letters = random.map(|byte| char::from(LETTERS[usize::from(byte) % LETTERS.len()]));
        project.chars().chain(['.']).chain(letters).take(NAME_CHARS_MAX).collect()
    }

    #[test]
    fn the_copy_fits_the_smallest_device_whatever_a_project_creates() {
        let acme = |number| long_name("acme", number);
        let volume = |text: &str| Action::CreateVolume(log_volume(text));
        let mut base = storage_cluster_of(1);
        for project in ["acme", "shop"] {
            let limits = ProjectLimits { quota_bytes: None, objects_max: Some(100_000) };
            let step = ProjectAction::Create { limits, adopt: false };
            perform(&mut base, N1, Action::Project { project: ProjectName::parse(project).unwrap(), step });
        }
        perform(
            &mut base,
            N1,
            Action::AddDevice(NewDevice { size_bytes: Some(1 << 30), ..new_device("/small") }),
        );
        for number in 0..100 {
            perform(&mut base, N1, volume(&format!("acme.g/{number}")));
        }
        let kinds: [&dyn Fn(usize) -> Action; 5] = [
            &|number| volume(&acme(number)),
            &|number| Action::CreateTarget(new_target(&acme(number))),
            &|number| Action::CreateHost(new_host(&acme(number))),
            &|number| Action::CreateSnapshot {
                snapshot: snapshot_name(&format!("acme.g@{}", acme(number))),
                id: None,
            },
            &|number| {
                let pairs =
                    (0..64).map(|label| (acme(64 * number + label), long_name("v", 64 * number + label)));
                let labels = pairs.collect::<BTreeMap<_, _>>().try_into().unwrap();
                Action::CreateVolume(NewVolume { labels, ..log_volume(&format!("acme.{number}")) })
            },
        ];
        for (index, kind) in kinds.into_iter().enumerate() {
            let mut state = base.clone();
            let error = (0..5000).find_map(|number| {
                finish_all(&mut state);
                submit(&mut state, N1, kind(number)).err()
            });
            assert!(
                error.as_ref().is_some_and(|it| it.cause.contains("share of the control state")),
                "{error:?}"
            );
            let copy_bytes = snapshot(&state, 0).bytes.len();
            assert!(copy_bytes <= state_area_bytes(1 << 30) as usize / 4, "kind {index}: {copy_bytes} bytes");
            perform(&mut state, N1, volume("shop.db"));
        }
    }
}
