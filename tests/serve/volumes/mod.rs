//! Volume features: snapshots, thin provisioning, striping and QoS.

mod clones;
mod images;
mod log_structured;
mod orchestrators;
mod qos;
mod refusals;
mod striping;
mod thin;
