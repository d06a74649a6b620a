//! Scripted runs through races that random faults would rarely produce. Each must pass on correct nodes, and must
//! detect a planted bug.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::Scope;
use ashlar_env::Rng;
use ashlar_env::timeout::within;
use ashlar_sim::conformance::join_all;
use ashlar_sim::{Crash, DiskGeometry, Failure, Prng, Profile, Report};
use ashlar_state::DEVICE_BYTES_MIN;
use ashlar_state::NodeRole::{Control, Gateway, Storage};

use super::admin::set_replicas;
use super::directed::{self, Loss, Script, Victim, group_plan};
use super::probe::connect;
use super::testbed::{Cut, simulate};
use crate::host::{Answer, Link, Multipath, Path, Protocol, Request, Tolerance};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::operator::{Operator, Site};
use crate::nodes::plan::{GroupPlan, NodePlan};
use crate::nodes::tenant::Tenant;

/// A host that gives up long before a failover completes.
fn impatient() -> Multipath {
    Multipath { timeout: Some(Duration::from_millis(100)), ..Multipath::default() }
}

fn run(
    test: &str,
    seed: u64,
    nodes: usize,
    planted: Planted,
    race: impl AsyncFnOnce(&Script) + 'static,
) -> Result<Report, Failure> {
    let script = async |script: &mut Script| {
        race(script).await;
        script.audit().await;
        Duration::ZERO
    };
    // The races cut single links to keep news from a node, and need the replicas to stay where they are.
    let without_remedies = |nodes: &mut [NodePlan], _: &mut GroupPlan| {
        nodes.iter_mut().for_each(|it| it.relays = false);
        nodes.iter_mut().skip(3).for_each(|it| it.roles = &[Control, Gateway]);
    };
    Ok(directed::run_adjusted(test, seed, nodes, planted, without_remedies, script)?.0)
}

/// Cuts the owner off from the other nodes, but not from a host. That host reads a block that another host has
/// overwritten through the new owner.
///
/// # Errors
/// Returns the first checker failure.
pub fn read_at_deposed_owner(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    run(test, seed, 3, planted, async |script| {
        let (owner, lba) = (script.owner(), script.volume.extents()[0].start);
        let (reader, writer) = (script.host().await.with(impatient()), script.host().await);
        let (reader, other) =
            (script.link(&reader, &owner).await, script.link(&writer, &script.replicas()[0]).await);
        script.write(&other, lba).await;
        script.bed.set_cut(std::slice::from_ref(&owner), Some(Cut::Both));
        script.bed.wait_until(|| script.owner().id != owner.id).await;
        script.write(&script.link(&writer, &script.owner()).await, lba).await;
        // The checker judges any data that this returns.
        let _ = reader.read(lba).await;
        script.bed.set_cut(&[owner], None);
    })
}

/// Writes through an owner that has just been cut off from its replicas, and then loses that owner for good.
///
/// # Errors
/// Returns the first checker failure.
pub fn write_at_isolated_owner(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    run(test, seed, 3, planted, async |script| {
        let (owner, lba) = (script.owner(), script.volume.extents()[0].start);
        let host = script.host().await.with(impatient());
        let link = script.link(&host, &owner).await;
        script.write(&link, lba).await;
        script.bed.set_cut(std::slice::from_ref(&owner), Some(Cut::Both));
        let _ = link.write(lba).await;
        owner.crash(Crash::Power);
    })
}

/// Lets a gateway find a write in its socket after the host has replaced it on another path. The gateway cannot
/// see that the host has closed the session.
///
/// # Errors
/// Returns the first checker failure.
pub fn late_forwarded_write(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    run(test, seed, 3, planted, async |script| {
        const PAUSE: Duration = Duration::from_millis(300);
        let (bed, gateway, lba) =
            (&script.bed, Rc::clone(&script.replicas()[0]), script.volume.extents()[0].start);
        let host = script.host().await.with(impatient());
        let link = script.link(&host, &gateway).await;
        if bed.env.random_below(2) == 0 {
            // The owner then has an earlier confirmation of this session.
            script.write(&link, lba).await;
        }
        bed.pause(&gateway, PAUSE);
        let _ = link.write(lba).await;
        bed.control.set_partition(bed.env.node(), gateway.id, true);
        drop(link);
        let host = host.second_session().with(Multipath::default());
        script.write(&script.link(&host, &script.owner()).await, lba).await;
        // Longer than the gateway waits for a confirmation.
        bed.sleep(PAUSE + Duration::from_secs(3)).await;
        bed.control.set_partition(bed.env.node(), gateway.id, false);
    })
}

/// Runs the race of [`late_forwarded_write`] with a host that answers no probes. The host must then be able to write
/// through the gateway again.
///
/// # Errors
/// Returns the first checker failure.
pub fn late_write_without_probes(
    test: &str,
    seed: u64,
    planted: Planted,
    protocol: Protocol,
) -> Result<Report, Failure> {
    run(test, seed, 3, planted, async move |script| {
        const PAUSE: Duration = Duration::from_millis(300);
        let (bed, gateway, lba) =
            (&script.bed, Rc::clone(&script.replicas()[0]), script.volume.extents()[0].start);
        // An iSCSI target stops waiting for answers only if the host is otherwise active.
        let first_write = async |link: &Link<'_>, lba: u64| {
            let is_written = Cell::new(false);
            join_all([true, false].map(async |is_writer| {
                if is_writer {
                    script.write(link, lba).await;
                    is_written.set(true);
                }
                while !is_written.get() {
                    let _ = link.read(lba).await;
                    bed.sleep(Duration::from_millis(200)).await;
                }
            }))
            .await;
        };
        let host =
            script.host_of(protocol).await.with(Multipath { ignores_probes: true, ..Multipath::default() });
        let twin = host.second_session();
        bed.sleep(Duration::from_secs(1)).await;
        let forwarded = script.link(&host, &gateway).await;
        first_write(&forwarded, lba + 1).await;
        let direct = script.link(&twin, &script.owner()).await;
        first_write(&direct, lba).await;

        bed.pause(&gateway, PAUSE);
        let _ = forwarded.write_within(lba, Duration::from_millis(100)).await;
        bed.control.set_partition(bed.env.node(), gateway.id, true);
        drop(forwarded);
        script.write(&direct, lba).await;
        bed.sleep(PAUSE + Duration::from_secs(1)).await;
        bed.control.set_partition(bed.env.node(), gateway.id, false);
        let _ = direct.read(lba).await;
        first_write(&script.link(&host, &gateway).await, lba).await;
    })
}

/// The kinds of volume that only one gateway exports.
#[derive(Clone, Copy, Debug)]
pub enum Unshared {
    /// A log-structured volume of a node without peers.
    Log,
    /// A pass-through volume.
    PassThrough,
}

/// Lets the network deliver a write to a single node after the host has replaced the write on its other path. The host
/// answers probes if `seed` is even.
///
/// # Errors
/// Returns the first checker failure.
pub fn late_write_to_a_single_node(
    test: &str,
    seed: u64,
    planted: Planted,
    protocol: Protocol,
    kind: Unshared,
) -> Result<Report, Failure> {
    const LBA: u64 = 1;
    let nodes = vec![NodePlan::without_groups(&mut Prng::split(seed, "plan", 0), 2)];
    simulate(test, seed, &Profile::fault_free(), nodes, planted, async move |bed| {
        bed.form().await;
        let machine = &bed.machines[0];
        let mut tenant = bed.tenant("g", group_plan(1, 1, 1), Tolerance::default());
        let volume = match kind {
            Unshared::Log => bed.in_time("creating the group", tenant.set_up()).await,
            Unshared::PassThrough => {
                let geometry =
                    DiskGeometry { size_bytes: DEVICE_BYTES_MIN, volatile_cache: false, ..machine.plan.disk };
                machine.bays.plug("/dev/image", bed.control.disk("image", geometry));
                bed.in_time("creating the volume", tenant.set_up_pass_through("/dev/image", 4096)).await
            }
        };
        let multipath = Multipath { ignores_probes: seed % 2 == 1, ..Multipath::default() };
        let host = tenant.new_host_on(bed.env.clone(), protocol, &volume).await.with(multipath);
        let twin = host.second_session();
        let [first, second] = Path::all_to(machine.id);
        let mut links =
            [(connect(&bed, &host, first).await, first), (connect(&bed, &twin, second).await, second)];
        links.rotate_left(bed.env.random_below(2) as usize);
        let [(abandoned, delayed), (retrying, _)] = links;
        let block = |fill| vec![fill; volume.block_bytes as usize];
        let set_down =
            |from, to, is_down| bed.control.set_path_down(from, to, Some(delayed.network), is_down);

        set_down(bed.env.node(), machine.id, true);
        // The host no longer reads what arrives in the abandoned session.
        set_down(machine.id, bed.env.node(), true);
        within(&bed.env, Duration::from_millis(100), abandoned.send(&Request::Write(LBA, block(1)))).await;
        for fill in [1, 2] {
            let answer = retrying.send(&Request::Write(LBA, block(fill))).await;
            if answer != Answer::Done {
                return bed.fail("status", format!("a write on the other path: {answer:?}")).await;
            }
        }
        set_down(bed.env.node(), machine.id, false);
        // Longer than the node waits for a confirmation.
        bed.sleep(Duration::from_secs(12)).await;
        match retrying.send(&Request::Read(LBA)).await {
            Answer::Data(data) if data == block(2) => {}
            Answer::Data(_) => bed.fail("late write", "the newer data has been overwritten").await,
            answer => bed.fail("status", format!("a read on the other path: {answer:?}")).await,
        }
    })
}

/// Restarts the owner of a group that cannot fail over. A host that was fenced without APTPL or PTPL must stay fenced,
/// in a session on another gateway that survives the restart.
///
/// # Errors
/// Returns the first checker failure.
pub fn restart_with_a_reservation(
    test: &str,
    seed: u64,
    planted: Planted,
    protocol: Protocol,
) -> Result<Report, Failure> {
    let one_replica =
        |_: &mut [NodePlan], group: &mut GroupPlan| (group.replicas, group.min_replicas) = (1, 1);
    let script = async move |script: &mut Script| {
        let owner = script.owner();
        let gateway = Rc::clone(&script.all_but(std::slice::from_ref(&owner))[0]);
        let hosts = [script.host_of(protocol).await, script.host_of(protocol).await];
        let fenced = script.link(&hosts[0], &gateway).await;
        let holder = script.link(&hosts[1], &gateway).await;
        let expect = async |link: &Link<'_>, request: Request, expected: Answer| {
            let answer = link.send(&request).await;
            script.ensure("reservation", answer == expected, format!("{request:?}: {answer:?}")).await;
        };
        expect(&holder, Request::Register, Answer::Done).await;
        expect(&holder, Request::Reserve, Answer::Done).await;
        script.lose(&owner, [Loss::Crash, Loss::Power][seed as usize % 2]).await;
        script.bed.await_health().await;
        script.ensure("command", script.owner().id == owner.id, "the group has failed over").await;
        let zeros = Request::Write(0, vec![0; script.volume.block_bytes as usize]);
        expect(&fenced, zeros.clone(), Answer::Conflict).await;
        expect(&holder, zeros, Answer::Done).await;
        Duration::ZERO
    };
    Ok(directed::run_adjusted(test, seed, 3, planted, one_replica, script)?.0)
}

/// Lets an owner whose clock has stopped go on writing while another node takes over. The takeover must
/// find an intact log at its first attempt.
///
/// # Errors
/// Returns the first checker failure.
pub fn takeover_from_active_owner(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    run(test, seed, 5, planted, async |script| {
        const FREEZE: Duration = Duration::from_secs(20);
        /// Enough to fill the open segment of each lane, and the preallocated one.
        const WRITES: u64 = 130;
        const STEPS_MAX: u64 = 24;
        let (bed, lba) = (&script.bed, script.volume.extents()[0].start);
        let old = script.arrange(Victim::LeadingOwner).await;
        let [new, witness] = <[_; 2]>::try_from(script.replicas()).ok().expect("there are 3 replicas");
        let host = script
            .host()
            .await
            .with(Multipath { timeout: Some(Duration::from_millis(200)), ..Multipath::default() });
        let link = script.link(&host, &old).await;
        bed.control.set_partition(old.id, new.id, true);
        script.write(&link, lba).await;

        // The old owner now needs only its own store and the witness's, and does not learn that it is deposed. The
        // witness loses its lease too, because it would be the preferred successor.
        bed.control.freeze_clock(old.id, FREEZE);
        bed.set_cut(&[Rc::clone(&old), Rc::clone(&witness)], Some(Cut::Both));
        bed.wait_until(|| script.owner().id == new.id).await;
        for other in script.all_but(&[Rc::clone(&old), Rc::clone(&witness)]) {
            bed.control.set_partition(witness.id, other.id, false);
        }
        let (lane, state) = (script.group().id, || new.state().expect("the node is up"));
        let witness_node = witness.state().expect("the node is up").local_node();
        while state().membership().incarnation_of(witness_node).is_none() {
            bed.sleep(Duration::from_micros(500)).await;
        }
        let epochs =
            || script.group().lanes().map(|lane| state().lanes().writer(lane, 0).epoch).collect::<Vec<_>>();
        let (before, epoch) = (epochs(), state().lanes().writer(lane, 0).epoch);
        while state().lanes().writer(lane, 0).epoch == epoch {
            bed.sleep(Duration::from_micros(1)).await;
        }
        // The new owner advances by about one message at a time, until it has fenced the old one.
        'steps: for _ in 0..STEPS_MAX {
            bed.pause(&new, FREEZE);
            for _ in 0..WRITES {
                if link.write(lba).await.is_err() {
                    break 'steps;
                }
            }
            bed.pause(&new, Duration::ZERO);
            bed.sleep(Duration::from_micros(1)).await;
        }
        drop(link);
        bed.pause(&new, Duration::ZERO);
        old.crash(Crash::Power);
        let is_unavailable = async || {
            let live =
                new.call(async |control| control.live_without_timeout(&control.state(), Scope::All).await);
            let live = live.await.flatten().expect("the node is up");
            let corruption =
                live.findings.iter().find(|it| it.is(&ashlar_api::codes::integrity::GROUP_METADATA_CORRUPT));
            script.ensure("integrity", corruption.is_none(), format!("{corruption:?}")).await;
            live.storage.unavailable.contains_key(&lane)
        };
        bed.in_time("the takeover", async {
            while is_unavailable().await {
                bed.sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
        // A recovery is repeated if it finds corruption or cannot prove the end of the log. Each attempt takes an epoch.
        let after = epochs();
        let is_first_attempt = before.iter().zip(&after).all(|(before, after)| *after <= before + 1);
        let message =
            format!("recovery was repeated although no store failed: epochs {before:?}, then {after:?}");
        script.ensure("integrity", is_first_attempt, message).await;
        drop(bed.disrupt());
        script.volume.tolerance.set(Tolerance { path_errors: true, ..Tolerance::default() });
    })
}

/// Restarts a replica node whose stored control state predates its replica of a group, while that is the only replica left.
///
/// # Errors
/// Returns the first checker failure.
pub fn restart_on_lagging_state(test: &str, seed: u64, planted: Planted) -> Result<Report, Failure> {
    let rng = &mut Prng::split(seed, "plan", 0);
    let roles = [&[Storage, Gateway, Control][..], &[Gateway, Control], &[Gateway, Control], &[Storage]];
    let nodes = roles.map(|roles| NodePlan { roles, ..NodePlan::without_groups(rng, 1) }).into();
    simulate(test, seed, &Profile::fault_free(), nodes, planted, async |bed| {
        bed.form().await;
        let (owner, lagging): (&Machine, _) = (&bed.machines[0], &bed.machines[3]);
        let operator = Operator::new(bed.env.clone(), Site::Cluster(bed.machines[..3].into()));
        let tolerance = Tolerance { path_errors: true, ..Tolerance::default() };
        let mut tenant = Tenant::new(operator, Rc::clone(&bed.clients), "g", group_plan(1, 1, 1), tolerance);
        bed.in_time("creating the group", tenant.set_up()).await;
        bed.in_time("writing", tenant.probe()).await;
        let _disruption = bed.disrupt();
        let id = bed.group(tenant.name()).expect("the group exists").id;
        let log_replicas = || Some(owner.state()?.lanes().record(id, 0)?.runs.last()?.replicas.count_ones());
        lagging.hang_control_store();
        // The node receives its replica, and does not store the change.
        let raise = set_replicas(tenant.name(), 2, 1);
        within(
            &bed.env,
            Duration::from_millis(400),
            owner.call(async |control| control.submit(raise).await.is_ok()),
        )
        .await;
        // The lane fills the replica by itself, or a later poll of its node starts a rebuild.
        let filled = async {
            bed.wait_until(|| log_replicas() == Some(2)).await;
            loop {
                let live = owner.call(async |control| control.live(&control.state(), Scope::All).await);
                let storage = live.await.expect("the owner is up").storage;
                if storage.groups.contains_key(&id) && !storage.degraded.contains_key(&id) {
                    break;
                }
                bed.sleep(Duration::from_millis(50)).await;
            }
        };
        bed.in_time("filling the replica", filled).await;
        // The checkpoint that records the copies follows at once, but no report shows it.
        bed.sleep(Duration::from_millis(400)).await;
        owner.crash(Crash::Power);
        lagging.crash(Crash::Process);
        lagging.start();
        bed.in_time("reading from the last replica", tenant.audit()).await;
    })
}
