//! The tests' random numbers. A seed determines the choices, but their timing depends on the machine.

pub use ashlar_sim::Prng as Random;

/// Returns the number in environment variable `name`, which `scripts/soak` sets, or `otherwise`.
pub fn setting(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).map_or(otherwise, |text| text.parse().expect("a number"))
}
