//! Per-host buffer quotas, so that no host can exhaust a pool.
//!
//! In each size class a host may hold [`QUOTA_RATIO`] times as many buffers as it leaves free, over all
//! its connections and commands. Its first buffer is always granted if one is free. A greedy host therefore
//! gets 80 %, a second one 80 % of the rest, and a light user still finds buffers. Urgent allocations have a
//! higher quota ([`URGENT_QUOTA_RATIO`]), so that ordinary ones cannot block them.
//!
//! A project can have any number of hosts, so its hosts together have a quota too. That one is [`PROJECT_FACTOR`] times
//! that of a host, so that one greedy host leaves buffers for the other hosts of its project.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU16, Ordering};

use super::CLASS_BYTES;
use crate::cross_thread::{AtomicBool, AtomicU32, AtomicU64};
use crate::share::ProjectNumber;

/// Maximum ratio of a host's buffers to the free buffers.
const QUOTA_RATIO: usize = 4;
/// Maximum ratio of a host's buffers to the free buffers, for urgent allocations.
const URGENT_QUOTA_RATIO: usize = 16;
/// The ratios of a project are this many times those of a host.
const PROJECT_FACTOR: usize = 2;
/// The associativity of the account table.
const WAYS: usize = 8;
// The time that loom takes grows with the number of atomics.
const SETS: usize = if cfg!(feature = "loom") { 2 } else { 128 };
const PROJECTS: usize = if cfg!(feature = "loom") { 0 } else { ProjectNumber::MAX as usize };

/// The party to which buffers are charged. A host is identified by its IP address, which is known before the
/// host sends its name; an unauthenticated host could also claim any number of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BufOwner(u64);

/// The bit of a [`BufOwner`] that marks an urgent allocation.
const URGENT: u64 = 1 << 63;
/// The position of the [`ProjectNumber`] in a [`BufOwner`]. The bits below it identify the host.
const PROJECT_SHIFT: u32 = 48;
/// The bit of a [`BufOwner`] that marks an IPv6 address, whose hash is in the lower bits.
const IPV6: u64 = 1 << 47;
/// Without [`IPV6`], the bit that marks a local socket. The lower bits have its number, or else an IPv4 address.
const SOCKET: u64 = 1 << 46;

impl BufOwner {
    /// The node itself, which has no quota.
    pub const NODE: Self = Self(0);

    /// Returns the owner as an integer, for transmission to another node.
    #[must_use]
    pub const fn to_bits(self) -> u64 {
        self.0
    }

    /// Returns the owner for a result of [`Self::to_bits`].
    #[must_use]
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns this owner with the urgent quota, for unsolicited data. Until such data has a buffer, it
    /// blocks everything behind it on the connection.
    #[must_use]
    pub const fn urgent(self) -> Self {
        if self.0 == 0 { self } else { Self(self.0 | URGENT) }
    }

    /// Returns the owner for the host at `address`. An IPv4 address collides with no other owner. IPv6 addresses can be
    /// made to collide with each other, and then share one quota if they are in the same project.
    #[must_use]
    pub fn for_address(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => Self(u64::from(address.to_bits()).max(1)),
            IpAddr::V6(address) => {
                let network = (address.to_bits() >> 64) as u64;
                let host = address.to_bits() as u64;
                let hash = network.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ host;
                Self(IPV6 | ((hash ^ (hash >> 47)) % IPV6))
            }
        }
    }

    /// Returns the owner for the processes at a local socket. `number` counts the sockets of a reactor.
    #[must_use]
    pub const fn for_socket(number: u64) -> Self {
        Self(SOCKET | (number % SOCKET))
    }

    /// Returns this host as one of `project`. Its buffers then count for that project too.
    #[must_use]
    pub fn in_project(self, project: Option<ProjectNumber>) -> Self {
        let number = u64::from(project.map_or(0, ProjectNumber::get));
        Self((self.0 & URGENT) | (number << PROJECT_SHIFT) | (self.0 % (1 << PROJECT_SHIFT)))
    }

    #[inline]
    fn project(self) -> Option<ProjectNumber> {
        ProjectNumber::new(((self.0 & !URGENT) >> PROJECT_SHIFT) as u16)
    }
}

/// The indexes of the accounts that pay for the buffers of one owner.
#[derive(Clone, Copy)]
pub(super) struct Payers {
    pub host: usize,
    /// `None` outside a project, and if `host` is itself the account of the project.
    project: Option<usize>,
}

/// The accounts to which a buffer is charged: those of [`Payers`].
pub(super) struct Charge([AtomicU16; 2]);

impl Charge {
    const NONE: u16 = u16::MAX;

    pub const fn none() -> Self {
        Self([const { AtomicU16::new(Self::NONE) }; 2])
    }
}

/// The accounts of a pool: a table of [`SETS`] sets for hosts, then one account for the hosts outside all projects that
/// find their set full, then one for each project. Only the pool's reactor allocates for hosts, but any thread may free.
pub(super) struct Accounts(Box<[Account]>);

/// One host's buffer counts. Reserved for that host while it holds any buffer.
#[derive(Default)]
struct Account {
    owner: AtomicU64,
    held: [AtomicU32; CLASS_BYTES.len()],
    /// Set while the host waits for one of its own buffers to be freed.
    is_waiting: AtomicBool,
}

impl Account {
    #[inline]
    fn held(&self, class: usize) -> usize {
        self.held[class].load(Ordering::SeqCst) as usize
    }

    fn is_idle(&self) -> bool {
        (0..CLASS_BYTES.len()).all(|class| self.held(class) == 0)
    }
}

impl Accounts {
    pub fn new() -> Self {
        let count = SETS * WAYS + 1 + PROJECTS;
        Self(std::iter::repeat_with(Account::default).take(count).collect())
    }

    /// Returns the accounts of a host. A tenant can choose addresses that fill any set, so a host that finds its set
    /// full shares an account only with hosts of its own project.
    #[inline]
    pub fn find(&self, owner: BufOwner) -> Payers {
        let key = owner.0 & !URGENT;
        let set = (key.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize % SETS * WAYS;
        let ways = &self.0[set..set + WAYS];
        let way =
            ways.iter().position(|account| account.owner.load(Ordering::Relaxed) == key).or_else(|| {
                let idle = ways.iter().position(Account::is_idle)?;
                ways[idle].owner.store(key, Ordering::Relaxed);
                Some(idle)
            });
        let project = owner.project().map(|number| SETS * WAYS + usize::from(number.get()));
        match way {
            Some(way) => Payers { host: set + way, project },
            None => Payers { host: project.unwrap_or(SETS * WAYS), project: None },
        }
    }

    /// Returns how many buffers of `class` must remain free after `owner`, whose accounts are `payers`, takes one more.
    #[inline]
    pub fn free_required(&self, payers: Payers, owner: BufOwner, class: usize) -> usize {
        let required = |account: usize, factor: usize| match self.0[account].held(class) {
            0 => 0,
            held if owner.0 & URGENT == 0 => (held + 1).div_ceil(factor * QUOTA_RATIO),
            held => (held + 1).div_ceil(factor * URGENT_QUOTA_RATIO),
        };
        required(payers.host, 1).max(payers.project.map_or(0, |account| required(account, PROJECT_FACTOR)))
    }

    /// Charges a buffer of `class` to `payers`.
    #[inline]
    pub fn take(&self, payers: Payers, class: usize, charge: &Charge) {
        for (account, slot) in [Some(payers.host), payers.project].into_iter().zip(&charge.0) {
            if let Some(account) = account {
                self.0[account].held[class].fetch_add(1, Ordering::SeqCst);
                slot.store(account as u16, Ordering::Relaxed);
            }
        }
    }

    /// Credits a freed buffer to its accounts, and returns those.
    #[inline]
    pub fn credit(&self, class: usize, charge: &Charge) -> Option<Payers> {
        let [host, project] = charge.0.each_ref().map(|slot| {
            let account = usize::from(slot.load(Ordering::Relaxed));
            self.0.get(account)?.held[class].fetch_sub(1, Ordering::SeqCst);
            slot.store(Charge::NONE, Ordering::Relaxed);
            Some(account)
        });
        Some(Payers { host: host?, project })
    }

    /// Returns true if the account holds roughly its quota of the `limit` buffers of `class`. Such a host
    /// waits for its own buffers and should not be woken whenever another host frees one.
    pub fn is_near_quota(&self, account: usize, class: usize, limit: usize) -> bool {
        4 * self.0[account].held(class) >= 3 * limit
    }

    /// Marks the account's host as waiting for one of its own buffers.
    pub fn wait(&self, account: usize) {
        self.0[account].is_waiting.store(true, Ordering::SeqCst);
    }

    /// Clears the waiting marks of `payers`. Returns true if one was set.
    #[inline]
    pub fn take_waiting(&self, payers: Payers) -> bool {
        let take = |account: usize| {
            let is_waiting = &self.0[account].is_waiting;
            is_waiting.load(Ordering::SeqCst) && is_waiting.swap(false, Ordering::SeqCst)
        };
        take(payers.host) | payers.project.is_some_and(take)
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::task::{Context, Wake, Waker};

    use super::*;
    use crate::buf::{BufMut, BufPool, PoolPlan};

    fn host(last: u8) -> BufOwner {
        BufOwner::for_address([10, 0, 0, last].into())
    }

    fn all(pool: &BufPool, host: BufOwner) -> Vec<BufMut> {
        std::iter::from_fn(|| pool.try_alloc_for(host, 1)).collect()
    }

    #[test]
    fn each_greedy_host_gets_80_percent_of_the_remainder() {
        let pool = BufPool::on_heap(PoolPlan { limits: [20, 0, 0, 0, 0] });
        for _ in 0..3 {
            let hosts: Vec<_> = (1..4).map(|last| all(&pool, host(last))).collect();
            assert_eq!(hosts.iter().map(Vec::len).collect::<Vec<_>>(), [16, 3, 1]);
            // Buffers are credited even if they are frozen, sliced and freed on another thread.
            for buf in hosts.into_iter().flatten() {
                let buf = buf.freeze();
                let window = buf.slice(0, 1);
                std::thread::spawn(move || drop(window)).join().unwrap();
            }
        }
        assert_eq!(all(&pool, BufOwner::NODE).len(), 20);
    }

    #[test]
    fn urgent_allocations_have_a_higher_quota() {
        let pool = BufPool::on_heap(PoolPlan { limits: [17, 0, 0, 0, 0] });
        let ordinary = all(&pool, host(1));
        let urgent = all(&pool, host(1).urgent());
        assert_eq!((ordinary.len(), urgent.len()), (13, 3));
        assert!(pool.try_alloc_for(host(2), 1).is_some());
    }

    #[test]
    fn the_quota_applies_per_size_class() {
        let pool = BufPool::on_heap(PoolPlan { limits: [10, 5, 0, 0, 5] });
        let held = all(&pool, host(1));
        assert_eq!(held.len(), 8 + 4 + 4);
        assert!(pool.try_alloc_for(host(2), super::super::MAX_BYTES).is_some());
    }

    #[derive(Default)]
    struct Wakes(AtomicUsize);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_host_at_its_quota_is_woken_only_by_its_own_buffers() {
        let pool = BufPool::on_heap(PoolPlan { limits: [5, 0, 0, 0, 0] });
        let mut greedy = all(&pool, host(1));
        let other = all(&pool, host(2));
        let (wakes, is_waiting) = (Arc::new(Wakes::default()), Arc::new(Wakes::default()));
        let (own, any) = (Waker::from(Arc::clone(&wakes)), Waker::from(Arc::clone(&is_waiting)));
        let mut more = pin!(pool.for_owner(host(1)).alloc(1));
        let mut first = pin!(pool.for_owner(host(3)).alloc(1));
        assert!(more.as_mut().poll(&mut Context::from_waker(&own)).is_pending());
        assert!(first.as_mut().poll(&mut Context::from_waker(&any)).is_pending());
        drop(other);
        assert_eq!((wakes.0.load(Ordering::Relaxed), is_waiting.0.load(Ordering::Relaxed)), (0, 1));
        assert!(first.as_mut().poll(&mut Context::from_waker(&any)).is_ready());
        greedy.truncate(2);
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
        assert!(more.as_mut().poll(&mut Context::from_waker(&own)).is_ready());
    }

    #[test]
    fn a_host_at_its_quota_of_one_size_is_woken_by_a_larger_buffer() {
        let pool = BufPool::on_heap(PoolPlan { limits: [1, 1, 0, 0, 0] });
        let [_own, larger] = [1, 2].map(|last| pool.try_alloc_for(host(last), 1).unwrap());
        let wakes = Arc::new(Wakes::default());
        let mut more = pin!(pool.for_owner(host(1)).alloc(1));
        assert!(more.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&wakes)))).is_pending());
        drop(larger);
        assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
    }

    #[test]
    fn hosts_in_one_network_have_different_owners() {
        let at = |text: &str| BufOwner::for_address(text.parse().unwrap());
        assert_eq!(at("192.0.2.1"), at("::ffff:192.0.2.1"));
        assert_ne!(at("192.0.2.1"), at("192.0.2.2"));
        assert_ne!(at("2001:db8::1"), at("2001:db8::2"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:1::1"));
        assert_ne!(at("192.0.2.1"), at("::c000:201"));
        assert_ne!(at("192.0.2.1"), BufOwner::for_socket(0xC000_0201));
    }

    #[test]
    fn hosts_share_accounts_when_the_table_is_full() {
        let pool = BufPool::on_heap(PoolPlan { limits: [4096, 0, 0, 0, 0] });
        let hosts = (0..2000_u32)
            .map(|n| BufOwner::for_address(std::net::Ipv4Addr::from_bits(0x0A00_0000 + n).into()));
        let held: Vec<_> = hosts.map(|host| pool.try_alloc_for(host, 1).unwrap()).collect();
        drop(held);
        assert_eq!(all(&pool, host(1)).len(), 3276);
    }

    fn tenant(project: u16, number: u32) -> BufOwner {
        BufOwner::for_address(std::net::Ipv4Addr::from_bits(number).into())
            .in_project(ProjectNumber::new(project))
    }

    #[test]
    fn a_project_with_many_addresses_leaves_buffers_for_others() {
        let pool = BufPool::on_heap(PoolPlan { limits: [99, 0, 0, 0, 0] });
        // The second round finds everything credited.
        for _ in 0..2 {
            let mut held: Vec<_> = (1..=50).map(|number| all(&pool, tenant(1, number))).collect();
            assert_eq!(held[..3].iter().map(Vec::len).collect::<Vec<_>>(), [79, 9, 0]);
            held.extend((1..=50).map(|number| all(&pool, tenant(1, number).urgent())));
            assert_eq!(held.iter().map(Vec::len).sum::<usize>(), 96);
            assert_eq!(all(&pool, tenant(2, 1)).len(), 2);
        }
    }

    #[test]
    fn a_project_that_fills_the_table_shares_no_account_with_another() {
        let accounts = Accounts::new();
        let charge = |owner| {
            let payers = accounts.find(owner);
            accounts.take(payers, 0, &Charge::none());
            payers.host
        };
        let taken: Vec<usize> = (1..=20_000).map(|number| charge(tenant(1, number))).collect();
        assert!((0..SETS * WAYS).all(|account| taken.contains(&account)));
        assert!(!taken.contains(&charge(tenant(2, 1))) && !taken.contains(&charge(tenant(0, 1))));
    }
}
