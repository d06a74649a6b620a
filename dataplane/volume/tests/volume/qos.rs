//! Limits and fair shares in simulated time, on a disk of bounded speed.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn, ready};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ashlar_env::disk::{Disk, DiskError, DiskInfo, Durability};
use ashlar_env::join::join;
use ashlar_env::reservation::HostId;
use ashlar_env::units::{BlockRange, BlockSize, ByteRange, Lba, VolumeId};
use ashlar_env::volume::{InitiatorKey, Issuer, Operation, Outcome, VolumeInfo, WritePolicy};
use ashlar_env::{Buf, BufMut, Clock, Instant, Spawn, Volume, VolumeError};
use ashlar_sim::{Profile, Sim, SimEnv};
use ashlar_volume::qos::{Admission, FairShare, Limiter, Limits, RateLimit, RateLimits, Throttle, Throttled};
use ashlar_volume::{BlockVolume, NoStore, OperationResult, Reservations, Settings, Start, scratch_pool};

const BLOCK: u64 = 4096;

/// A volume behind its rate limits.
#[derive(Clone)]
struct Served {
    admission: Admission<SimEnv>,
    volume: BlockVolume<SimEnv, FixedLatencyDisk>,
}

impl Volume for Served {
    fn info(&self) -> VolumeInfo {
        self.volume.info()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = OperationResult> + 'static {
        if let Some(delay) = self.admission.enter(issuer, &operation, || self.info().block_size) {
            let volume = self.volume.clone();
            return delay.then(move || volume.start(issuer, operation));
        }
        Throttled::Running(self.volume.start(issuer, operation))
    }

    fn abort_queued(&self, issuer: Issuer) {
        self.admission.abort_queued(issuer);
    }

    fn set_write_policy(&self, issuer: Issuer, policy: WritePolicy) {
        self.admission.throttle().set_write_policy(issuer, policy);
    }
}

/// A disk that serves a fixed number of commands in parallel, FIFO, with a constant service time.
#[derive(Clone)]
struct FixedLatencyDisk {
    env: SimEnv,
    service: Duration,
    free_at: Rc<RefCell<Vec<Instant>>>,
}

impl FixedLatencyDisk {
    fn new(env: &SimEnv, channels: usize, service: Duration) -> Self {
        let free_at = Rc::new(RefCell::new(vec![Instant(0); channels]));
        Self { env: env.clone(), service, free_at }
    }

    fn work(&self) -> impl Future<Output = ()> + 'static {
        let mut channels = self.free_at.borrow_mut();
        let first = channels.iter_mut().min().expect("the disk has at least one channel");
        *first = (*first).max(self.env.now()).plus(self.service);
        self.env.sleep_until(*first)
    }

    fn done(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        let work = self.work();
        async move {
            work.await;
            Ok(())
        }
    }
}

impl Disk for FixedLatencyDisk {
    fn info(&self) -> DiskInfo {
        DiskInfo {
            size_bytes: 1 << 30,
            block_bytes: BLOCK as u32,
            physical_block_bytes: BLOCK as u32,
            volatile_cache: true,
            read_only: false,
            discard_granularity_bytes: BLOCK as u32,
            discard_zeroes: true,
            atomic_write_bytes: 0,
        }
    }

    /// Takes a command for every 16 KiB, and returns the number of each block in its first bytes.
    fn read(&self, start: u64, mut buf: BufMut) -> impl Future<Output = Result<BufMut, DiskError>> + 'static {
        let work = buf.chunks(16 << 10).skip(1).fold(self.work(), |_, _| self.work());
        for (number, block) in (start / BLOCK..).zip(buf.chunks_mut(BLOCK as usize)) {
            block[..8].copy_from_slice(&number.to_le_bytes());
        }
        async move {
            work.await;
            Ok(buf)
        }
    }

    fn write(&self, _: u64, _: Buf, _: Durability) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.done()
    }

    fn flush(&self) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Ok(()))
    }

    fn discard(&self, _: ByteRange) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.done()
    }

    fn write_zeroes(
        &self,
        _: ByteRange,
        _: bool,
        _: Durability,
    ) -> impl Future<Output = Result<(), DiskError>> + 'static {
        self.done()
    }

    fn resize(&self, _: u64) -> impl Future<Output = Result<(), DiskError>> + 'static {
        ready(Err(DiskError::Unsupported))
    }
}

fn id(n: u128) -> VolumeId {
    VolumeId(uuid::Uuid::from_u128(n))
}

fn serve(
    env: &SimEnv,
    n: u128,
    disk: FixedLatencyDisk,
    throttle: &Throttle<SimEnv>,
    shares: Option<&FairShare>,
) -> Served {
    let settings = Settings {
        id: id(n),
        block_size: BlockSize::B4096,
        read_only: false,
        reservations: Reservations::default().into(),
        scratch: scratch_pool(),
    };
    let volume = BlockVolume::new(env.clone(), disk, settings, NoStore).unwrap();
    if let Some(shares) = shares {
        volume.share(shares);
    }
    Served { admission: Admission::new(id(n), throttle.clone()), volume }
}

fn host(name: &str, queue: u16) -> Issuer {
    Issuer { initiator: InitiatorKey::from_name(name), queue, ..Issuer::new(HostId([1; 16]), 1) }
}

fn read_at(block: u64) -> Operation {
    Operation::Read { range: BlockRange::new(Lba(block), 1).unwrap() }
}

/// The latency of each command of a host.
type Times = Rc<RefCell<Vec<Duration>>>;

/// A host that keeps `depth` reads in flight until `end`.
fn load(env: &SimEnv, volume: &Served, issuer: Issuer, depth: u64, end: Instant) -> Times {
    let times = Times::default();
    for n in 0..depth {
        let (env, volume, times) = (env.clone(), volume.clone(), Rc::clone(&times));
        env.clone().spawn(async move {
            while env.now() < end {
                let began = env.now();
                volume.execute(issuer, read_at(n)).await.unwrap();
                times.borrow_mut().push(env.now().since(began));
            }
        });
    }
    times
}

fn p99(times: &Times) -> Duration {
    let mut times = times.borrow().clone();
    times.sort_unstable();
    assert!(times.len() > 30, "only {} commands", times.len());
    times[times.len() * 99 / 100]
}

fn in_simulation<F: Future<Output = ()> + 'static>(test: impl FnOnce(SimEnv) -> F + 'static) {
    let sim = Sim::new(7, Profile::fault_free());
    let control = sim.control();
    let node = control.node("node", 1);
    let done = Rc::new(Cell::new(false));
    let ended = Rc::clone(&done);
    control.goal_on(node, 0, move |env| async move {
        test(env).await;
        ended.set(true);
    });
    sim.run().unwrap_or_else(|failure| panic!("{failure}"));
    assert!(done.get());
}

fn rate_limit(rate: u64, burst: u64) -> Option<RateLimit> {
    Some(RateLimit { rate, burst })
}

fn ios(rate: u64, burst: u64) -> RateLimits {
    RateLimits { ios: rate_limit(rate, burst), bytes: None }
}

fn limiter(rates: RateLimits, env: &SimEnv) -> Arc<Limiter> {
    Limiter::updated(rates, None, env.now())
}

fn seconds(n: u64) -> Duration {
    Duration::from_secs(n)
}

#[test]
fn two_hosts_share_a_limited_volume_and_none_starves() {
    in_simulation(|env| async move {
        let throttle = Throttle::new(env.clone());
        let volume =
            serve(&env, 1, FixedLatencyDisk::new(&env, 64, Duration::from_micros(100)), &throttle, None);
        let limited = limiter(ios(1000, 10), &env);
        throttle.set(Arc::new(Limits { volumes: [(id(1), limited.clone())].into(), ..Limits::default() }));
        let end = env.now().plus(seconds(3));
        let noisy = load(&env, &volume, host("noisy", 1), 128, end);
        let quiet = load(&env, &volume, host("quiet", 1), 1, end);
        env.sleep_until(end).await;
        let (noisy, quiet) = (noisy.borrow().len(), quiet.borrow().len());
        assert!(noisy + quiet <= 3000 + 10 + 1, "{noisy} and {quiet}");
        assert!(noisy + quiet >= 2990, "{noisy} and {quiet}");
        assert!(quiet >= 1300, "the hosts are served alternately: {noisy} and {quiet}");
        let (waited, time) = limited.waits.get();
        assert!(waited >= 2900 && time > seconds(100), "{waited} {time:?}");
    });
}

#[test]
fn a_host_limit_spans_all_volumes_and_counts_bytes() {
    in_simulation(|env| async move {
        let throttle = Throttle::new(env.clone());
        let disk = FixedLatencyDisk::new(&env, 64, Duration::from_micros(100));
        let (one, two) =
            (serve(&env, 1, disk.clone(), &throttle, None), serve(&env, 2, disk, &throttle, None));
        let of_host = limiter(RateLimits { ios: None, bytes: rate_limit(4 << 20, 64 << 10) }, &env);
        let of_volume = limiter(ios(300, 1), &env);
        throttle.set(Arc::new(Limits {
            volumes: [(id(2), of_volume)].into(),
            hosts: [(InitiatorKey::from_name("esx"), of_host)].into(),
            ..Limits::default()
        }));
        let end = env.now().plus(seconds(2));
        let first = load(&env, &one, host("esx", 1), 16, end);
        let second = load(&env, &two, host("esx", 2), 16, end);
        let other = load(&env, &one, host("other", 1), 1, end);
        env.sleep_until(end).await;
        let (first, second) = (first.borrow().len() as u64, second.borrow().len() as u64);
        let bytes = (first + second) * BLOCK;
        assert!(bytes <= (8 << 20) + (64 << 10), "{bytes}");
        assert!(bytes >= (8 << 20) - (64 << 10), "{bytes}");
        assert!((500..=601).contains(&second), "both limits apply: {second}");
        assert!(
            p99(&other) < Duration::from_micros(400),
            "a host without a limit is not throttled: {:?}",
            p99(&other)
        );
    });
}

/// Returns the p99 latency of a volume at queue depth 1 while another runs at `depth`, and the number of
/// commands that the other completed.
fn noisy_neighbour(depth: u64, channels: usize, shared: Option<u32>) -> (Duration, usize) {
    let seen = Rc::new(Cell::new((Duration::ZERO, 0)));
    let out = Rc::clone(&seen);
    in_simulation(move |env| async move {
        let throttle = Throttle::new(env.clone());
        let disk = FixedLatencyDisk::new(&env, channels, Duration::from_micros(200));
        let shares = shared.map(FairShare::new);
        let noisy = serve(&env, 1, disk.clone(), &throttle, shares.as_ref());
        let quiet = serve(&env, 2, disk, &throttle, shares.as_ref());
        let end = env.now().plus(seconds(1));
        let flood = load(&env, &noisy, host("noisy", 1), depth, end);
        let times = load(&env, &quiet, host("quiet", 1), 1, end);
        env.sleep_until(end).await;
        let flooded = flood.borrow().len();
        out.set((p99(&times), flooded));
    });
    seen.get()
}

#[test]
fn a_noisy_neighbour_at_most_doubles_the_latency() {
    for channels in [1, 8, 32] {
        let (alone, _) = noisy_neighbour(0, channels, Some(channels as u32));
        let (contended, flooded) = noisy_neighbour(128, channels, Some(channels as u32));
        println!(
            "{channels} channels: p99 {alone:?} alone, {contended:?} next to depth 128 ({flooded} done)"
        );
        assert!(contended <= 2 * alone, "{channels}: {contended:?} against {alone:?}");
        // Fair sharing does not leave the disk idle, apart from the simulator's scheduling delays.
        assert!(flooded >= channels * 5000 / 4, "{channels}: {flooded}");
        // Control: without fair sharing, latency is much worse.
        let (unshared, _) = noisy_neighbour(128, channels, None);
        assert!(unshared * 2 >= alone * 5, "{channels}: {unshared:?} against {alone:?}");
    }
}

#[test]
fn a_scan_is_read_in_parts_while_it_delays_a_reader() {
    const SCANNED_BLOCKS: u64 = 250;
    const SERVICE: Duration = Duration::from_micros(100);
    for depth in [1, 4] {
        in_simulation(move |env| async move {
            let (throttle, shares) = (Throttle::new(env.clone()), FairShare::new(32));
            let disk = FixedLatencyDisk::new(&env, 4, SERVICE);
            let scanned = serve(&env, 1, disk.clone(), &throttle, Some(&shares));
            let quiet = serve(&env, 2, disk, &throttle, Some(&shares));
            // Returns the number of reads in one second.
            let scan = async || {
                let end = env.now().plus(seconds(1));
                let reads = join((0..depth).map(async |first| {
                    let (range, mut reads) = (BlockRange::new(Lba(first), SCANNED_BLOCKS).unwrap(), 0);
                    while env.now() < end {
                        let read = scanned.execute(host("scanner", 1), Operation::Read { range }).await;
                        let Ok(Outcome::Data(data)) = read else { panic!("{read:?}") };
                        let numbers = data
                            .chunks(BLOCK as usize)
                            .map(|it| u64::from_le_bytes(*it.first_chunk().unwrap()));
                        assert!(numbers.eq(first..first + SCANNED_BLOCKS));
                        reads += 1;
                    }
                    reads
                }));
                reads.await.into_iter().sum::<u64>()
            };
            let alone = scan().await;
            let times = load(&env, &quiet, host("quiet", 1), 1, env.now().plus(seconds(1)));
            let beside = scan().await;
            println!(
                "depth {depth}: {alone} reads alone, {beside} beside a reader with a p99 of {:?}",
                p99(&times)
            );
            // A whole read occupies the disk for 16 service times.
            assert!(p99(&times) <= 4 * SERVICE, "depth {depth}: {:?}", p99(&times));
            assert!(beside * 3 >= alone, "depth {depth}: {beside} reads against {alone}");
        });
    }
}

#[test]
fn the_bound_adapts_to_the_parallelism_of_the_disk() {
    for channels in [8, 16, 64] {
        let (alone, _) = noisy_neighbour(0, channels, Some(128));
        let (contended, flooded) = noisy_neighbour(128, channels, Some(128));
        let (_, unshared) = noisy_neighbour(128, channels, None);
        assert!(contended <= 2 * alone, "{channels}: {contended:?} against {alone:?}");
        assert!(flooded * 3 >= unshared * 2, "{channels}: {flooded} against {unshared}");
    }
}

/// Polls `future` once and returns its output if it is ready.
async fn now<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    poll_fn(|cx| match pin!(&mut *future).poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending => Poll::Ready(None),
    })
    .await
}

#[test]
fn throttled_operations_are_aborted_immediately() {
    in_simulation(|env| async move {
        let throttle = Throttle::new(env.clone());
        let volume =
            serve(&env, 1, FixedLatencyDisk::new(&env, 4, Duration::from_micros(10)), &throttle, None);
        let slow = limiter(ios(1, 1), &env);
        throttle.set(Arc::new(Limits { volumes: [(id(1), slow.clone())].into(), ..Limits::default() }));
        volume.execute(host("a", 1), read_at(0)).await.unwrap();
        let issue = |queue| Box::pin(volume.execute(host("a", queue), read_at(1)));
        let (mut one, mut two, mut three, mut other) = (issue(1), issue(1), issue(1), issue(2));
        for waits in [&mut one, &mut two, &mut three, &mut other] {
            assert!(now(waits).await.is_none());
        }
        assert_eq!(throttle.waiting(), 4);
        // Flushes never wait, and a dropped operation leaves the queue.
        volume.execute(host("a", 1), Operation::Flush).await.unwrap();
        drop(two);
        assert_eq!(throttle.waiting(), 3);
        volume.abort_queued(host("a", 1));
        assert!(matches!(now(&mut one).await, Some(Err(VolumeError::Aborted))));
        assert!(matches!(now(&mut three).await, Some(Err(VolumeError::Aborted))));
        assert_eq!(throttle.waiting(), 1);
        // The aborted operations' tokens are refunded to the remaining one, which was fourth in the queue.
        let began = env.now();
        other.await.unwrap();
        assert!(env.now().since(began) <= Duration::from_millis(1001));
        assert_eq!(throttle.waiting(), 0);
    });
}

#[test]
fn paused_writes_do_not_start_when_admitted() {
    in_simulation(|env| async move {
        let throttle = Throttle::new(env.clone());
        let volume =
            serve(&env, 1, FixedLatencyDisk::new(&env, 4, Duration::from_micros(10)), &throttle, None);
        throttle.set(Arc::new(Limits {
            volumes: [(id(1), limiter(ios(1, 1), &env))].into(),
            ..Limits::default()
        }));
        volume.execute(host("a", 1), read_at(0)).await.unwrap();
        let zero = |queue| {
            let range = BlockRange::new(Lba(1), 1).unwrap();
            let durability = Durability::Cached;
            let operation = Operation::WriteZeroes { range, free: false, durability };
            Box::pin(volume.execute(host("a", queue), operation))
        };
        let (mut held, mut read, mut other) =
            (zero(1), Box::pin(volume.execute(host("a", 1), read_at(1))), zero(2));
        for waits in [&mut held, &mut other] {
            assert!(now(waits).await.is_none());
        }
        assert!(now(&mut read).await.is_none());
        volume.set_write_policy(host("a", 1), WritePolicy::Pause);
        // The paused write blocks neither reads on its queue nor other queues.
        (&mut read).await.unwrap();
        (&mut other).await.unwrap();
        env.sleep_until(env.now().plus(seconds(10))).await;
        assert!(now(&mut held).await.is_none());
        volume.set_write_policy(host("a", 1), WritePolicy::Run);
        (&mut held).await.unwrap();
        // An admitted but paused write can be aborted too.
        zero(1).await.unwrap();
        let mut late = zero(1);
        assert!(now(&mut late).await.is_none());
        volume.set_write_policy(host("a", 1), WritePolicy::Pause);
        env.sleep_until(env.now().plus(seconds(10))).await;
        volume.abort_queued(host("a", 1));
        assert!(matches!(now(&mut late).await, Some(Err(VolumeError::Aborted))));
        // Pausing also applies without a rate limit, as for the next step of a long command.
        throttle.set(Arc::default());
        let mut next = zero(1);
        assert!(now(&mut next).await.is_none());
        volume.set_write_policy(host("a", 1), WritePolicy::Run);
        next.await.unwrap();
        // Once the host is gone, its paused writes are aborted on all volumes.
        volume.set_write_policy(host("a", 1), WritePolicy::Pause);
        let mut last = zero(1);
        assert!(now(&mut last).await.is_none());
        volume.set_write_policy(host("a", 1), WritePolicy::Abort);
        assert!(matches!(last.await, Err(VolumeError::Aborted)));
    });
}

#[test]
fn throttled_writes_do_not_modify_a_withdrawn_volume() {
    in_simulation(|env| async move {
        let throttle = Throttle::new(env.clone());
        let mut volume =
            serve(&env, 1, FixedLatencyDisk::new(&env, 4, Duration::from_micros(10)), &throttle, None);
        throttle.set(Arc::new(Limits {
            volumes: [(id(1), limiter(ios(1, 1), &env))].into(),
            ..Limits::default()
        }));
        let range = BlockRange::new(Lba(1), 1).unwrap();
        let zero = || Operation::WriteZeroes { range, free: false, durability: Durability::Cached };
        let hosts = volume.clone();
        hosts.execute(host("a", 1), read_at(0)).await.unwrap();
        let mut waits = Box::pin(hosts.execute(host("a", 1), zero()));
        assert!(now(&mut waits).await.is_none());
        volume.admission.withdraw();
        assert!(matches!(waits.await, Err(VolumeError::Aborted)));
        // The next step of a long command is aborted too, but a session can still clean up.
        throttle.set(Arc::default());
        assert!(matches!(hosts.execute(host("a", 1), zero()).await, Err(VolumeError::Aborted)));
        hosts.execute(host("a", 1), Operation::Flush).await.unwrap();
        // A new handle has full access.
        volume.admission = Admission::new(id(1), throttle.clone());
        volume.execute(host("b", 1), zero()).await.unwrap();
    });
}

#[test]
fn new_limits_apply_to_queued_operations() {
    in_simulation(|env| async move {
        let throttle = Throttle::new(env.clone());
        let volume =
            serve(&env, 1, FixedLatencyDisk::new(&env, 64, Duration::from_micros(10)), &throttle, None);
        let table = |limiter: &Arc<Limiter>| {
            Arc::new(Limits { volumes: [(id(1), Arc::clone(limiter))].into(), ..Limits::default() })
        };
        let slow = limiter(ios(1, 1), &env);
        throttle.set(table(&slow));
        let ended = Rc::new(Cell::new(0));
        for _ in 0..50 {
            let (volume, ended) = (volume.clone(), Rc::clone(&ended));
            env.spawn(async move {
                let outcome = volume.execute(host("a", 1), read_at(0)).await;
                assert!(matches!(outcome, Ok(Outcome::Data(_))));
                ended.set(ended.get() + 1);
            });
        }
        env.sleep_until(env.now().plus(seconds(2))).await;
        assert!((2..=4).contains(&ended.get()), "{}", ended.get());
        let faster = Limiter::updated(ios(10, 1), Some(&slow), env.now());
        throttle.set(table(&faster));
        env.sleep_until(env.now().plus(seconds(2))).await;
        assert!((20..=26).contains(&ended.get()), "{}", ended.get());
        // As when the node stops.
        throttle.set(Arc::default());
        env.sleep_until(env.now().plus(Duration::from_millis(1))).await;
        assert_eq!((ended.get(), throttle.waiting()), (50, 0));
    });
}
