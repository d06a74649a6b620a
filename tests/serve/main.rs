//! End-to-end tests of a node: the built binary on kernel-assigned ports, driven through its API, its command
//! line, signals and test hosts.

mod attach;
mod cluster;
mod crash;
mod csi;
mod devices;
mod diagnostics;
mod harness;
mod manual;
mod process;
mod projects;
mod protection;
mod protocols;
mod remedies;
mod shares;
mod volumes;
