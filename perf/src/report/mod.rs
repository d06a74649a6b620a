//! Aggregates measurements into medians with their spread, ratios between targets, plots and a JSON record.
//!
//! A measurement is one line of JSON: the output of `ashlar-load --json`, preceded by `protocol`, `volume`,
//! `target`, `case` and `round`. Ratios pair measurements from the same round, which saw similar machine
//! noise.

mod machine;
mod plot;
mod record;
mod sample;
mod spread;
mod suite;
mod table;
mod timeline;

pub use machine::Machine;
pub use plot::{PlotError, draw, draw_timeline};
pub use record::Record;
pub use sample::{Counter, Sample, SampleError, read_samples};
pub use spread::Spread;
pub use suite::{Case, Measured, Suite, suites};
pub use table::{legend, table};
pub use timeline::{Phase, Timeline};
