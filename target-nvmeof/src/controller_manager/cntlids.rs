//! The CNTLIDs that are in use. Their scope is the subsystem (Base, section 3.1.1).

use std::collections::BTreeMap;

/// A value for each CNTLID of each subsystem.
#[derive(Debug)]
pub(super) struct Cntlids<T>(BTreeMap<String, BTreeMap<u16, T>>);

impl<T> Default for Cntlids<T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<T: Copy> Cntlids<T> {
    pub fn get(&self, subsystem: &str, cntlid: u16) -> Option<T> {
        self.0.get(subsystem)?.get(&cntlid).copied()
    }

    /// Returns the entries of `subsystem`, in ascending order.
    pub fn of(&self, subsystem: &str) -> impl Iterator<Item = (u16, T)> {
        self.0.get(subsystem).into_iter().flatten().map(|(cntlid, value)| (*cntlid, *value))
    }

    pub fn insert(&mut self, subsystem: &str, cntlid: u16, value: T) {
        self.0.entry(subsystem.to_owned()).or_default().insert(cntlid, value);
    }

    pub fn remove(&mut self, subsystem: &str, cntlid: u16) {
        let Some(entries) = self.0.get_mut(subsystem) else { return };
        entries.remove(&cntlid);
        if entries.is_empty() {
            self.0.remove(subsystem);
        }
    }
}
