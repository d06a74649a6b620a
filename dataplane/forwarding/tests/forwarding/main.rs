//! Forwarding over simulated peer connections.

mod cluster;
mod deadlines;
mod filter;
mod random;
mod scenarios;
mod sole;
mod striped;
mod without_probes;
