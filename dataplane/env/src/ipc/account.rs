//! Divides the resources that other processes can make this one hold.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::share::ProjectNumber;

/// Maximum size of all mappings: half of the address space, so that the process's own allocations never fail.
const MAPPED_BYTES_MAX: u64 = 64 << 40;
/// Maximum number of mappings: half of the default of `vm.max_map_count`, for the same reason.
const MAPPINGS_MAX: u64 = 32 << 10;
/// An account may grow to this many times what remains free, and so to 3/4 of what the others leave.
const HELD_PER_FREE_MAX: u64 = 3;

/// The names of the elements of [`Amounts`].
const RESOURCES: [&str; 3] = ["open files", "mappings", "address space"];

type Amounts = [u64; RESOURCES.len()];

/// An account cannot have more of a resource.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("host {name} has reached its share of the node's {resource}")]
pub struct ShareExceeded {
    name: String,
    resource: &'static str,
}

struct Ledger {
    free: Amounts,
    /// Only the holders that have something.
    held: BTreeMap<Holder, Amounts>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    /// A host, as far as it uses the volumes of one project, or of none.
    Host(Option<ProjectNumber>, Arc<str>),
    /// All hosts, as far as they use the volumes of this project.
    Project(ProjectNumber),
}

/// The accounts of a node. Clones share them, also across threads.
#[derive(Clone)]
pub struct Accounts(Arc<Mutex<Ledger>>);

impl Accounts {
    /// Creates accounts that share `descriptors` descriptors, a fixed number of mappings, and `mapped_bytes` of address
    /// space, but at most 64 TiB.
    #[must_use]
    pub fn new(descriptors: u64, mapped_bytes: u64) -> Self {
        let free = [descriptors, MAPPINGS_MAX, mapped_bytes.min(MAPPED_BYTES_MAX)];
        Self(Arc::new(Mutex::new(Ledger { free, held: BTreeMap::new() })))
    }

    /// Returns the account of the host `name`.
    #[must_use]
    pub fn of(&self, name: &str) -> Account {
        Account { accounts: self.clone(), name: name.into(), project: None }
    }

    fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What the processes of one host make the node hold.
#[derive(Clone)]
pub struct Account {
    accounts: Accounts,
    name: Arc<str>,
    project: Option<ProjectNumber>,
}

impl Account {
    /// Returns the account of the same host for the volumes of `project`. All such accounts together get the
    /// [share](crate::share) of that project.
    #[must_use]
    pub fn in_project(self, project: Option<ProjectNumber>) -> Self {
        Self { project, ..self }
    }

    fn host(&self) -> Holder {
        Holder::Host(self.project, Arc::clone(&self.name))
    }

    fn holders(&self) -> impl Iterator<Item = Holder> {
        std::iter::once(self.host()).chain(self.project.map(Holder::Project))
    }

    /// Returns the name of the host.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Charges for `count` descriptors.
    ///
    /// # Errors
    /// They exceed the account's share.
    pub fn charge_descriptors(&self, count: usize) -> Result<Charge, ShareExceeded> {
        self.charge([count as u64, 0, 0])
    }

    /// Charges for a mapping of `bytes` bytes.
    ///
    /// # Errors
    /// It exceeds the account's share.
    pub fn charge_mapping(&self, bytes: u64) -> Result<Charge, ShareExceeded> {
        self.charge([0, 1, bytes])
    }

    fn charge(&self, amounts: Amounts) -> Result<Charge, ShareExceeded> {
        let mut ledger = self.accounts.lock();
        let held_by = |holder: Holder| ledger.held.get(&holder).copied().unwrap_or_default();
        let of_host = held_by(self.host());
        let of_project = self.project.map(|project| held_by(Holder::Project(project)));
        for (index, amount) in amounts.into_iter().enumerate().filter(|(_, amount)| *amount > 0) {
            let free = ledger.free[index].saturating_sub(amount);
            // A project may grow until it holds as much as is free. Its host must leave a part of that to the others.
            let headroom = match of_project {
                Some(held) => free.saturating_sub(held[index].saturating_add(amount)) / 2,
                None => free,
            };
            if of_host[index].saturating_add(amount) > headroom.saturating_mul(HELD_PER_FREE_MAX) {
                return Err(ShareExceeded { name: self.name().to_owned(), resource: RESOURCES[index] });
            }
        }
        ledger.free = std::array::from_fn(|index| ledger.free[index] - amounts[index]);
        for holder in self.holders() {
            let held = ledger.held.entry(holder).or_default();
            *held = std::array::from_fn(|index| held[index] + amounts[index]);
        }
        Ok(Charge { account: self.clone(), amounts })
    }
}

/// Resources that count against an account until this is dropped.
pub struct Charge {
    account: Account,
    amounts: Amounts,
}

impl Charge {
    /// Returns the account that pays.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Moves one descriptor, if there is one, to a charge of its own.
    #[must_use]
    pub fn split_descriptor(&mut self) -> Self {
        let count = self.amounts[0].min(1);
        self.amounts[0] -= count;
        Self { account: self.account.clone(), amounts: [count, 0, 0] }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let mut ledger = self.account.accounts.lock();
        ledger.free = std::array::from_fn(|index| ledger.free[index] + self.amounts[index]);
        for holder in self.account.holders() {
            // An empty charge can outlast the entries of its account.
            let Some(held) = ledger.held.get_mut(&holder) else { continue };
            *held = std::array::from_fn(|index| held[index] - self.amounts[index]);
            if *held == Amounts::default() {
                ledger.held.remove(&holder);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Take = fn(&Account) -> Result<Charge, ShareExceeded>;

    #[test]
    fn a_host_gets_three_quarters_of_what_the_others_leave() {
        let cases: [(Take, usize); 3] = [
            (|it| it.charge_descriptors(1), 1024),
            (|it| it.charge_mapping(4096), MAPPINGS_MAX as usize),
            (|it| it.charge_mapping(4 << 40), 16),
        ];
        for (take, total) in cases {
            let accounts = Accounts::new(1024, u64::MAX);
            let fill = |name: &str| std::iter::from_fn(|| take(&accounts.of(name)).ok()).collect::<Vec<_>>();
            let (first, second) = (fill("first"), fill("second"));
            assert_eq!((first.len(), second.len()), (total * 3 / 4, total * 3 / 16));
            drop((first, second));
            assert!(accounts.lock().held.is_empty());
            assert_eq!(fill("second").len(), total * 3 / 4);
        }
    }

    #[test]
    fn a_host_cannot_map_more_than_its_share_of_a_small_address_space() {
        let account = Accounts::new(0, 4 << 30).of("host");
        let _held = account.charge_mapping(3 << 30).unwrap();
        assert!(account.charge_mapping(4096).is_err());
    }

    #[test]
    fn the_parts_of_a_charge_end_separately() {
        let accounts = Accounts::new(100, u64::MAX);
        let mut charge = accounts.of("host").charge_descriptors(10).unwrap();
        let part = charge.split_descriptor();
        drop(charge);
        assert_eq!(accounts.lock().free[0], 99);
        drop(part);
        assert_eq!(accounts.lock().free[0], 100);
    }

    #[test]
    fn a_thousand_small_guests_leave_room_for_a_huge_one() {
        let (accounts, mut charges) = (Accounts::new(128 << 10, u64::MAX), Vec::new());
        let mut start = |name: &str, disks: usize, queues: usize, bytes: u64| {
            let account = accounts.of(name);
            for _ in 0..disks {
                charges.push(account.charge_descriptors(3 + 3 * queues).unwrap());
                // The memory has a few small regions, and a dirty log.
                let sizes = [640 << 10, 256 << 10, 2 << 30, bytes, bytes >> 15];
                charges.extend(sizes.map(|size| account.charge_mapping(size).unwrap()));
            }
        };
        (0..1000).for_each(|index| start(&format!("small{index}"), 2, 4, 6 << 30));
        start("huge", 16, 64, 2 << 40);
    }

    #[test]
    fn a_project_with_many_hosts_leaves_half_of_each_account_total() {
        let accounts = Accounts::new(1024, u64::MAX);
        let fill = |project: u16, host: usize| {
            let account = accounts.of(&host.to_string()).in_project(ProjectNumber::new(project));
            std::iter::from_fn(|| account.charge_descriptors(1).ok()).collect::<Vec<_>>()
        };
        let greedy: Vec<_> = (0..100).map(|host| fill(1, host)).collect();
        assert_eq!((greedy[0].len(), greedy[1].len()), (384, 96));
        assert_eq!(accounts.lock().free[0], 513);
        assert_eq!(fill(2, 0).len(), 192);
        drop(greedy);
        assert!(accounts.lock().held.is_empty());
    }
}
