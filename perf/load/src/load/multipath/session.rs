//! The thread that serves one path of one host.

use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::history::Command;
use super::{BLOCK_BYTES, HostPlan, Paths, Plan, Shared, lock};
use crate::client::{ClientError, Controller, HostOptions, RX_BYTES, wait_readable};
use crate::iscsi::{InitiatorOptions, Session, SessionOptions};
use crate::load::connections::{Extent, Kind, Op};
use crate::load::pattern::{Random, mix};
use crate::load::port::{Finished, IscsiPort, NvmePort, Port, Unit};
use crate::load::run::LoadError;

/// Number of commands in flight on a path that responds.
const DEPTH: usize = 3;
/// Maximum number of commands in flight on a path that does not respond.
const SLOTS: u16 = 64;
/// Interval between further commands on a path that does not respond.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// Timeout of each step of a connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An NVMe controller with one I/O queue, or an iSCSI session.
struct Connection {
    port: Port,
    controller: Option<Controller>,
}

pub(super) struct PathWorker {
    plan: HostPlan,
    host: usize,
    path: usize,
    pause: Duration,
    timeout: Duration,
    random: Random,
    /// The command in each slot, and the time of its submission.
    in_flight: Vec<Option<(Command, Instant)>>,
    shared: Arc<Mutex<Shared>>,
}

impl PathWorker {
    pub(super) fn new(plan: &Plan, host: usize, path: usize, shared: Arc<Mutex<Shared>>) -> Self {
        Self {
            plan: plan.hosts[host].clone(),
            host,
            path,
            pause: plan.pause,
            timeout: plan.hosts[host].timeout,
            random: Random::new(mix(plan.seed) ^ mix((host << 16 | path) as u64)),
            in_flight: vec![None; usize::from(SLOTS)],
            shared,
        }
    }

    /// Connects and reconnects until the load stops or fails.
    pub(super) fn run(mut self) {
        loop {
            // The connection is closed before another session can retry its commands.
            let ended = self.connect().map_err(LoadError::from).and_then(|connection| self.serve(connection));
            let mut shared = lock(&self.shared);
            for (command, _) in self.in_flight.iter_mut().filter_map(Option::take) {
                shared.history.failed(command);
            }
            match ended {
                Err(LoadError::Client(error)) if error.is_path_failure() => {
                    shared.last_errors[self.host][self.path] = error.to_string();
                }
                Err(error) => {
                    let address = &self.plan.paths.addresses()[self.path];
                    shared.failure.get_or_insert(format!("host {} at {address}: {error}", self.host));
                    return;
                }
                Ok(()) => {}
            }
            if shared.is_stopping {
                return;
            }
            drop(shared);
            std::thread::sleep(RECONNECT_PAUSE);
        }
    }

    fn connect(&self) -> Result<Connection, ClientError> {
        let address = &self.plan.paths.addresses()[self.path];
        let unit = |blocks, block_bytes| Unit::new(BLOCK_BYTES as u64, Extent { blocks, block_bytes });
        match &self.plan.paths {
            Paths::Nvme { nqn, .. } => {
                let mut options = HostOptions { timeout: CONNECT_TIMEOUT, ..HostOptions::new(address, nqn) };
                options.hostnqn = format!("nqn.2026-11.io.ashlar:multipath-{}", self.host);
                options.host_id[14] = self.host as u8 + 1;
                let mut controller = Controller::connect(&options)?;
                let namespace = controller.namespace(1)?;
                controller.request_io_queues(1)?;
                let queue = controller.io_queue(1, SLOTS, BLOCK_BYTES, true)?;
                let port = NvmePort::new(queue, SLOTS, 1, unit(namespace.blocks, namespace.block_bytes));
                Ok(Connection { port: Port::Nvme(Box::new(port)), controller: Some(controller) })
            }
            Paths::Iscsi { iqn, .. } => {
                let initiator = InitiatorOptions {
                    initiator: format!("iqn.2026-11.io.ashlar:multipath-{}", self.host),
                    lun: 1,
                    timeout: CONNECT_TIMEOUT,
                    ..InitiatorOptions::new(address, iqn)
                };
                let options = SessionOptions {
                    index: self.path as u16,
                    depth: SLOTS,
                    payload_bytes: BLOCK_BYTES,
                    keep_read_data: true,
                };
                let mut session = Session::log_in(&initiator, options)?;
                let capacity = session.capacity()?;
                let port = IscsiPort::new(session, SLOTS, unit(capacity.blocks, capacity.block_bytes));
                Ok(Connection { port: Port::Iscsi(Box::new(port)), controller: None })
            }
        }
    }

    /// Runs commands until the load stops, or until the session fails or times out.
    fn serve(&mut self, Connection { mut port, mut controller }: Connection) -> Result<(), LoadError> {
        let (mut buffer, mut done) = (vec![0; RX_BYTES], Vec::new());
        let mut submitted = Instant::now();
        while !lock(&self.shared).is_stopping {
            if let Some(controller) = &mut controller {
                controller.poll_events(&mut buffer)?;
            }
            let received = port.poll(&mut buffer, &mut done)?;
            for finished in done.drain(..) {
                self.complete(&port, finished)?;
            }
            if received == 0 && self.in_flight.iter().flatten().any(|(_, at)| at.elapsed() > self.timeout) {
                self.timeout *= 2;
                return Err(ClientError::Timeout("a command").into());
            }
            let count = match submitted.elapsed() {
                elapsed if elapsed < self.pause || lock(&self.shared).is_suspended => 0,
                elapsed => DEPTH.saturating_sub(port.in_flight()).max(usize::from(elapsed >= PROBE_INTERVAL)),
            };
            for _ in 0..count.min(port.available_slots()) {
                submitted = Instant::now();
                self.submit(&mut port, submitted);
            }
            port.flush()?;
            let admin = controller.as_ref().map_or(port.as_fd(), Controller::as_fd);
            let wait = self.pause.checked_sub(submitted.elapsed()).unwrap_or(PROBE_INTERVAL / 4);
            wait_readable([port.as_fd(), admin], wait);
        }
        Ok(())
    }

    fn submit(&mut self, port: &mut Port, now: Instant) {
        let Some(slot) = port.next_slot() else { return };
        let history = &mut lock(&self.shared).history;
        let command = history.next(self.host, self.plan.writes, &mut self.random);
        let (kind, unit) = match command {
            Command::Read { block, .. } => (Kind::Read, block),
            Command::Write { block, version } => {
                history.fill(block, version, &mut port.payload_mut(slot)[..BLOCK_BYTES]);
                (Kind::Write, block)
            }
        };
        match port.issue(&Op { kind, unit, sequence: 0, at_ns: 0 }) {
            Some(slot) => self.in_flight[usize::from(slot)] = Some((command, now)),
            None => history.failed(command),
        }
    }

    fn complete(&mut self, port: &Port, finished: Finished) -> Result<(), LoadError> {
        let Some((command, _)) = self.in_flight[usize::from(finished.slot)].take() else { return Ok(()) };
        let is_write = matches!(command, Command::Write { .. });
        let mut shared = lock(&self.shared);
        if let Some(failure) = finished.failure {
            let error = failure.into_client_error(if is_write { "Write" } else { "Read" });
            shared.history.failed(command);
            shared.last_errors[self.host][self.path] = error.to_string();
            return if error.is_path_failure() { Ok(()) } else { Err(error.into()) };
        }
        let data = &port.payload(finished.slot)[..BLOCK_BYTES];
        shared.history.succeeded(command, data).map_err(LoadError::Data)?;
        if is_write {
            let now = Instant::now();
            shared.longest_gap = shared.longest_gap.max(now - shared.last_write);
            shared.last_write = now;
        }
        if is_write == self.plan.writes {
            shared.completed[self.host][self.path] += 1;
            self.timeout = self.plan.timeout;
        }
        Ok(())
    }
}
