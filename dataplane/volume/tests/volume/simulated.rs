//! Runs a block volume on a simulated disk, or a volume striped over one disk per reactor, from 3
//! reactors through a power failure. Each block must be a linearizable register, and durable data must
//! survive.

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use crate::common::mesh::Message;
use crate::common::part::Part;
use ashlar_env::disk::Durability;
use ashlar_env::mesh::ReactorId;
use ashlar_env::reservation::HostId;
use ashlar_env::stripes::{Stripes, part_id};
use ashlar_env::units::{BlockRange, BlockSize, Lba, VolumeId};
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Buf, BufPool, Clock, Env, Rng, Volume, VolumeError};
use ashlar_sim::check::Value;
use ashlar_sim::check::crash::Oracle;
use ashlar_sim::check::register::Checker;
use ashlar_sim::check::stamp::{Stamp, value_of};
use ashlar_sim::{Control, Crash, DiskGeometry, DiskId, NodeId, Profile, Sim, SimDisk, SimEnv, SimMesh};
use ashlar_volume::striped::{Components, assembly_pool};
use ashlar_volume::{
    BlockVolume, Exchange, NoStore, OperationFuture, Reservations, Settings, SharedReservations, Start,
    Striped, future_enum, scratch_pool,
};

const BLOCKS: u64 = 24;
const REACTORS: u16 = 3;
const OPERATIONS: usize = 25;

type SimPart = Part<SimEnv, SimDisk, SimMesh<Message>>;
type Node = Exchange<SimMesh<Message>, Message, BlockVolume<SimEnv, SimDisk>>;

/// A whole volume, as one reactor reaches it.
#[derive(Clone)]
enum Handle {
    OnePart(SimPart),
    Striped(Striped<SimEnv, SimPart>),
}

impl Handle {
    fn execute(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<> {
        future_enum!(Started { OnePart, Striped });
        match self {
            Self::OnePart(volume) => Started::OnePart(volume.start(issuer, operation)),
            Self::Striped(volume) => Started::Striped(volume.start(issuer, operation)),
        }
    }
}

/// The binary logarithm of a stripe's length, in blocks.
const STRIPE_SHIFT: u32 = 2;

const VOLUME: VolumeId = VolumeId(uuid::Uuid::from_u128(1));

/// The expected state of the blocks, and a logical clock.
struct Model {
    checker: Checker,
    oracle: Oracle,
    time: u64,
    sequence: u64,
}

impl Model {
    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }
}

/// One run: the volume's layout and the model.
#[derive(Clone)]
struct Run {
    control: Control,
    node: NodeId,
    /// One, or one for each reactor.
    disks: Vec<DiskId>,
    block: BlockSize,
    model: Rc<RefCell<Model>>,
}

/// A host's handle to the volume.
#[derive(Clone)]
struct Host {
    run: Run,
    env: SimEnv,
    volume: Handle,
    writer: u32,
}

impl Run {
    /// Serves each disk on the reactor with the same index. Returns each reactor's handle to the volume.
    fn serve(&self) -> Vec<Handle> {
        let ends = self.control.mesh::<Message>(self.node);
        let nodes: Vec<Node> = ends.into_iter().map(Exchange::new).collect();
        for (reactor, node) in nodes.iter().enumerate() {
            let node = node.clone();
            self.control.spawn_on(self.node, reactor as u16, |_| node.run(|_| {}));
        }
        let shared = SharedReservations::of_parts(VOLUME, Reservations::default());
        let parts: Vec<_> = (0..self.disks.len()).map(|at| self.part(at, &shared)).collect();
        for (node, part) in nodes.iter().zip(&parts) {
            node.publish(part.clone());
        }
        let reach = |node: &Node, here: usize, at: usize| match here == at {
            true => Part::Here(parts[at].clone()),
            false => Part::Remote(node.remote(ReactorId(at as u16), parts[at].info())),
        };
        let volume = |(here, node): (usize, &Node)| {
            let mut all: Vec<_> = (0..parts.len()).map(|at| reach(node, here, at)).collect();
            if all.len() == 1 {
                return Handle::OnePart(all.remove(0));
            }
            let stripes = Stripes::new(all.len(), STRIPE_SHIFT);
            let info = VolumeInfo { id: VOLUME, blocks: BLOCKS, ..parts[0].info() };
            let pieces =
                Components { info, stripes, parts: all, coordinator: None, assembly_pool: assembly_pool() };
            Handle::Striped(Striped::new(self.control.env(self.node, here as u16), pieces))
        };
        nodes.iter().enumerate().map(volume).collect()
    }

    fn part(&self, at: usize, shared: &SharedReservations) -> BlockVolume<SimEnv, SimDisk> {
        let env = self.control.env(self.node, at as u16);
        let settings = Settings {
            id: part_id(VOLUME, at),
            block_size: self.block,
            read_only: false,
            reservations: shared.clone(),
            scratch: scratch_pool(),
        };
        let disk = env.open_disk(self.disks[at]);
        BlockVolume::new(env, disk, settings, NoStore).unwrap()
    }

    fn host(&self, volumes: &[Handle], reactor: u16, writer: u32) -> Host {
        let env = self.control.env(self.node, reactor);
        Host { run: self.clone(), env, volume: volumes[usize::from(reactor)].clone(), writer }
    }

    fn fail(&self, what: impl std::fmt::Display) {
        self.control.fail("volume", format!("{what}"));
    }
}

impl Host {
    fn execute(&self, operation: Operation) -> impl Future<Output = Result<Outcome, VolumeError>> {
        let issuer = Issuer::new(HostId([1; 16]), u64::from(self.writer));
        self.volume.execute(issuer, operation)
    }

    fn pool(&self) -> &BufPool {
        self.env.buffers()
    }

    async fn step(&self) {
        let first = self.env.random_below(BLOCKS);
        let range = BlockRange::new(Lba(first), 1 + self.env.random_below((BLOCKS - first).min(4))).unwrap();
        match self.env.random_below(10) {
            0..4 => self.read(range).await,
            4..7 => self.write(range).await,
            7 => self.zero(range).await,
            8 => self.compare_and_write(range).await,
            _ => self.flush().await,
        }
    }

    async fn read(&self, range: BlockRange) {
        let _ = self.read_data(range).await;
    }

    async fn read_data(&self, range: BlockRange) -> Option<Buf> {
        let begun: Vec<_> = {
            let mut model = self.run.model.borrow_mut();
            let at = model.tick();
            (range.first().0..range.end().0).map(|unit| model.checker.begin_read(unit, at)).collect()
        };
        let outcome = self.execute(Operation::Read { range }).await;
        let Ok(Outcome::Data(data)) = outcome else {
            self.run.fail(format!("read: {outcome:?}"));
            return None;
        };
        let mut model = self.run.model.borrow_mut();
        let at = model.tick();
        let block = self.run.block.bytes() as usize;
        for ((unit, bytes), id) in (range.first().0..).zip(data.chunks(block)).zip(begun) {
            match value_of(1, unit * block as u64 / 512, bytes) {
                Ok(value) => {
                    if let Err(violation) = model.checker.end_read(id, value, at) {
                        self.run.fail(format!("block {unit}: {violation}"));
                    }
                }
                Err(corruption) => self.run.fail(corruption),
            }
        }
        Some(data)
    }

    /// A buffer full of the next stamp, and the stamp's value.
    async fn stamped(&self, range: BlockRange) -> (Buf, Value) {
        let shift = self.run.block.shift();
        let mut data = self.pool().alloc((range.blocks() << shift) as usize).await;
        let mut model = self.run.model.borrow_mut();
        model.sequence += 1;
        let stamp = Stamp { volume: 1, writer: self.writer, sequence: model.sequence, attempt: 0, epoch: 0 };
        stamp.fill((range.first().0 << shift) / 512, &mut data);
        (data.freeze(), stamp.value())
    }

    async fn write(&self, range: BlockRange) {
        let (data, value) = self.stamped(range).await;
        let durability = self.durability();
        self.change(range, value, durability, Operation::Write { range, data, durability }).await;
    }

    async fn zero(&self, range: BlockRange) {
        let durability = self.durability();
        let operation = if self.env.random_below(2) == 0 {
            Operation::WriteZeroes { range, free: self.env.random_below(2) == 0, durability }
        } else {
            Operation::Unmap { ranges: Box::new([range]) }
        };
        let durability =
            if matches!(operation, Operation::Unmap { .. }) { Durability::Cached } else { durability };
        self.change(range, Value::ZERO, durability, operation).await;
    }

    async fn compare_and_write(&self, range: BlockRange) {
        // The pool may be tiny: copy the expected data, so that no buffer is held while waiting for another.
        let Some(seen) = self.read_data(range).await.map(|data| data.to_vec()) else { return };
        let Some(mut expected) = self.pool().try_alloc(seen.len()) else { return };
        expected.copy_from_slice(&seen);
        let Some(spare) = self.pool().try_alloc(seen.len()) else { return };
        drop(spare);
        let (data, value) = self.stamped(range).await;
        let expected = expected.freeze();
        let durability = self.durability();
        let operation = Operation::CompareAndWrite { range, expected, data, durability };
        self.change(range, value, durability, operation).await;
    }

    fn durability(&self) -> Durability {
        if self.env.random_below(3) == 0 { Durability::Fua } else { Durability::Cached }
    }

    /// Executes an operation that writes `value` to the range, and sometimes drops its future midway.
    async fn change(&self, range: BlockRange, value: Value, durability: Durability, operation: Operation) {
        let units = || range.first().0..range.end().0;
        let begun: Vec<_> = {
            let mut model = self.run.model.borrow_mut();
            let at = model.tick();
            units()
                .map(|unit| {
                    (model.checker.begin_write(unit, value, at), model.oracle.begin_write(unit, value, at))
                })
                .collect()
        };
        let Some(outcome) = self.maybe_cancel(self.execute(operation)).await else { return };
        let mut model = self.run.model.borrow_mut();
        let at = model.tick();
        for (write, durable) in begun {
            match &outcome {
                Ok(_) => {
                    model.checker.end_write(write, at);
                    model.oracle.end_write(durable, durability == Durability::Fua, at);
                }
                Err(VolumeError::Miscompare { .. }) => {
                    model.oracle.fence_write(durable, at);
                    if let Err(violation) = model.checker.reject_write(write, at) {
                        self.run.fail(format!("a rejected write was read: {violation}"));
                    }
                }
                Err(error) => self.run.fail(format!("write: {error}")),
            }
        }
    }

    /// Returns the outcome, or `None` if the future was dropped after a random timeout.
    async fn maybe_cancel<T>(&self, operation: impl Future<Output = T>) -> Option<T> {
        let timeout = if self.env.random_below(6) == 0 {
            Duration::from_micros(self.env.random_below(300))
        } else {
            Duration::from_secs(3600)
        };
        let mut over = pin!(self.env.sleep_until(self.env.now().plus(timeout)));
        let mut operation = pin!(operation);
        poll_fn(|cx| match operation.as_mut().poll(cx) {
            Poll::Ready(outcome) => Poll::Ready(Some(outcome)),
            Poll::Pending => over.as_mut().poll(cx).map(|()| None),
        })
        .await
    }

    async fn flush(&self) {
        let flush = self.run.model.borrow().oracle.begin_flush();
        match self.execute(Operation::Flush).await {
            Ok(_) => self.run.model.borrow_mut().oracle.end_flush(flush),
            Err(error) => self.run.fail(format!("flush: {error}")),
        }
    }

    /// Reads every block once and checks it against the values allowed after the crash.
    async fn verify_after_crash(&self) {
        for unit in 0..BLOCKS {
            let Some(data) = self.read_data(BlockRange::new(Lba(unit), 1).unwrap()).await else { return };
            let mut model = self.run.model.borrow_mut();
            let value = value_of(1, unit * u64::from(self.run.block.bytes()) / 512, &data);
            if let Ok(value) = value
                && let Err(violation) = model.oracle.observe(unit, value)
            {
                self.run.fail(format!("block {unit} after the power failure: {violation}"));
            }
        }
    }
}

/// Starts hosts on all reactors. The returned counter is the number that have finished.
fn start_hosts(run: &Run, volumes: &[Handle], generation: u32) -> Rc<RefCell<u32>> {
    let ended = Rc::new(RefCell::new(0));
    for n in 0..6 {
        let reactor = n % REACTORS;
        let host = run.host(volumes, reactor, generation * 100 + u32::from(n));
        let ended = Rc::clone(&ended);
        run.control.spawn_on(run.node, reactor, |_| async move {
            for _ in 0..OPERATIONS {
                host.step().await;
            }
            *ended.borrow_mut() += 1;
        });
    }
    ended
}

async fn run_with_power_failure(run: Run, env: SimEnv) {
    start_hosts(&run, &run.serve(), 1);
    let time = Duration::from_micros(env.random_below(6000));
    env.sleep_until(env.now().plus(time)).await;
    run.control.crash(run.node, Crash::Power);
    {
        let mut model = run.model.borrow_mut();
        let at = model.tick();
        for (unit, allowed) in model.oracle.power_failed(at) {
            model.checker.restart(unit, &allowed, at);
        }
    }
    run.control.restart(run.node);
    let volumes = run.serve();
    run.host(&volumes, 1, 900).verify_after_crash().await;
    let ended = start_hosts(&run, &volumes, 2);
    while *ended.borrow() < 6 {
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
    }
    run.host(&volumes, 2, 901).read(BlockRange::new(Lba(0), BLOCKS).unwrap()).await;
}

fn run(seed: u64, disks: usize) -> u64 {
    // Block size of the volume, block and sector of the disk. A volume's block is no larger than a sector:
    // otherwise a power failure may tear it, and block volumes do not promise that it will not.
    let shapes = [(BlockSize::B512, 512, 512), (BlockSize::B512, 4096, 512), (BlockSize::B4096, 4096, 4096)];
    let (block, block_bytes, sector_bytes) = shapes[(seed % 3) as usize];
    let sim = Sim::new(seed, Profile::swarm(seed));
    let sim = sim.reproduce_by("cargo test -p ashlar-volume --test volume simulated (includes seed {seed})");
    let geometry = DiskGeometry {
        block_bytes,
        sector_bytes,
        volatile_cache: !seed.is_multiple_of(5),
        discard_zeroes: seed.is_multiple_of(2),
        ..DiskGeometry::of_bytes(BLOCKS * 4096)
    };
    let model =
        Model { checker: Checker::new(), oracle: Oracle::new(geometry.volatile_cache), time: 0, sequence: 0 };
    let model = Rc::new(RefCell::new(model));
    let control = sim.control();
    let (node, chaos) = (control.node("node", REACTORS), control.node("chaos", 1));
    let disks = (0..disks).map(|at| control.disk(&format!("disk {at}"), geometry)).collect();
    let run = Run { control: control.clone(), node, disks, block, model: Rc::clone(&model) };
    control.goal_on(chaos, 0, |env| run_with_power_failure(run, env));
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    model.borrow().checker.checked()
}

#[test]
fn blocks_are_linearizable_and_durable_writes_survive() {
    let checked: u64 = (0..90).map(|seed| run(seed, 1)).sum();
    assert!(checked > 10_000, "only {checked} reads were checked");
}

#[test]
fn blocks_of_a_striped_volume_are_linearizable() {
    let checked: u64 = (0..90).map(|seed| run(seed, REACTORS.into())).sum();
    assert!(checked > 10_000, "only {checked} reads were checked");
}
