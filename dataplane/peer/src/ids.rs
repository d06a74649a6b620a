//! The identifiers of services.

use std::fmt;

/// Identifies a service, from 0 to 15. An incompatible revision of a service takes a new id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServiceId(u8);

impl ServiceId {
    /// Returns the id `number`, or `None` if it is above 15.
    #[must_use]
    pub const fn new(number: u8) -> Option<Self> {
        if (number as usize) < SERVICES_MAX { Some(Self(number)) } else { None }
    }

    pub(crate) fn index(self) -> usize {
        self.0.into()
    }
}

impl fmt::Display for ServiceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The number of service ids.
pub(crate) const SERVICES_MAX: usize = 16;
