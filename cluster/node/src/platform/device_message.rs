//! The messages between the pool and the reactors that drive its devices.

use std::any::Any;

use ashlar_env::disk::{DiskError, DiskProbe, Durability};
use ashlar_env::sync::CallId;
use ashlar_env::units::ByteRange;
use ashlar_env::{Buf, BufMut, DiskInfo};

/// A message between the pool's reactor and the driver of a device.
pub struct DeviceMessage(pub(crate) Message);

/// Links carry messages by value, so these must be no larger than the others.
const _: () = assert!(size_of::<DeviceMessage>() <= 176);

/// Identifies one attachment of a disk. Never reused.
pub(crate) type DiskNumber = u64;

pub(crate) enum Message {
    /// Attaches an [`OpenDisk`], whose type the mesh's message type cannot name.
    Attach(CallId, DiskNumber, Box<dyn Any + Send>),
    Execute(CallId, DiskNumber, Operation),
    /// Releases a disk once its operations have completed.
    Detach(DiskNumber),
    /// Asks for a response, which shows that all earlier messages have been handled.
    Ping(CallId),
    Response(CallId, Result<Output, DiskError>),
}

pub(crate) enum Operation {
    Read(u64, BufMut),
    Write(u64, Buf, Durability),
    Flush,
    Discard(ByteRange),
    WriteZeroes(ByteRange, bool, Durability),
    Preallocate(ByteRange),
    Probe,
    Resize(u64),
}

pub(crate) enum Output {
    Done,
    Read(BufMut),
    /// The disk's properties after an operation that may have changed them.
    Changed(DiskInfo),
    Probed(DiskInfo, DiskProbe),
}
