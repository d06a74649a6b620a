//! A test target with several logical units, and its nexuses.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use ashlar_env::units::{BlockSize, VolumeId};
use ashlar_env::{Instant, Volume};

use super::{TestVolume, block_on};
use crate::scsi::copy::env::CopyEnv;
use crate::scsi::sense::Asc;
use crate::scsi::{
    Attribute, Cdb, Completion, Data, Nexus, NexusName, Request, Shared, Status, Step, Units, lun,
    reservation,
};
use crate::view::{Access, Portal, Target, Targets, Unit};

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// The device server of one target. LUNs 1 and 2 have 512-byte blocks, LUN 3 has 4096-byte blocks.
pub struct TestBed {
    pub shared: Arc<Shared>,
    pub stores: Vec<TestVolume>,
    pub units: Units<TestVolume>,
    pub target: Arc<Target>,
    /// The simulated time in seconds.
    pub now_s: Rc<Cell<u64>>,
    /// Tasks that were spawned and not run yet.
    pub tasks: Rc<RefCell<VecDeque<Task>>>,
    sessions: Cell<u64>,
}

/// An initiator with a session.
pub struct Host {
    pub nexus: Nexus,
}

const BLOCKS: u64 = 8192;

fn target(stores: &[TestVolume]) -> Target {
    let unit = |store: &TestVolume| Unit {
        volume: store.info(),
        name: "a volume".into(),
        port_group: 1,
        shares_space: false,
    };
    Target {
        name: "iqn.2026-01.test:target".into(),
        alias: "target".into(),
        access: Access::any_host(),
        listen: Default::default(),
        units: (1..).zip(stores.iter().map(unit)).collect(),
        ports: BTreeMap::new(),
        port_groups: BTreeMap::default(),
        remote_nodes: Vec::new(),
        project: None,
    }
}

impl TestBed {
    pub fn new() -> Self {
        let stores = [(1, BlockSize::B512), (2, BlockSize::B512), (3, BlockSize::B4096)];
        let stores = stores.map(|(id, size)| TestVolume::new(id, size, BLOCKS)).to_vec();
        let shared = Arc::new(Shared::default());
        Self::with_shared(shared, stores)
    }

    /// Creates a target that exports `stores` on the node of `shared`.
    pub fn with_shared(shared: Arc<Shared>, stores: Vec<TestVolume>) -> Self {
        stores.iter().for_each(|store| store.set_watch(shared.tokens.watch()));
        let target = Arc::new(target(&stores));
        let listen: SocketAddr = "127.0.0.1:3260".parse().unwrap();
        let portals = [1, 2].map(|tag| Portal { tag, listen, advertise: None });
        let by_id: BTreeMap<VolumeId, TestVolume> =
            stores.iter().map(|store| (store.info().id, store.clone())).collect();
        let open = |id| by_id.get(&id).cloned();
        let mut units = Units::new(Arc::clone(&shared), Arc::clone(&target), portals.clone().into(), open);
        let named = [(target.name.clone(), Target::clone(&target))];
        block_on(shared.announce(&Targets { targets: named.into(), portals: portals.into() }));
        let (now_s, tasks) = (Rc::new(Cell::new(0)), Rc::new(RefCell::default()));
        units.set_env(copy_env(&now_s, &tasks));
        Self { shared, stores, units, target, now_s, tasks, sessions: Cell::new(0) }
    }

    /// Logs in through portal 1 and clears the initial unit attentions.
    pub fn login(&self, initiator: &str) -> Host {
        self.login_at(initiator, 1)
    }

    pub fn login_at(&self, initiator: &str, portal_tag: u16) -> Host {
        self.sessions.set(self.sessions.get() + 1);
        let initiator = format!("iqn.2026-01.test:{initiator}");
        let name = NexusName { initiator, isid: [1; 6], target: self.target.name.clone(), portal_tag };
        let nexus = self.shared.begin(name, self.sessions.get(), &self.target).unwrap();
        let host = Host { nexus };
        for lun in 1..=self.stores.len() as u16 {
            while self.attention(&host, lun).is_some() {}
        }
        host
    }

    /// Ends a session as the server does.
    pub fn logout(&self, host: Host) {
        block_on(reservation::end_session(&self.units, host.nexus.state()));
    }

    /// Resets a unit as the server does, and consumes the requester's unit attention.
    pub fn reset(&self, host: &Host, lun: u16) {
        let volume = self.stores[usize::from(lun) - 1].clone();
        self.shared.reset_unit(volume.info().id);
        block_on(reservation::reset(vec![volume], host.nexus.issuer()));
        assert_eq!(self.attention(host, lun), Some(Asc::DEVICE_RESET));
    }

    /// Starts a command.
    pub fn start(&self, host: &Host, lun: u16, cdb: &[u8], data: &[u8]) -> Step<TestVolume> {
        let request = Request {
            lun: lun::encode(lun),
            cdb: Cdb::new(cdb),
            attribute: Attribute::Simple,
            task: 0,
            out_bytes: data.len() as u32,
            in_bytes: 1 << 20,
        };
        let wanted = self.units.wanted_bytes(&request) as usize;
        let data = Data::from_bytes(data[..wanted.min(data.len())].to_vec());
        self.units.start(&host.nexus, &request, data)
    }

    /// Sends a command and waits for its completion.
    pub fn send(&self, host: &Host, lun: u16, cdb: &[u8], data: &[u8]) -> Completion {
        let completion = match self.start(host, lun, cdb, data) {
            Step::Done(completion) => completion,
            Step::Operate { volume, operation, finish } => {
                finish.completion(block_on(volume.execute(host.nexus.issuer(), operation)))
            }
            Step::Long(completion) => block_on(completion),
        };
        assert_eq!(completion.sense.is_some(), completion.status == Status::CheckCondition);
        completion
    }

    /// Fetches the next unit attention with TEST UNIT READY. Returns `None` on GOOD or a reservation
    /// conflict.
    pub fn attention(&self, host: &Host, lun: u16) -> Option<Asc> {
        let completion = self.send(host, lun, &[0; 6], &[]);
        let sense = completion.sense?;
        assert_eq!(sense[2], 0x06, "{sense:02x?}");
        Some(Asc(sense[12], sense[13]))
    }

    /// Runs all spawned tasks to completion.
    pub fn run_tasks(&self) {
        loop {
            let Some(task) = self.tasks.borrow_mut().pop_front() else { return };
            block_on(task);
        }
    }
}

fn copy_env(now_s: &Rc<Cell<u64>>, tasks: &Rc<RefCell<VecDeque<Task>>>) -> CopyEnv {
    let (clock, tasks) = (Rc::clone(now_s), Rc::clone(tasks));
    let rng = Cell::new(7_u64);
    let random = move || {
        rng.set(rng.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
        rng.get()
    };
    CopyEnv::new(
        move || Instant(clock.get() * 1_000_000_000),
        random,
        move |task| tasks.borrow_mut().push_back(task),
    )
}

/// Summarises a completion: `None` for GOOD, else (sense key, ASC, ASCQ), or (FFh, status, 0) without sense
/// data.
pub fn verdict(completion: &Completion) -> Option<(u8, u8, u8)> {
    match (&completion.sense, completion.status) {
        (None, Status::Good) => None,
        (None, status) => Some((0xFF, status as u8, 0)),
        (Some(sense), _) => Some((sense[2] & 0x0F, sense[12], sense[13])),
    }
}

/// RESERVATION CONFLICT as returned by [`verdict`].
pub const CONFLICT: Option<(u8, u8, u8)> = Some((0xFF, 0x18, 0));
