//! The commands that describe Ashlar itself. They need no node.

pub(super) mod explain;
pub(super) mod shell;
