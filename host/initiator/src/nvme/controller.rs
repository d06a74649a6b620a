//! Controller initialization as a real host performs it: admin queue, properties, Identify, I/O queues.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use ashlar_nvmeof::wire::Sqe;
use ashlar_nvmeof::wire::fabrics::{CATTR_DISABLE_SQ_FLOW_CONTROL, CONTROLLER_ANY, property};
use ashlar_nvmeof::wire::identify::{IdentifyController, IdentifyNamespace, cns};
use ashlar_nvmeof::wire::sqe::admin;
use zerocopy::little_endian::U32;
use zerocopy::{FromBytes, IntoBytes};

use super::queue::{Data, Queue, QueueOptions, Reply};
use super::{ClientError, Digests, Result, Socket, TlsKey, wait_readable};
use super::{DhchapKeys, authentication, fabrics};

/// Entries of the admin queue.
const ADMIN_ENTRIES: u16 = 32;
/// In-capsule data size in bytes that every controller accepts on the admin queue.
const ADMIN_IN_CAPSULE_BYTES: u32 = 8192;
/// Maximum in-capsule data size in bytes, even if the controller accepts more. Larger writes are better sent
/// by R2T, as common hosts do.
const IN_CAPSULE_BYTES_MAX: u32 = 8192;
/// How often a [`KeepAliveThread`] checks whether it should stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The host's identity and connection parameters.
#[derive(Clone, Debug)]
pub struct HostOptions {
    /// Host name or address, and port.
    pub addr: String,
    /// NQN of the subsystem.
    pub subnqn: String,
    /// NQN of this host.
    pub hostnqn: String,
    /// Identifier of this host.
    pub host_id: [u8; 16],
    /// The keys for DH-HMAC-CHAP. With a controller key, a target that does not prove it is refused.
    pub dhchap: Option<DhchapKeys>,
    /// The pre-shared key for TLS. With a key, the host never connects without TLS.
    pub tls: Option<TlsKey>,
    /// Digests to request on every queue.
    pub digests: Digests,
    /// HPDA of every queue: 0 to 31.
    pub hpda: u8,
    /// Requests that SQ flow control be disabled, which allows the SUCCESS flag.
    pub no_flow_control: bool,
    /// Keep-alive timeout in milliseconds; 0 for none.
    pub kato_ms: u32,
    /// Timeout for each setup step.
    pub timeout: Duration,
}

impl HostOptions {
    /// Returns options for a host with a fixed NQN that connects to `subnqn` at `addr`, without digests, SQ
    /// flow control or keep-alive, and with a 10 s timeout per step.
    #[must_use]
    pub fn new(addr: &str, subnqn: &str) -> Self {
        Self {
            addr: addr.into(),
            subnqn: subnqn.into(),
            hostnqn: "nqn.2014-08.org.nvmexpress:uuid:a54a7000-10ad-4ad0-8000-000000000001".into(),
            host_id: [0xA5, 0x4A, 0x70, 0, 0x10, 0xAD, 0x4A, 0xD0, 0x80, 0, 0, 0, 0, 0, 0, 1],
            dhchap: None,
            tls: None,
            digests: Digests::NONE,
            hpda: 0,
            no_flow_control: true,
            kato_ms: 0,
            timeout: Duration::from_secs(10),
        }
    }

    fn cattr(&self) -> u8 {
        if self.no_flow_control { CATTR_DISABLE_SQ_FLOW_CONTROL } else { 0 }
    }
}

/// A namespace, from Identify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Namespace {
    /// Its identifier.
    pub nsid: u32,
    /// Its size in blocks.
    pub blocks: u64,
    /// The size of a block in bytes.
    pub block_bytes: u32,
}

/// An enabled controller and its admin queue.
pub struct Controller {
    options: HostOptions,
    admin: Queue,
    cntlid: u16,
    io_entries_max: u32,
    in_capsule_bytes: u32,
    transfer_bytes_max: u64,
    /// False once an Asynchronous Event Request has failed. Repeating it would be a busy loop.
    has_events: bool,
}

impl Controller {
    /// Connects, enables the controller and reads its limits.
    ///
    /// # Errors
    /// If the connection fails, or the controller rejects a command, violates the protocol or times out.
    pub fn connect(options: &HostOptions) -> Result<Self> {
        let mut admin = Queue::open(
            Socket::connect(options)?,
            QueueOptions {
                depth: ADMIN_ENTRIES - 1,
                payload_bytes: ADMIN_IN_CAPSULE_BYTES as usize,
                in_capsule_bytes: ADMIN_IN_CAPSULE_BYTES,
                digests: options.digests,
                hpda: options.hpda,
                keep_read_data: true,
            },
            options.timeout,
        )?;
        let connect = fabrics::connect(0, ADMIN_ENTRIES, options.cattr(), options.kato_ms);
        let data = fabrics::connect_data(options.host_id, CONTROLLER_ANY, &options.subnqn, &options.hostnqn);
        let reply = admin.call(connect, Data::ToController(1024), data.as_bytes(), options.timeout)?;
        let cntlid = expect("Connect of the admin queue", &reply)?.completion.dw0 as u16;
        authentication::after_connect(&mut admin, options, reply.completion.dw0)?;
        let mut controller = Self {
            options: options.clone(),
            admin,
            cntlid,
            io_entries_max: 0,
            in_capsule_bytes: 0,
            transfer_bytes_max: 0,
            has_events: true,
        };
        controller.enable()?;
        controller.read_limits()?;
        Ok(controller)
    }

    /// Sets CC.EN with the standard entry sizes and waits for CSTS.RDY.
    fn enable(&mut self) -> Result<()> {
        let cap = self.property(property::CAPABILITIES, true)?;
        self.io_entries_max = (cap as u32 & 0xFFFF) + 1;
        // IOCQES 4, IOSQES 6, MPS 4 KiB, NVM command set, enable.
        self.set_property(property::CONFIGURATION, 4 << 20 | 6 << 16 | 1)?;
        let deadline = Instant::now() + self.options.timeout;
        loop {
            let csts = self.property(property::STATUS, false)?;
            if csts & 2 != 0 {
                return Err(ClientError::Setup(format!(
                    "the controller reports a fatal status: CSTS {csts:#x}"
                )));
            }
            if csts & 1 != 0 {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(ClientError::Timeout("CC.EN"));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Reads MDTS and IOCCSZ from Identify Controller (Base, section 5.17.2.1).
    fn read_limits(&mut self) -> Result<()> {
        let data = self.identify(cns::CONTROLLER, 0)?;
        let identity = parse::<IdentifyController>(&data)?;
        let cntlid = identity.cntlid.get();
        if cntlid != self.cntlid {
            return Err(ClientError::Protocol(format!(
                "Identify returned controller ID {cntlid:#06x}, but Connect returned {:#06x}",
                self.cntlid
            )));
        }
        let mdts = u32::from(identity.mdts);
        self.transfer_bytes_max =
            if mdts == 0 { u64::MAX } else { 4096u64.checked_shl(mdts).unwrap_or(u64::MAX) };
        let ioccsz = identity.ioccsz.get();
        self.in_capsule_bytes = ioccsz.saturating_mul(16).saturating_sub(64).min(IN_CAPSULE_BYTES_MAX);
        Ok(())
    }

    /// Returns the controller ID.
    #[must_use]
    pub fn cntlid(&self) -> u16 {
        self.cntlid
    }

    /// Returns the maximum data transfer size in bytes (MDTS).
    #[must_use]
    pub fn transfer_bytes_max(&self) -> u64 {
        self.transfer_bytes_max
    }

    /// Returns the maximum in-capsule data size in bytes that this host uses on I/O queues.
    #[must_use]
    pub fn in_capsule_bytes(&self) -> u32 {
        self.in_capsule_bytes
    }

    /// Returns the maximum number of entries in an I/O queue.
    #[must_use]
    pub fn io_entries_max(&self) -> u32 {
        self.io_entries_max
    }

    /// Sends an admin command and waits for its completion. An error status is returned in the reply.
    ///
    /// # Errors
    /// If the connection fails or the command times out.
    pub fn admin(&mut self, sqe: Sqe, data: Data, payload: &[u8]) -> Result<Reply> {
        self.admin.call(sqe, data, payload, self.options.timeout)
    }

    /// Reads a property of 8 bytes if `wide` is set, otherwise of 4.
    ///
    /// # Errors
    /// As for [`admin`](Self::admin), or if the command fails.
    pub fn property(&mut self, offset: u32, wide: bool) -> Result<u64> {
        let reply = self.admin(fabrics::property_get(offset, wide), Data::None, &[])?;
        let done = expect("Property Get", &reply)?.completion;
        Ok(u64::from(done.dw0) | u64::from(done.dw1) << 32)
    }

    /// Writes a 4-byte property.
    ///
    /// # Errors
    /// As for [`admin`](Self::admin), or if the command fails.
    pub fn set_property(&mut self, offset: u32, value: u32) -> Result<()> {
        let reply = self.admin(fabrics::property_set(offset, value), Data::None, &[])?;
        expect("Property Set", &reply).map(|_| ())
    }

    /// Returns the 4096-byte Identify data structure `cns` for `nsid`.
    ///
    /// # Errors
    /// As for [`admin`](Self::admin), or if the command fails.
    pub fn identify(&mut self, cns: u8, nsid: u32) -> Result<Vec<u8>> {
        let mut sqe = fabrics::command(admin::IDENTIFY, nsid);
        sqe.cdw10 = U32::new(u32::from(cns));
        let reply = self.admin(sqe, Data::FromController(4096), &[])?;
        Ok(expect("Identify", &reply)?.data.clone())
    }

    /// Returns the size and block size of namespace `nsid`.
    ///
    /// # Errors
    /// As for [`identify`](Self::identify), or if the namespace is not active.
    pub fn namespace(&mut self, nsid: u32) -> Result<Namespace> {
        let data = self.identify(cns::NAMESPACE, nsid)?;
        let identity = parse::<IdentifyNamespace>(&data)?;
        let blocks = identity.nsze.get();
        if blocks == 0 {
            let subnqn = &self.options.subnqn;
            return Err(ClientError::Setup(format!("{subnqn} has no active namespace {nsid}")));
        }
        // FLBAS bits 3:0 and 6:5 pick the LBA format (NVM, section 4.1.5.1).
        let format = identity.flbas & 0xF | (identity.flbas >> 5 & 3) << 4;
        let shift = u32::from(identity.lba_formats[usize::from(format)].lbads);
        if !(9..=16).contains(&shift) {
            return Err(ClientError::Protocol(format!("namespace {nsid} has blocks of 2^{shift} bytes")));
        }
        Ok(Namespace { nsid, blocks, block_bytes: 1 << shift })
    }

    /// Returns the first `bytes` of log page `lid`.
    ///
    /// # Errors
    /// As for [`admin`](Self::admin), or if the command fails.
    pub fn log_page(&mut self, lid: u8, nsid: u32, bytes: u32) -> Result<Vec<u8>> {
        let mut sqe = fabrics::command(admin::GET_LOG_PAGE, nsid);
        let dwords = bytes / 4 - 1;
        sqe.cdw10 = U32::new(u32::from(lid) | (dwords & 0xFFFF) << 16);
        sqe.cdw11 = U32::new(dwords >> 16);
        let reply = self.admin(sqe, Data::FromController(bytes), &[])?;
        Ok(expect("Get Log Page", &reply)?.data.clone())
    }

    /// Requests `count` I/O queues and returns the number granted.
    ///
    /// # Errors
    /// As for [`admin`](Self::admin), or if the command fails.
    pub fn request_io_queues(&mut self, count: u16) -> Result<u16> {
        let mut sqe = fabrics::command(admin::SET_FEATURES, 0);
        let asked = u32::from(count - 1);
        sqe.cdw10 = U32::new(7);
        sqe.cdw11 = U32::new(asked | asked << 16);
        let reply = self.admin(sqe, Data::None, &[])?;
        let granted = expect("Set Features (number of queues)", &reply)?.completion.dw0;
        Ok(((granted & 0xFFFF).min(granted >> 16) + 1).min(u32::from(count)) as u16)
    }

    /// Connects I/O queue `qid` (starting at 1).
    ///
    /// # Errors
    /// If the connection fails, `depth` exceeds the controller's limit, or Connect is rejected.
    pub fn io_queue(
        &self,
        qid: u16,
        depth: u16,
        payload_bytes: usize,
        keep_read_data: bool,
    ) -> Result<Queue> {
        let options = &self.options;
        let entries = self.io_entries(depth)?;
        let mut queue = Queue::open(
            Socket::connect(options)?,
            QueueOptions {
                depth,
                payload_bytes: payload_bytes.max(authentication::BUFFER_BYTES as usize),
                // The Connect data is always sent in the capsule.
                in_capsule_bytes: ADMIN_IN_CAPSULE_BYTES,
                digests: options.digests,
                hpda: options.hpda,
                keep_read_data,
            },
            options.timeout,
        )?;
        let data = fabrics::connect_data(options.host_id, self.cntlid, &options.subnqn, &options.hostnqn);
        let connect = fabrics::connect(qid, entries, options.cattr(), 0);
        let reply = queue.call(connect, Data::ToController(1024), data.as_bytes(), options.timeout)?;
        expect("Connect of an I/O queue", &reply)?;
        authentication::after_connect(&mut queue, options, reply.completion.dw0)?;
        queue.set_in_capsule_bytes(self.in_capsule_bytes);
        Ok(queue)
    }

    /// Returns the queue size for `depth` commands. SQ flow control needs one extra entry to distinguish full
    /// from empty.
    fn io_entries(&self, depth: u16) -> Result<u16> {
        let most = self.io_entries_max;
        let wanted = u32::from(depth) + u32::from(!self.options.no_flow_control);
        if wanted > most {
            return Err(ClientError::Setup(format!(
                "a depth of {depth} needs {wanted} queue entries, the controller has {most}"
            )));
        }
        Ok(wanted.max(2) as u16)
    }

    /// Replaces the host's keys, and authenticates the admin queue and `io_queues` again. They must be idle.
    ///
    /// # Errors
    /// If a transaction fails. The queues remain usable unless the controller closes them.
    pub fn reauthenticate(&mut self, keys: &DhchapKeys, io_queues: &mut [&mut Queue]) -> Result<()> {
        self.options.dhchap = Some(keys.clone());
        authentication::authenticate(&mut self.admin, &self.options, keys)?;
        io_queues.iter_mut().try_for_each(|queue| authentication::authenticate(queue, &self.options, keys))
    }

    /// Sends one Keep Alive.
    ///
    /// # Errors
    /// As for [`admin`](Self::admin), or if the command fails.
    pub fn keep_alive(&mut self) -> Result<()> {
        let reply = self.admin(fabrics::command(admin::KEEP_ALIVE, 0), Data::None, &[])?;
        expect("Keep Alive", &reply).map(|_| ())
    }

    /// Keeps one Asynchronous Event Request outstanding, and discards the events. A cluster uses them to confirm
    /// that the host has not abandoned the controller. Does not block.
    ///
    /// # Errors
    /// If the connection has failed or the controller violated the protocol.
    pub fn poll_events(&mut self, buffer: &mut [u8]) -> Result<()> {
        let mut done = Vec::new();
        self.admin.poll(buffer, &mut done)?;
        self.has_events &= done.iter().all(|completion| completion.status.is_success());
        if self.has_events && self.admin.free_slots() == usize::from(ADMIN_ENTRIES - 1) {
            self.admin.resubmit(fabrics::command(admin::ASYNC_EVENT, 0));
        }
        self.admin.flush().map(|_| ())
    }

    /// Sends one command on the idle I/O queue `queue`, and answers [events](Self::poll_events) until it has completed.
    ///
    /// # Errors
    /// As for [`Queue::call`] and [`poll_events`](Self::poll_events).
    pub fn call_io(&mut self, queue: &mut Queue, sqe: Sqe, data: Data, payload: &[u8]) -> Result<Reply> {
        queue.call_polling(sqe, data, payload, self.options.timeout, |buffer| self.poll_events(buffer))
    }

    /// Requests a normal shutdown (CC.SHN = 01b) and closes the admin connection.
    ///
    /// # Errors
    /// As for [`set_property`](Self::set_property).
    pub fn shut_down(mut self) -> Result<()> {
        self.set_property(property::CONFIGURATION, 1 << 14 | 4 << 20 | 6 << 16 | 1)
    }

    /// Spawns a thread that sends a Keep Alive every KATO / 2, and answers [events](Self::poll_events).
    #[must_use]
    pub fn keep_alive_in_background(self) -> KeepAliveThread {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let mut controller = self;
        let thread = std::thread::spawn(move || {
            let every = Duration::from_millis(u64::from(controller.options.kato_ms / 2));
            let mut next = Instant::now() + every;
            let mut buffer = vec![0; 4096];
            while !stopped.load(Ordering::Relaxed) {
                // A failure surfaces on the I/O queues, which the controller then closes.
                if controller.poll_events(&mut buffer).is_err() {
                    return;
                }
                wait_readable([controller.as_fd()], STOP_POLL_INTERVAL);
                if !every.is_zero() && Instant::now() >= next {
                    if controller.keep_alive().is_err() {
                        return;
                    }
                    next = Instant::now() + every;
                }
            }
            let _ = controller.shut_down();
        });
        KeepAliveThread { stop, thread: Some(thread) }
    }
}

impl AsFd for Controller {
    /// Returns the socket of the admin queue.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.admin.as_fd()
    }
}

/// A controller with a keep-alive thread. Dropping it shuts the controller down.
pub struct KeepAliveThread {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Drop for KeepAliveThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn parse<T: FromBytes + zerocopy::Immutable + zerocopy::KnownLayout + zerocopy::Unaligned>(
    data: &[u8],
) -> Result<&T> {
    T::ref_from_bytes(data).map_err(|_| ClientError::Protocol(format!("a structure of {} bytes", data.len())))
}

pub(super) fn expect<'a>(what: &'static str, reply: &'a Reply) -> Result<&'a Reply> {
    let completion = reply.completion;
    if completion.status.is_success() {
        return Ok(reply);
    }
    Err(ClientError::Status { what, status: completion.status, dw0: completion.dw0 })
}
