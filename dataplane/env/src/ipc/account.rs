//! Divides the resources that other processes can make this one hold, among projects, their hosts, and their sockets.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::share::ProjectNumber;

/// Maximum size of all mappings: half of the address space, so that the process's own allocations never fail.
const MAPPED_BYTES_MAX: u64 = 64 << 40;
/// Maximum number of mappings, for the same reason: a quarter of the default of `vm.max_map_count`, because the kernel
/// counts a mapping that has failed as up to three.
const MAPPINGS_MAX: u64 = 16 << 10;

/// The names of the elements of [`Amounts`].
const RESOURCES: [&str; 3] = ["open files", "mappings", "address space"];

type Amounts = [u64; RESOURCES.len()];

/// A host, as far as it uses the volumes of one project, or of none.
type HostKey = (Option<ProjectNumber>, Arc<str>);

/// An account cannot have more of a resource.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this disk of host {host} has reached its share of the node's {resource}; stop other guests, or raise the \
     node's limits on open files and memory"
)]
pub struct ShareExceeded {
    host: String,
    resource: &'static str,
}

/// Its maps have only the holders that have something. A socket that listens always has a descriptor.
struct Ledger {
    free: Amounts,
    projects: BTreeMap<ProjectNumber, Amounts>,
    hosts: BTreeMap<HostKey, HostLedger>,
}

#[derive(Default)]
struct HostLedger {
    /// The sum of `sockets`.
    held: Amounts,
    sockets: BTreeMap<Arc<str>, Amounts>,
}

impl Ledger {
    /// Returns true if `account` may take `amount` more of the resource at `index`.
    fn admits(&self, account: &Account, index: usize, amount: u64) -> bool {
        let free = self.free[index];
        let available = match account.host.0 {
            // A project may grow until it holds as much as is free.
            Some(project) => free.saturating_sub(self.projects.get(&project).map_or(0, |it| it[index])) / 2,
            None => free,
        };
        let new_host = HostLedger::default();
        let host = self.hosts.get(&account.host).unwrap_or(&new_host);
        amount <= available && host.admits(&account.socket, index, amount, available)
    }
}

impl HostLedger {
    /// Returns true if `socket` may take `amount` of the `available` units of the resource at `index`.
    fn admits(&self, socket: &str, index: usize, amount: u64, available: u64) -> bool {
        // Like a project, a host gets half of what the others have left.
        let share = (self.held[index] + available) / 2;
        // Half of the share is reserved for the sockets, in equal parts.
        let reserved = share / 2;
        let before = self.sockets.get(socket);
        let part = reserved / (self.sockets.len() as u64 + u64::from(before.is_none()));
        let of_host = self.held[index] + amount;
        let of_socket = before.map_or(0, |it| it[index]) + amount;
        if of_socket <= part {
            // The other sockets may have filled the share before this one existed, or while the share was larger.
            return of_host <= share + reserved;
        }
        // Beyond its part, a socket may grow until it holds as much as remains unreserved.
        let Some(spare) = share.checked_sub(of_host + (of_socket - part)) else { return false };
        let others = self.sockets.iter().filter(|(name, _)| name.as_ref() != socket);
        // The first condition only saves the sum.
        spare >= reserved || spare >= others.map(|(_, held)| part.saturating_sub(held[index])).sum::<u64>()
    }
}

fn add(to: &mut Amounts, amounts: Amounts) {
    *to = std::array::from_fn(|index| to[index] + amounts[index]);
}

/// Returns true if nothing remains.
fn subtract(from: &mut Amounts, amounts: Amounts) -> bool {
    *from = std::array::from_fn(|index| from[index] - amounts[index]);
    *from == Amounts::default()
}

/// What an access does if its page of shared memory does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingPages {
    /// The mapping fails. Memory that lacks a page from the start is refused.
    Fail,
    /// This process allocates the page. Nothing limits how many the other process makes it allocate.
    Allocate,
}

/// The accounts of a node. Clones share them, also across threads.
#[derive(Clone)]
pub struct Accounts {
    ledger: Arc<Mutex<Ledger>>,
    missing_pages: MissingPages,
}

impl Accounts {
    /// Creates accounts that share `descriptors` descriptors, a fixed number of mappings, and `mapped_bytes` of address
    /// space, but at most 64 TiB. They pay for no page of shared memory.
    #[must_use]
    pub fn new(descriptors: u64, mapped_bytes: u64) -> Self {
        let free = [descriptors, MAPPINGS_MAX, mapped_bytes.min(MAPPED_BYTES_MAX)];
        let ledger = Ledger { free, projects: BTreeMap::new(), hosts: BTreeMap::new() };
        Self { ledger: Arc::new(Mutex::new(ledger)), missing_pages: MissingPages::Fail }
    }

    /// Sets how the mappings of these accounts treat missing pages.
    #[must_use]
    pub fn with_missing_pages(self, missing_pages: MissingPages) -> Self {
        Self { missing_pages, ..self }
    }

    /// Returns the account of the socket of `host` at the path `socket`.
    #[must_use]
    pub fn of(&self, host: &str, socket: &str) -> Account {
        Account { accounts: self.clone(), host: (None, host.into()), socket: socket.into() }
    }

    fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What the processes that use one socket make the node hold.
#[derive(Clone)]
pub struct Account {
    accounts: Accounts,
    host: HostKey,
    socket: Arc<str>,
}

impl Account {
    /// Returns the account of the same socket as one of `project`. All such accounts together get the
    /// [share](crate::share) of that project.
    #[must_use]
    pub fn in_project(self, project: Option<ProjectNumber>) -> Self {
        Self { host: (project, self.host.1), ..self }
    }

    /// Returns the path of the socket.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.socket
    }

    /// Returns how the mappings of this account treat missing pages.
    #[must_use]
    pub fn missing_pages(&self) -> MissingPages {
        self.accounts.missing_pages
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
        for (index, amount) in amounts.into_iter().enumerate() {
            if amount > 0 && !ledger.admits(self, index, amount) {
                return Err(ShareExceeded { host: self.host.1.to_string(), resource: RESOURCES[index] });
            }
        }
        if amounts != Amounts::default() {
            subtract(&mut ledger.free, amounts);
            if let Some(project) = self.host.0 {
                add(ledger.projects.entry(project).or_default(), amounts);
            }
            let host = ledger.hosts.entry(self.host.clone()).or_default();
            add(&mut host.held, amounts);
            add(host.sockets.entry(Arc::clone(&self.socket)).or_default(), amounts);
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
        const HELD: &str = "a holder has an entry while it has a charge that is not empty";
        let (Account { accounts, host: key, socket }, amounts) = (&self.account, self.amounts);
        if amounts == Amounts::default() {
            return;
        }
        let mut ledger = accounts.lock();
        add(&mut ledger.free, amounts);
        if let Some(project) = key.0
            && subtract(ledger.projects.get_mut(&project).expect(HELD), amounts)
        {
            ledger.projects.remove(&project);
        }
        let host = ledger.hosts.get_mut(key).expect(HELD);
        if subtract(host.sockets.get_mut(socket).expect(HELD), amounts) {
            host.sockets.remove(socket);
        }
        if subtract(&mut host.held, amounts) {
            ledger.hosts.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Take = fn(&Account) -> Result<Charge, ShareExceeded>;

    /// For each resource, how to take one unit, and the number of units that [`accounts`] has.
    const CASES: [(Take, usize); 3] = [
        (|it| it.charge_descriptors(1), 1024),
        (|it| it.charge_mapping(4096), MAPPINGS_MAX as usize),
        (|it| it.charge_mapping(64 << 30), 1024),
    ];

    fn accounts() -> Accounts {
        Accounts::new(1024, u64::MAX)
    }

    fn fill(account: &Account, take: Take) -> Vec<Charge> {
        std::iter::from_fn(|| take(account).ok()).collect()
    }

    /// Returns the accounts of `count` sockets of `host`, each with the charge for its listener.
    fn listen(accounts: &Accounts, host: &str, count: usize) -> Vec<Charge> {
        (0..count).map(|index| accounts.of(host, &index.to_string()).charge_descriptors(1).unwrap()).collect()
    }

    #[test]
    fn a_host_gets_half_of_what_the_others_leave() {
        for (take, total) in CASES {
            let accounts = accounts();
            let fill_host = |host: &str| {
                let listeners = listen(&accounts, host, 16);
                listeners.iter().flat_map(|it| fill(it.account(), take)).collect::<Vec<_>>()
            };
            let first = fill_host("first");
            let second = fill_host("second");
            assert!((total * 15 / 32..=total / 2).contains(&first.len()), "{}", first.len());
            assert!((total * 7 / 32..=(total - first.len()) / 2).contains(&second.len()), "{}", second.len());
            let count = first.len();
            drop((first, second));
            assert!(accounts.lock().hosts.is_empty());
            assert_eq!(fill_host("second").len(), count);
        }
    }

    #[test]
    fn a_socket_gets_its_part_whatever_the_others_of_its_host_take() {
        for (take, total) in CASES {
            let accounts = accounts();
            let listeners = listen(&accounts, "host", 16);
            let taken: Vec<_> = listeners.iter().map(|it| fill(it.account(), take)).collect();
            // The listener of a socket has one unit of its part of the descriptors.
            assert!(taken.iter().all(|it| it.len() + 1 >= total / 4 / 16));
            let added_later = fill(&accounts.of("host", "new"), take);
            assert_eq!(added_later.len(), total / 4 / 17);
        }
    }

    #[test]
    fn one_socket_leaves_much_more_than_their_parts_to_the_others() {
        let accounts = accounts();
        let listeners = listen(&accounts, "host", 16);
        let taken: Vec<_> = listeners[..2].iter().map(|it| fill(it.account(), CASES[0].0)).collect();
        assert_eq!((taken[0].len(), taken[1].len()), (143, 79));
    }

    #[test]
    fn a_socket_cannot_map_more_than_its_share_of_a_small_address_space() {
        let account = Accounts::new(0, 8 << 30).of("host", "socket");
        let _held = account.charge_mapping(3 << 30).unwrap();
        assert!(account.charge_mapping(4096).is_err() && account.charge_mapping(u64::MAX).is_err());
    }

    #[test]
    fn the_parts_of_a_charge_end_separately() {
        let accounts = Accounts::new(100, u64::MAX);
        let mut charge = accounts.of("host", "socket").charge_descriptors(10).unwrap();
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
            for listener in &listen(&accounts, name, disks) {
                let account = listener.account();
                charges.push(account.charge_descriptors(8 + 3 * queues).unwrap());
                // The memory has a few small regions, and a dirty log.
                let sizes = [640 << 10, 256 << 10, 2 << 30, bytes, bytes >> 15];
                charges.extend(sizes.map(|size| account.charge_mapping(size).unwrap()));
            }
        };
        (0..1000).for_each(|index| start(&format!("small{index}"), 2, 4, 6 << 30));
        start("huge", 16, 64, 1400 << 30);
    }

    #[test]
    fn a_project_with_many_hosts_leaves_half_of_each_account_total() {
        for (take, total) in CASES {
            let accounts = accounts();
            let fill_host = |project: u16, host: usize| {
                fill(&accounts.of(&host.to_string(), "socket").in_project(ProjectNumber::new(project)), take)
            };
            let greedy: Vec<_> = (0..100).map(|host| fill_host(1, host)).collect();
            assert_eq!(greedy[0].len(), total * 3 / 16);
            assert!((total / 2 - 4..=total / 2).contains(&greedy.iter().map(Vec::len).sum::<usize>()));
            assert!(fill_host(2, 0).len() >= total * 3 / 32);
            drop(greedy);
            let ledger = accounts.lock();
            assert!(ledger.hosts.is_empty() && ledger.projects.is_empty());
        }
    }
}
