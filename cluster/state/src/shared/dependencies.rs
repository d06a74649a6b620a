//! The other groups that the reads of a group need.

use std::collections::BTreeMap;

use crate::{Name, State};

/// Why a group needs another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dependency {
    /// It has the base of a clone.
    Base,
    /// It stores deduplicated blocks.
    BlockStore,
}

impl State {
    /// Returns the groups other than `name` that its reads need, directly or not.
    pub fn dependencies(&self, name: &Name) -> BTreeMap<Name, Dependency> {
        let bases = self.volumes_of(name).flat_map(|volume| self.ancestors_of(volume));
        let mut groups: BTreeMap<_, _> = bases.map(|base| (base.group(), Dependency::Base)).collect();
        let stores = groups.keys().chain([name]).filter_map(|name| self.block_store_of(name));
        let stores: Vec<_> = stores.map(|(store, _)| (store.clone(), Dependency::BlockStore)).collect();
        groups.extend(stores);
        groups.remove(name);
        groups
    }
}
