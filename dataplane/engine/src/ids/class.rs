//! The classes of devices.

/// The class of a device, or a class that includes several of those. The coordinator gives each name of a class its number.
///
/// The classes form a tree: [`Self::ANY`] includes every class, and [`Self::FLASH`] includes [`Self::NVME`] and [`Self::SSD`].
/// So two classes either have no device in common, or one includes the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceClass(pub u32);

impl DeviceClass {
    /// All devices.
    pub const ANY: Self = Self(0);
    /// The devices of the classes [`Self::NVME`] and [`Self::SSD`].
    pub const FLASH: Self = Self(1);
    /// NVMe drives.
    pub const NVME: Self = Self(2);
    /// Other solid-state drives.
    pub const SSD: Self = Self(3);

    /// Returns true if every device of class `other` belongs to this class.
    #[must_use]
    pub fn includes(self, other: Self) -> bool {
        self == other || self == Self::ANY || self == other.parent()
    }

    /// Returns the narrowest other class that includes this one, or else [`Self::ANY`].
    #[must_use]
    pub const fn parent(self) -> Self {
        if matches!(self, Self::NVME | Self::SSD) { Self::FLASH } else { Self::ANY }
    }

    /// Returns the narrowest class that includes this one and `other`.
    #[must_use]
    pub fn common(self, other: Self) -> Self {
        [self, self.parent()].into_iter().find(|it| it.includes(other)).unwrap_or(Self::ANY)
    }
}
