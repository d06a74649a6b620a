//! Tests of the SCSI device server against in-memory volumes.

mod attentions;
mod blocks;
mod model;
mod modes;
mod properties;
mod reports;
mod same;
mod world;
