//! A description of the benchmark machine.

use std::fmt;
use std::fs;
use std::process::Command;

use serde::Serialize;

/// The machine properties needed to interpret results.
#[derive(Clone, Debug, Serialize)]
pub struct Machine {
    /// The processor's name.
    pub processor: String,
    /// Cores that this process may use.
    pub cores: usize,
    /// Memory in GiB.
    pub memory_gib: u64,
    /// The kernel's release.
    pub kernel: String,
    /// True if running under a hypervisor.
    pub virtualized: bool,
    /// The measured commit, marked as dirty if the working tree differs.
    pub commit: String,
}

impl Machine {
    /// Describes the local machine. Unavailable properties are left empty.
    #[must_use]
    pub fn this() -> Self {
        let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let kib = field(&memory, "MemTotal").and_then(|text| text.split(' ').next()?.parse::<u64>().ok());
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let flags = field(&cpu, "flags").unwrap_or_default();
        Self {
            processor: field(&cpu, "model name").unwrap_or_default().into(),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            memory_gib: kib.unwrap_or_default() >> 20,
            kernel: release.trim().into(),
            virtualized: flags.split(' ').any(|flag| flag == "hypervisor"),
            commit: commit(),
        }
    }
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { processor, cores, memory_gib, kernel, virtualized, commit } = self;
        let kind = if *virtualized { "virtual machine" } else { "machine" };
        write!(
            f,
            "commit {commit} on a {kind} with {cores} cores of {processor}, {memory_gib} GiB, Linux {kernel}"
        )
    }
}

/// Returns the value of the first `name : value` line.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let named = |line: &'a str| line.split_once(':').filter(|(key, _)| key.trim() == name);
    text.lines().find_map(named).map(|(_, value)| value.trim())
}

fn commit() -> String {
    let output = Command::new("git").args(["describe", "--always", "--dirty", "--abbrev=12"]).output();
    let text = output.ok().filter(|output| output.status.success()).map(|output| output.stdout);
    String::from_utf8_lossy(&text.unwrap_or_default()).trim().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_proc() {
        let text = "model name\t: A processor\nMemTotal:       2048 kB\nmodel name\t: another\n";
        assert_eq!(field(text, "model name"), Some("A processor"));
        assert_eq!(field(text, "MemTotal"), Some("2048 kB"));
        assert_eq!(field(text, "absent"), None);
        assert!(Machine::this().cores > 0);
    }
}
