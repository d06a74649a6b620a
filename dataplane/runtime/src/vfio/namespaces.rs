//! The namespaces of a controller: which can be used, why the others cannot, and which are in use.

use std::sync::{Arc, Mutex, OnceLock, Weak};

use ashlar_nvme::{Driver, IdentifyError, NamespaceInfo};

/// The namespaces of a controller as they were when it was opened, ascending.
#[derive(Debug, Default)]
pub(crate) struct Namespaces {
    usable: Vec<(u32, NamespaceInfo)>,
    unusable: Vec<(u32, IdentifyError)>,
}

impl Namespaces {
    pub(super) fn from_driver(driver: &Driver) -> Self {
        Self {
            usable: driver.namespaces().map(|ns| (ns.nsid, ns.info.clone())).collect(),
            unusable: driver.unusable_namespaces().map(|(nsid, reason)| (nsid, reason.clone())).collect(),
        }
    }

    /// Returns true if more than one namespace is usable.
    pub(crate) fn has_several(&self) -> bool {
        self.usable.len() > 1
    }

    /// Returns the namespace with id `number`, or the first usable one.
    ///
    /// # Errors
    /// A message for the operator.
    pub(crate) fn find(&self, number: Option<u32>) -> Result<(u32, NamespaceInfo), String> {
        let is_wanted = |nsid: u32| number.is_none_or(|number| number == nsid);
        match self.usable.iter().find(|(nsid, _)| is_wanted(*nsid)) {
            Some(found) => Ok(found.clone()),
            None => Err(match self.unusable.iter().find(|(nsid, _)| is_wanted(*nsid)) {
                Some((nsid, reason)) => unusable_message(*nsid, reason),
                None => self.missing(number),
            }),
        }
    }

    fn missing(&self, number: Option<u32>) -> String {
        let known: Vec<String> = self.usable.iter().map(|(nsid, _)| nsid.to_string()).collect();
        match number {
            Some(number) if !known.is_empty() => {
                format!("the controller has no namespace {number} (available: {})", known.join(", "))
            }
            _ => "the controller has no usable namespace".into(),
        }
    }
}

/// A namespace's first write or flush failure. Once it is set, the namespace rejects writes.
pub(crate) type Latch = OnceLock<String>;

/// The namespaces of a controller that are in use, each by one device.
#[derive(Debug, Default)]
pub(crate) struct InUse(Mutex<Vec<(u32, Weak<Latch>)>>);

impl InUse {
    /// Claims a namespace until the returned latch is dropped. Returns `None` if it is already claimed.
    pub(crate) fn take(&self, nsid: u32) -> Option<Arc<Latch>> {
        let mut taken = self.0.lock().expect("lock is not poisoned");
        taken.retain(|(_, latch)| latch.strong_count() > 0);
        if taken.iter().any(|(of, _)| *of == nsid) {
            return None;
        }
        let latch = Arc::default();
        taken.push((nsid, Arc::downgrade(&latch)));
        Some(latch)
    }

    /// Returns true if any claimed namespace has failed.
    pub(super) fn has_failed(&self) -> bool {
        let taken = self.0.lock().expect("lock is not poisoned");
        taken.iter().filter_map(|(_, latch)| latch.upgrade()).any(|latch| latch.get().is_some())
    }
}

fn unusable_message(nsid: u32, reason: &IdentifyError) -> String {
    let by_format = matches!(
        reason,
        IdentifyError::BlockSize(_) | IdentifyError::Metadata { suggested_format: Some(_), .. }
    );
    let hint = if by_format {
        ". Run `ashlar device unbind` first to return the controller to the kernel"
    } else {
        ""
    };
    format!("namespace {nsid} cannot be used: {reason}{hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info() -> NamespaceInfo {
        let mut page = [0; 4096];
        (page[0], page[130]) = (8, 9);
        NamespaceInfo::parse(&page).unwrap()
    }

    #[test]
    fn a_namespace_is_exclusive_and_fails_independently() {
        let in_use = InUse::default();
        let (first, second) = (in_use.take(1).unwrap(), in_use.take(2).unwrap());
        assert!(in_use.take(1).is_none());
        first.set("write fault".into()).unwrap();
        assert!(in_use.has_failed() && second.get().is_none());
        drop(first);
        assert!(!in_use.has_failed());
        assert!(in_use.take(1).unwrap().get().is_none() && in_use.take(2).is_none());
    }

    #[test]
    fn an_unusable_namespace_reports_the_reason() {
        let metadata = IdentifyError::Metadata { metadata_bytes: 8, suggested_format: Some(2) };
        let some = Namespaces {
            usable: vec![(2, info()), (5, info())],
            unusable: vec![(1, metadata), (3, IdentifyError::Empty)],
        };
        assert_eq!(some.find(None).unwrap().0, 2);
        assert_eq!(some.find(Some(5)).unwrap().0, 5);
        let reason = some.find(Some(1)).unwrap_err();
        assert!(reason.contains("--lbaf=2") && reason.contains("ashlar device unbind"), "{reason}");
        assert_eq!(some.find(Some(3)).unwrap_err(), "namespace 3 cannot be used: the namespace is empty");
        assert_eq!(some.find(Some(7)).unwrap_err(), "the controller has no namespace 7 (available: 2, 5)");
        let none = Namespaces { usable: Vec::new(), ..some };
        assert!(none.find(None).unwrap_err().contains("--lbaf=2"));
        assert_eq!(Namespaces::default().find(None).unwrap_err(), "the controller has no usable namespace");
    }
}
