//! Property test with random sequences of controller manager inputs. The controller manager must never panic,
//! complete every command exactly once (event requests at most once), never send on a connection it has
//! closed, and stay within its limits.

use std::collections::{BTreeMap, BTreeSet};

use ashlar_env::reservation::{HostId, Notice, NoticeKind};
use ashlar_env::volume::Outcome;
use proptest::prelude::*;

use super::*;
use crate::controller_manager::{IoError, QueueKind, data_transfer};
use crate::limits::AERS_MAX;
use crate::transport::Transfer;

#[derive(Clone, Debug)]
enum Step {
    Connect { discovery: bool, host: bool, qid: u16, timeout_ms: u32, raw: Option<Vec<u8>> },
    Enable { which: usize },
    Command { which: usize, raw: [u8; 64], valid: bool },
    Known { which: usize, choice: usize, nsid: u32 },
    Disconnect { which: usize },
    Advance { milliseconds: u64 },
    Reconfigure { choice: u8, nsid: u32 },
    Notice { nsid: u32 },
    Reserved { good: bool },
    IoError { which: usize },
}

fn raw_command() -> impl Strategy<Value = [u8; 64]> {
    let opcode = prop_oneof![
        Just(0x7F),
        Just(0x02),
        Just(0x06),
        Just(0x08),
        Just(0x09),
        Just(0x0A),
        Just(0x0C),
        Just(0x18),
        any::<u8>()
    ];
    (opcode, any::<[u8; 32]>(), any::<[u8; 24]>(), 0_u8..10).prop_map(|(opcode, head, tail, small)| {
        let mut raw = [0; 64];
        raw[8..40].copy_from_slice(&head);
        raw[40..].copy_from_slice(&tail);
        raw[0] = opcode;
        raw[1] = 0x40;
        raw[4] = small;
        raw
    })
}

fn step() -> impl Strategy<Value = Step> {
    let which = || any::<usize>();
    prop_oneof![
        3 => (any::<bool>(), any::<bool>(), 0_u16..4, prop_oneof![Just(0), any::<u32>(), 1..5000_u32],
              proptest::option::weighted(0.1, proptest::collection::vec(any::<u8>(), 0..1100)))
            .prop_map(|(discovery, host, qid, timeout_ms, raw)| Step::Connect { discovery, host, qid, timeout_ms, raw }),
        3 => which().prop_map(|which| Step::Enable { which }),
        4 => (which(), raw_command(), any::<bool>())
            .prop_map(|(which, raw, valid)| Step::Command { which, raw, valid }),
        8 => (which(), any::<usize>(), 0_u32..6).prop_map(|(which, choice, nsid)| Step::Known { which, choice, nsid }),
        1 => which().prop_map(|which| Step::Disconnect { which }),
        1 => (0_u64..20_000).prop_map(|milliseconds| Step::Advance { milliseconds }),
        1 => (any::<u8>(), 1_u32..6).prop_map(|(choice, nsid)| Step::Reconfigure { choice, nsid }),
        1 => (1_u32..6).prop_map(|nsid| Step::Notice { nsid }),
        2 => any::<bool>().prop_map(|good| Step::Reserved { good }),
        1 => which().prop_map(|which| Step::IoError { which }),
    ]
}

/// Returns one of the commands that real hosts send.
fn known(choice: usize, nsid: u32) -> Sqe {
    let commands = [
        event_request(0),
        event_request(0),
        identify(1, 0),
        identify(0, nsid),
        identify(2, nsid),
        identify(3, nsid),
        log(0x70, 0, 4096),
        log(0x0C, 0, 4096),
        log(4, 0, 4096),
        log(0x80, 0, 64),
        log(2, 0, 512),
        log_retain(1, 64, 64),
        set_feature(0x0B, 0x900, 0),
        set_feature(0x0B, 1 << 31, 0),
        set_feature(0x07, nsid << 16 | nsid, 0),
        set_feature(0x0F, nsid * 1000, 0),
        Sqe { nsid: nsid.into(), ..set_feature(0x82, nsid, 0) },
        Sqe { nsid: nsid.into(), ..set_feature(0x83, nsid, 0) },
        Sqe { nsid: nsid.into(), ..get_feature(0x83, 0, 0) },
        get_feature(0x0E, 0, 8),
        admin_command(admin::KEEP_ALIVE),
        admin_command(admin::ABORT),
        property_get(0x1C, 0),
        property_set(0x14, 0, 0),
        property_set(0x14, 0, u64::from(CC_ENABLE | 1 << 14)),
    ];
    commands[choice % commands.len()]
}

/// The test's model of a connection.
#[derive(Default)]
struct Peer {
    /// Commands outstanding, and whether they are event requests.
    outstanding: BTreeMap<u16, bool>,
    cid_next: u16,
}

struct Model {
    fixture: Fixture,
    peers: BTreeMap<ConnectionId, Peer>,
    closed: BTreeSet<ConnectionId>,
    /// Outstanding reservation actions.
    pending_reservations: Vec<(ConnectionId, u16)>,
}

impl Model {
    fn pick(&self, which: usize) -> Option<ConnectionId> {
        let count = self.peers.len();
        (count > 0).then(|| *self.peers.keys().nth(which % count).expect("the index is in range"))
    }

    fn command(&mut self, connection: ConnectionId, mut sqe: Sqe) {
        let peer = self.peers.get_mut(&connection).expect("a peer");
        peer.cid_next += 1;
        let cid = peer.cid_next;
        sqe.cid = cid.into();
        peer.outstanding.insert(cid, sqe.opcode == admin::ASYNC_EVENT);
        let limits = Limits::default();
        let transfer = data_transfer(&sqe, QueueKind::Admin, &limits);
        let data = match transfer {
            Ok(Transfer::FromHost(bytes)) => vec![0; bytes as usize],
            _ => Vec::new(),
        };
        self.fixture.manager.command(connection, &sqe, &data, self.fixture.now);
        let now = self.drain();
        if let Some(Some(done)) = now.iter().find(|done| done.as_ref().is_some_and(|done| done.cid == cid)) {
            let max_bytes = match transfer {
                Ok(Transfer::ToHost(bytes)) if done.status == Status::SUCCESS => Some(bytes as usize),
                _ => None,
            };
            let len = done.data.as_ref().map(|data| data.len());
            assert!(
                len.is_some() == max_bytes.is_some() && len <= max_bytes,
                "{sqe:?}: {len:?} of {max_bytes:?}"
            );
        }
    }

    /// Drains and checks all effects.
    fn drain(&mut self) -> Vec<Option<Completion>> {
        let mut seen = Vec::new();
        while let Some(effect) = self.fixture.manager.poll_effect() {
            match effect {
                Effect::Complete { connection, cid, cqe, data } => {
                    assert!(!self.closed.contains(&connection), "effect for a closed connection");
                    let peer = self.peers.get_mut(&connection).expect("the peer exists");
                    assert!(peer.outstanding.remove(&cid).is_some(), "completed twice or never sent");
                    seen.push(Some(Completion::from_cqe(connection, &cqe, data)));
                }
                Effect::Close { connection } => {
                    assert!(self.closed.insert(connection), "closed twice");
                    self.peers.remove(&connection).expect("the peer exists");
                }
                Effect::Authenticated { .. } | Effect::AuthenticationFailed { .. } => {
                    panic!("no host has a key")
                }
                Effect::Reserve { connection, cid, .. } => self.pending_reservations.push((connection, cid)),
            }
        }
        seen
    }

    fn check(&self) {
        let manager = &self.fixture.manager;
        assert!(manager.controllers.len() <= 64 * 4);
        assert_eq!(manager.queues.len(), self.peers.len());
        assert!(manager.timers.count() <= manager.controllers.len());
        let queues: usize = manager.controllers.values().map(|controller| 1 + controller.io.len()).sum();
        assert_eq!(queues, manager.queues.len(), "queues and controllers must reference each other");
        for (connection, peer) in &self.peers {
            let events = peer.outstanding.values().filter(|&&event| event).count();
            assert!(events <= usize::from(AERS_MAX));
            let others = peer.outstanding.iter().filter(|(_, event)| !**event).map(|(&cid, _)| cid);
            for cid in others {
                assert!(
                    self.pending_reservations.contains(&(*connection, cid)),
                    "a command was never completed"
                );
            }
        }
    }

    fn connect(&mut self, discovery: bool, host: bool, qid: u16, timeout_ms: u32, raw: Option<Vec<u8>>) {
        let cntlid = self.fixture.manager.controllers.values().next_back().map_or(1, |it| it.cntlid);
        let base = if qid == 0 { ConnectParams::admin() } else { ConnectParams::io(cntlid, qid) };
        let subsystem = if discovery { DISCOVERY_NQN } else { SUBSYSTEM };
        let host = if host { HOST } else { OTHER_HOST };
        let params = ConnectParams {
            subsystem: subsystem.into(),
            host: host.into(),
            keep_alive_ms: timeout_ms,
            ..base
        };
        let connection = self.fixture.connection();
        let data = raw.unwrap_or_else(|| params.data());
        if self
            .fixture
            .manager
            .connect(connection, endpoints(local()), &params.sqe(), &data, self.fixture.now)
            .is_ok()
        {
            self.peers.insert(connection, Peer::default());
        }
    }

    fn reconfigure(&mut self, choice: u8, nsid: u32) {
        self.fixture.change(|targets| {
            let Some(subsystem) = targets.subsystems.get_mut(SUBSYSTEM) else {
                *targets = super::targets();
                return;
            };
            match choice {
                0..20 => targets.subsystems.clear(),
                20..40 => subsystem.access = Access::Hosts(BTreeSet::from([HOST.to_owned()])),
                40..60 => subsystem.access = Access::AnyHost,
                60..120 => drop(subsystem.namespaces.remove(&nsid)),
                120..180 => drop(subsystem.namespaces.insert(nsid, namespace(nsid, nsid))),
                180..220 => drop(subsystem.ana_groups.insert(nsid, AnaState::Change)),
                _ => targets.ports[0].id += 1,
            }
        });
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Connect { discovery, host, qid, timeout_ms, raw } => {
                self.connect(discovery, host, qid, timeout_ms, raw);
            }
            Step::Enable { which } => {
                if let Some(connection) = self.pick(which) {
                    self.command(connection, property_set(0x14, 0, u64::from(CC_ENABLE)));
                }
            }
            Step::Command { which, raw, valid } => {
                let mut sqe: Sqe = zerocopy::transmute!(raw);
                if valid {
                    sqe.sgl = identify(1, 0).sgl;
                }
                if let Some(connection) = self.pick(which) {
                    self.command(connection, sqe);
                }
            }
            Step::Known { which, choice, nsid } => {
                if let Some(connection) = self.pick(which) {
                    self.command(connection, known(choice, nsid));
                }
            }
            Step::Disconnect { which } => {
                if let Some(connection) = self.pick(which) {
                    self.peers.remove(&connection);
                    self.closed.insert(connection);
                    self.fixture.disconnect(connection);
                }
            }
            Step::Advance { milliseconds } => {
                self.fixture.advance(Duration::from_millis(milliseconds));
                self.fixture.manager.tick(self.fixture.now);
                assert!(self.fixture.manager.next_deadline() > self.fixture.now);
            }
            Step::Reconfigure { choice, nsid } => self.reconfigure(choice, nsid),
            Step::Notice { nsid } => {
                let volume = namespace(nsid, 1).volume.id;
                let notice = Notice { volume, host: HostId(HOST_ID), kind: NoticeKind::ReservationReleased };
                self.fixture.manager.reservation_notices(&[notice], self.fixture.now);
            }
            Step::Reserved { good } => {
                if let Some((connection, cid)) = self.pending_reservations.pop() {
                    let outcome = if good { Ok(Outcome::Done) } else { Err(Status::ANA_INACCESSIBLE) };
                    self.fixture.manager.reserved(connection, cid, outcome, self.fixture.now);
                }
            }
            Step::IoError { which } => {
                if let Some(connection) = self.pick(which) {
                    let error = IoError { cid: 1, status: Status::WRITE_FAULT, lba: 1, nsid: 1, sqid: 1 };
                    self.fixture.manager.io_error(connection, error, self.fixture.now);
                }
            }
        }
        self.drain();
        self.check();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn invariants_hold_for_any_sequence(steps in proptest::collection::vec(step(), 1..120)) {
        let mut model =
            Model { fixture: Fixture::new(), peers: BTreeMap::new(), closed: BTreeSet::new(), pending_reservations: Vec::new() };
        for step in steps {
            model.step(step);
        }
        while let Some(connection) = model.pick(0) {
            model.step(Step::Disconnect { which: 0 });
            assert!(model.closed.contains(&connection));
        }
        prop_assert!(model.fixture.manager.controllers.is_empty());
        prop_assert_eq!(model.fixture.manager.timers.count(), 0);
        prop_assert!(model.fixture.manager.queues.is_empty());
    }
}
