//! A member's part in the rotations of the authority and of the members' keys.
//!
//! Each step first changes the store and then the replicated state, and follows from these two alone. A restart
//! therefore continues a rotation. `docs/design/credentials.md` has the design.

use std::cell::RefCell;
use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use ashlar_consensus::{Node, NodeId, Request};
use ashlar_env::Env;
use ashlar_peer::{Certificate, Credentials, Identity, PrivateKey, PublicKey};

use crate::driver::Driver;
use crate::machine::{KeyRotation, Machine, RotationStep};
use crate::records::Local;

/// The pause after a step, and after one that has failed.
const STEP_PAUSE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The time that clients get to replace the connections with a previous key. It allows three attempts to drain one.
const RETIREMENT_DELAY: Duration = Duration::from_secs(5);

/// Obtains a certificate for a key of this node, or returns the cause of the failure.
pub type Certify<'a> =
    dyn Fn(PublicKey) -> Pin<Box<dyn Future<Output = Result<Certificate, String>> + 'a>> + 'a;

/// The next thing that a member must do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Duty {
    /// Obtain a certificate from the state's authority.
    Renew,
    Confirm(u64),
    Announce,
    Switch([u8; 32]),
    Retire([u8; 32]),
}

pub(crate) struct Rotator<E, M: Machine> {
    driver: Rc<Driver<E, M>>,
    id: NodeId,
    identity: Identity,
    /// The record that was last stored.
    local: RefCell<Local>,
    /// The authorities that `identity` trusts.
    trusted: RefCell<Vec<Certificate>>,
}

impl<E: Env, M: Machine> Rotator<E, M> {
    /// Makes `identity` trust the authorities of the stored state, if there is one.
    pub fn new(driver: &Rc<Driver<E, M>>, identity: &Identity, local: Local) -> Self {
        let this = Self {
            driver: Rc::clone(driver),
            id: driver.with_node(Node::id),
            identity: identity.clone(),
            local: RefCell::new(local),
            trusted: RefCell::default(),
        };
        this.update_trust();
        this
    }

    pub async fn run(&self, certify: &Certify<'_>) -> Infallible {
        let mut last_failure = None;
        loop {
            let duty = self.driver.wait_for(|| {
                self.update_trust();
                self.duty()
            });
            duty.await;
            let failure = self.step(certify).await.err();
            if let Some(cause) = failure.as_ref().filter(|_| failure != last_failure) {
                tracing::warn!(cause, "cannot continue the rotation of a key; retrying");
            }
            self.driver.sleep(if failure.is_some() { RETRY_PAUSE } else { STEP_PAUSE }).await;
            last_failure = failure;
        }
    }

    fn update_trust(&self) {
        self.driver.with_machine(|machine| {
            let listed = || machine.ca_certificates().into_iter().flatten();
            if listed().eq(self.trusted.borrow().iter().map(|it| it.0.as_slice())) {
                return;
            }
            let authorities: Vec<_> = listed().map(|der| Certificate(der.to_vec())).collect();
            if let Err(error) = self.identity.trust(authorities.clone()) {
                tracing::error!(%error, "cannot use the cluster's CA");
            }
            self.trusted.replace(authorities);
        });
    }

    fn duty(&self) -> Option<Duty> {
        self.driver.with_machine(|machine| {
            let local = self.local.borrow();
            if machine.ca_certificates()[0]? != local.credentials.as_ref()?.ca_certificate.0.as_slice() {
                return Some(Duty::Renew);
            }
            if let Some(step) = machine.unconfirmed_step(self.id) {
                return Some(Duty::Confirm(step));
            }
            match machine.key_rotation(self.id)? {
                KeyRotation::Requested => Some(Duty::Announce),
                KeyRotation::Announced(_) => None,
                KeyRotation::Confirmed(key) => Some(Duty::Switch(key)),
                KeyRotation::Retiring(key) => Some(Duty::Retire(key)),
            }
        })
    }

    async fn step(&self, certify: &Certify<'_>) -> Result<(), String> {
        // After a restart, the state may be older than the local record.
        self.driver.read_barrier().await.map_err(|error| error.to_string())?;
        self.update_trust();
        let Some(duty) = self.duty() else { return Ok(()) };
        let local = self.local.borrow().clone();
        let is_secret_of = |secret, key| PrivateKey::from_secret_bytes(secret).public_key() == PublicKey(key);
        let step = match duty {
            Duty::Renew => return self.present(local, certify).await,
            Duty::Confirm(step) => {
                // A node that restarted with an earlier state would refuse the peers from which it must catch up.
                self.driver.persist_state().await;
                RotationStep::Confirm(step)
            }
            Duty::Switch(key) if is_secret_of(local.key, key) => RotationStep::Switch(key),
            Duty::Switch(key) if local.next_key.is_some_and(|next| is_secret_of(next, key)) => {
                let next = local.next_key.expect("checked above");
                self.present(Local { key: next, next_key: None, ..local }, certify).await?;
                RotationStep::Switch(key)
            }
            // A data directory from a backup may lack the announced key.
            Duty::Announce | Duty::Switch(_) => {
                let next =
                    local.next_key.unwrap_or_else(|| *PrivateKey::generate(self.driver.env()).secret_bytes());
                self.store(Local { next_key: Some(next), ..local }).await?;
                RotationStep::Announce(PrivateKey::from_secret_bytes(next).public_key().0)
            }
            Duty::Retire(key) => {
                self.driver.sleep(RETIREMENT_DELAY).await;
                RotationStep::Retire(key)
            }
        };
        let time_ms = self.driver.env().wall_ms();
        let command = self.driver.with_machine(|machine| machine.rotation_command(step, time_ms));
        self.driver.propose(Request::Command(command)).await.map(drop).map_err(|error| error.to_string())
    }

    /// Has the state's authority certify the key of `local`, stores both, and then presents them to the peers.
    async fn present(&self, local: Local, certify: &Certify<'_>) -> Result<(), String> {
        let key = PrivateKey::from_secret_bytes(local.key);
        let ca_certificate = self.trusted.borrow()[0].clone();
        let certificate = certify(key.public_key()).await?;
        let credentials = Credentials { certificate, ca_certificate, ..self.identity.credentials() };
        let verified = Identity::new(credentials.clone(), key).map_err(|error| error.to_string())?;
        self.store(Local { credentials: Some(credentials), ..local }).await?;
        self.identity.replace(&verified);
        Ok(())
    }

    async fn store(&self, local: Local) -> Result<(), String> {
        self.driver.put_local(&local.encode()).await.map_err(|error| error.to_string())?;
        self.local.replace(local);
        Ok(())
    }
}
