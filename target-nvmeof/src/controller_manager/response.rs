//! Results of admin and Fabrics commands.

use crate::wire::Status;

/// The result of a successful command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Response {
    /// Command-specific Dword 0 of the completion.
    pub dw0: u32,
    /// Command-specific Dword 1 of the completion.
    pub dw1: u32,
    /// Controller-to-host data. The transport zero-pads it to the command's transfer length.
    pub data: Option<Box<[u8]>>,
}

impl Response {
    /// Success without a result.
    pub const DONE: Self = Self { dw0: 0, dw1: 0, data: None };

    /// Returns success with `dw0` as the result.
    pub const fn value(dw0: u32) -> Self {
        Self { dw0, dw1: 0, data: None }
    }

    /// Returns success with `bytes`, truncated to `len`. The transport zero-pads shorter data without
    /// allocating, so a large requested length costs no memory.
    pub fn data(bytes: &[u8], len: u32) -> Self {
        let len = bytes.len().min(len as usize);
        Self { dw0: 0, dw1: 0, data: Some(bytes[..len].into()) }
    }
}

/// Whether a command completes immediately or is deferred.
pub(super) enum Reply {
    /// The command completes immediately.
    Immediate(Response),
    /// The command completes on an asynchronous event, a volume's response or a computation, possibly never.
    Deferred,
}

pub(super) type Outcome = Result<Reply, Status>;

impl From<Response> for Reply {
    fn from(response: Response) -> Self {
        Self::Immediate(response)
    }
}
