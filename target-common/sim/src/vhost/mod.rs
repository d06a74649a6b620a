//! A virtual machine that uses vhost-user-blk, and a node that has only that target.

mod bed;
mod disk;
mod fuzz;
mod guest;

pub use self::bed::{Bed, PATH, run};
pub use self::disk::{DISK_BYTES, Disk, DiskHandle};
pub use self::fuzz::fuzz;
pub use self::guest::{Guest, Slot};
pub use ashlar_vhost::driver::Layout;
