//! Volume features: snapshots, thin provisioning, striping and QoS.

mod clones;
mod images;
mod log_structured;
mod orchestrators;
mod qos;
mod refusals;
mod safeguards;
mod striping;
mod thin;
