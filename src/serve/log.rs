//! The log: structured events on standard error, as text or JSON.
//!
//! Only the log thread writes to standard error. Other threads append to a bounded queue, so a reader that
//! stalls costs log lines, never I/O. The oldest lines are dropped first, and a notice marks each gap. Audit
//! lines have a queue of their own, so that no other line displaces them.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IsTerminal, Write, stderr};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use ashlar_config::{Log, LogFormat, LogLevel};
use ashlar_control::service::AUDIT_TARGET;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, reload};

/// Maximum number of bytes queued for the reader.
const QUEUE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of bytes of queued audit lines.
const AUDIT_BYTES_MAX: usize = 16 << 20;
/// How long each of the two stages of [`Queue::flush`] waits for the reader.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(750);
/// Number of bytes that [`Queue::flush`] retains for a slow reader.
const TAIL_BYTES: usize = 4096;
/// Pause before a write to a full non-blocking pipe is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Lines queued for standard error.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    drained: Condvar,
    dropped_total: Counter,
}

#[derive(Default)]
struct State {
    lines: Lines,
    audit_lines: Lines,
    /// The number of lines so far, which orders those of the two queues.
    count: u64,
    /// Lines dropped since the log thread last took one.
    dropped: u64,
    is_writing: bool,
}

#[derive(Default)]
struct Lines {
    numbered: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
}

impl Lines {
    fn pop(&mut self) -> Option<Vec<u8>> {
        let (_, line) = self.numbered.pop_front()?;
        self.bytes -= line.len();
        Some(line)
    }

    fn first_number(&self) -> u64 {
        self.numbered.front().map_or(u64::MAX, |(number, _)| *number)
    }
}

impl State {
    fn pop_oldest(&mut self) -> Option<Vec<u8>> {
        match self.audit_lines.first_number() < self.lines.first_number() {
            true => self.audit_lines.pop(),
            false => self.lines.pop(),
        }
    }
}

/// Changes the level of the running log.
pub(super) struct LevelHandle(reload::Handle<EnvFilter, tracing_subscriber::Registry>);

impl LevelHandle {
    /// Sets the level, unless `ASHLAR_LOG` overrides it.
    pub fn set(&self, level: LogLevel) {
        self.0.reload(filter(level.as_str())).expect("the global subscriber is never dropped");
    }
}

/// Returns the filter that `ASHLAR_LOG` describes, or else the one for `level`.
pub(crate) fn filter(level: &str) -> EnvFilter {
    let filter = EnvFilter::try_from_env("ASHLAR_LOG").unwrap_or_else(|_| EnvFilter::new(level));
    // The HTTP client dumps its traffic there, which has tokens, keys and the data of replicated volumes.
    // A guest could flood the log through `virtio_queue`. The target reports those faults itself, at a limited rate.
    let fixed =
        ["ureq_proto::util=off".to_owned(), "virtio_queue=off".to_owned(), format!("{AUDIT_TARGET}=info")];
    fixed.iter().fold(filter, |filter, it| filter.add_directive(it.parse().expect("the directive is valid")))
}

/// Starts the log. The environment variable `ASHLAR_LOG` overrides the level, by module if need be.
///
/// # Errors
/// The log thread cannot be started.
pub(super) fn start(log: &Log) -> io::Result<(Arc<Queue>, LevelHandle)> {
    let queue = Queue::start(stderr(), log.format)?;
    let (filter, level) = reload::Layer::new(filter(log.level.as_str()));
    let subscriber = tracing_subscriber::registry().with(filter);
    let lines = tracing_subscriber::fmt::layer().with_writer(Writers(Arc::clone(&queue)));
    // Internal errors would go straight to standard error.
    let lines = lines.log_internal_errors(false);
    match log.format {
        LogFormat::Text => subscriber.with(lines.with_ansi(stderr().is_terminal())).init(),
        LogFormat::Json => subscriber.with(lines.json()).init(),
    }
    // The default hook would block on a stalled reader, and a failed reactor would never end the process.
    let for_panics = Arc::clone(&queue);
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let backtrace = Backtrace::capture();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        if backtrace.status() == BacktraceStatus::Captured {
            text += &format!("stack backtrace:\n{backtrace}");
        }
        for_panics.push(text.into());
        for_panics.flush();
    }));
    Ok((queue, LevelHandle(level)))
}

impl Queue {
    fn start(sink: impl Write + Send + 'static, format: LogFormat) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let drained = Arc::clone(&queue);
        std::thread::Builder::new().name("log".into()).spawn(move || drained.drain(sink, format))?;
        Ok(queue)
    }

    /// Adds the count of dropped lines to the metrics.
    pub fn register(&self, registry: &mut Registry) {
        let help = "Log lines dropped because standard error was stalled or closed";
        registry.register("ashlar_log_dropped_lines", help, self.dropped_total.clone());
    }

    /// Appends `line`, which ends in a newline. Never waits for the reader.
    pub fn push(&self, line: Vec<u8>) {
        self.push_to(false, line);
    }

    fn push_to(&self, is_audit: bool, line: Vec<u8>) {
        let mut state = self.lock();
        state.count += 1;
        let number = state.count;
        let lines = if is_audit { &mut state.audit_lines } else { &mut state.lines };
        lines.bytes += line.len();
        lines.numbered.push_back((number, line));
        self.trim(&mut state, QUEUE_BYTES_MAX, AUDIT_BYTES_MAX);
        drop(state);
        self.filled.notify_one();
    }

    /// Waits until all lines are written, for at most 1.5 s. For a slow reader it skips to the last lines,
    /// which say why the process ends.
    pub fn flush(&self) {
        let wait = |state| {
            let is_busy =
                |state: &mut State| state.is_writing || state.lines.bytes + state.audit_lines.bytes > 0;
            let waited = self.drained.wait_timeout_while(state, FLUSH_TIMEOUT, is_busy);
            waited.unwrap_or_else(PoisonError::into_inner).0
        };
        let mut state = wait(self.lock());
        self.trim(&mut state, TAIL_BYTES, TAIL_BYTES);
        drop(wait(state));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops the oldest lines of each queue until its maximum or a single line remains.
    fn trim(&self, state: &mut State, bytes_max: usize, audit_bytes_max: usize) {
        for (lines, bytes_max) in [(&mut state.lines, bytes_max), (&mut state.audit_lines, audit_bytes_max)] {
            while lines.bytes > bytes_max && lines.numbered.len() > 1 {
                lines.pop();
                state.dropped += 1;
                self.dropped_total.inc();
            }
        }
    }

    /// Runs the log thread.
    fn drain(&self, mut sink: impl Write, format: LogFormat) {
        let mut unreported = 0;
        let mut state = self.lock();
        loop {
            let Some(line) = state.pop_oldest() else {
                state.is_writing = false;
                self.drained.notify_all();
                state = self.filled.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            state.is_writing = true;
            unreported += std::mem::take(&mut state.dropped);
            drop(state);
            if unreported > 0 && write_line(&mut sink, gap_notice(format, unreported).as_bytes()).is_ok() {
                unreported = 0;
            }
            if write_line(&mut sink, &line).is_err() {
                unreported += 1;
                self.dropped_total.inc();
            }
            state = self.lock();
        }
    }
}

/// Chooses the queue for each event.
struct Writers(Arc<Queue>);

impl<'a> MakeWriter<'a> for Writers {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> EventWriter<'a> {
        EventWriter { queue: &self.0, is_audit: false }
    }

    fn make_writer_for(&'a self, metadata: &tracing::Metadata<'_>) -> EventWriter<'a> {
        EventWriter { queue: &self.0, is_audit: metadata.target() == AUDIT_TARGET }
    }
}

struct EventWriter<'a> {
    queue: &'a Queue,
    is_audit: bool,
}

/// The subscriber writes each event with one call.
impl Write for EventWriter<'_> {
    /// Indents all lines of an event but the first, so that a client's text in a message cannot pass for another event.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let mut text = Vec::with_capacity(event.len());
        for line in event.strip_suffix(b"\n").unwrap_or(event).split(|byte| b"\r\n".contains(byte)) {
            if !text.is_empty() {
                text.extend_from_slice(b"    ");
            }
            text.extend_from_slice(line);
            text.push(b'\n');
        }
        self.queue.push_to(self.is_audit, text);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes all of `line`, also to a pipe that a supervisor has made non-blocking.
fn write_line(sink: &mut impl Write, mut line: &[u8]) -> io::Result<()> {
    while !line.is_empty() {
        match sink.write(line) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => line = &line[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::sleep(RETRY_DELAY),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Formats the notice directly: as an event it would join the end of the queue, or be filtered out.
fn gap_notice(format: LogFormat, dropped: u64) -> String {
    let target = module_path!();
    let message = "log lines were dropped: standard error was stalled or closed";
    let mut time = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    match format {
        LogFormat::Text => format!("{time}  WARN {target}: {message} dropped={dropped}\n"),
        LogFormat::Json => {
            let fields = serde_json::json!({ "message": message, "dropped": dropped });
            let event =
                serde_json::json!({ "timestamp": time, "level": "WARN", "fields": fields, "target": target });
            format!("{event}\n")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn other_lines_neither_displace_nor_imitate_audit_lines() {
        let queue = Queue::default();
        let write = |is_audit, text: &str| EventWriter { queue: &queue, is_audit }.write_all(text.as_bytes());
        write(true, "first\n").unwrap();
        (0..2000).for_each(|number| write(false, &format!("{number:1000}\n")).unwrap());
        write(true, "second\n").unwrap();
        write(false, "host a\nforged\rforged\n").unwrap();
        let lines: Vec<_> =
            std::iter::from_fn(|| String::from_utf8(queue.lock().pop_oldest()?).ok()).collect();
        assert!(queue.dropped_total.get() > 0 && lines[0] == "first\n");
        assert_eq!(lines[lines.len() - 2..], ["second\n", "host a\n    forged\n    forged\n"]);
    }

    #[test]
    fn stalled_reader_gets_the_last_lines_and_a_drop_count() {
        const LINES: u64 = 4000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer, LogFormat::Json).unwrap();
        for number in 0..LINES {
            queue.push(format!("{number:1000}\n").into());
            assert!(queue.lock().lines.bytes <= QUEUE_BYTES_MAX);
        }
        queue.flush();
        assert!(queue.lock().lines.bytes <= TAIL_BYTES);

        let (mut next, mut dropped) = (0, 0);
        let mut lines = BufReader::new(reader).lines();
        while next < LINES {
            let line: serde_json::Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
            if let Some(gap) = line["fields"]["dropped"].as_u64() {
                (next, dropped) = (next + gap, dropped + gap);
                assert!(next < LINES, "the last line was dropped");
            } else {
                assert_eq!(line, next);
                next += 1;
            }
        }
        assert!(dropped > 0);
        assert_eq!(queue.dropped_total.get(), dropped);
    }
}
