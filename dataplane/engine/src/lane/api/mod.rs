//! The public methods of [`Lane`](super::Lane), by topic.

pub(super) mod space;
