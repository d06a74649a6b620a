//! Runs `qemu-img`.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use ashlar_client::Reply;
use ashlar_state::ApiErrorKind;

use crate::error::{check_cancelled, error, io_error};
use crate::format::not_self_contained;
use crate::{Format, Monitor};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum output to accept. An image determines its length.
const STDOUT_BYTES_MAX: u64 = 16 << 20;
/// Maximum length of the diagnostics to show.
const STDERR_BYTES_MAX: u64 = 600;
/// The exit code of `qemu-img check` for leaked clusters, which do not affect the contents.
const EXIT_LEAKS: i32 = 3;

/// An open file that child processes inherit.
///
/// Unlike a name, it cannot be replaced after it was checked, or be taken for an option or a QEMU protocol.
pub(crate) struct Inherited(OwnedFd);

impl Inherited {
    pub(crate) fn new(file: &File) -> Reply<Self> {
        rustix::io::dup(file).map(Self).map_err(|cause| io_error("pass a file to qemu-img", cause))
    }

    /// Returns the path at which a child finds the file.
    pub(crate) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.0.as_raw_fd()).into()
    }
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Info {
    virtual_size: u64,
    backing_filename: Option<String>,
}

/// Fails unless `qemu-img` can be run.
pub(crate) fn check_installed(monitor: &dyn Monitor) -> Reply<()> {
    expect_success(run(&mut command(&["--version"]), monitor, |_| {})?, "").map(drop)
}

/// Verifies an image that has passed [`Format::of_image`], and returns its virtual size in bytes.
pub(crate) fn inspect(file: &File, format: Format, monitor: &dyn Monitor) -> Reply<u64> {
    let image = Inherited::new(file)?;
    let query = |verb| {
        run(command(&[verb, "--output=json", "-f", format.as_str()]).arg(image.path()), monitor, |_| {})
    };
    let hint = "make sure that the image is complete and not in use; `qemu-img check` shows details";
    // `info` does not open backing files, but `check` does.
    let info: Info = serde_json::from_slice(&expect_success(query("info")?, hint)?)
        .map_err(|cause| io_error("parse the output of qemu-img", cause))?;
    if info.backing_filename.is_some() {
        return Err(not_self_contained("a backing file"));
    }
    // `convert` would read the missing part of a truncated image as zeros.
    let checked = query("check")?;
    if checked.status.code() != Some(EXIT_LEAKS) {
        expect_success(checked, hint)?;
    }
    Ok(info.virtual_size)
}

/// Converts an image with a virtual size of `size_bytes`. The destination path must be absolute.
pub(crate) fn convert(
    (source, from): (&File, Format),
    (destination, to): (&Path, Format),
    size_bytes: u64,
    monitor: &dyn Monitor,
) -> Reply<()> {
    let source = Inherited::new(source)?;
    let mut command = command(&["convert", "-p", "-f", from.as_str(), "-O", to.as_str()]);
    monitor.begin("converting", size_bytes);
    let report = |percent| monitor.progress((size_bytes as f64 * percent / 100.0) as u64);
    let output = run(command.arg(source.path()).arg(destination), monitor, report)?;
    let hint = "a conversion needs space for a raw copy: in --scratch-dir for an import, next to the file for an export";
    expect_success(output, hint).map(drop)
}

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new("qemu-img");
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs `command`, passes the percentages that it prints to `report`, and kills it on cancellation.
fn run(command: &mut Command, monitor: &dyn Monitor, report: impl Fn(f64)) -> Reply<Output> {
    let mut child = command.spawn().map_err(|cause| {
        let hint = "install qemu-img (Debian: qemu-utils), or use a raw image";
        error(ApiErrorKind::Failed, format!("failed to run qemu-img: {cause}"), hint)
    })?;
    let (out, mut err) = child.stdout.take().zip(child.stderr.take()).expect("both streams are piped");
    let (sender, lines) = mpsc::channel();
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let lines = BufReader::new(out.take(STDOUT_BYTES_MAX)).split(b'\r');
            lines.map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        scope.spawn(|| {
            err.by_ref().take(STDERR_BYTES_MAX).read_to_end(&mut stderr)?;
            io::copy(&mut err, &mut io::sink())
        });
        while !monitor.is_cancelled() {
            match lines.recv_timeout(POLL_INTERVAL) {
                Ok(line) => parse_percent(&line).map_or_else(|| stdout.extend(&line), &report),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
        let _ = child.kill();
    });
    let status = child.wait().map_err(|cause| io_error("wait for qemu-img", cause))?;
    check_cancelled(monitor)?;
    Ok(Output { status, stdout, stderr })
}

/// Parses a progress line such as `(12.50/100%)`.
fn parse_percent(line: &[u8]) -> Option<f64> {
    str::from_utf8(line).ok()?.trim().strip_prefix('(')?.strip_suffix("/100%)")?.parse().ok()
}

/// Returns the standard output of a successful run.
fn expect_success(output: Output, hint: &str) -> Reply<Vec<u8>> {
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = stderr.lines().next().unwrap_or_default().trim_start_matches("qemu-img: ");
    Err(error(ApiErrorKind::Failed, format!("qemu-img failed ({}): {message}", output.status), hint))
}
