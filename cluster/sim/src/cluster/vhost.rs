//! Scripted runs with a virtual machine that uses its node over vhost-user-blk. It must never see an error or wrong data.

use std::rc::Rc;
use std::time::Duration;

use ashlar_api::vhost_socket_path;
use ashlar_env::timeout::within;
use ashlar_sim::Crash;
use ashlar_state::{Action, Name};
use ashlar_target_sim::vhost::{Guest, Layout};

use super::directed::{Loss, Measured, Script, run_adjusted};
use super::testbed::Cut;
use crate::host::{Answer, Request};
use crate::nodes::Planted;
use crate::nodes::machine::Machine;
use crate::nodes::plan::{GroupPlan, NodePlan};

const DIRECTORY: &str = "/run/vhost";
const LAYOUT: Layout = Layout { queues: 2, depth: 2, payload_bytes: 8192 };
/// The longest time between a guest's write and its read.
const PAUSE_MAX: Duration = Duration::from_millis(60);

/// A host, and the path of its socket on every node.
struct Socket {
    host: Name,
    path: String,
}

impl Socket {
    /// Returns a guest that has connected to `machine`.
    async fn guest(&self, script: &Script, machine: &Machine) -> Guest {
        let guest = Guest::new(script.bed.env.clone(), LAYOUT);
        self.connect(script, &guest, machine).await;
        guest
    }

    /// Connects `guest` to `machine`, once that has the socket.
    async fn connect(&self, script: &Script, guest: &Guest, machine: &Machine) {
        let connect = async {
            while guest.connect(machine.id, &self.path).await.is_none() {
                script.bed.sleep(Duration::from_millis(20)).await;
            }
        };
        script.bed.in_time("connecting", connect).await;
    }
}

fn run(
    test: &str,
    seed: u64,
    follow_after: Duration,
    steps: impl AsyncFnOnce(&Script, &Socket) -> Duration + 'static,
) -> Measured {
    let adjust = |nodes: &mut [NodePlan], group: &mut GroupPlan| {
        group.any_host = false;
        for node in nodes {
            (node.vhost_directory, node.placement.follow_after) = (Some(DIRECTORY), follow_after);
        }
    };
    run_adjusted(test, seed, 3, Planted::default(), adjust, async move |script| {
        let host = Name::parse(&format!("host{}", script.host().await.number())).expect("the name is valid");
        let state = script.bed.state().expect("a node is up");
        let volume = state.catalog().volumes().keys().next().expect("the group has a volume");
        let socket = Socket { path: vhost_socket_path(DIRECTORY, host.as_str(), volume.0), host };
        steps(script, &socket).await
    })
}

/// Runs `steps` in a cluster whose group does not follow the guest.
fn run_fixed(
    test: &str,
    seed: u64,
    steps: impl AsyncFnOnce(&Script, &Socket) -> Duration + 'static,
) -> Measured {
    run(test, seed, Duration::from_secs(3600), steps)
}

/// Loses the guest's own node, which may also be the owner, and brings it back. Measures the slowest request.
///
/// # Errors
/// Returns the first checker failure.
pub fn loss_of_its_node(test: &str, seed: u64, is_owner: bool, loss: Loss) -> Measured {
    run_fixed(test, seed, async move |script, socket| {
        let node = if is_owner { script.owner() } else { Rc::clone(&script.replicas()[0]) };
        let guest = socket.guest(script, &node).await;
        let load = guest.verify_during(PAUSE_MAX, script.lose(&node, loss));
        script.bed.in_time("the guest's I/O", guest.connected_during(node.id, &socket.path, load)).await
    })
}

/// Loses the owner while the guest is on another node, whose connection must last. Measures the slowest request.
///
/// # Errors
/// Returns the first checker failure.
pub fn loss_of_the_owner(test: &str, seed: u64, loss: Loss) -> Measured {
    run_fixed(test, seed, async move |script, socket| {
        let (owner, node) = (script.owner(), Rc::clone(&script.replicas()[0]));
        let guest = socket.guest(script, &node).await;
        script.bed.in_time("the guest's I/O", guest.verify_during(PAUSE_MAX, script.lose(&owner, loss))).await
    })
}

/// Migrates the guest away from the owner, on which its host stays declared, and waits until the group has followed.
/// Measures the slowest request.
///
/// # Errors
/// Returns the first checker failure.
pub fn migration(test: &str, seed: u64) -> Measured {
    run(test, seed, Duration::from_millis(1200), async |script, socket| {
        let (bed, source, destination) = (&script.bed, script.owner(), Rc::clone(&script.replicas()[0]));
        let node =
            bed.state().expect("a node is up").catalog().groups().values().next().map(|group| group.owner);
        script.submit(Action::LocateHost { host: socket.host.clone(), node }).await;
        drop(socket.guest(script, &destination).await);
        let guest = socket.guest(script, &source).await;
        let events = async {
            bed.sleep_below(Duration::from_millis(200)).await;
            guest.migrate(destination.id, &socket.path).await.expect("the device starts");
            bed.wait_until(|| script.owner().id == destination.id).await;
        };
        bed.in_time("following the guest", guest.verify_during(PAUSE_MAX, events)).await
    })
}

/// Migrates the guest away from a node that has died with a write in flight, and which may have been the owner.
///
/// # Errors
/// Returns the first checker failure.
pub fn evacuation(test: &str, seed: u64, is_owner: bool) -> Measured {
    run_fixed(test, seed, async move |script, socket| {
        let (bed, replicas) = (&script.bed, script.replicas());
        let source = if is_owner { script.owner() } else { Rc::clone(&replicas[1]) };
        let guest = socket.guest(script, &source).await;
        assert_eq!(guest.write((0, 0), 0, &[1; 4096]).await, 0);
        bed.set_cut(std::slice::from_ref(&source), Some(Cut::Outbound));
        assert_eq!(
            within(&bed.env, Duration::from_millis(10), guest.write((0, 0), 0, &[2; 4096])).await,
            None
        );
        // An invalid request overtakes it, so the used index does not tell which one is unfinished.
        assert_ne!(guest.write((0, 1), u64::MAX, &[0; 4096]).await, 0);
        source.crash(Crash::Process);
        bed.set_cut(std::slice::from_ref(&source), None);

        socket.connect(script, &guest, &replicas[0]).await;
        let status = bed.in_time("the write in flight", guest.status((0, 0))).await;
        let is_written = status == 0 && guest.read((0, 0), 0, 4096).await == Ok(vec![2; 4096]);
        script.ensure("evacuation", is_written, "the write in flight is lost").await;
        source.start();
        bed.in_time("the guest's I/O", guest.verify_during(PAUSE_MAX, bed.sleep(Duration::from_millis(500))))
            .await
    })
}

/// Migrates the guest away from a node that is cut off, and which may have been the owner. The source keeps its
/// connection, and the network later delivers the writes that it has delayed. Measures the slowest request.
///
/// # Errors
/// Returns the first checker failure.
pub fn escape(test: &str, seed: u64, is_owner: bool) -> Measured {
    run_fixed(test, seed, async move |script, socket| {
        let (bed, replicas) = (&script.bed, script.replicas());
        let source = if is_owner { script.owner() } else { Rc::clone(&replicas[1]) };
        drop(socket.guest(script, &replicas[0]).await);
        let guest = socket.guest(script, &source).await;
        let _source_connection = guest.hold_connection();
        let events = async {
            bed.sleep_below(Duration::from_millis(200)).await;
            bed.set_cut(std::slice::from_ref(&source), Some(Cut::Both));
            bed.sleep(2 * PAUSE_MAX).await;
            guest.migrate(replicas[0].id, &socket.path).await.expect("the device starts");
            bed.sleep(Duration::from_millis(500)).await;
            bed.set_cut(std::slice::from_ref(&source), None);
            bed.sleep(Duration::from_secs(3)).await;
        };
        bed.in_time("the guest's I/O", guest.verify_during(PAUSE_MAX, events)).await
    })
}

/// Lets a guest die while the network delays its write. That must not replace what its successor writes on another node.
///
/// # Errors
/// Returns the first checker failure.
pub fn late_write(test: &str, seed: u64) -> Measured {
    run_fixed(test, seed, async |script, socket| {
        let (bed, nodes, owner) = (&script.bed, script.replicas(), script.owner());
        let (dying, successor) = (socket.guest(script, &nodes[0]).await, socket.guest(script, &owner).await);
        // The owner then has a confirmation of the session.
        assert_eq!(dying.write((0, 0), 0, &[1; 4096]).await, 0);
        bed.set_cut(&nodes[..1], Some(Cut::Outbound));
        assert_eq!(
            within(&bed.env, Duration::from_millis(10), dying.write((0, 0), 0, &[2; 4096])).await,
            None
        );
        drop(dying);
        let heal = async {
            bed.sleep(Duration::from_millis(200)).await;
            bed.set_cut(&nodes[..1], None);
        };
        let (status, ()) = futures_lite::future::zip(successor.write((0, 0), 0, &[3; 4096]), heal).await;
        bed.sleep(Duration::from_secs(3)).await;
        let is_intact = status == 0 && successor.read((0, 0), 0, 4096).await == Ok(vec![3; 4096]);
        script.ensure("late write", is_intact, "the successor's write is gone").await;
        Duration::ZERO
    })
}

/// Checks that another host's reservation, and then a revocation, reach a guest that is not on the owner.
///
/// # Errors
/// Returns the first checker failure.
pub fn exclusion(test: &str, seed: u64) -> Measured {
    run_fixed(test, seed, async |script, socket| {
        let (node, holder) = (Rc::clone(&script.replicas()[0]), script.host().await);
        // Linking reads the first block, and the checker does not know the guest's data.
        let link = script.link(&holder, &script.owner()).await;
        let guest = socket.guest(script, &node).await;
        assert_eq!(guest.write((0, 0), 0, &[1; 4096]).await, 0);
        for request in [Request::Register, Request::Reserve] {
            assert_eq!(link.send(&request).await, Answer::Done);
        }
        script
            .ensure("reservation", guest.write((0, 0), 0, &[2; 4096]).await != 0, "the guest can write")
            .await;

        script
            .submit(Action::DenyHost { target: script.tenant.name().clone(), host: socket.host.clone() })
            .await;
        script.bed.sleep(Duration::from_millis(500)).await;
        let has_access = guest.is_connected() || guest.open(node.id, &socket.path).is_some();
        script.ensure("access", !has_access, "the guest's connection or its socket remains").await;
        Duration::ZERO
    })
}
