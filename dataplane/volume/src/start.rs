//! Operations whose futures a wrapping volume can store inline.

use std::future::Future;

use ashlar_env::volume::{Issuer, Operation, Outcome};
use ashlar_env::{Volume, VolumeError};

/// The future of a volume operation.
pub trait OperationFuture: Future<Output = Result<Outcome, VolumeError>> + Unpin + 'static {}

impl<F: Future<Output = Result<Outcome, VolumeError>> + Unpin + 'static> OperationFuture for F {}

/// A volume whose futures can be stored inline by the volumes that wrap it.
pub trait Start: Volume {
    /// Starts an operation like [`Volume::execute`], with a future type that does not capture `&self`.
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<Self>;
}
