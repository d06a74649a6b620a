//! Limits on the I/O of scrubbing and rebuilds: `pace` makes it yield to hosts, and `rebuild_budget` divides the
//! devices and the network among the rebuilds of a node.

pub(super) mod pace;
pub(super) mod rebuild_budget;
