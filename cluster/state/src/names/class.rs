//! The classes of devices, and the selectors of nodes. `docs/design/placement.md` has the design.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::object::{NameError, parsed_text, quoted};
use crate::{Name, Selector};

/// Maximum length of the name of a class.
pub const CLASS_CHARS_MAX: usize = 24;

/// Maximum number of different classes among the devices of a cluster.
pub const CLASSES_MAX: usize = 16;

/// Maximum length of a node selector. It is part of the description of a group, which must fit into a slot header.
pub const NODE_SELECTOR_CHARS_MAX: usize = 200;

/// The kind of a device, or of the devices that a group may use.
///
/// A device is of the class `nvme`, `ssd` or `hdd`, or of one that the operator has named. Two further classes include others:
/// `flash` includes `nvme` and `ssd`, and `any` includes all.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DeviceClass(
    /// The name, padded with zeros.
    [u8; CLASS_CHARS_MAX],
);

impl DeviceClass {
    /// All devices.
    pub const ANY: Self = Self::of("any");
    /// The devices of the classes [`Self::NVME`] and [`Self::SSD`].
    pub const FLASH: Self = Self::of("flash");
    /// NVMe drives.
    pub const NVME: Self = Self::of("nvme");
    /// Other solid-state drives, and virtual disks.
    pub const SSD: Self = Self::of("ssd");
    /// Hard disks.
    pub const HDD: Self = Self::of("hdd");
    /// Sorts before every class, for the start of a range.
    pub(crate) const LOWEST: Self = Self::of("");

    const fn of(name: &str) -> Self {
        let mut bytes = [0; CLASS_CHARS_MAX];
        bytes.split_at_mut(name.len()).0.copy_from_slice(name.as_bytes());
        Self(bytes)
    }

    /// Parses the name of a class.
    ///
    /// # Errors
    /// Unless `text` has 1 to [`CLASS_CHARS_MAX`] of `a-z 0-9 - _`, and starts with a letter.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        let is_allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || b"-_".contains(&c);
        if text.len() <= CLASS_CHARS_MAX
            && text.starts_with(|c: char| c.is_ascii_lowercase())
            && text.bytes().all(is_allowed)
        {
            return Ok(Self::of(text));
        }
        Err(NameError(format!(
            "{} is not a valid device class: use 1 to {CLASS_CHARS_MAX} of a-z 0-9 - _, starting with a letter, such as nvme, \
             ssd or hdd",
            quoted(text)
        )))
    }

    /// Returns the name.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("the name is ASCII").trim_end_matches('\0')
    }

    /// Returns true if every device of class `other` belongs to this class.
    pub fn includes(self, other: Self) -> bool {
        self == other || self == Self::ANY || self == other.parent()
    }

    /// Returns true if a device can belong to both classes.
    pub fn overlaps(self, other: Self) -> bool {
        self.includes(other) || other.includes(self)
    }

    /// Returns the narrowest class that includes this one and `other`.
    pub fn common(self, other: Self) -> Self {
        [self, self.parent()].into_iter().find(|it| it.includes(other)).unwrap_or(Self::ANY)
    }

    /// Returns true for `flash` and `any`, which a group can have, but no device.
    pub fn is_composite(self) -> bool {
        self == Self::ANY || self == Self::FLASH
    }

    /// Returns true if an operator has named the class.
    pub fn is_custom(self) -> bool {
        !self.is_composite() && ![Self::NVME, Self::SSD, Self::HDD].contains(&self)
    }

    /// Returns the number by which the storage engine knows the class. No two classes of a cluster's devices have the same.
    pub fn number(self) -> u32 {
        let fixed = [Self::ANY, Self::FLASH, Self::NVME, Self::SSD];
        let fnv = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        match fixed.iter().position(|it| *it == self) {
            Some(number) => number as u32,
            None => self.as_str().bytes().fold(0x811c_9dc5, fnv).max(fixed.len() as u32),
        }
    }

    fn parent(self) -> Self {
        if self == Self::NVME || self == Self::SSD { Self::FLASH } else { Self::ANY }
    }
}

impl Default for DeviceClass {
    /// Returns `flash`, the class of nearly all groups.
    fn default() -> Self {
        Self::FLASH
    }
}

parsed_text!(DeviceClass);

impl From<DeviceClass> for String {
    fn from(class: DeviceClass) -> Self {
        class.to_string()
    }
}

impl fmt::Display for DeviceClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for DeviceClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

/// A [`Selector`] for the labels of nodes, of at most [`NODE_SELECTOR_CHARS_MAX`] characters. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeSelector(Arc<Selector>);

impl NodeSelector {
    /// Parses terms that are separated by commas.
    ///
    /// # Errors
    /// If `text` is no valid selector, or too long.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if text.len() > NODE_SELECTOR_CHARS_MAX {
            return Err(NameError(format!(
                "a node selector may have at most {NODE_SELECTOR_CHARS_MAX} characters"
            )));
        }
        Selector::parse(text).map(|selector| Self(Arc::new(selector)))
    }

    /// Returns true if the `labels` of a node meet all conditions.
    pub fn matches(&self, labels: &BTreeMap<Name, String>) -> bool {
        self.0.matches_with(|key| {
            labels.iter().find(|(own, _)| own.as_str() == key).map(|(_, value)| value.as_str())
        })
    }

    /// Returns true if a node with `labels`, as the API shows them, meets all conditions.
    pub fn matches_labels(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.matches_with(|key| labels.get(key).map(String::as_str))
    }
}

parsed_text!(NodeSelector);

impl From<NodeSelector> for String {
    fn from(selector: NodeSelector) -> Self {
        selector.to_string()
    }
}

impl fmt::Display for NodeSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The devices that a group may use: those of one class, on the nodes that match a selector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceFilter<'a> {
    /// The class.
    pub class: DeviceClass,
    /// The selector; without one, all nodes match.
    pub nodes: Option<&'a NodeSelector>,
}

impl DeviceFilter<'_> {
    /// Returns the filter for the devices of `class` on all nodes.
    pub fn of_class(class: DeviceClass) -> Self {
        Self { class, nodes: None }
    }

    /// Returns true if a node with `labels` matches the selector.
    pub fn admits(&self, labels: &BTreeMap<Name, String>) -> bool {
        self.nodes.is_none_or(|selector| selector.matches(labels))
    }
}

impl fmt::Display for DeviceFilter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "devices of class {}", self.class)?;
        self.nodes.map_or(Ok(()), |selector| write!(f, " on nodes that match {selector}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_names_are_refused() {
        let (longest, too_long) = ("a".repeat(CLASS_CHARS_MAX), "a".repeat(CLASS_CHARS_MAX + 1));
        for text in ["hdd", "gen4-tlc_2", longest.as_str()] {
            assert_eq!(DeviceClass::parse(text).unwrap().as_str(), text);
        }
        for text in ["", "SSD", "4k", "-a", "a b", "a,b", "a\0", "a\n", "../a", "\u{e9}", too_long.as_str()] {
            assert!(DeviceClass::parse(text).is_err(), "{text:?}");
        }
        assert!(DeviceClass::parse(&"\x1b".repeat(1 << 20)).unwrap_err().to_string().len() < 1000);
        assert!(NodeSelector::parse(&"a".repeat(NODE_SELECTOR_CHARS_MAX + 1)).is_err());
    }

    #[test]
    fn flash_and_any_include_other_classes() {
        let classes =
            ["any", "flash", "nvme", "ssd", "hdd", "archive"].map(|it| DeviceClass::parse(it).unwrap());
        let included = classes.map(|class| classes.iter().filter(|it| class.includes(**it)).count());
        assert_eq!(included, [6, 3, 1, 1, 1, 1]);
        assert_eq!(DeviceClass::NVME.common(DeviceClass::SSD), DeviceClass::FLASH);
        assert_eq!(DeviceClass::SSD.common(DeviceClass::HDD), DeviceClass::ANY);
    }
}
