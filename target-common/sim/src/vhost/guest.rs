//! A front end that behaves like QEMU, with a guest that behaves like Linux.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_env::ipc::{EventReceiver, EventSender, LocalStream, SharedMemory};
use ashlar_env::join::join;
use ashlar_env::timeout::with_deadline;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{NodeId, Prng, SimDescriptor, SimEnv, SimEvent, SimLocalStream, SimMemory};
use ashlar_vhost::block::{SECTOR_BYTES, kind};
use ashlar_vhost::driver::{self, Attachment, Descriptor, DriverQueue, Layout};
use ashlar_vhost::wire::{EventKind, HEADER_BYTES, Header, Request, feature};

/// The time between two attempts to reconnect.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// A queue, and a slot in it.
pub type Slot = (u16, u16);

struct Queue {
    driver: RefCell<DriverQueue>,
    kick: SimEvent,
    call: SimEvent,
    error: SimEvent,
    /// The statuses that no task has taken yet, by slot.
    completed: RefCell<BTreeMap<u16, u8>>,
}

/// A virtual machine with one disk. It must not run on the simulated node to which it connects, whose crash it outlasts.
///
/// It kicks only when asked to, and looks for completions only after an interrupt, so a lost notification is a deadlock.
pub struct Guest {
    /// The arrangement of its memory.
    pub layout: Layout,
    /// Its memory.
    pub memory: SimMemory,
    /// The features that it accepts; once it has connected, only those that were offered.
    pub features: Cell<u64>,
    /// The size of the disk and of its blocks, which it reads when it first connects.
    pub geometry: Cell<Option<(u64, u32)>>,
    env: SimEnv,
    queues: Vec<Queue>,
    stream: RefCell<Option<Rc<SimLocalStream>>>,
    channel: RefCell<Option<Rc<SimLocalStream>>>,
}

/// Returns the payload of the next message of `stream`, or `None` at its end.
async fn receive(stream: &SimLocalStream) -> Option<Vec<u8>> {
    let (mut bytes, mut descriptors, mut len) = (vec![0; HEADER_BYTES], Vec::new(), 0);
    while len < bytes.len() {
        let count = poll_fn(|cx| stream.poll_receive(cx, &mut bytes[len..], &mut descriptors)).await;
        len += count.ok().filter(|count| *count > 0)?;
        if len == HEADER_BYTES {
            bytes.resize(len + Header::decode(&bytes).expect("the header is valid").payload_bytes, 0);
        }
    }
    Some(bytes.split_off(HEADER_BYTES))
}

impl Guest {
    /// Creates a guest that is not connected.
    #[must_use]
    pub fn new(env: SimEnv, layout: Layout) -> Self {
        let queue = |index| Queue {
            driver: RefCell::new(DriverQueue::new(layout, index)),
            kick: SimEvent::default(),
            call: SimEvent::default(),
            error: SimEvent::default(),
            completed: RefCell::default(),
        };
        Self {
            layout,
            memory: SimMemory::new(layout.memory_bytes()),
            features: Cell::new(driver::FEATURES),
            geometry: Cell::new(None),
            env,
            queues: (0..layout.queues).map(queue).collect(),
            stream: RefCell::default(),
            channel: RefCell::default(),
        }
    }

    /// Replaces the connection with a new one, and sends nothing. Returns `None` if nothing listens.
    pub fn open(&self, node: NodeId, path: &str) -> Option<()> {
        self.disconnect();
        self.stream.replace(Some(Rc::new(self.env.connect_at(node, path)?)));
        Some(())
    }

    /// Closes the connection.
    pub fn disconnect(&self) {
        drop((self.stream.take(), self.channel.take()));
    }

    /// Returns the connection, which stays open for as long as the caller holds it, like that of a migration's source.
    #[must_use]
    pub fn hold_connection(&self) -> Option<Rc<SimLocalStream>> {
        self.stream.borrow().clone()
    }

    /// Returns true if neither side has closed the connection.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.stream.borrow().as_ref().is_some_and(|stream| stream.is_open())
    }

    /// Sends any bytes. Returns `None` on failure.
    pub fn send(&self, bytes: &[u8], descriptors: &[&SimDescriptor]) -> Option<()> {
        self.stream.borrow().as_ref()?.send_with_descriptors(bytes, descriptors).ok()
    }

    /// Sends a request, and returns the payload of the reply, or `None` if the connection ends.
    pub async fn call(&self, request: &Request, descriptors: &[&SimDescriptor]) -> Option<Vec<u8>> {
        self.send(&request.encode(), descriptors)?;
        let stream = self.stream.borrow().clone()?;
        receive(&stream).await
    }

    /// Sends a request, and returns the number that is its reply.
    pub async fn ask(&self, request: &Request) -> Option<u64> {
        let payload = self.call(request, &[]).await?;
        Some(u64::from_le_bytes(payload.try_into().expect("the reply has 8 bytes")))
    }

    /// Waits for a notice of the device, and then reads and returns the size of the disk.
    pub async fn changed_size(&self) -> Option<u64> {
        let channel = self.channel.borrow().clone()?;
        receive(&channel).await?;
        self.read_geometry().await
    }

    async fn read_geometry(&self) -> Option<u64> {
        let payload = self.call(&driver::GET_CONFIG, &[]).await?;
        self.geometry.set(driver::geometry(&payload));
        self.geometry.get().map(|(bytes, _)| bytes)
    }

    /// Connects, and starts the device. Returns `None` if the connection is refused or ends.
    pub async fn connect(&self, node: NodeId, path: &str) -> Option<()> {
        self.open(node, path)?;
        let offered = self.ask(&Request::GetFeatures).await?;
        self.features.update(|features| features & offered);
        let protocol = self.ask(&Request::GetProtocolFeatures).await? & driver::PROTOCOL_FEATURES;
        self.ask(&Request::SetProtocolFeatures(protocol)).await?;
        let (channel, other_end) = self.env.socket_pair();
        self.channel.replace(Some(Rc::new(channel)));
        self.call(&Request::SetBackendChannel, &[&other_end]).await?;
        if self.geometry.get().is_none() {
            self.read_geometry().await?;
        }
        self.start().await
    }

    /// Starts the queues.
    pub async fn start(&self) -> Option<()> {
        self.ask(&Request::SetFeatures(self.features.get())).await?;
        for (request, attachment) in self.layout.start_messages(&self.memory) {
            let descriptor = attachment.map(|attachment| self.descriptor(attachment));
            self.call(&request, descriptor.as_ref().as_slice()).await?;
        }
        Some(())
    }

    /// Stops the queues, and returns the number of requests that the device has taken from each.
    pub async fn stop(&self) -> Option<Vec<u16>> {
        let mut bases = Vec::new();
        for queue in 0..self.layout.queues {
            bases.push((self.ask(&Request::GetRingBase(queue.into())).await? >> 32) as u16);
        }
        Some(bases)
    }

    /// Continues on `node`, like the destination of a live migration. If the source is down, that is just
    /// [`Self::connect`], because only the memory is carried over.
    pub async fn migrate(&self, node: NodeId, path: &str) -> Option<()> {
        self.stop().await?;
        self.connect(node, path).await
    }

    /// Awaits `work`, and meanwhile connects whenever there is no connection.
    pub async fn connected_during<T>(&self, node: NodeId, path: &str, work: impl Future<Output = T>) -> T {
        let reconnect = async {
            loop {
                if !self.is_connected() {
                    self.connect(node, path).await;
                }
                sleep(&self.env, RECONNECT_DELAY).await;
            }
        };
        with_deadline(reconnect, work).await.expect("only the work ends")
    }

    /// Returns a descriptor of its memory or of one of its events.
    #[must_use]
    pub fn descriptor(&self, attachment: Attachment) -> SimDescriptor {
        let Attachment::Event(index, kind) = attachment else {
            return SimDescriptor::Memory(self.memory.clone());
        };
        let Queue { kick, call, error, .. } = &self.queues[index];
        SimDescriptor::Event(match kind {
            EventKind::Kick => kick.clone(),
            EventKind::Call => call.clone(),
            EventKind::Error => error.clone(),
        })
    }

    fn queue(&self, index: u16) -> &Queue {
        &self.queues[usize::from(index)]
    }

    /// Returns true if the device has reported a failure of the queue since the last call.
    #[must_use]
    pub fn has_failed(&self, queue: u16) -> bool {
        self.queue(queue).error.take()
    }

    /// Fills the start of a slot's buffer.
    pub fn put(&self, (queue, slot): Slot, data: &[u8]) {
        self.memory.write(self.layout.payload(queue, slot), data).expect("the data fits");
    }

    /// Returns the start of a slot's buffer.
    #[must_use]
    pub fn get(&self, (queue, slot): Slot, bytes: u32) -> Vec<u8> {
        let mut data = vec![0; bytes as usize];
        self.memory.read(self.layout.payload(queue, slot), &mut data).expect("the data fits");
        data
    }

    /// See [`DriverQueue::prepare`].
    pub fn prepare(&self, (queue, slot): Slot, request: (u32, u64, u32)) -> [Descriptor; 3] {
        self.queue(queue).driver.borrow().prepare(&self.memory, slot, request)
    }

    /// Makes a request available, without a kick.
    pub fn offer(&self, (queue, slot): Slot, table: &[Descriptor]) {
        self.queue(queue).driver.borrow_mut().submit(&self.memory, slot, table);
    }

    /// Kicks a queue, whether or not the device has asked for it.
    pub fn kick(&self, queue: u16) {
        self.queue(queue).kick.signal();
    }

    /// Starts a request with a type, a sector and a size.
    pub fn submit(&self, slot: Slot, request: (u32, u64, u32)) {
        self.offer(slot, &self.prepare(slot, request));
        let is_wanted = self.queue(slot.0).driver.borrow_mut().needs_kick(&self.memory);
        if is_wanted || self.features.get() & feature::EVENT_INDEX == 0 {
            self.kick(slot.0);
        }
    }

    /// Waits for the status of the request in a slot.
    pub async fn status(&self, (queue, slot): Slot) -> u8 {
        let Queue { driver, call, completed, .. } = self.queue(queue);
        poll_fn(|cx| {
            let mut completed = completed.borrow_mut();
            if call.take() {
                completed.extend(std::iter::from_fn(|| driver.borrow_mut().reap(&self.memory)));
            }
            call.register(cx);
            completed.remove(&slot).map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Executes a request, and returns its status.
    pub async fn request(&self, slot: Slot, request: (u32, u64, u32)) -> u8 {
        self.submit(slot, request);
        self.status(slot).await
    }

    /// Writes `data` at `sector`, and returns the status.
    pub async fn write(&self, slot: Slot, sector: u64, data: &[u8]) -> u8 {
        self.put(slot, data);
        self.request(slot, (kind::WRITE, sector, data.len() as u32)).await
    }

    /// Reads `bytes` bytes at `sector`.
    ///
    /// # Errors
    /// The status of a failure.
    pub async fn read(&self, slot: Slot, sector: u64, bytes: u32) -> Result<Vec<u8>, u8> {
        self.put(slot, &vec![0xee; bytes as usize]);
        match self.request(slot, (kind::READ, sector, bytes)).await {
            0 => Ok(self.get(slot, bytes)),
            status => Err(status),
        }
    }

    /// Lets each slot write its own blocks, wait for up to `pause_max`, and read them back, until `events` have ended and
    /// it has done so once more. Returns the longest time that a request has taken.
    ///
    /// # Panics
    /// If a request fails, or a read returns other data.
    pub async fn verify_during(&self, pause_max: Duration, events: impl Future<Output = ()>) -> Duration {
        let is_over = Cell::new(false);
        let Layout { queues, depth, .. } = self.layout;
        let slots = (0..queues).flat_map(|queue| (0..depth).map(move |slot| (queue, slot)));
        let mut load = pin!(join(slots.map(|slot| self.verify(slot, pause_max, &is_over))));
        with_deadline(async { _ = load.as_mut().await }, events).await.expect("the load outlasts the events");
        is_over.set(true);
        load.await.into_iter().max().unwrap_or_default()
    }

    async fn verify(&self, slot: Slot, pause_max: Duration, is_over: &Cell<bool>) -> Duration {
        let (Layout { depth, payload_bytes, .. }, env) = (self.layout, &self.env);
        let (_, block_bytes) = self.geometry.get().expect("the guest has connected");
        let sector = u64::from(slot.0 * depth + slot.1) * u64::from(payload_bytes) / SECTOR_BYTES;
        let (mut rng, mut longest) = (Prng::new(env.random_u64()), Duration::ZERO);
        loop {
            let is_last = is_over.get();
            let bytes = block_bytes * (1 + rng.below((payload_bytes / block_bytes).into()) as u32);
            let mut data = vec![0; bytes as usize];
            rng.fill(&mut data);
            let started = env.true_time();
            assert_eq!(self.write(slot, sector, &data).await, 0, "a write of slot {slot:?} has failed");
            longest = longest.max(env.true_time().since(started));
            sleep(env, Duration::from_nanos(rng.below(pause_max.as_nanos() as u64))).await;
            let started = env.true_time();
            let read = self.read(slot, sector, bytes).await.expect("a read succeeds");
            assert!(read == data, "slot {slot:?} has not read what it has last written");
            longest = longest.max(env.true_time().since(started));
            if is_last {
                return longest;
            }
        }
    }
}
