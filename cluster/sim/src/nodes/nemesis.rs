//! Process and network faults.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::timeout::within;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, Crash, NodeId, Prng, Rate, SimEnv};

use super::machine::Machine;
use super::operator::Operator;
use crate::agenda::turns;

/// Time limit for a shutdown, which may have to wait for a slow disk.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(120);

/// A kind of fault.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Crash(Crash),
    /// A power failure, and another during the startup. It is never drawn.
    DoubleCrash,
    CleanRestart,
    Pause,
    Reset,
    Isolation,
    Partition,
}

pub struct Nemesis {
    pub env: SimEnv,
    pub control: Control,
    pub rng: Prng,
    pub operators: Vec<Rc<Operator>>,
    /// The machines on which hosts run.
    pub clients: Vec<NodeId>,
}

impl Nemesis {
    /// Injects the `scripted` faults, and then random ones, up to `faults` in all or until `is_done` is set. Leaves all
    /// nodes running and the network healed.
    pub async fn run(mut self, scripted: &[Fault], faults: u64, is_done: &Cell<bool>) {
        for fault in turns(scripted, faults) {
            let operator = Rc::clone(&self.operators[self.rng.index(self.operators.len())]);
            self.wait_for_activity(&operator).await;
            if fault.is_none() && is_done.get() {
                break;
            }
            let machine = operator.machine();
            match fault.unwrap_or_else(|| self.any_fault()) {
                Fault::Crash(how) => self.crash(machine, how).await,
                Fault::DoubleCrash => {
                    self.crash(machine, Crash::Power).await;
                    self.pause(200).await;
                    self.crash(machine, Crash::Power).await;
                }
                Fault::CleanRestart => self.restart_cleanly(machine).await,
                Fault::Pause => {
                    let time = Duration::from_micros(self.rng.tail(2_000_000));
                    self.control.marks().hit("node: paused");
                    machine.log(format_args!("pause for {time:?}"));
                    self.control.pause(machine.id, time);
                    sleep(&self.env, time).await;
                }
                Fault::Reset => self.control.reset_connections(machine.id),
                Fault::Isolation => self.isolate(machine).await,
                Fault::Partition => self.partition(machine.id).await,
            }
        }
        // The profile's network faults continue for a while, even in a run without other faults.
        for _ in 0..20 {
            if !is_done.get() {
                sleep(&self.env, Duration::from_millis(500)).await;
            }
        }
        self.control.heal_network();
    }

    fn any_fault(&mut self) -> Fault {
        match self.rng.below(12) {
            0..5 => Fault::Crash(self.any_crash()),
            5 | 6 => Fault::CleanRestart,
            7 | 8 => Fault::Pause,
            9 => Fault::Reset,
            10 if self.operators.len() > 1 => Fault::Isolation,
            _ => Fault::Partition,
        }
    }

    /// Usually waits until the operator has just submitted a command, which it does while hosts are busy.
    /// Otherwise returns soon, so that faults also hit recovery.
    async fn wait_for_activity(&mut self, operator: &Operator) {
        if self.rng.hits(Rate::percent(75)) {
            let machine = operator.machine();
            let in_service = async {
                while !machine.is_ready()
                    || machine.state().is_none_or(|state| state.catalog().volumes().is_empty())
                {
                    sleep(&self.env, Duration::from_millis(100)).await;
                }
            };
            within(&self.env, Duration::from_secs(60), in_service).await;
            within(&self.env, Duration::from_secs(3), operator.commands.wait(self.rng.between(1, 6))).await;
        }
        let scale_us = [500, 5_000, 50_000][self.rng.index(3)];
        self.pause(scale_us).await;
    }

    async fn pause(&mut self, scale_us: u64) {
        sleep(&self.env, Duration::from_micros(self.rng.tail(scale_us))).await;
    }

    async fn crash(&mut self, machine: &Rc<Machine>, how: Crash) {
        let marks = self.control.marks();
        marks.hit(if how == Crash::Power { "node: power failure" } else { "node: process crash" });
        if !machine.is_ready() {
            marks.hit("node: crash during startup");
        }
        self.reboot(machine, how).await;
    }

    async fn restart_cleanly(&mut self, machine: &Rc<Machine>) {
        if within(&self.env, SHUTDOWN_TIMEOUT, machine.shut_down()).await.is_none() {
            self.env.fail("liveness", format!("{} did not shut down", machine.name));
        }
        self.control.marks().hit("node: clean restart");
        let how = self.any_crash();
        self.reboot(machine, how).await;
    }

    fn any_crash(&mut self) -> Crash {
        if self.rng.hits(Rate::percent(60)) { Crash::Power } else { Crash::Process }
    }

    async fn reboot(&mut self, machine: &Rc<Machine>, how: Crash) {
        machine.crash(how);
        self.pause(300_000).await;
        machine.start();
    }

    /// Cuts `machine` off from the other nodes, in one or both directions, for less time than a write waits for
    /// a quorum.
    async fn isolate(&mut self, machine: &Machine) {
        self.control.marks().hit("node: isolated");
        machine.log("isolate");
        let both = self.rng.hits(Rate::percent(50));
        let others: Vec<_> =
            self.operators.iter().map(|it| it.machine().id).filter(|id| *id != machine.id).collect();
        for is_down in [true, false] {
            for &other in &others {
                self.control.set_path_down(other, machine.id, None, is_down);
                self.control.set_path_down(machine.id, other, None, is_down && both);
            }
            if is_down {
                sleep(&self.env, Duration::from_millis(self.rng.below(10_000))).await;
            }
        }
    }

    /// Temporarily cuts one network path between a client and `node`, in one or both directions.
    async fn partition(&mut self, node: NodeId) {
        let client = self.clients[self.rng.index(self.clients.len())];
        let (path, both) = (Some(self.rng.below(2) as u8), self.rng.hits(Rate::percent(50)));
        self.control.set_path_down(client, node, path, true);
        self.control.set_path_down(node, client, path, both);
        let is_long = self.rng.hits(Rate::percent(10));
        self.pause(if is_long { 40_000_000 } else { 300_000 }).await;
        self.control.set_path_down(client, node, path, false);
        self.control.set_path_down(node, client, path, false);
    }
}
