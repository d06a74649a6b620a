//! Selects the seeds of a test with the environment variables `ASHLAR_FIRST_SEED` and `ASHLAR_SEEDS`.

use std::io::Write;
use std::ops::Range;
use std::time::Duration;

use crate::parse_seed;

/// Returns the number in the environment variable `name`, if it is set. It may be hexadecimal, as in failure reports.
///
/// # Panics
/// If the variable holds something else.
#[must_use]
pub fn setting(name: &str) -> Option<u64> {
    // architecture: allows std::env, because it selects runs and does not affect them
    let text = std::env::var(name).ok()?;
    Some(parse_seed(&text).unwrap_or_else(|| panic!("{name}={text} is not a number")))
}

/// Returns the `usual` seeds. `ASHLAR_FIRST_SEED` overrides the first of them, and `ASHLAR_SEEDS` their number.
///
/// # Panics
/// If a variable is not a number.
#[must_use]
pub fn seeds(usual: Range<u64>) -> Range<u64> {
    let first = setting("ASHLAR_FIRST_SEED").unwrap_or(usual.start);
    first..first + setting("ASHLAR_SEEDS").unwrap_or(usual.end - usual.start)
}

/// Appends a line with the virtual time of a run, in milliseconds, to the file that `ASHLAR_SIMULATED_TIMES` names, if that is set.
/// `scripts/soak` adds the lines up.
///
/// # Panics
/// If the file cannot be written.
pub(crate) fn record_simulated_time(time: Duration) {
    // architecture: allows std::env, because it only reports a run that has ended
    let Some(path) = std::env::var_os("ASHLAR_SIMULATED_TIMES") else { return };
    // architecture: allows std::fs, because it only reports a run that has ended
    let file = std::fs::File::options().create(true).append(true).open(path);
    // A single write, because other processes append to the same file.
    let line = format!("{}\n", time.as_millis());
    file.and_then(|mut file| file.write_all(line.as_bytes()))
        .expect("ASHLAR_SIMULATED_TIMES names a writable file");
}
