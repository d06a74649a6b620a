//! The node as a process: startup, shutdown, signals and resource use.

mod authentication;
mod full_data_directory;
mod graceful_shutdown;
mod idle;
mod lifecycle;
mod package;
mod resource_limits;
mod service;
mod signals;
mod startup_errors;
