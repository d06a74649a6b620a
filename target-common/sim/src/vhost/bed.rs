//! A node with one socket for one [`Disk`].

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::Env;
use ashlar_env::ipc::Accounts;
use ashlar_env::reservation::HostId;
use ashlar_env::time_slice::TimeSlicer;
use ashlar_env::volume::InitiatorKey;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, Crash, Failure, NodeId, Profile, Report, Sim, SimEnv};
use ashlar_vhost::driver::Layout;
use ashlar_vhost::server::Server;
use ashlar_vhost::view::{Grant, Sockets};

use super::disk::{Disk, DiskHandle};
use super::guest::Guest;

/// The path of the socket.
pub const PATH: &str = "/run/vhost/host/volume.sock";
/// The number of descriptors that the hosts of the node share.
const DESCRIPTORS: u64 = 2400;

/// The node, and the machine of its guests.
pub struct Bed {
    /// The environment of the guests.
    pub env: SimEnv,
    /// The node.
    pub node: NodeId,
    /// The volume.
    pub disk: Rc<Disk>,
    control: Control,
    server: RefCell<Option<Rc<Server<SimEnv, DiskHandle>>>>,
}

/// Runs `script` with a node that has started, and checks that its guests leave nothing behind.
///
/// # Errors
/// The first failure.
pub fn run(seed: u64, script: impl AsyncFnOnce(&Bed) + 'static) -> Result<Report, Failure> {
    let sim = Sim::new(seed, Profile::fault_free())
        .reproduce_by("ASHLAR_FIRST_SEED={seed} ASHLAR_SEEDS=1 cargo nextest run -p ashlar-vhost");
    let (control, node, guests) = (sim.control(), sim.node("node", 1), sim.node("guests", 1));
    sim.goal_on(guests, 0, move |env| async move {
        let bed = Bed { env, node, disk: Rc::default(), control, server: RefCell::default() };
        let free_buffers = || bed.control.env(node, 0).buffers().free_count();
        let before = free_buffers();
        bed.start().await;
        script(&bed).await;
        bed.disk.set_held(false);
        bed.sleep_ms(1000).await;
        assert_eq!((bed.server().connections(), free_buffers()), (0, before), "connections and free buffers");
    });
    sim.run()
}

impl Bed {
    /// Returns the target of the node, which must be up.
    #[must_use]
    pub fn server(&self) -> Rc<Server<SimEnv, DiskHandle>> {
        self.server.borrow().clone().expect("the node is up")
    }

    /// Returns the grant with which the node starts.
    #[must_use]
    pub fn grant(&self) -> Grant {
        Grant {
            volume: self.disk.info.get().id,
            target: "target".to_owned(),
            nsid: 1,
            read_only: false,
            host: "host".to_owned(),
            host_id: HostId([1; 16]),
            initiator: InitiatorKey::from_name("host"),
            project: None,
        }
    }

    /// Changes or removes the socket.
    pub async fn publish(&self, grant: Option<Grant>) {
        let sockets: Arc<Sockets> =
            Arc::new(grant.map(|grant| (PATH.to_owned(), grant)).into_iter().collect());
        let server = self.server();
        server.restrict(Arc::clone(&sockets));
        server.publish(sockets).await;
    }

    async fn start(&self) {
        let env = self.control.env(self.node, 0);
        let handle = DiskHandle { env: env.clone(), disk: Rc::clone(&self.disk) };
        let server =
            Server::new(env, TimeSlicer::default(), Accounts::new(DESCRIPTORS, u64::MAX), 1, move |_| {
                Some(handle.clone())
            });
        self.server.replace(Some(Rc::new(server)));
        self.publish(Some(self.grant())).await;
    }

    /// Kills the node's process, and starts another.
    pub async fn restart(&self) {
        drop(self.server.take());
        self.control.crash(self.node, Crash::Process);
        self.control.restart(self.node);
        self.start().await;
    }

    /// Returns a guest that has connected.
    pub async fn guest(&self, layout: Layout) -> Guest {
        let guest = Guest::new(self.env.clone(), layout);
        guest.connect(self.node, PATH).await.expect("the device starts");
        guest
    }

    /// Lets time pass.
    pub async fn sleep_ms(&self, milliseconds: u64) {
        sleep(&self.env, Duration::from_millis(milliseconds)).await;
    }
}
