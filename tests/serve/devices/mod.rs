//! The disks below a node: prerequisites, identification and faults.

pub mod faults;
mod identity;
mod older_formats;
mod prerequisites;
mod replacement;
mod saved_table;
