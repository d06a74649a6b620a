//! Deliberate bugs, with which tests prove that their checks can fail.

/// Declares a set of deliberate bugs, each with a method that tells whether it is enabled.
///
/// With the calling crate's feature `testing`, each bug is also a public `bool` field. Without it the set is empty
/// and the methods are constant, so the compiler removes the bugs.
#[macro_export]
macro_rules! planted_bugs {
    ($(#[$set_doc:meta])* pub struct $set:ident { $($(#[$doc:meta])* $bug:ident,)* }) => {
        $(#[$set_doc])*
        #[doc(hidden)]
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct $set {
            $(
                $(#[$doc])*
                #[cfg(feature = "testing")]
                pub $bug: bool,
            )*
        }

        impl $set {
            $(
                $(#[$doc])*
                #[cfg(feature = "testing")]
                #[inline]
                pub const fn $bug(self) -> bool {
                    self.$bug
                }

                $(#[$doc])*
                #[cfg(not(feature = "testing"))]
                #[inline]
                pub const fn $bug(self) -> bool {
                    false
                }
            )*
        }
    };
}
