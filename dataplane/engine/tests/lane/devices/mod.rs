//! Devices that fail, hang or corrupt data.

pub mod faults;
mod hangs;
mod io_errors;
mod silent_corruption;
