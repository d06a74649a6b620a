//! Hosts that compete for a reservation on one volume, and write to one block of it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use ashlar_env::Rng;
use ashlar_sim::check::Value;
use ashlar_sim::check::reservation::{Call, OPERATIONS_MAX, Operation, Outcome};
use ashlar_sim::conformance::join_all;
use ashlar_state::Name;

use super::testbed::Testbed;
use crate::host::{Answer, Host, Link, Multipath, Protocol, Request, Tolerance, Volume};
use crate::nodes::plan::GroupPlan;

const HOSTS: usize = 3;
/// The part of the history that is left for the audit, and for the operations in flight.
const SPARE_OPERATIONS: usize = 24;

pub struct Contest<'a> {
    bed: &'a Testbed,
    group: Name,
    volume: Rc<Volume>,
    hosts: Vec<(Host, Multipath)>,
    history: RefCell<Vec<Operation>>,
    clock: Cell<u64>,
    /// The group's epoch when a reservation was last acquired or preempted.
    reserved_in_epoch: Cell<Option<u64>>,
}

impl<'a> Contest<'a> {
    /// Creates the group and the hosts. They must be the first hosts of the run, so that their keys are small.
    pub async fn new(bed: &'a Testbed, plan: GroupPlan, tolerance: Tolerance, encrypts: bool) -> Self {
        let mut tenant = bed.tenant("reserved", plan, tolerance).with_encryption(encrypts);
        let volume = tenant.set_up().await;
        let mut hosts = Vec::new();
        for index in 0..HOSTS {
            let protocol = if index == 0 { Protocol::Nvme } else { tenant.any_protocol() };
            let multipath = Multipath {
                // A SCSI registration belongs to one path.
                only: bed.choose(volume.export.paths.iter().copied()).filter(|_| protocol == Protocol::Iscsi),
                timeout: bed.choose([600, 4_000]).map(Duration::from_millis),
                ..Multipath::default()
            };
            let host = tenant.new_host_on(bed.env.clone(), protocol, &volume).await;
            hosts.push((host.with(multipath.clone()), multipath));
        }
        let (history, clock, reserved_in_epoch) = Default::default();
        Self { bed, group: tenant.name().clone(), volume, hosts, history, clock, reserved_in_epoch }
    }

    /// Issues random commands until `is_over` is set or the history is full, and checks them.
    pub async fn run(&self, is_over: &Cell<bool>) {
        let goes_on = || !is_over.get() && self.history.borrow().len() < OPERATIONS_MAX - SPARE_OPERATIONS;
        join_all(self.hosts.iter().map(async |(host, multipath)| {
            let mut link = None;
            let mut call = Call::Register;
            // Every host tries to become the holder, so that the others are fenced from the start.
            let next = &self.hosts[host.number() as usize % HOSTS].0;
            let mut opening = [Call::Reserve, Call::Preempt(next.number().into())].into_iter();
            while goes_on() {
                if link.is_none() {
                    link = self.connect(host, multipath).await;
                }
                let Some(open) = &link else { continue };
                if !self.perform(host, open, call).await {
                    link = None;
                } else if self.bed.env.random_below(3) > 0 {
                    self.bed.sleep_below(Duration::from_millis(1_500)).await;
                }
                call = opening.next().unwrap_or_else(|| self.any_call(host));
            }
        }))
        .await;
        self.check();
    }

    /// Reads the reservation and the block, tries to write it, and checks the whole history.
    pub async fn audit(&self) {
        let (host, multipath) = &self.hosts[0];
        let mut link = None;
        for call in [Call::ReadKeys, Call::ReadHolder, Call::Read, self.new_write()] {
            loop {
                match &link {
                    Some(open) if self.perform(host, open, call).await => break,
                    _ => link = None,
                }
                if link.is_none() {
                    link = self.connect(host, multipath).await;
                }
            }
        }
        self.check();
    }

    async fn connect<'h>(&self, host: &'h Host, multipath: &Multipath) -> Option<Link<'h>> {
        self.bed.sleep_below(Duration::from_millis(200)).await;
        host.link(multipath.only.or_else(|| self.bed.choose(self.volume.export.paths.iter().copied()))?).await
    }

    fn tick(&self) -> u64 {
        self.clock.replace(self.clock.get() + 1)
    }

    fn new_write(&self) -> Call {
        Call::Write(Value(1 + self.tick()))
    }

    fn any_call(&self, host: &Host) -> Call {
        let others = self.hosts.iter().map(|(other, _)| other.number()).filter(|it| *it != host.number());
        match self.bed.env.random_below(16) {
            0..4 => self.new_write(),
            4 | 5 => Call::Read,
            6..9 => Call::Register,
            9 | 10 => Call::Reserve,
            11 => Call::Release,
            12 | 13 => Call::Preempt(self.bed.choose(others).expect("there are other hosts").into()),
            14 => Call::ReadKeys,
            _ => Call::ReadHolder,
        }
    }

    /// Sends one command and records it. Returns false if its outcome is unknown. The caller must then drop
    /// `link` at once.
    async fn perform(&self, host: &Host, link: &Link<'_>, call: Call) -> bool {
        let request = match call {
            Call::Read => Request::Read(0),
            Call::Write(value) => {
                Request::Write(0, value.0.to_le_bytes().repeat(self.volume.block_bytes as usize / 8))
            }
            Call::Register => Request::Register,
            Call::Reserve => Request::Reserve,
            Call::Release => Request::Release,
            Call::Preempt(victim) => Request::Preempt(victim),
            Call::ReadKeys => Request::ReadKeys,
            Call::ReadHolder => Request::ReadHolder,
        };
        let (began, answer) = (self.tick(), link.send(&request).await);
        let outcome = match answer {
            Answer::Done => Some(Outcome::Done),
            Answer::Conflict => Some(Outcome::Conflict),
            Answer::Data(data) => {
                Some(Outcome::Value(Value(u64::from_le_bytes(data[..8].try_into().expect("8 bytes")))))
            }
            Answer::Keys(keys) => Some(Outcome::Keys(keys.iter().fold(0, |bits, key| bits | 1 << key))),
            Answer::Retry | Answer::Aborted | Answer::Lost => None,
            Answer::PathError | Answer::UnknownVolume | Answer::OutOfRange | Answer::Error(_) => {
                link.check_failure(&answer);
                None
            }
        };
        let operation = Operation { host: host.number().into(), call, outcome, began, ended: self.tick() };
        tracing::debug!(?operation);
        self.record(operation);
        outcome.is_some()
    }

    fn record(&self, operation: Operation) {
        let (mut history, marks) = (self.history.borrow_mut(), self.bed.env.marks());
        let is_write = |call| matches!(call, Call::Write(_));
        let is_update = !matches!(operation.call, Call::Read | Call::ReadKeys | Call::ReadHolder);
        if operation.outcome.is_none() {
            marks.hit("reservations: unknown outcome");
            let copies = usize::from(is_update) + usize::from(is_write(operation.call));
            return history.extend(std::iter::repeat_n(Operation { ended: u64::MAX, ..operation }, copies));
        }
        if operation.outcome == Some(Outcome::Done) {
            // The rule against late writes orders what the host has abandoned before this update.
            let is_replaced = |old: &&mut Operation| {
                old.host == operation.host
                    && old.ended == u64::MAX
                    && is_write(old.call) == is_write(operation.call)
            };
            history.iter_mut().filter(is_replaced).for_each(|old| old.ended = operation.ended);
        }
        history.push(operation);
        if is_write(operation.call) && self.volume.tolerance.get().resent_writes {
            history.push(Operation { outcome: None, ..operation });
        }
        let epoch = self.bed.group(&self.group).map(|group| group.epoch);
        match (operation.call, operation.outcome) {
            (Call::Reserve | Call::Preempt(_), Some(Outcome::Done)) => {
                ashlar_sim::sometimes!(marks, operation.call != Call::Reserve, "reservations: preempted");
                self.reserved_in_epoch.set(epoch);
            }
            (Call::Write(_), Some(Outcome::Conflict)) if epoch > self.reserved_in_epoch.get() => {
                marks.hit("reservations: fenced after a failover");
            }
            _ => {}
        }
    }

    fn check(&self) {
        let history = self.history.borrow();
        if let Err(index) = ashlar_sim::check::reservation::check(&history) {
            let lines: Vec<_> =
                history[..history.len().min(index + 4)].iter().map(|it| format!("{it:?}")).collect();
            self.bed.env.fail(
                "reservation",
                format!("no order explains {:?} in\n{}", history[index], lines.join("\n")),
            );
        }
    }
}
