//! The state of the objects that a job has read.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::{Error, Result};
use crate::format::{DAMAGE_MAX, Object};

/// The damaged and the recovered objects that a job has read.
#[derive(Debug, Clone, Default)]
pub(crate) struct Findings {
    /// The damaged objects, with their errors.
    pub damaged: BTreeMap<Object, String>,
    /// The objects that the catalog lists as damaged, but that are not.
    pub intact: BTreeSet<Object>,
    /// The numbers of the damaged objects beyond [`DAMAGE_MAX`].
    pub unlisted: BTreeSet<u64>,
    /// The backup that has passed a verification.
    pub passed: Option<u64>,
}

impl Findings {
    pub fn is_empty(&self) -> bool {
        self.damaged.is_empty() && self.intact.is_empty()
    }

    /// Returns true if there are more damaged objects than a catalog can list.
    pub fn is_truncated(&self) -> bool {
        !self.unlisted.is_empty()
    }

    /// Takes note of the `result` of reading `object`. An unreachable store says nothing about it.
    pub fn note<T>(&mut self, known: &BTreeSet<Object>, object: Object, result: Result<T>) -> Result<T> {
        match &result {
            Ok(_) => {
                self.damaged.remove(&object);
                self.intact.extend(known.get(&object));
            }
            Err(Error::Corrupt(cause)) => {
                self.intact.remove(&object);
                if self.damaged.len() < DAMAGE_MAX {
                    self.damaged.insert(object, cause.clone());
                } else if !self.damaged.contains_key(&object) {
                    self.unlisted.insert(object.reference.number);
                }
            }
            Err(_) => {}
        }
        result
    }
}
