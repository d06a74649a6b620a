//! Log-structured volumes of a real process that is killed: every acknowledged write is there afterwards, every other
//! has happened to a block of 4 KiB as a whole or not at all, and snapshots hold what they held.
//!
//! `ledger` keeps the books over all of a volume's nodes, `load` makes the load and compares, `cycles` kills,
//! `changes` changes devices and policies meanwhile, `full` runs out of space, `groups` has
//! several groups on several reactors, `backing` fills the file system under devices and grows them.

mod backing;
mod bench;
mod changes;
mod copies;
mod cycles;
mod full;
mod groups;
mod ledger;
mod load;
mod random;
