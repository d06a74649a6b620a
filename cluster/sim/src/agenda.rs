//! Scripted openings for the first seeds of a random scenario.
//!
//! Any change to the code alters what a seed does, so a few seeds cannot be relied on to draw every kind of fault.
//! Each scenario has a table that gives its first seeds the events with which their actors begin. Their timing stays
//! random, and so does everything in later seeds.

/// Returns the row of `seed` in `table`, or an empty one.
pub fn row_of<T: Copy + Default>(table: &[T], seed: u64) -> T {
    table.get(seed as usize).copied().unwrap_or_default()
}

/// Yields the `scripted` events, and then `None` for each random one, up to `count` in all.
pub fn turns<T: Copy>(scripted: &[T], count: u64) -> impl Iterator<Item = Option<T>> {
    (0..scripted.len().max(count as usize)).map(|turn| scripted.get(turn).copied())
}
