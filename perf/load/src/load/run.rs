//! The main loop, which issues commands, reaps completions and records statistics.
//!
//! One thread polls all connections round-robin, and sleeps only with `--sleep`. Each receive is handled as a batch: one
//! clock read, one new command per completion, then one send. Polling does not allocate.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::connections::{Connection, Connections, Kind, Op, setup, units};
use super::pattern::Random;
use super::port::{Failure, Finished};
use super::report::{LatencyRecorder, Measured};
use super::shadow::{Fault, Known, SECTOR_BYTES, Shadow, check_sectors, fill_sectors};
use super::{Options, Report, cpu_time};
use crate::client::{ClientError, RX_BYTES};

/// Timeout for in-flight commands to complete after the load has stopped.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of polling rounds between checks of the end time.
const ROUNDS_PER_CLOCK_CHECK: u32 = 8;
/// Receive buffer size of the flood, in bytes. It is small so that the main load is polled often, and its
/// latencies do not reflect this generator's own delay.
const FLOOD_RX_BYTES: usize = 32 << 10;
/// The longest sleep, by which a run may exceed its duration.
const SLEEP_MAX: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
/// Delay between reconnect attempts.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

/// Why a run ended early.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The connection or the target failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// A command failed permanently.
    #[error("{kind} at byte {byte} failed with {failure}")]
    Command {
        /// The command's name.
        kind: &'static str,
        /// Its offset in bytes.
        byte: u64,
        /// Its status.
        failure: Failure,
    },
    /// A read returned data other than the last acknowledged write.
    #[error("data mismatch: {0}")]
    Data(Fault),
    /// The target was unreachable for longer than the reconnect timeout.
    #[error("could not reconnect within {seconds:.0} s; last error: {last}")]
    ReconnectFailed {
        /// The reconnect timeout in seconds.
        seconds: f64,
        /// Why the last attempt failed.
        last: ClientError,
    },
    /// Commands did not complete within the drain timeout.
    #[error("{0} commands did not finish in {1:?}")]
    DrainTimeout(usize, Duration),
    /// The process to measure does not exist.
    #[error("process {0}: {1}")]
    Target(u32, std::io::Error),
    /// The latency log cannot be written.
    #[error("cannot write the latency log: {0}")]
    Log(std::io::Error),
}

/// Runs the load and returns its results.
///
/// # Errors
/// See [`LoadError`].
pub fn run(options: &Options) -> Result<Report, LoadError> {
    let flooding = options.flooding();
    let mut runner = Runner::new(options, RX_BYTES)?;
    if let Some(options) = &flooding {
        runner.flood = Some(Box::new(Runner::new(options, FLOOD_RX_BYTES)?));
    }
    runner.load_for(Duration::from_secs_f64(options.warm_up))?;
    runner.work.start_measuring(options);
    let cpu_before = target_cpu(options)?;
    let flooded_before = runner.flooded();
    let begun = Instant::now();
    runner.load_for(Duration::from_secs_f64(options.seconds))?;
    let elapsed = begun.elapsed();
    let flooded = runner.flooded().zip(flooded_before).map(|(after, before)| after - before);
    let target_cpu = target_cpu(options)?.zip(cpu_before).map(|(after, before)| after.saturating_sub(before));
    runner.work.counting = false;
    if let Some(mut flood) = runner.flood.take() {
        flood.drain()?;
        flood.conns.close();
    }
    runner.drain()?;
    runner.check_all()?;
    runner.conns.close();
    let mut work = runner.work;
    work.log.as_mut().map_or(Ok(()), Write::flush).map_err(LoadError::Log)?;
    let measured = Measured {
        elapsed,
        read: work.read,
        write: work.write,
        bytes: work.bytes,
        target_cpu,
        polls: work.polls,
        busy_polls: work.busy_polls,
        sectors_verified: work.sectors_verified,
        reconnects: work.reconnects,
        finished: work.finished,
        flooded,
    };
    Ok(Report::new(options, &measured))
}

fn target_cpu(options: &Options) -> Result<Option<Duration>, LoadError> {
    let Some(pid) = options.target_pid else { return Ok(None) };
    cpu_time(pid).map(Some).map_err(|error| LoadError::Target(pid, error))
}

/// The phase of a run, which determines the commands issued.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The requested workload.
    Load,
    /// Only retries, such as those after a reconnect.
    Drain,
    /// Verification reads of each written unit, starting at this one.
    Check(u64),
}

struct Runner<'a> {
    options: &'a Options,
    conns: Connections,
    work: RunState<'a>,
    rx: Vec<u8>,
    done: Vec<Finished>,
    /// The runner that floods another volume.
    flood: Option<Box<Runner<'a>>>,
}

/// A run's state apart from its connections.
struct RunState<'a> {
    options: &'a Options,
    phase: Phase,
    counting: bool,
    started: Instant,
    /// No new command is issued before this time (`--pause-us`).
    resume_ns: u64,
    random: Random,
    shadow: Option<Shadow>,
    /// The Unix time of `started` in nanoseconds, which also identifies the data of this run.
    run: u64,
    sequence: u64,
    unit_bytes: u32,
    units: u64,
    /// Commands to retry: those in flight when the connection was lost, and those that failed transiently.
    repeat: Vec<Op>,
    read: LatencyRecorder,
    write: LatencyRecorder,
    log: Option<BufWriter<File>>,
    bytes: u64,
    polls: u64,
    busy_polls: u64,
    sectors_verified: u64,
    reconnects: u64,
    finished: u64,
}

impl<'a> Runner<'a> {
    fn new(options: &'a Options, rx_bytes: usize) -> Result<Self, LoadError> {
        let conns = Connections::connect(options)?;
        let work = RunState::new(options, &conns)?;
        let (rx, done) = (vec![0; rx_bytes], Vec::with_capacity(4096));
        Ok(Self { options, conns, work, rx, done, flood: None })
    }

    /// Returns the number of commands that the flood has completed.
    fn flooded(&self) -> Option<u64> {
        self.flood.as_ref().map(|flood| flood.work.finished)
    }

    fn load_for(&mut self, duration: Duration) -> Result<(), LoadError> {
        self.work.phase = Phase::Load;
        if let Some(flood) = &mut self.flood {
            flood.work.phase = Phase::Load;
        }
        let end_ns = self.work.now_ns() + duration.as_nanos() as u64;
        while self.work.now_ns() < end_ns {
            if self.options.sleep {
                self.round()?;
                self.wait_for_sockets();
                continue;
            }
            // Reading the clock costs as much as an empty poll.
            for _ in 0..ROUNDS_PER_CLOCK_CHECK {
                self.round()?;
                if let Some(flood) = &mut self.flood {
                    flood.round()?;
                }
            }
            // Let kernel threads run. If the disk's interrupts arrive on this core, they would otherwise wait
            // for milliseconds and inflate the measured disk latency.
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Sleeps until a connection can make progress, or for [`SLEEP_MAX`]. The next round reports any error.
    fn wait_for_sockets(&mut self) {
        let sockets = self.conns.conns.iter_mut().map(|conn| {
            let is_sent = conn.port.flush().unwrap_or(false);
            PollFd::new(&conn.port, if is_sent { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT })
        });
        let _ = poll(&mut sockets.collect::<Vec<_>>(), Some(&SLEEP_MAX));
    }

    /// Stops issuing new commands and waits for those in flight.
    fn drain(&mut self) -> Result<(), LoadError> {
        self.work.phase = Phase::Drain;
        self.finish()
    }

    /// Reads back and verifies everything that was written.
    fn check_all(&mut self) -> Result<(), LoadError> {
        if self.work.shadow.is_none() {
            return Ok(());
        }
        self.work.phase = Phase::Check(0);
        while matches!(self.work.phase, Phase::Check(next) if next < self.work.units) {
            self.round()?;
        }
        self.finish()
    }

    fn finish(&mut self) -> Result<(), LoadError> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        loop {
            let in_flight: usize = self.conns.conns.iter().map(|conn| conn.port.in_flight()).sum();
            let left = in_flight + self.work.repeat.len();
            if left == 0 {
                return Ok(());
            }
            if Instant::now() > deadline {
                return Err(LoadError::DrainTimeout(left, DRAIN_TIMEOUT));
            }
            self.round()?;
        }
    }

    /// Polls all connections once. Reconnects after a path failure, if enabled.
    #[inline]
    fn round(&mut self) -> Result<(), LoadError> {
        match self.poll_once() {
            Err(LoadError::Client(error))
                if error.is_path_failure() && self.options.survive_reconnect > 0.0 =>
            {
                self.reconnect(error)
            }
            other => other,
        }
    }

    #[inline]
    fn poll_once(&mut self) -> Result<(), LoadError> {
        let work = &mut self.work;
        for conn in &mut self.conns.conns {
            let received = conn.port.poll(&mut self.rx, &mut self.done)?;
            work.polls += 1;
            work.busy_polls += u64::from(received > 0);
            if !self.done.is_empty() {
                let now_ns = work.now_ns();
                for completion in self.done.drain(..) {
                    work.complete(conn, completion, now_ns)?;
                }
            }
            work.refill(conn);
            conn.port.flush()?;
        }
        Ok(())
    }

    /// Reconnects and queues the commands that were in flight for retry.
    fn reconnect(&mut self, lost: ClientError) -> Result<(), LoadError> {
        self.done.clear();
        for conn in &mut self.conns.conns {
            self.work.repeat.extend(conn.ops.iter_mut().filter_map(Option::take));
        }
        self.conns.conns.clear();
        let deadline = Instant::now() + self.options.reconnect_for();
        let mut last = lost;
        while Instant::now() < deadline {
            match Connections::connect(self.options) {
                Ok(conns) if conns.extent == self.conns.extent => {
                    self.conns = conns;
                    self.work.reconnects += 1;
                    return Ok(());
                }
                Ok(_) => return Ok(setup("the volume has changed its size".into())?),
                Err(error) if error.is_path_failure() => last = error,
                Err(error) => return Err(error.into()),
            }
            std::thread::sleep(RECONNECT_PAUSE);
        }
        Err(LoadError::ReconnectFailed { seconds: self.options.survive_reconnect, last })
    }
}

impl<'a> RunState<'a> {
    fn new(options: &'a Options, conns: &Connections) -> Result<Self, LoadError> {
        let units = units(options, conns.extent)?;
        let unit_bytes = options.block_size.get() as u32;
        let in_flight = u64::from(options.connections) * u64::from(options.depth);
        if options.verify && units < 2 * in_flight {
            setup(format!(
                "{units} blocks are too few to verify {in_flight} commands in flight; twice as many are needed"
            ))?;
        }
        let log = options.latency_log.as_ref().map(File::create).transpose().map_err(LoadError::Log)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(Self {
            options,
            phase: Phase::Drain,
            counting: false,
            started: Instant::now(),
            resume_ns: 0,
            random: Random::new(options.seed),
            shadow: options.verify.then(|| Shadow::new(units)),
            run: now.as_nanos() as u64,
            sequence: 0,
            unit_bytes,
            units,
            repeat: Vec::with_capacity(in_flight as usize),
            read: LatencyRecorder::new(),
            write: LatencyRecorder::new(),
            log: log.map(BufWriter::new),
            bytes: 0,
            polls: 0,
            busy_polls: 0,
            sectors_verified: 0,
            reconnects: 0,
            finished: 0,
        })
    }

    fn start_measuring(&mut self, options: &Options) {
        (self.read, self.write, self.bytes) = (LatencyRecorder::new(), LatencyRecorder::new(), 0);
        (self.polls, self.busy_polls) = (0, 0);
        self.counting = options.seconds > 0.0;
    }

    #[inline]
    fn now_ns(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Fills the free slots of `conn`.
    #[inline]
    fn refill(&mut self, conn: &mut Connection) {
        if conn.port.available_slots() == 0 {
            return;
        }
        let now_ns = self.now_ns();
        while conn.port.available_slots() > 0 {
            let Some(op) = self.next(conn, now_ns) else { return };
            self.issue(conn, op);
        }
    }

    #[inline]
    fn next(&mut self, conn: &mut Connection, now_ns: u64) -> Option<Op> {
        if let Some(op) = self.repeat.pop() {
            return Some(op);
        }
        match self.phase {
            Phase::Load => self.next_load_op(conn, now_ns),
            Phase::Drain => None,
            Phase::Check(from) => self.next_to_check(from, now_ns),
        }
    }

    #[inline]
    fn next_load_op(&mut self, conn: &mut Connection, at_ns: u64) -> Option<Op> {
        if at_ns < self.resume_ns {
            return None;
        }
        let read = self.random.percent(self.options.mix);
        let kind = match read {
            true => Kind::Read,
            false if self.flush_is_due(conn) => Kind::Flush,
            false if self.random.percent(self.options.zero_percent) => Kind::Zero,
            false => Kind::Write,
        };
        if kind == Kind::Flush {
            return Some(Op { kind, unit: 0, sequence: 0, at_ns });
        }
        let mut unit = conn.cursor.advance(&mut self.random) * self.options.stride;
        if let Some(shadow) = &mut self.shadow {
            unit = shadow.claim(unit, kind != Kind::Read)?;
        }
        self.sequence += u64::from(kind != Kind::Read);
        Some(Op { kind, unit, sequence: self.sequence, at_ns })
    }

    #[inline]
    fn flush_is_due(&self, conn: &mut Connection) -> bool {
        if self.options.flush_every == 0 {
            return false;
        }
        if conn.writes_to_flush == 0 {
            conn.writes_to_flush = self.options.flush_every;
            return true;
        }
        conn.writes_to_flush -= 1;
        false
    }

    fn next_to_check(&mut self, from: u64, at_ns: u64) -> Option<Op> {
        let shadow = self.shadow.as_mut()?;
        let written = (from..self.units).find(|&unit| shadow.known(unit) != Known::Nothing);
        self.phase = Phase::Check(written.map_or(self.units, |unit| unit + 1));
        let unit = shadow.claim(written?, false)?;
        Some(Op { kind: Kind::Read, unit, sequence: 0, at_ns })
    }

    #[inline]
    fn issue(&mut self, conn: &mut Connection, op: Op) {
        if self.shadow.is_some()
            && op.kind == Kind::Write
            && let Some(slot) = conn.port.next_slot()
        {
            let first = self.first_sector(op.unit);
            let payload = &mut conn.port.payload_mut(slot)[..self.unit_bytes as usize];
            fill_sectors(payload, first, op.sequence, self.run);
        }
        match conn.port.issue(&op) {
            Some(slot) => conn.ops[usize::from(slot)] = Some(op),
            None => self.repeat.push(op),
        }
    }

    fn first_sector(&self, unit: u64) -> u64 {
        unit * u64::from(self.unit_bytes) / SECTOR_BYTES as u64
    }

    #[inline]
    fn complete(&mut self, conn: &mut Connection, done: Finished, now_ns: u64) -> Result<(), LoadError> {
        let Some(op) = conn.ops[usize::from(done.slot)].take() else { return Ok(()) };
        if let Some(failure) = done.failure {
            return self.failed(op, failure);
        }
        self.finished += 1;
        self.resume_ns = now_ns + u64::from(self.options.pause_us) * 1000;
        if self.counting {
            let latency_ns = now_ns - op.at_ns;
            match op.kind {
                Kind::Read => self.read.record(latency_ns),
                Kind::Write | Kind::Zero | Kind::Flush => self.write.record(latency_ns),
            }
            if let Some(log) = &mut self.log {
                writeln!(log, "{}, {latency_ns}", (self.run + now_ns) / 1_000_000).map_err(LoadError::Log)?;
            }
            let moved = matches!(op.kind, Kind::Read | Kind::Write);
            self.bytes += u64::from(self.unit_bytes) * u64::from(moved);
        }
        if self.shadow.is_some() { self.record_completion(conn, done.slot, op) } else { Ok(()) }
    }

    /// Verifies a completed read, or records a completed write.
    fn record_completion(&mut self, conn: &Connection, slot: u16, op: Op) -> Result<(), LoadError> {
        let first = self.first_sector(op.unit);
        let Some(shadow) = &mut self.shadow else { return Ok(()) };
        match op.kind {
            Kind::Read => {
                let expected = shadow.known(op.unit);
                let payload = &conn.port.payload(slot)[..self.unit_bytes as usize];
                check_sectors(payload, first, expected, self.run).map_err(LoadError::Data)?;
                if expected != Known::Nothing {
                    self.sectors_verified += (payload.len() / SECTOR_BYTES) as u64;
                }
                shadow.was_read(op.unit);
            }
            Kind::Write => shadow.changed(op.unit, Known::Written(op.sequence)),
            Kind::Zero => shadow.changed(op.unit, Known::Zeros),
            Kind::Flush => {}
        }
        Ok(())
    }

    /// Queues a transiently failed command for retry if `--survive-reconnect` is set. Otherwise ends the run.
    fn failed(&mut self, op: Op, failure: Failure) -> Result<(), LoadError> {
        let kind = match op.kind {
            Kind::Read => "Read",
            Kind::Write => "Write",
            Kind::Zero => "Write Zeroes",
            Kind::Flush => "Flush",
        };
        if failure.into_client_error(kind).is_path_failure() && self.options.survive_reconnect > 0.0 {
            // Back off, so that a persistent rejection does not cause a busy loop.
            std::thread::sleep(Duration::from_millis(1));
            self.repeat.push(op);
            return Ok(());
        }
        Err(LoadError::Command { kind, byte: op.unit * u64::from(self.unit_bytes), failure })
    }
}
