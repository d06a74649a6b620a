//! SCSI commands of two initiators on two logical units, with any CDB and any parameter list.
//!
//! Each record is one command. Its operation selects the nexus (bit 0) and the task attribute (bits 3:1). Its
//! payload is the LUN (1 byte); the expected Data-Out and Data-In lengths (16 bits each, in units of 8 bytes
//! if the top bit is set, else in bytes); the CDB length; the CDB; and the Data-Out, repeated as needed.
//!
//! Checked: sense data accompanies CHECK CONDITION and no other status; Data-In is bounded; every command
//! completes, because the disk completes every operation. At the end, all buffers are released and a third
//! initiator can read.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::buf::MAX_BYTES;
use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::{Buf, Env, Spawn, Volume};
use ashlar_iscsi::scsi::units::TRANSFER_BYTES_MAX;
use ashlar_iscsi::scsi::{
    Attribute, Cdb, Completion, Data, Nexus, NexusName, Request, Shared, Status, Step, Units,
};
use ashlar_iscsi::view::{Access, AluaState, Portal, Target, Unit};
use ashlar_sim::script::{ADDRESS, ScriptEnv};
use ashlar_volume::{BlockVolume, NoStore, Reservations, Settings, scratch_pool};

use crate::disk::ScriptDisk;
use crate::env::new_env;
use crate::script::Script;

type TestVolume = BlockVolume<ScriptEnv, ScriptDisk, NoStore>;

const DISK_BYTES: usize = 128 << 10;
const NAME: &str = "iqn.2026-11.io.ashlar:one";

struct Fixture {
    env: ScriptEnv,
    units: Units<TestVolume>,
    shared: Arc<Shared>,
    target: Arc<Target>,
    nexuses: Vec<Nexus>,
    tasks: usize,
}

/// Runs one input.
///
/// # Panics
/// If the device server violates an invariant.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    let mut fixture = Fixture::new();
    while !script.is_at_end() {
        let (operation, record) = script.record();
        fixture.command(operation, Script::new(record));
    }
    fixture.end();
}

impl Fixture {
    fn new() -> Self {
        let env = new_env();
        let volumes = [1, 2].map(|number| volume(&env, number));
        let unit = |volume: &TestVolume| Unit {
            volume: volume.info(),
            name: "one".into(),
            port_group: 1,
            shares_space: false,
        };
        let target = Arc::new(Target {
            name: NAME.into(),
            alias: "one".into(),
            access: Access::any_host(),
            listen: Default::default(),
            units: (1..).zip(volumes.iter().map(unit)).collect(),
            ports: [].into(),
            port_groups: [(1, AluaState::Optimized)].into(),
            remote_nodes: Vec::new(),
            project: None,
        });
        let shared = Arc::new(Shared::default());
        let portals: Arc<[Portal]> = Arc::new([Portal { tag: 1, listen: ADDRESS, advertise: None }]);
        let open = |id| volumes.iter().find(|volume| volume.info().id == id).cloned();
        let units = Units::new(Arc::clone(&shared), Arc::clone(&target), portals, open);
        let mut fixture = Self { env, units, shared, target, nexuses: Vec::new(), tasks: 0 };
        fixture.log_in();
        fixture.log_in();
        fixture.env.settle();
        fixture.tasks = fixture.env.task_count();
        fixture
    }

    fn log_in(&mut self) {
        let session = self.nexuses.len() as u64 + 1;
        let name = NexusName {
            initiator: format!("iqn.2026-11.io.ashlar:host{session}"),
            isid: [0x80, 0, 0, 0, 0, session as u8],
            target: NAME.into(),
            portal_tag: 1,
        };
        self.nexuses.push(self.shared.begin(name, session, &self.target).expect("a valid initiator name"));
    }

    fn command(&mut self, operation: u8, mut record: Script<'_>) {
        let attribute = match operation >> 1 & 7 {
            0 | 1 => Attribute::Simple,
            2 => Attribute::Ordered,
            3 => Attribute::HeadOfQueue,
            4 => Attribute::Aca,
            _ => Attribute::Untagged,
        };
        let lun = u64::from(record.byte()) << 48;
        let length = |short: u16| if short & 0x8000 == 0 { short } else { short << 3 };
        let (out_bytes, in_bytes) = (length(record.short()).into(), length(record.short()).into());
        let cdb_bytes = usize::from(record.byte());
        let cdb = Cdb::new(record.bytes(cdb_bytes.min(260)));
        let request = Request { lun, cdb, attribute, task: 0, out_bytes, in_bytes };
        let wanted = self.units.wanted_bytes(&request);
        assert!(u64::from(wanted) <= TRANSFER_BYTES_MAX.max(64 << 10) * 2, "{wanted} bytes wanted");
        let data = repeat(record.bytes(usize::MAX), wanted.min(out_bytes) as usize);
        let completion = self.execute(usize::from(operation & 1), &request, data);
        check(&completion);
    }

    fn execute(&self, nexus: usize, request: &Request, data: Data) -> Completion {
        let nexus = &self.nexuses[nexus];
        let completion = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&completion);
        match self.units.start(nexus, request, data) {
            Step::Done(completion) => return completion,
            Step::Operate { volume, operation, finish } => {
                let execution = volume.execute(nexus.issuer(), operation);
                self.env.spawn(async move {
                    let outcome = execution.await;
                    *slot.borrow_mut() = Some(finish.completion(outcome));
                });
            }
            Step::Long(long) => self.env.spawn(async move {
                let ended = long.await;
                *slot.borrow_mut() = Some(ended);
            }),
        }
        self.env.settle();
        completion.take().expect("the command completes once the disk is idle")
    }

    fn end(mut self) {
        self.log_in();
        let read = |lba: u8| Request {
            lun: 1 << 48,
            cdb: Cdb::new(&[0x28, 0, 0, 0, 0, lba, 0, 0, 1, 0]),
            attribute: Attribute::Simple,
            task: 0,
            out_bytes: 0,
            in_bytes: 512,
        };
        // The first command gets the new nexus's unit attention.
        let first = self.execute(2, &read(0), Data::None);
        assert_eq!(first.status, Status::CheckCondition);
        let second = self.execute(2, &read(1), Data::None);
        let served = [Status::Good, Status::ReservationConflict].contains(&second.status);
        assert!(served, "{second:?}");
        drop(second);
        self.nexuses.clear();
        self.env.settle();
        assert!(self.env.task_count() <= self.tasks + 2, "{} tasks leaked", self.env.task_count());
        let fresh = new_env();
        assert_eq!(self.env.buffers().free_count(), fresh.buffers().free_count(), "buffers leaked");
        self.env.close();
    }
}

fn volume(env: &ScriptEnv, number: u128) -> TestVolume {
    let settings = Settings {
        id: VolumeId(uuid::Uuid::from_u128(number)),
        block_size: BlockSize::B512,
        read_only: false,
        reservations: Reservations::default().into(),
        scratch: scratch_pool(),
    };
    BlockVolume::new(env.clone(), ScriptDisk::new(DISK_BYTES, false), settings, NoStore)
        .expect("a valid disk")
}

/// Repeats `pattern` to a length of `bytes`, split into buffers as the session would.
fn repeat(pattern: &[u8], bytes: usize) -> Data {
    if bytes == 0 {
        return Data::None;
    }
    let all: Vec<u8> = if pattern.is_empty() {
        vec![0; bytes]
    } else {
        pattern.iter().copied().cycle().take(bytes).collect()
    };
    let mut pieces: Vec<Buf> = all.chunks(MAX_BYTES).map(|piece| Buf::from_heap(piece.into())).collect();
    if pieces.len() == 1 { Data::One(pieces.remove(0)) } else { Data::Many(pieces) }
}

fn check(completion: &Completion) {
    assert_eq!(completion.sense.is_some(), completion.status == Status::CheckCondition, "{completion:?}");
    if let Some(sense) = &completion.sense {
        assert!((8..=252).contains(&sense.len()), "{sense:?}");
        assert!(matches!(sense[0] & 0x7F, 0x70 | 0x72), "{sense:?}");
    }
    assert!(completion.data.bytes() as u64 <= TRANSFER_BYTES_MAX);
}
