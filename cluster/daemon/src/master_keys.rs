//! Reads a node's master keys from a file or a command, and keeps them up to date on a thread of its own.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use ashlar_config::Security;
use ashlar_state::{KeyRing, MasterKey, parse_master_keys};
use rustix::process::{Pid, Signal, kill_process_group};
use zeroize::Zeroizing;

const TEXT_BYTES_MAX: usize = 4096;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const FILE_INTERVAL: Duration = Duration::from_secs(1);
/// The pauses after a command has succeeded and failed. It may call a remote service.
const COMMAND_INTERVAL: Duration = Duration::from_secs(60);
const COMMAND_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Returns the keys of the configured source, if there is one. Blocks. An error contains no key.
pub fn read(security: &Security) -> Option<Result<Vec<MasterKey>, String>> {
    let (source, text) = match &security.master_key_file {
        Some(path) => (path.display().to_string(), read_file(path)),
        None => {
            let (program, arguments) = security.master_key_command.split_first()?;
            (format!("the command {program}"), run(program, arguments, COMMAND_TIMEOUT))
        }
    };
    let keys = text.map_err(|error| error.to_string()).and_then(|text| parse_master_keys(&text));
    Some(keys.map_err(|cause| format!("cannot read keys from {source}: {cause}")))
}

/// Returns the contents of a key file.
///
/// # Errors
/// If it is not a small regular file that is closed to other users.
pub fn read_file(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if metadata.mode() & 0o027 != 0 {
        return Err(io::Error::other("other users have access to it; set its mode to 0600 or 0640"));
    }
    let mut text = new_buffer();
    read_available(&mut File::open(path)?, &mut text)?;
    Ok(text)
}

/// Returns a buffer that never grows, which would leave a copy behind.
fn new_buffer() -> Zeroizing<Vec<u8>> {
    Zeroizing::new(Vec::with_capacity(2 * TEXT_BYTES_MAX))
}

fn read_available(source: &mut dyn Read, text: &mut Vec<u8>) -> io::Result<()> {
    match Read::take(source, (TEXT_BYTES_MAX + 1 - text.len()) as u64).read_to_end(text) {
        Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
        _ if text.len() > TEXT_BYTES_MAX => {
            Err(io::Error::other(format!("it yields more than {TEXT_BYTES_MAX} bytes")))
        }
        _ => Ok(()),
    }
}

/// Returns the standard output of a command. Its standard error is discarded, because it may contain secrets.
fn run(program: &str, arguments: &[String], timeout: Duration) -> io::Result<Zeroizing<Vec<u8>>> {
    if fs::metadata(program)?.mode() & 0o022 != 0 {
        return Err(io::Error::other("other users can modify it"));
    }
    let mut command = Command::new(program);
    command.args(arguments).env_remove("NOTIFY_SOCKET").process_group(0);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    let text = collect(&mut child, timeout);
    if matches!(child.try_wait(), Ok(None)) {
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let _ = child.kill().and_then(|()| child.wait());
    }
    text
}

/// Does not wait for the end of the output, because the command may leave an agent behind that holds the pipe.
fn collect(child: &mut Child, timeout: Duration) -> io::Result<Zeroizing<Vec<u8>>> {
    let mut pipe = child.stdout.take().expect("the output is piped");
    let mut text = new_buffer();
    rustix::io::ioctl_fionbio(&pipe, true)?;
    let deadline = Instant::now() + timeout;
    loop {
        let status = child.try_wait()?;
        read_available(&mut pipe, &mut text)?;
        match status {
            Some(status) if status.success() => return Ok(text),
            Some(status) => return Err(io::Error::other(format!("it ended with {status}"))),
            None if Instant::now() >= deadline => {
                return Err(io::Error::other(format!("it did not end within {} s", timeout.as_secs())));
            }
            None => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}

/// Keeps a key ring up to date until it is dropped.
pub struct KeyReader {
    keys: KeyRing,
    /// The channel to the thread, which exists once a source has been configured.
    reloads: Option<mpsc::Sender<Security>>,
}

impl KeyReader {
    /// Returns a reader for `keys` that has no source yet.
    pub fn new(keys: KeyRing) -> Self {
        Self { keys, reloads: None }
    }

    /// Sets the source, and has it read. The first source is read before the call returns.
    ///
    /// # Errors
    /// If the thread cannot be started. A failure of the source is recorded in the ring instead.
    pub fn configure(&mut self, security: &Security) -> io::Result<()> {
        if let Some(reloads) = &self.reloads {
            let _ = reloads.send(security.clone());
        } else if *security != Security::default() {
            let keys = self.keys.clone();
            let mut security = security.clone();
            let (sender, reloads) = mpsc::channel();
            let mut pause = refresh(&security, &keys);
            std::thread::Builder::new().name("master-keys".to_owned()).spawn(move || {
                loop {
                    match reloads.recv_timeout(pause) {
                        Ok(new) => security = reloads.try_iter().last().unwrap_or(new),
                        Err(RecvTimeoutError::Timeout) => {}
                        Err(RecvTimeoutError::Disconnected) => return,
                    }
                    pause = refresh(&security, &keys);
                }
            })?;
            self.reloads = Some(sender);
        }
        Ok(())
    }
}

/// Reads the source into `keys`, and returns the time until that is due again.
fn refresh(security: &Security, keys: &KeyRing) -> Duration {
    let before = keys.report();
    keys.set(read(security).unwrap_or(Ok(Vec::new())));
    let after = keys.report();
    let fingerprints = after.listed.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match &after.failure {
        _ if after == before => {}
        Some(cause) => tracing::warn!("{cause}; will retry"),
        None => tracing::info!(fingerprints, "read the master keys"),
    }
    match (&security.master_key_file, after.failure) {
        (Some(_), _) => FILE_INTERVAL,
        (None, Some(_)) => COMMAND_RETRY_INTERVAL,
        (None, None) => COMMAND_INTERVAL,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str, timeout: Duration) -> Result<Vec<u8>, String> {
        let text = run("/bin/sh", &["-c".to_owned(), script.to_owned()], timeout);
        text.map(|text| text.to_vec()).map_err(|error| error.to_string())
    }

    #[test]
    fn command_is_bounded_in_time_and_output() {
        let hour = Duration::from_secs(3600);
        assert_eq!(shell("echo key", hour).unwrap(), b"key\n");
        assert_eq!(shell("echo key; exit 3", hour).unwrap_err(), "it ended with exit status: 3");
        assert!(shell("yes", hour).unwrap_err().contains("more than 4096 bytes"));
        assert!(shell("sleep 3600", Duration::ZERO).unwrap_err().contains("did not end"));
    }
}
