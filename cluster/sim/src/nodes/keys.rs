//! The source from which a simulated node reads its master keys.

use std::cell::{Cell, RefCell};

use ashlar_crypto::wrap::MasterKey;
use ashlar_state::KeyRing;

/// Returns the master key with `number`.
pub fn master_key(number: u8) -> MasterKey {
    MasterKey::new([number; 32])
}

#[derive(Clone, Copy, Debug)]
pub enum KeyFault {
    /// The source cannot be read.
    Missing,
    /// The source yields a key that the cluster has never used.
    Wrong,
}

#[derive(Default)]
pub struct KeySource {
    /// The numbers of the listed keys; empty if the node has no source.
    numbers: RefCell<Vec<u8>>,
    fault: Cell<Option<KeyFault>>,
    has_changed: Cell<bool>,
    /// The ring of the latest process.
    ring: RefCell<KeyRing>,
}

impl KeySource {
    pub fn new(number: Option<u8>) -> Self {
        Self { numbers: RefCell::new(number.into_iter().collect()), ..Self::default() }
    }

    /// Returns the ring for a new process, which remembers no earlier key.
    pub fn new_ring(&self) -> KeyRing {
        self.ring.take();
        self.reload();
        self.ring.borrow().clone()
    }

    pub fn list(&self, numbers: &[u8]) {
        self.numbers.replace(numbers.to_vec());
        self.has_changed.set(true);
        self.reload();
    }

    pub fn set_fault(&self, fault: Option<KeyFault>) {
        self.fault.set(fault);
        self.has_changed.set(true);
        self.reload();
    }

    /// Returns true if the cluster may have seen this node without the current key.
    pub fn has_changed(&self) -> bool {
        self.has_changed.get()
    }

    fn reload(&self) {
        let numbers = self.numbers.borrow();
        if !numbers.is_empty() {
            self.ring.borrow().set(match self.fault.get() {
                None => Ok(numbers.iter().copied().map(master_key).collect()),
                Some(KeyFault::Missing) => Err("the key file does not exist".to_owned()),
                Some(KeyFault::Wrong) => Ok(vec![master_key(u8::MAX)]),
            });
        }
    }
}
