//! End-to-end tests of a node: the built binary on kernel-assigned ports, driven through its API, its command
//! line, signals and test hosts.

mod check;
mod copies;
mod crash;
mod debug;
mod devices;
mod discovery;
mod drain;
mod faults;
mod identity;
mod idle;
mod initiator;
mod iscsi;
mod lanes;
mod lifecycle;
mod limits;
mod log;
mod manual;
mod node;
mod orchestrators;
mod qos;
mod refusals;
mod sequences;
mod signals;
mod small;
mod space;
mod thin;
mod top;
mod unkept;
mod usage;
