//! The labels of groups, and the selectors that match them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::object::{NameError, quoted};

/// Maximum number of labels of a node or a group, and of terms in a selector.
pub const LABELS_MAX: usize = 64;

/// Maximum length of the key or the value of a group's label: that of a Kubernetes object name.
pub const LABEL_CHARS_MAX: usize = 253;

/// At most [`LABELS_MAX`] pairs of a key and a value. Cheap to clone.
///
/// Both consist of `A-Z a-z 0-9 . _ - / :`. A key starts and ends with a letter or a digit. A value may be empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>", into = "BTreeMap<String, String>")]
pub struct Labels(Arc<BTreeMap<String, String>>);

impl Labels {
    /// Returns the value of `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Returns the pairs, ordered by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Returns true if there is no label.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the length of all keys and values with a separator after each, in bytes.
    pub(crate) fn text_bytes(&self) -> usize {
        self.iter().map(|(key, value)| key.len() + value.len() + 2).sum()
    }

    /// Returns a copy of the pairs.
    pub fn to_map(&self) -> BTreeMap<String, String> {
        (*self.0).clone()
    }

    /// Returns these labels with `changes` set, or removed where the value is `None`.
    pub fn changed<'a>(
        &self,
        changes: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<Self, NameError> {
        let mut map = self.to_map();
        for (key, value) in changes {
            check_key(key)?;
            match value {
                Some(value) => map.insert(key.to_owned(), value.to_owned()),
                None => map.remove(key),
            };
        }
        map.try_into()
    }
}

impl TryFrom<BTreeMap<String, String>> for Labels {
    type Error = NameError;

    fn try_from(map: BTreeMap<String, String>) -> Result<Self, NameError> {
        if map.len() > LABELS_MAX {
            return Err(NameError(format!("there are {} labels; the maximum is {LABELS_MAX}", map.len())));
        }
        map.iter().try_for_each(|(key, value)| check_key(key).and_then(|()| check_value(value)))?;
        Ok(Self(Arc::new(map)))
    }
}

impl From<Labels> for BTreeMap<String, String> {
    fn from(labels: Labels) -> Self {
        Arc::unwrap_or_clone(labels.0)
    }
}

fn is_label_text(text: &str) -> bool {
    text.len() <= LABEL_CHARS_MAX && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"._-/:".contains(&c))
}

fn check_key(key: &str) -> Result<(), NameError> {
    let is_edge = |c: char| c.is_ascii_alphanumeric();
    if is_label_text(key) && key.starts_with(is_edge) && key.ends_with(is_edge) {
        return Ok(());
    }
    Err(NameError(format!(
        "{} is not a valid label key: use 1 to {LABEL_CHARS_MAX} of A-Z a-z 0-9 . _ - / :, with a letter or \
         digit at both ends",
        quoted(key)
    )))
}

fn check_value(value: &str) -> Result<(), NameError> {
    if is_label_text(value) {
        return Ok(());
    }
    Err(NameError(format!(
        "{} is not a valid label value: use at most {LABEL_CHARS_MAX} of A-Z a-z 0-9 . _ - / :",
        quoted(value)
    )))
}

/// Conditions on labels, which must all hold: `k=v,k2!=v,k3,!k4`. There is at least one, so that an empty shell
/// variable does not select everything.
///
/// As in Kubernetes, `k!=v` also matches where `k` is missing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Selector(Vec<Term>);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Term {
    key: String,
    /// `None` stands for any value.
    value: Option<String>,
    is_negated: bool,
}

impl Selector {
    /// Parses terms that are separated by commas.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        if text.trim().is_empty() {
            return Err(NameError("the selector is empty; write it like app=db,tier!=test".to_owned()));
        }
        if text.split(',').nth(LABELS_MAX).is_some() {
            return Err(NameError(format!("a selector may have at most {LABELS_MAX} terms")));
        }
        text.split(',').map(|term| Term::parse(term.trim())).collect::<Result<_, _>>().map(Self)
    }

    /// Returns true if `labels` meet all conditions.
    pub fn matches(&self, labels: &Labels) -> bool {
        self.matches_with(|key| labels.get(key))
    }

    /// Returns true if the labels that `value_of` looks up meet all conditions.
    pub(super) fn matches_with<'a>(&self, value_of: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.0.iter().all(|Term { key, value, is_negated }| {
            let found = value_of(key).is_some_and(|own| value.as_ref().is_none_or(|value| value == own));
            found != *is_negated
        })
    }
}

impl Term {
    fn parse(text: &str) -> Result<Self, NameError> {
        let (left, value) = text.split_once('=').map_or((text, None), |(left, value)| (left, Some(value)));
        let negated = if value.is_some() { left.strip_suffix('!') } else { left.strip_prefix('!') };
        let key = negated.unwrap_or(left);
        check_key(key)?;
        value.map_or(Ok(()), check_value)?;
        Ok(Self { key: key.to_owned(), value: value.map(str::to_owned), is_negated: negated.is_some() })
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Term { key, value, is_negated }) in self.0.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            let not = if *is_negated { "!" } else { "" };
            match value {
                Some(value) => write!(f, "{comma}{key}{not}={value}")?,
                None => write!(f, "{comma}{not}{key}")?,
            }
        }
        Ok(())
    }
}

impl FromStr for Selector {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        Self::parse(text)
    }
}

impl TryFrom<String> for Selector {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        Self::parse(&text)
    }
}

impl From<Selector> for String {
    fn from(selector: Selector) -> Self {
        selector.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Result<Labels, NameError> {
        Labels::default().changed(pairs.iter().map(|(key, value)| (*key, Some(*value))))
    }

    #[test]
    fn selector_needs_all_its_terms() {
        let labels = labels(&[("app", "db"), ("kubernetes.io/namespace", "shop"), ("empty", "")]).unwrap();
        for (text, expected) in [
            ("app=db", true),
            ("app=d", false),
            ("app!=db", false),
            ("app!=web,tier!=test", true),
            ("app,!tier,kubernetes.io/namespace=shop", true),
            ("app,tier", false),
            ("!empty", false),
            ("empty=", true),
            ("tier=", false),
        ] {
            let selector = Selector::parse(text).unwrap();
            assert_eq!((selector.matches(&labels), selector.to_string().as_str()), (expected, text));
        }
    }

    #[test]
    fn malformed_selectors_are_refused() {
        let long = vec!["a"; LABELS_MAX + 1].join(",");
        for text in ["", " ", "a,", "=b", "!a=b", "a!", "a==b", "a in (b)", "a=\u{e9}", long.as_str()] {
            assert!(Selector::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn labels_are_bounded() {
        let (longest, too_long) = ("a".repeat(LABEL_CHARS_MAX), "a".repeat(LABEL_CHARS_MAX + 1));
        assert!(labels(&[(longest.as_str(), longest.as_str())]).is_ok());
        for pair in [("", "a"), ("a-", "b"), ("a", "b,c"), (too_long.as_str(), ""), ("a", too_long.as_str())]
        {
            assert!(labels(&[pair]).is_err(), "{pair:?}");
        }
        let many: BTreeMap<_, _> = (0..=LABELS_MAX).map(|n| (n.to_string(), String::new())).collect();
        assert!(serde_json::from_value::<Labels>(serde_json::json!(many)).is_err());
    }
}
