//! Communication between threads: links between reactors, requests from other threads, and their replies.

pub(crate) mod doorbell;
pub(crate) mod inbox;
pub(crate) mod mesh;
pub(crate) mod reply;
