//! Erasure-coded lanes on the devices of one node.

mod random;
mod scripted;
