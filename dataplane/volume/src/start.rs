//! Operations whose futures the caller can store inline.

use std::future::Future;
use std::pin::Pin;

use ashlar_env::volume::{Issuer, Operation, Outcome};
use ashlar_env::{Volume, VolumeError};

/// The result of a volume operation.
pub type OperationResult = Result<Outcome, VolumeError>;

/// The future of a volume operation.
pub trait OperationFuture: Future<Output = OperationResult> + Unpin + 'static {}

impl<F: Future<Output = OperationResult> + Unpin + 'static> OperationFuture for F {}

/// The future of an operation on a rare path. The box keeps the futures of all other operations small.
pub type BoxedOperation = Pin<Box<dyn Future<Output = OperationResult>>>;

/// A volume whose futures the caller can store inline.
pub trait Start: Volume {
    /// Starts an operation like [`Volume::execute`], with a future type that does not capture `&self`.
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<Self>;
}

/// Declares an enum that holds another kind of [`OperationFuture`] in each variant, and polls that future.
///
/// With such an enum, the branches of a function can return different futures without an allocation. An `async` block
/// could do the same, but is several times as large, and does nothing before its first poll.
#[macro_export]
macro_rules! future_enum {
    ($name:ident { $($variant:ident),+ }) => {
        enum $name<$($variant),+> {
            $($variant($variant)),+
        }

        impl<$($variant: $crate::OperationFuture),+> ::std::future::Future for $name<$($variant),+> {
            type Output = $crate::OperationResult;

            fn poll(
                self: ::std::pin::Pin<&mut Self>,
                cx: &mut ::std::task::Context<'_>,
            ) -> ::std::task::Poll<Self::Output> {
                match self.get_mut() {
                    $(Self::$variant(future) => ::std::pin::Pin::new(future).poll(cx)),+
                }
            }
        }
    };
}
