//! Access to sysfs and to programs.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, io};

use crate::{Error, ErrorKind, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a sysfs attribute, or `None` if the object lacks it or has just been removed.
pub fn attribute(directory: &Path, name: &str) -> Option<String> {
    fs::read_to_string(directory.join(name)).ok().map(|text| text.trim().to_owned())
}

pub fn set_attribute(directory: &Path, name: &str, value: &str) -> Result<()> {
    let path = directory.join(name);
    match fs::write(&path, value) {
        Err(error) if path.exists() => Err(Error::io("write", &path, error)),
        _ => Ok(()),
    }
}

/// Returns the sorted entries of a directory. It is missing if its kernel module is not loaded.
pub fn entries(directory: impl AsRef<Path>) -> Result<Vec<PathBuf>> {
    let directory = directory.as_ref();
    let list = fs::read_dir(directory).and_then(|all| all.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<_> = match list {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        list => list.map_err(|error| Error::io("list", directory, error))?,
    };
    paths.sort();
    Ok(paths)
}

pub fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Returns a command for a system program. A managed Docker plugin may have no `PATH`.
pub fn command(program: &str) -> Command {
    let inherited = std::env::var("PATH").map_or(String::new(), |path| path + ":");
    let mut command = Command::new(program);
    command.env("PATH", inherited + "/usr/sbin:/usr/bin:/sbin:/bin");
    command
}

/// Runs a program. The error omits its arguments, because mount options may contain secrets.
pub fn run(command: &mut Command) -> Result<()> {
    output_of(command).map(drop)
}

/// Runs a program like [`run`], and returns its standard output.
pub fn output_of(command: &mut Command) -> Result<String> {
    let request = format!("run {}", command.get_program().display());
    let failed = |cause: String| Error::new(ErrorKind::Failed, &request, cause);
    let output =
        command.output().map_err(|error| failed(error.to_string()).hint("check that it is installed"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let text =
        String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
    Err(failed(format!("{:.500} ({})", text.split_whitespace().collect::<Vec<_>>().join(" "), output.status)))
}

/// Polls until `probe` returns a value. Returns `None` after `timeout`.
pub fn wait_for<T>(timeout: Duration, mut probe: impl FnMut() -> Result<Option<T>>) -> Result<Option<T>> {
    let deadline = Instant::now() + timeout;
    loop {
        let is_last = Instant::now() >= deadline;
        match probe()? {
            None if !is_last => std::thread::sleep(POLL_INTERVAL),
            found => return Ok(found),
        }
    }
}
