//! The sites scenario: asynchronous mirroring of a group between two clusters.
//!
//! A run is a sequence of [`Episode`]s, during which each cluster has its own nemesis and the link between them is
//! unreliable. Hosts read every copy of the group, and compare it with the timeline of their own writes. The checks
//! therefore share no code with the transfer.

mod site;
mod timeline;
mod wan;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use ashlar_api::MirrorCommand::{Demote, Failover, Promote};
use ashlar_api::{AddRemoteRequest, CreatePairingTokenRequest, EnableMirrorRequest, MirrorState};
use ashlar_control::service::LocalBoxFuture;
use ashlar_env::timeout::within;
use ashlar_env::{Clock, Rng};
use ashlar_mirror::MirrorService;
pub use ashlar_mirror::PlantedBug;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskFaults, Failure, Prng, Profile, Rate, Report, SimEnv};
use ashlar_state::MirrorRole::{Primary, Replica};
use ashlar_state::{ApiErrorKind, Group, State};
use futures_lite::future::{or, zip};

use super::WORK_TIMEOUT;
use super::nemesis::Fault;
use super::testbed::simulate;
use crate::agenda::{row_of, turns};
use crate::nodes::Planted;
use crate::nodes::plan::NodePlan;
use site::{BLOCKS, Site, group, is_remnant};
use timeline::{Image, Timeline};
use wan::{Uplink, Wan, address_of};

/// Coverage marks: states that a range of seeds must reach between them.
pub const MARKS: &[&str] = &[
    "link: message delayed",
    "link: message lost",
    "link: request duplicated",
    "sites: failback of the difference",
    "sites: new owner of the primary",
    "sites: new owner of the replica",
    "sites: planned failover",
    "sites: promoted during a transfer",
    "sites: recovery point checked",
    "sites: split brain",
];

const INTERVAL_MS: u64 = 1_000;
/// The highest lag without faults: one probe in each direction, and the transfers of two points.
const LAG_MS_MAX: u64 = INTERVAL_MS + 3_500;
/// The granularity of a snapshot's changes.
const BLOCK_BYTES: u64 = 4096;

/// One part of a run. Each begins and ends with a primary and its replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Episode {
    /// Hosts write, while the replica is read through test failovers.
    Steady,
    /// The link breaks during a transfer, and returns.
    Outage,
    /// The sites exchange their roles, while a host keeps trying to write.
    PlannedFailover,
    /// The primary site loses power during a transfer. The replica is promoted and written, and a failback follows.
    SiteLoss,
    /// The link breaks during a transfer. The replica is promoted, both sides are written, and either is discarded.
    SplitBrain,
    /// The replica of an idle primary is promoted and written. That primary must step down without discarding.
    Takeover,
}

impl Episode {
    /// Every episode.
    pub const ALL: [Self; 6] =
        [Self::Steady, Self::Outage, Self::SiteLoss, Self::PlannedFailover, Self::SplitBrain, Self::Takeover];
}

/// The episodes with which the first seeds begin. In these seeds, both owners also lose power, and the link is lossy.
const OPENINGS: [&[Episode]; 2] =
    [&[Episode::SiteLoss, Episode::Steady], &[Episode::PlannedFailover, Episode::SplitBrain]];

struct Plan {
    /// The number of nodes of each site.
    nodes: [usize; 2],
    episodes: Vec<Episode>,
    has_faults: bool,
    bug: Option<PlantedBug>,
    /// Whether the group is encrypted. The sites have different master keys.
    encrypts: bool,
}

/// Runs one seed of random episodes under faults.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run(seed: u64) -> Result<Report, Failure> {
    run_plan("sites_under_random_faults", seed, random_plan(seed))
}

/// Runs one seed like [`run`], with an encrypted group. No device of either site may have plaintext.
///
/// # Errors
/// Returns the first checker failure, with the command that reproduces it.
pub fn run_encrypted(seed: u64) -> Result<Report, Failure> {
    run_plan("encrypted_mirror", seed, Plan { encrypts: true, ..random_plan(seed) })
}

fn random_plan(seed: u64) -> Plan {
    let rng = &mut Prng::split(seed, "episodes", 0);
    let scripted = row_of(&OPENINGS, seed);
    let mut any = || Episode::ALL[rng.index(Episode::ALL.len())];
    let episodes = turns(scripted, 3).map(|episode| episode.unwrap_or_else(&mut any)).collect();
    let nodes = [[3, 3], [3, 3], [3, 1], [1, 3]][rng.index(if scripted.is_empty() { 4 } else { 1 })];
    Plan { nodes, episodes, has_faults: true, bug: None, encrypts: false }
}

/// Runs `episodes` between two single nodes without further faults. No command may then fail, and the lag is bounded.
///
/// # Errors
/// Returns the first checker failure.
pub fn run_script(
    test: &str,
    seed: u64,
    episodes: &[Episode],
    bug: Option<PlantedBug>,
) -> Result<Report, Failure> {
    run_plan(
        test,
        seed,
        Plan { nodes: [1, 1], episodes: episodes.to_vec(), has_faults: false, bug, encrypts: false },
    )
}

/// Runs test failovers in a cluster that moves their new groups. None of them may fail.
///
/// # Errors
/// Returns the first checker failure.
pub fn run_drills(test: &str, seed: u64) -> Result<Report, Failure> {
    run_plan(
        test,
        seed,
        Plan {
            nodes: [1, 3],
            episodes: vec![Episode::Steady],
            has_faults: false,
            bug: None,
            encrypts: false,
        },
    )
}

fn run_plan(test: &str, seed: u64, plan: Plan) -> Result<Report, Failure> {
    let rng = &mut Prng::split(seed, "plan", 0);
    let profile = if plan.has_faults { super::plan::profile(seed, rng) } else { Profile::fault_free() };
    let (lanes, batch_bytes) = ([1_u8, 1, 2][rng.index(3)], [4 << 10, 8 << 10][rng.index(2)]);
    let is_scripted = plan.has_faults && !row_of(&OPENINGS, seed).is_empty();
    let link_fault_percent = match plan.has_faults {
        true if is_scripted => 4,
        true => [0, 1, 4][rng.index(3)],
        false => 0,
    };
    let node = |index: usize| NodePlan {
        master_key: plan.encrypts.then_some(1 + u8::from(index >= plan.nodes[0])),
        ..NodePlan::without_groups(rng, u16::from(lanes))
    };
    let nodes = (0..plan.nodes[0] + plan.nodes[1]).map(node).collect();
    simulate(test, seed, &profile, nodes, Planted::default(), async move |mut first| {
        let wan = Wan::new(first.env.clone(), &first.machines);
        for machine in &first.machines {
            let (wan, bug) = (Rc::clone(&wan), plan.bug);
            machine.set_mirror_factory(Box::new(move |env, control| {
                let uplink = Rc::new(Uplink { env, wan: Rc::clone(&wan) });
                let mirror =
                    MirrorService::new(control, uplink.clone(), uplink).with_batch_bytes(batch_bytes);
                bug.into_iter().fold(mirror, MirrorService::with_planted_bug)
            }));
        }
        let second = first.split_off(plan.nodes[0]);
        let mut disks = join_all([first.form(), second.form()]).await;
        let scenario = Scenario {
            env: &first.env,
            sites: [&first, &second].map(|bed| Site::new(bed, plan.has_faults)),
            wan,
            lanes,
            has_faults: plan.has_faults,
            primary: Cell::new(0),
            points: RefCell::default(),
        };
        let script = async {
            scenario.step("pairing", false, Box::pin(scenario.pair())).await;
            scenario.wan.set_fault_percent(link_fault_percent);
            scenario.step("the full copy", plan.has_faults, Box::pin(scenario.enable())).await;
            for site in scenario.sites.iter().filter(|_| is_scripted) {
                site.nemesis.inject(&[Fault::PowerFailure], 1, &Cell::new(false)).await;
            }
            for episode in &plan.episodes {
                scenario
                    .step(&format!("{episode:?}"), plan.has_faults, Box::pin(scenario.play(*episode)))
                    .await;
            }
            scenario.wan.set_fault_percent(0);
            first.control.heal_network();
            disks
                .iter()
                .flatten()
                .for_each(|it| it.set_faults(DiskFaults { slow: Rate::NEVER, ..profile.disk }));
            scenario.step("the audit", false, Box::pin(scenario.audit())).await;
            for (site, disks) in scenario.sites.iter().zip(&mut disks) {
                site.bed.await_health().await;
                site.bed.in_time("the integrity check", disks[0].check()).await;
                super::encryption::check_devices(site.bed);
            }
        };
        or(script, scenario.observe()).await;
    })
}

struct Scenario<'a> {
    env: &'a SimEnv,
    sites: [Site<'a>; 2],
    wan: Rc<Wan>,
    lanes: u8,
    has_faults: bool,
    /// The index of the primary site.
    primary: Cell<usize>,
    /// The snapshots that a source has offered, each with the period in which it was taken, in milliseconds.
    points: RefCell<BTreeMap<String, RangeInclusive<u64>>>,
}

impl<'a> Scenario<'a> {
    /// Returns the primary and the replica.
    fn roles(&self) -> (&Site<'a>, &Site<'a>) {
        (&self.sites[self.primary.get()], &self.sites[1 - self.primary.get()])
    }

    fn exchange_roles(&self) {
        self.primary.update(|index| 1 - index);
    }

    /// Records the snapshots of the sources, and directs faults at the steps of the mirror. Never returns.
    async fn observe(&self) {
        let (mut records, mut owners) = ([None, None], [None, None]);
        loop {
            for (index, site) in self.sites.iter().enumerate() {
                let Some(record) = site.record() else { continue };
                for point in record.progress.points.iter().filter(|_| !record.role.is_receiver()) {
                    let period_ms = point.time_ms..=self.env.wall_ms();
                    self.points.borrow_mut().entry(point.name.to_string()).or_insert(period_ms);
                }
                if let Some(owner) = site.bed.owner_of(&group())
                    && owners[index].replace(owner.id).is_some_and(|former| former != owner.id)
                {
                    self.env.marks().hit(&format!("sites: new owner of the {}", record.role.as_str()));
                }
                if records[index].as_ref() != Some(&record) {
                    tracing::debug!(index, ?record);
                    records[index] = Some(record);
                    self.sites.iter().for_each(Site::attract_faults);
                }
            }
            // Shorter than the round trips of any transfer, so that no point is missed.
            self.sites[0].bed.sleep(Duration::from_millis(20)).await;
        }
    }

    /// Runs `work` within a time limit.
    async fn step(&self, what: &str, has_faults: bool, work: LocalBoxFuture<'_, ()>) {
        tracing::info!("{what}");
        let is_done = Cell::new(false);
        let work = async {
            if within(self.env, WORK_TIMEOUT, work).await.is_none() {
                let [first, second] = self.sites.each_ref().map(Site::describe);
                self.env.fail("liveness", format!("{what} does not end\n{first}\n{second}"));
            }
            is_done.set(true);
        };
        let faults = self.sites.iter().filter(|_| has_faults).map(async |site| {
            for _ in 0..self.env.random_below(4) {
                let pause = Duration::from_millis(self.env.random_below(4_000));
                within(self.env, pause, site.bed.wait_until(|| is_done.get())).await;
                if !is_done.get() {
                    site.nemesis.inject(&[], 1, &is_done).await;
                }
            }
        });
        zip(work, join_all(faults)).await;
    }

    fn check_period(&self, check: &str, source: &Site<'_>, found: &Image, period_ms: &RangeInclusive<u64>) {
        if let Err(message) = source.timeline.borrow().check(found, period_ms) {
            self.env.fail(check, message);
        }
    }

    /// Checks that `found` has every change that `source` has acknowledged.
    fn check_current(&self, check: &str, source: &Site<'_>, found: &Image) {
        self.check_period(check, source, found, &(u64::MAX..=u64::MAX));
    }

    /// Checks that `found` is the primary's group as it was when snapshot `point` was taken.
    fn check_point(&self, check: &str, point: &str, found: &Image) {
        match self.points.borrow().get(point) {
            Some(period_ms) => self.check_period(check, self.roles().0, found, period_ms),
            None => self.env.fail(check, format!("the source never had a snapshot {point}")),
        }
    }

    async fn check_replica(&self) -> Image {
        let (point, image) = Box::pin(self.roles().1.read_recovery_point()).await;
        self.check_point("replica", &point, &image);
        self.env.marks().hit("sites: recovery point checked");
        image
    }

    async fn check_sync(&self) {
        self.roles().0.sync().await;
        self.check_current("sync", self.roles().0, &self.check_replica().await);
    }

    async fn pair(&self) {
        let (issuer, holder) = self.roles();
        let addresses = |site: &Site<'_>| site.bed.machines.iter().map(|it| address_of(it)).collect();
        loop {
            let request = CreatePairingTokenRequest {
                name: "other".into(),
                addresses: addresses(issuer),
                replace: true,
                quota_bytes: None,
            };
            let Some(view) = issuer.ask(async move |mirror| mirror.create_pairing_token(request).await).await
            else {
                continue;
            };
            let request = AddRemoteRequest {
                name: "other".into(),
                token: view.token,
                addresses: addresses(holder),
                replace: true,
                quota_bytes: None,
            };
            if holder.ask(async move |mirror| mirror.add_remote(request).await).await.is_some() {
                break;
            }
        }
        for name in ["data", "log"] {
            issuer.create_or_grow(name, self.lanes).await;
        }
        write(issuer, &|count| count < 30).await;
    }

    async fn enable(&self) {
        let (primary, replica) = self.roles();
        let request = || EnableMirrorRequest {
            group: group().to_string(),
            remote: "other".into(),
            interval_ms: INTERVAL_MS,
            ..EnableMirrorRequest::default()
        };
        while primary.ask(async move |mirror| mirror.enable(request()).await).await.is_none() {}
        replica.await_view(|view| view.snapshot.is_some()).await;
    }

    async fn play(&self, episode: Episode) {
        if self.env.random_below(3) == 0 {
            let name = ["data", "log", "extra", "extra"][self.env.random_below(4) as usize];
            self.roles().0.create_or_grow(name, self.lanes).await;
        }
        let work: LocalBoxFuture<'_, ()> = match episode {
            Episode::Steady => Box::pin(self.steady()),
            Episode::Outage => Box::pin(self.outage()),
            Episode::PlannedFailover => Box::pin(self.planned_failover()),
            Episode::SiteLoss => Box::pin(self.site_loss()),
            Episode::SplitBrain => Box::pin(self.split_brain()),
            Episode::Takeover => Box::pin(self.takeover()),
        };
        work.await;
    }

    async fn steady(&self) {
        let ((primary, replica), is_done) = (self.roles(), Cell::new(false));
        let reader = async {
            for _ in 0..3 {
                replica.bed.sleep(Duration::from_millis(LAG_MS_MAX / 2)).await;
                self.check_replica().await;
            }
            is_done.set(true);
        };
        let lag = async {
            while !self.has_faults && !is_done.get() {
                let asked_ms = self.env.wall_ms();
                let view = replica.await_view(|_| true).await;
                let taken_ms = view.snapshot.as_ref().map_or(0, |point| *self.points.borrow()[point].start());
                let lag_ms = asked_ms.saturating_sub(taken_ms);
                if !view.lag_ms.is_some_and(|reported_ms| (lag_ms..=LAG_MS_MAX).contains(&reported_ms)) {
                    self.env.fail("lag", format!("the lag is {lag_ms} ms; {view:?}"));
                }
                // Each request probes the remote, which would hide a failure of the periodic probes.
                replica.bed.sleep(Duration::from_millis(LAG_MS_MAX + 100)).await;
            }
        };
        zip(write(primary, &|_| !is_done.get()), zip(reader, lag)).await;
    }

    async fn write_until_the_link_breaks(&self) {
        self.wan.break_after(1 + self.env.random_below(6));
        write(self.roles().0, &|_| !self.wan.is_down()).await;
        tracing::info!("the link is down");
    }

    async fn outage(&self) {
        self.write_until_the_link_breaks().await;
        self.check_replica().await;
        self.roles().1.await_view(|view| view.state != MirrorState::Ok).await;
        self.roles().1.bed.sleep_below(Duration::from_secs(3)).await;
        self.wan.repair();
        self.check_sync().await;
    }

    async fn planned_failover(&self) {
        let (old, new) = self.roles();
        let mount = old.mount(&group()).await;
        old.write(&mount, &|count| count < 5).await;
        let failover = async {
            old.unmount(&mount).await;
            old.switch(Failover { detach: false }, Replica).await;
            new.await_role(Primary).await;
        };
        or(failover, old.write(&mount, &|_| true)).await;
        let image = new.read(&group()).await;
        self.check_current("failover", old, &image);
        new.timeline.replace(Timeline::new(image));
        self.exchange_roles();
        self.env.marks().hit("sites: planned failover");
    }

    /// Promotes the replica, checks it, and writes to it. Returns its contents before that, and the number of writes.
    async fn promote(&self, force: bool) -> (Image, u64) {
        let (_, new) = self.roles();
        let before = new.state().await.mirrors().all()[&group()].progress.clone();
        if before.incoming.is_some_and(|it| !it.is_complete()) {
            self.env.marks().hit("sites: promoted during a transfer");
        }
        new.switch(Promote { force, data_only: true }, Primary).await;
        let point = new.state().await.mirrors().all()[&group()].progress.points[0].name.clone();
        let image = new.read(&group()).await;
        self.check_point("promotion", point.as_str(), &image);
        new.timeline.replace(Timeline::new(image.clone()));
        let writes = Cell::new(0);
        let wants_more = |count| {
            writes.set(count);
            count < 4 || *new.timeline.borrow().latest() == image
        };
        write(new, &wants_more).await;
        self.exchange_roles();
        (image, writes.get())
    }

    /// Makes the former primary a replica. If the primary has had only `writes` since their common snapshot, checks
    /// that no more than those are sent.
    async fn demote(&self, base: &Image, discard: bool, writes: Option<u64>) {
        let (primary, old) = self.roles();
        let received_bytes = |state: &State| state.mirrors().all()[&group()].progress.received_bytes;
        let before = old.state().await;
        old.switch(Demote { discard, detach: false }, Replica).await;
        self.check_sync().await;
        if let Some(writes) = writes {
            let sent_bytes = received_bytes(&*old.state().await) - received_bytes(&before);
            // The other side may have to receive these volumes in full.
            let remnants = primary
                .state()
                .await
                .catalog()
                .visible_volumes_of(&group())
                .filter(|it| is_remnant(it))
                .count();
            if !(1..=(writes + remnants as u64 * BLOCKS) * BLOCK_BYTES).contains(&sent_bytes) {
                self.env.fail("difference", format!("{sent_bytes} bytes were sent for {writes} writes"));
            }
            self.env.marks().hit("sites: failback of the difference");
        }
        if old.timeline.borrow().latest() != base {
            self.check_current("discarded", old, &old.read_discarded(&before).await.unwrap_or_default());
        }
    }

    async fn site_loss(&self) {
        let (lost, _) = self.roles();
        self.write_until_the_link_breaks().await;
        join_all(lost.bed.machines.iter().map(|machine| lost.nemesis.reserve(machine))).await;
        lost.bed.machines.iter().for_each(|machine| machine.crash(Crash::Power));
        self.wan.repair();
        let (base, writes) = self.promote(false).await;
        for machine in &lost.bed.machines {
            machine.start();
            lost.nemesis.release(machine);
        }
        lost.bed.wait_until(|| lost.bed.machines.iter().all(|machine| machine.is_ready())).await;
        self.demote(&base, true, Some(writes)).await;
        self.planned_failover().await;
    }

    async fn split_brain(&self) {
        let (old, _) = self.roles();
        self.write_until_the_link_breaks().await;
        let (base, writes) = self.promote(false).await;
        write(old, &|_| *old.timeline.borrow().latest() == base).await;
        self.wan.repair();
        for site in &self.sites {
            loop {
                match site.command(Demote { discard: false, detach: false }).await {
                    Some(Ok(_)) => self.env.fail("split brain", "a side with its own writes was demoted"),
                    Some(Err(error)) if error.kind == ApiErrorKind::Conflict => break,
                    _ => {}
                }
                site.bed.sleep(Duration::from_millis(200)).await;
            }
        }
        for site in &self.sites {
            site.await_view(|view| view.state == MirrorState::SplitBrain).await;
            self.check_current("split brain", site, &site.read(&group()).await);
        }
        self.env.marks().hit("sites: split brain");
        let keeps_promoted = self.env.random_below(2) == 0;
        if !keeps_promoted {
            self.exchange_roles();
        }
        self.demote(&base, true, keeps_promoted.then_some(writes)).await;
    }

    async fn takeover(&self) {
        let (old, _) = self.roles();
        old.sync().await;
        let (base, writes) = self.promote(true).await;
        self.check_current("sync", old, &base);
        self.demote(&base, false, Some(writes)).await;
    }

    async fn audit(&self) {
        let (primary, _) = self.roles();
        write(primary, &|count| count < 4).await;
        self.check_sync().await;
        self.check_current("register", primary, &primary.read(&group()).await);
        for site in &self.sites {
            site.await_view(|view| view.state == MirrorState::Ok).await;
            // Superseded snapshots must be deleted.
            let is_tidy = |group: Group| {
                group.snapshots.values().filter(|it| it.name.as_str().starts_with("mirror-")).count() <= 3
            };
            site.bed.wait_until(|| site.bed.group(&group()).is_some_and(is_tidy)).await;
        }
    }
}

/// Attaches the group on `site`, writes for as long as `wants_more` of the number of writes, and detaches it.
async fn write(site: &Site<'_>, wants_more: &dyn Fn(u64) -> bool) {
    let mount = site.mount(&group()).await;
    Box::pin(site.write(&mount, wants_more)).await;
    site.unmount(&mount).await;
}
