//! The names of projects. The objects of project `acme` are exactly those whose names start with `acme.`.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::object::{Name, NameError, parsed_text, quoted, text_newtype};

/// Longest name of a project, in characters. The rest of an object's name is left to the project.
pub const PROJECT_CHARS_MAX: usize = 32;

/// The names of block stores start with this.
const RESERVED: &str = "dedup";

text_newtype! {
    /// The name of a project: 1 to 32 of `a-z 0-9 -`, the first a letter or digit.
    ProjectName
}

impl ProjectName {
    /// Validates `text` as the name of a project.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if is_valid(text) {
            return Ok(Self(text.into()));
        }
        let cause = match text {
            RESERVED => "it is reserved".to_owned(),
            _ => format!(
                "it must have 1 to {PROJECT_CHARS_MAX} lower-case letters, digits and '-', and not begin with '-'"
            ),
        };
        Err(NameError::new(format!("{} is not a valid project name: {cause}", quoted(text))))
    }

    /// Returns the project that the name of an object implies. The project need not exist.
    pub fn of(object: &str) -> Option<Self> {
        object.split_once('.').filter(|(prefix, _)| is_valid(prefix)).map(|(prefix, _)| Self(prefix.into()))
    }

    /// Returns true if `object` is a name within this project: that of a group, a volume, a snapshot, a backup, a
    /// target, a host or a dedup domain.
    pub fn contains(&self, object: &str) -> bool {
        object.strip_prefix(&self.0).is_some_and(|rest| rest.starts_with('.'))
    }

    /// Returns the lowest name within this project. The others follow it without a gap.
    pub(crate) fn first_name(&self) -> Name {
        Name::parse(&format!("{self}.")).expect("the name of a project is short and valid")
    }
}

fn is_valid(text: &str) -> bool {
    (1..=PROJECT_CHARS_MAX).contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && !text.starts_with('-')
        && text != RESERVED
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_prefix_belongs_to_a_project() {
        let acme = ProjectName::parse("acme").unwrap();
        for own in ["acme.db", "acme.shop/db", "acme.db@monday", "acme.other.db"] {
            assert!(acme.contains(own) && ProjectName::of(own).as_ref() == Some(&acme), "{own}");
        }
        for foreign in
            ["acme", "acme2.db", "Acme.db", "acme/a.b", "acme@a.b", "db/acme.x", "dedup.acme.d", ""]
        {
            assert!(!acme.contains(foreign) && ProjectName::of(foreign).as_ref() != Some(&acme), "{foreign}");
        }
        for bad in ["", "Acme", "a.b", "a_b", "-a", "dedup", &"a".repeat(33)] {
            assert!(ProjectName::parse(bad).is_err(), "{bad}");
        }
    }
}
