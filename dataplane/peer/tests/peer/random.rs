//! Random calls under random faults, checked against the guarantees of [`ashlar_peer::Client`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ashlar_env::{Clock, Rng, Spawn};
use ashlar_peer::testing::{self, Planted};
use ashlar_peer::{
    CallError, Cause, Client, Config, ConnectionError, Crypto, Encryption, NodeId, Outgoing, ReplySpace,
    Request, ServiceId,
};
use ashlar_sim::{Crash, Failure, LinkFault, Marks, Profile, Report, Sim, SimEnv, sometimes};

use crate::cluster::*;

const CALLS_PER_CLIENT: u64 = 120;
const MARKS: [&str; 9] = [
    "reply",
    "cancelled",
    "not sent: deadline",
    "not sent: connection",
    "unknown: deadline",
    "unknown: connection",
    "unknown: unanswered",
    "unresponsive",
    "executed despite an error",
];

/// A request's sender and number.
type Key = (NodeId, u64);

/// The observations of the clients and the server.
#[derive(Default)]
struct History {
    executed: RefCell<BTreeSet<Key>>,
    latest: RefCell<BTreeMap<(NodeId, ServiceId), u64>>,
    errors: RefCell<Vec<(Key, CallError)>>,
    pending: Cell<u64>,
}

#[derive(Clone)]
struct Scenario {
    cluster: Cluster,
    history: Rc<History>,
    config: Config,
    bug: Option<Planted>,
    /// True if the network corrupts bytes, even after the other faults have stopped.
    corrupts: bool,
}

impl Scenario {
    fn start(&self, env: SimEnv, id: u64, config: Config) -> Node {
        let node = self.cluster.start(env, &self.cluster.identity(id), config);
        testing::plant(&node.endpoint, self.bug);
        node
    }

    /// Starts a server that outwaits its clients, so that their old connections are still open.
    fn start_server(&self, env: SimEnv) -> Node {
        let server = self.start(env, 1, Config { idle_timeout: ms(8000), ..self.config.clone() });
        for service in [BULK, CONTROL] {
            let (this, node) = (self.clone(), server.clone());
            server.env.spawn(async move {
                loop {
                    this.execute(&node.env, service, node.endpoint.receive(service).await);
                    if node.env.random_below(30) == 0 {
                        sleep(&node.env, ms(node.env.random_below(500))).await;
                    }
                }
            });
        }
        let (this, node) = (self.clone(), server.clone());
        server.env.spawn(async move {
            loop {
                sleep(&node.env, ms(100)).await;
                node.last_failure().inspect(|error| this.check_connection_error(error));
            }
        });
        server
    }

    /// Between correct nodes, only corruption may cause a protocol or TLS error.
    fn check_connection_error(&self, error: &ConnectionError) {
        if matches!(error, ConnectionError::Protocol(_) | ConnectionError::Tls(_)) && !self.corrupts {
            self.cluster.control.fail("protocol", error.to_string());
        }
    }

    fn execute(&self, env: &SimEnv, service: ServiceId, request: Request) {
        let data = payload_of(&request.message);
        let number = u64::from_le_bytes(request.message.args[..].try_into().unwrap());
        if data != *pattern(number, data.len()) {
            env.fail("integrity", format!("request {number} is corrupt"));
        }
        let previous = self.history.latest.borrow_mut().insert((request.peer(), service), number);
        if previous.is_some_and(|previous| previous >= number) {
            env.fail("order", format!("request {number} follows {previous:?}"));
        }
        self.history.executed.borrow_mut().insert((request.peer(), number));
        let task = env.clone();
        env.spawn(async move {
            sleep(&task, ms(task.random_below(8).pow(3) / 4)).await;
            sometimes!(task.marks(), request.is_cancelled(), "cancelled");
            if task.random_below(20) > 0 {
                echo(request);
            }
        });
    }

    /// Submits request `number`, and checks its result in a new task.
    fn submit(&self, node: &Node, client: &Client<SimEnv>, service: ServiceId, number: u64) {
        let (env, history, key) = (node.env.clone(), Rc::clone(&self.history), (node.id, number));
        let len = env.random_below([1, 100, 5000, 40_000][env.random_below(4) as usize]) as usize;
        let (data, cut) = (pattern(number, len), env.random_below(len as u64) as usize);
        let (args, payload) = (number.to_le_bytes(), [data.slice(0, cut), data.slice(cut, len - cut)]);
        let timeout = ms(1 + env.random_below(20).pow(3));
        let request = Outgoing { payload: &payload, ..node.outgoing(service, &args, timeout) };
        if env.random_below(10) == 0 {
            return client.send(request).unwrap();
        }
        let (call, deadline) = (client.call(request, ReplySpace::UpTo(len)), request.deadline);
        history.pending.update(|count| count + 1);
        node.env.spawn(async move {
            if env.random_below(10) == 0 {
                sleep(&env, ms(env.random_below(5))).await;
            } else {
                match call.await {
                    Ok(reply) if *reply.args == args && payload_of(&reply) == *data => {
                        env.marks().hit("reply")
                    }
                    Ok(_) => env.fail("integrity", format!("reply {number} is wrong")),
                    Err(error) => history.errors.borrow_mut().push((key, error)),
                }
                assert!(env.now().since(deadline) < ms(2), "a call ends by its deadline");
            }
            history.pending.update(|count| count - 1);
        });
    }

    /// Injects one fault for a while.
    async fn disturb(&self, env: &SimEnv, server: &mut Node, client: &Node) {
        let (control, machine, time) = (&self.cluster.control, server.env.node(), ms(env.random_below(6000)));
        let cut = |[out, back]: [bool; 2], path| {
            control.set_path_down(client.env.node(), machine, path, out);
            control.set_path_down(machine, client.env.node(), path, back);
        };
        match env.random_below(7) {
            0 => control.reset_connections(machine),
            1 => control.pause(machine, time),
            2 => control.crash(machine, [Crash::Process, Crash::Power][env.random_below(2) as usize]),
            3 => cut([[true, false], [false, true], [true, true]][env.random_below(3) as usize], None),
            _ => cut([true, true], Some(env.random_below(2) as u8)),
        }
        sleep(env, time).await;
        cut([false, false], None);
        if !control.is_up(machine) {
            control.restart(machine);
            *server = self.start_server(control.env(machine, 0));
        }
        // The requests of an abandoned connection then arrive well before its end, which would discard them.
        let crawl = LinkFault::Crawls { bytes_per_second: 100_000 };
        control.set_link_fault(client.env.node(), machine, Some(crawl));
        sleep(env, ms(500)).await;
        control.set_link_fault(client.env.node(), machine, None);
    }

    async fn run(self, env: SimEnv) {
        let mut server = self.start_server(self.cluster.machine());
        let mut clients = Vec::new();
        for (id, encryption) in [(2, Encryption::Required), (3, Encryption::Optional)] {
            let node = self.start(self.cluster.machine(), id, self.config.clone());
            let addresses = [0, 1].map(|path| server.address_on(path));
            let client = Rc::new(node.endpoint.client(server.id, &addresses, encryption));
            clients.push((node.clone(), Rc::clone(&client)));
            let this = self.clone();
            self.history.pending.update(|count| count + 1);
            node.env.clone().spawn(async move {
                for number in 0..CALLS_PER_CLIENT {
                    let is_control = encryption == Encryption::Required && node.env.random_below(2) == 0;
                    this.submit(&node, &client, if is_control { CONTROL } else { BULK }, number);
                    sleep(&node.env, ms(node.env.random_below(6).pow(4))).await;
                }
                this.history.pending.update(|count| count - 1);
            });
        }
        while self.history.pending.get() > 0 {
            sleep(&env, ms(env.random_below(3000))).await;
            self.disturb(&env, &mut server, &clients[env.random_below(2) as usize].0).await;
        }
        self.cluster.control.heal_network();
        // The longest stall lasts 20 s.
        sleep(&env, ms(30_000)).await;
        for (node, client) in clients {
            // This call needs the whole window, so it also proves that no credit has leaked.
            let args = CALLS_PER_CLIENT.to_le_bytes();
            let result = client.call(node.outgoing(BULK, &args, ms(5000)), ReplySpace::UpTo(1 << 20)).await;
            if !matches!(result, Ok(_) | Err(CallError::OutcomeUnknown(Cause::Unanswered))) && !self.corrupts
            {
                env.fail("liveness", format!("{result:?}"));
            }
        }
        let (control, machine) = (&self.cluster.control, server.env.node());
        let is_idle = || control.connection_count(machine) == 0 && control.task_count(machine) == 4;
        eventually(&env, ms(10_000), "only the server's own tasks remain", is_idle).await;
        self.check_errors(&env);
    }

    fn check_errors(&self, env: &SimEnv) {
        for (key, error) in self.history.errors.borrow().iter() {
            let was_executed = self.history.executed.borrow().contains(key);
            sometimes!(env.marks(), was_executed, "executed despite an error");
            let (outcome, cause) = match error {
                CallError::NotSent(_) if was_executed => return env.fail("not sent", format!("{key:?} ran")),
                CallError::NotSent(cause) => ("not sent", cause),
                CallError::OutcomeUnknown(cause) => ("unknown", cause),
            };
            sometimes!(
                env.marks(),
                *cause == Cause::Connection(ConnectionError::Unresponsive),
                "unresponsive"
            );
            let cause = match cause {
                Cause::Deadline => "deadline",
                Cause::Unanswered => "unanswered",
                Cause::Connection(error) => {
                    self.check_connection_error(error);
                    "connection"
                }
                _ => return env.fail("cause", error.to_string()),
            };
            env.marks().hit(&format!("{outcome}: {cause}"));
        }
    }
}

fn simulate(seed: u64, crypto: Crypto, bug: Option<Planted>, corrupts: bool) -> Result<Report, Failure> {
    let mut profile = Profile::swarm(seed);
    // With less, a handshake would exceed its timeout even after the faults have stopped.
    profile.net.window_bytes = profile.net.window_bytes.max(512);
    let world_bugs = ashlar_sim::Planted { net_swaps_bytes: corrupts, ..Default::default() };
    run_in(Sim::with_bugs(seed, profile, world_bugs), async move |cluster, env| {
        let config = Config { crypto, ..config() };
        Scenario { cluster, history: Rc::default(), config, bug, corrupts }.run(env).await;
    })
}

#[test]
fn the_guarantees_hold_under_faults() {
    let (marks, seeds) = (Marks::default(), seeds(40));
    for seed in seeds.clone() {
        let report =
            simulate(seed, Crypto::default(), None, false).unwrap_or_else(|failure| panic!("{failure}"));
        marks.merge(&report.marks);
    }
    println!("{:?}", marks.all());
    assert!(seeds.count() < 40 || marks.missing(&MARKS).is_empty(), "{:?}", marks.missing(&MARKS));
}

#[test]
fn corruption_in_the_network_is_never_delivered() {
    for seed in 0..8 {
        simulate(seed, testing::insecure_crypto(), None, true).unwrap_or_else(|failure| panic!("{failure}"));
    }
}

#[test]
fn a_seed_has_one_trace() {
    for seed in 0..3 {
        let run = |crypto| simulate(seed, crypto, None, false).unwrap();
        let reproducible = run(testing::insecure_crypto());
        assert_eq!(run(testing::insecure_crypto()), reproducible);
        // Real key exchange changes the bytes, which the hash covers, and nothing else.
        let real = run(Crypto::default());
        assert_ne!(real.event_hash, reproducible.event_hash);
        assert_eq!(Report { event_hash: reproducible.event_hash, ..real }, reproducible);
    }
}

#[test]
fn planted_bugs_are_found() {
    for (bug, check) in [
        (Planted::SentReportedAsNotSent, "not sent"),
        (Planted::WindowIgnored, "protocol"),
        (Planted::OldConnectionKept, "order"),
        (Planted::BodyCrcUnchecked, "integrity"),
    ] {
        let corrupts = bug == Planted::BodyCrcUnchecked;
        let failure =
            (0..1000).find_map(|seed| simulate(seed, testing::insecure_crypto(), Some(bug), corrupts).err());
        let failure = failure.unwrap_or_else(|| panic!("{bug:?} was not found"));
        println!("{bug:?}: seed {}", failure.seed);
        assert_eq!(failure.check, check, "{failure}");
    }
}
