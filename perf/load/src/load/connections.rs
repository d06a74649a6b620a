//! The connections of a load.

use std::rc::Rc;

use ashlar_vhost::driver::Layout;
use ashlar_vhost::wire::{QUEUE_SIZE_MAX, QUEUES_MAX};

use super::options::{Options, Protocol};
use super::pattern::Cursor;
use super::port::{IscsiPort, NvmePort, Port, Unit};
use super::vhost_port::VhostPort;
use crate::client::{ClientError, Controller, Digests, KeepAliveThread, Queue, QueueOptions, Result, dial};
use crate::iscsi::{Session, SessionOptions};
use crate::vhost::Guest;

/// Assumed capacity of `ashlar-echo` in bytes, unless `--span` is given.
const ECHO_BYTES: u64 = 1 << 30;
/// Assumed block size of `ashlar-echo` in bytes.
const ECHO_BLOCK_BYTES: u32 = 512;
/// Minimum payload buffer size in bytes of an iSCSI slot, so that the setup commands' data fits.
const PAYLOAD_BYTES_MIN: u64 = 4096;

/// The type of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    Write,
    Zero,
    Flush,
}

/// A command in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Op {
    pub(super) kind: Kind,
    /// Offset in units of the I/O size.
    pub(super) unit: u64,
    /// Sequence number of the write in this run.
    pub(super) sequence: u64,
    /// Submission time in nanoseconds since the start of the run.
    pub(super) at_ns: u64,
}

/// The capacity of the namespace or logical unit under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) blocks: u64,
    pub(super) block_bytes: u32,
}

/// One connection and its in-flight commands.
pub(super) struct Connection {
    pub(super) port: Port,
    pub(super) ops: Vec<Option<Op>>,
    pub(super) cursor: Cursor,
    pub(super) writes_to_flush: u32,
}

/// All connections. The controller is dropped last, after its queues.
pub(super) struct Connections {
    pub(super) conns: Vec<Connection>,
    pub(super) extent: Extent,
    _controller: Option<KeepAliveThread>,
}

impl Connections {
    /// Opens the connections. The cursors cover `--span` if given, otherwise the entire capacity.
    pub(super) fn connect(options: &Options) -> Result<Self> {
        match options.protocol() {
            Protocol::Nvme => Self::connect_nvme(options),
            Protocol::Iscsi => Self::connect_iscsi(options),
            Protocol::Vhost => Self::connect_vhost(options),
            Protocol::Echo => Self::connect_echo(options),
        }
    }

    fn connect_nvme(options: &Options) -> Result<Self> {
        let bytes = options.block_size.get();
        let mut controller = Controller::connect(&options.host())?;
        let namespace = controller.namespace(options.nsid)?;
        let extent = Extent { blocks: namespace.blocks, block_bytes: namespace.block_bytes };
        check_blocks(bytes, extent)?;
        if bytes > controller.transfer_bytes_max() || bytes / u64::from(extent.block_bytes) > 0x1_0000 {
            let most = controller.transfer_bytes_max();
            return setup(format!("block size {bytes} exceeds the maximum transfer size ({most} bytes)"));
        }
        let granted = controller.request_io_queues(options.connections)?;
        if granted < options.connections {
            return setup(format!("the controller grants {granted} of {} connections", options.connections));
        }
        let unit = Unit::new(bytes, extent);
        let open = |qid| {
            let queue = controller.io_queue(qid, options.depth, bytes as usize, options.verify)?;
            Ok(Port::Nvme(Box::new(NvmePort::new(queue, options.depth, options.nsid, unit))))
        };
        let ports = (1..=options.connections).map(open).collect::<Result<Vec<_>>>()?;
        let conns = Self::conns(options, extent, ports)?;
        Ok(Self { conns, extent, _controller: Some(controller.keep_alive_in_background()) })
    }

    fn connect_iscsi(options: &Options) -> Result<Self> {
        let bytes = options.block_size.get();
        if bytes > u64::from(u32::MAX) {
            return setup(format!("block size {bytes} exceeds the maximum transfer size"));
        }
        let initiator = options.initiator();
        let open = |index| {
            let session = SessionOptions {
                index,
                depth: options.depth,
                payload_bytes: bytes.max(PAYLOAD_BYTES_MIN) as usize,
                keep_read_data: options.verify,
            };
            Session::log_in(&initiator, session)
        };
        let mut sessions = (0..options.connections).map(open).collect::<Result<Vec<_>>>()?;
        let capacity = sessions[0].capacity()?;
        let extent = Extent { blocks: capacity.blocks, block_bytes: capacity.block_bytes };
        check_blocks(bytes, extent)?;
        let unit = Unit::new(bytes, extent);
        let port = |session| Port::Iscsi(Box::new(IscsiPort::new(session, options.depth, unit)));
        let conns = Self::conns(options, extent, sessions.into_iter().map(port).collect())?;
        Ok(Self { conns, extent, _controller: None })
    }

    fn connect_vhost(options: &Options) -> Result<Self> {
        let (queues, depth, bytes) = (options.connections, options.depth, options.block_size.get());
        if queues > QUEUES_MAX || depth > QUEUE_SIZE_MAX || bytes > 1 << 30 {
            return setup(format!(
                "the limits are {QUEUES_MAX} queues, a depth of {QUEUE_SIZE_MAX} and 1 GiB"
            ));
        }
        let guest = Rc::new(Guest::new(Layout { queues, depth, payload_bytes: bytes as u32 })?);
        let device = Rc::new(guest.connect(options.vhost.as_deref().expect("it has selected the protocol"))?);
        let (size, block_bytes) = device.socket.geometry()?;
        let extent = Extent { blocks: size.checked_div(block_bytes.into()).unwrap_or(0), block_bytes };
        check_blocks(bytes, extent)?;
        let port = |index| VhostPort::new(Rc::clone(&guest), Rc::clone(&device), index, options);
        let ports = (0..queues).map(|index| Port::Vhost(Box::new(port(index)))).collect();
        Ok(Self { conns: Self::conns(options, extent, ports)?, extent, _controller: None })
    }

    fn connect_echo(options: &Options) -> Result<Self> {
        let size = options.span.map_or(ECHO_BYTES, ashlar_config::Bytes::get);
        let extent = Extent { blocks: size / u64::from(ECHO_BLOCK_BYTES), block_bytes: ECHO_BLOCK_BYTES };
        let timeout = options.host().timeout;
        let unit = Unit::new(options.block_size.get(), extent);
        let port = |_| {
            let queue = QueueOptions {
                depth: options.depth,
                payload_bytes: options.block_size.get() as usize,
                in_capsule_bytes: u32::MAX,
                digests: Digests::NONE,
                hpda: 0,
                keep_read_data: false,
            };
            let queue = Queue::open_unnegotiated(dial(&options.address(), timeout)?, queue)?;
            Ok(Port::Nvme(Box::new(NvmePort::new(queue, options.depth, 1, unit))))
        };
        let ports = (0..options.connections).map(port).collect::<Result<Vec<_>>>()?;
        let conns = Self::conns(options, extent, ports)?;
        Ok(Self { conns, extent, _controller: None })
    }

    fn conns(options: &Options, extent: Extent, ports: Vec<Port>) -> Result<Vec<Connection>> {
        let units = units(options, extent)?.div_ceil(options.stride);
        let conn = |(index, port): (usize, Port)| Connection {
            port,
            ops: vec![None; usize::from(options.depth)],
            cursor: Cursor::new(options.pattern, units, index as u64, u64::from(options.connections)),
            writes_to_flush: options.flush_every,
        };
        Ok(ports.into_iter().enumerate().map(conn).collect())
    }

    /// Closes the connections gracefully.
    pub(super) fn close(self) {
        self.conns.into_iter().for_each(|conn| conn.port.close());
    }
}

/// Checks that the I/O size `bytes` is a multiple of the block size.
fn check_blocks(bytes: u64, extent: Extent) -> Result<()> {
    let block = extent.block_bytes;
    if bytes == 0 || !bytes.is_multiple_of(u64::from(block)) {
        return setup(format!("block size {bytes} is not a multiple of the logical block size {block}"));
    }
    Ok(())
}

/// Returns the size of the tested range in units of the I/O size.
pub(super) fn units(options: &Options, extent: Extent) -> Result<u64> {
    let size = extent.blocks * u64::from(extent.block_bytes);
    let span = options.span.map_or(size, ashlar_config::Bytes::get).min(size);
    match span / options.block_size.get() {
        0 => setup(format!("a span of {span} bytes is smaller than the block size {}", options.block_size)),
        units => Ok(units),
    }
}

pub(super) fn setup<T>(what: String) -> Result<T> {
    Err(ClientError::Setup(what))
}
