//! Tests that provoke a finding, follow its remedy, and see it clear. Tests of other topics follow remedies too, where
//! they have the fault at hand. The step `remedies` of the full tier runs the ignored tests of this module.

mod access;
mod backups;
mod device_contents;
mod hardware;
mod mirrors;
mod space;
mod symptoms;
mod upkeep;
