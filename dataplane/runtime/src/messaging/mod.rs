//! Communication between threads: wakeups, links between reactors, and replies to requests.

pub(crate) mod doorbell;
pub(crate) mod mesh;
pub(crate) mod reply;
