//! The Docker volume plugin.
//!
//! [`Plugin`] implements the life cycle of volumes on one machine, and [`serve`] exposes it through Docker's
//! plugin protocol.

mod plugin;
mod protocol;
mod records;

pub use plugin::{Plugin, Settings};
pub use protocol::serve;
