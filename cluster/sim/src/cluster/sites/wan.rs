//! The link between the clusters, in place of HTTPS.
//!
//! Requests and responses can be delayed or lost. A request can arrive twice, and after its caller has given up or
//! crashed. TLS rules out altered messages and mismatched responses.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use ashlar_control::service::LocalBoxFuture;
use ashlar_env::{Clock, Rng, Spawn};
use ashlar_mirror::{Endpoint, Link, Runtime};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;
use futures_channel::oneshot;

use crate::nodes::machine::Machine;

pub fn address_of(machine: &Machine) -> String {
    format!("{}:7070", machine.id.ip(0))
}

pub struct Wan {
    /// An environment that outlives all nodes.
    env: SimEnv,
    machines: BTreeMap<String, Weak<Machine>>,
    fault_percent: Cell<u64>,
    /// The number of data requests that pass before the link goes down.
    reads_left: Cell<Option<u64>>,
    is_down: Cell<bool>,
}

impl Wan {
    pub fn new(env: SimEnv, machines: &[Rc<Machine>]) -> Rc<Self> {
        let machines = machines.iter().map(|it| (address_of(it), Rc::downgrade(it))).collect();
        let (fault_percent, reads_left, is_down) = Default::default();
        Rc::new(Self { env, machines, fault_percent, reads_left, is_down })
    }

    /// Sets the probability of each kind of fault for a message.
    pub fn set_fault_percent(&self, percent: u64) {
        self.fault_percent.set(percent);
    }

    /// Takes the link down in the middle of a transfer, after `reads` more requests for data.
    pub fn break_after(&self, reads: u64) {
        self.reads_left.set(Some(reads));
    }

    pub fn is_down(&self) -> bool {
        self.is_down.get()
    }

    pub fn repair(&self) {
        tracing::info!("the link is up");
        self.reads_left.set(None);
        self.is_down.set(false);
    }

    fn injects(&self, mark: &str) -> bool {
        let is_hit = self.env.random_below(100) < self.fault_percent.get();
        if is_hit {
            self.env.marks().hit(mark);
        }
        is_hit
    }

    async fn delay(&self, spread_ms: u64) {
        sleep(&self.env, Duration::from_millis(5 + self.env.random_below(spread_ms))).await;
    }

    /// Carries one message. Returns `None` if it is lost.
    async fn carry(&self) -> Option<()> {
        let is_delayed = self.injects("link: message delayed");
        self.delay(if is_delayed { [300, 1_000, 7_000][self.env.random_below(3) as usize] } else { 15 })
            .await;
        (!self.injects("link: message lost")).then_some(())
    }

    async fn exchange(&self, to: Endpoint, request: Vec<u8>) -> Option<Vec<u8>> {
        self.carry().await?;
        if let Some(left) = self.reads_left.get()
            && String::from_utf8_lossy(&request).contains("\"extents\"")
        {
            self.reads_left.set(left.checked_sub(1));
            self.is_down.set(left == 0);
        }
        let machine = self.machines[&to.address].upgrade().filter(|_| !self.is_down())?;
        let response =
            machine.call_mirror(async move |mirror| mirror.serve(&to.secret, &request).await).await;
        self.carry().await.and(response)
    }
}

/// The surroundings of one node's mirror.
pub struct Uplink {
    pub env: SimEnv,
    pub wan: Rc<Wan>,
}

impl Link for Uplink {
    fn call(
        &self,
        to: Endpoint,
        request: Vec<u8>,
        _: Duration,
    ) -> LocalBoxFuture<'_, Result<Vec<u8>, String>> {
        if self.wan.injects("link: request duplicated") {
            let (wan, to, request) = (Rc::clone(&self.wan), to.clone(), request.clone());
            self.wan.env.spawn(async move {
                wan.delay(8_000).await;
                wan.exchange(to, request).await;
            });
        }
        let (wan, (reply, response)) = (Rc::clone(&self.wan), oneshot::channel());
        self.wan.env.spawn(async move {
            let _ = reply.send(wan.exchange(to, request).await);
        });
        Box::pin(async move { response.await.ok().flatten().ok_or_else(|| "connection reset".to_owned()) })
    }
}

impl Runtime for Uplink {
    fn now_ms(&self) -> u64 {
        self.env.wall_ms()
    }

    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        Box::pin(sleep(&self.env, duration))
    }

    fn random(&self) -> [u8; 32] {
        std::array::from_fn(|_| self.env.random_u64() as u8)
    }
}
