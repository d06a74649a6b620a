//! Forwarding over simulated peer connections.

mod cluster;
mod deadlines;
mod random;
mod scenarios;
