//! Tests of the SCSI device server against in-memory volumes.

mod attentions;
mod blocks;
mod fixture;
mod model;
mod modes;
mod properties;
mod provisioning;
mod reports;
