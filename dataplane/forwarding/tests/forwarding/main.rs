//! Forwarding over simulated peer connections.

mod cluster;
mod random;
mod scenarios;
