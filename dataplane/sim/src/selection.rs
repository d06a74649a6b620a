//! Selects the seeds of a test with the environment variables `ASHLAR_FIRST_SEED` and `ASHLAR_SEEDS`.

use std::ops::Range;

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
