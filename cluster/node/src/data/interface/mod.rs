//! All that the control reactor's calls can do on a data reactor.
//!
//! Generic code is compiled in the crate that calls it. The calls of `control` therefore see only these trait
//! objects, whose tables [`start_reactor`](super::start_reactor) instantiates. No signature here may mention a type
//! that depends on the platform.

use std::any::Any;

use crate::platform::OpenDisk;

/// Declares an object-safe trait, and implements it for one generic type.
///
/// A method calls the inherent method of the same name, which has the documentation, unless `= expression` gives it
/// another body. The body of an `async` method is a future, which is boxed and may borrow for the lifetime `'a`.
macro_rules! interface {
    (
        $(#[$doc:meta])*
        trait $name:ident for [$($generics:tt)*] $type:ty {
            $($(#[$meta:meta])* $($word:ident)+ ($($input:tt)*) $(-> $output:ty)? $(= $body:expr)?;)*
        }
    ) => {
        $(#[$doc])*
        pub(crate) trait $name: std::any::Any {
            $(interface!(@signature $(#[$meta])* [$($word)+] ($($input)*) [$($output)?] ;);)*
        }

        impl<$($generics)*> $name for $type {
            $(interface!(@signature $(#[$meta])* [$($word)+] ($($input)*) [$($output)?] {
                interface!(@body [$($word)+] ($($input)*) $($body)?)
            });)*
        }
    };
    (@signature $(#[$meta:meta])* [fn $name:ident] ($($input:tt)*) [$($output:ty)?] $end:tt) => {
        $(#[$meta])* fn $name($($input)*) $(-> $output)? $end
    };
    (@signature $(#[$meta:meta])* [async fn $name:ident] (&$($input:tt)*) [$($output:ty)?] $end:tt) => {
        $(#[$meta])* fn $name<'a>(&'a $($input)*) -> LocalBoxFuture<'a, interface!(@output $($output)?)> $end
    };
    (@output) => { () };
    (@output $output:ty) => { $output };
    (@body [async fn $name:ident] $($rest:tt)*) => { Box::pin(interface!(@body [fn $name] $($rest)*)) };
    (@body [fn $name:ident] $input:tt $body:expr) => { $body };
    (@body [fn $name:ident] (&$this:ident $(, $argument:ident: $type:ty)* $(,)?)) => {
        Self::$name($this $(, $argument)*)
    };
}

mod devices;
mod engine;
mod reactor;

pub(crate) use devices::{AttachedDisk, DynChunks, DynDevices, DynPool};
pub(crate) use engine::{DynEngine, DynLane};
pub(crate) use reactor::DynReactor;

/// The platform's [`OpenDisk`], on its way to a data reactor.
pub(crate) struct AnyDisk(Box<dyn Any>);

impl AnyDisk {
    pub fn new(disk: impl OpenDisk) -> Self {
        Self(Box::new(disk))
    }
}

/// Recovers a value whose type was erased.
pub(super) fn unbox<T: 'static>(value: Box<dyn Any>) -> T {
    *value.downcast().expect("the sender and the receiver agree on the type")
}
