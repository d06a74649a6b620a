//! The binary under test.

use std::sync::LazyLock;

/// Returns the absolute path of the `ashlar` binary: the variable `ASHLAR`, or else the binary of this build.
pub fn path() -> &'static str {
    static CHOSEN: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("ASHLAR").ok());
    CHOSEN.as_deref().unwrap_or(env!("CARGO_BIN_EXE_ashlar"))
}
