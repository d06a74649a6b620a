//! The controller's side of DH-HMAC-CHAP on one queue, as a sans-IO state machine.
//!
//! ```text
//! Idle -Negotiate-> Negotiated -> Generating -> ChallengeReady -Challenge-> Challenged
//!      -Reply-> Replied -> Deriving -> Verified -Success1-> [Confirming -Success2->] Idle
//! ```
//!
//! `Generating` and `Deriving` wait for a [`Job`]. Any error leads to `Failed`, in which the host receives
//! Failure1. A queue that has never authenticated gets one transaction, so every further attempt costs a
//! connection. An authenticated queue may start a transaction at any time, and loses nothing if it fails.

mod worker;

use ashlar_crypto::dh::{Group, PrivateKey};
use ashlar_crypto::dhchap::{Challenge, Role, Transcript};

pub use self::worker::{InlineWorker, Job, JobOutput, Worker};
use crate::view::{Dhchap, DhchapKey, Hash};
use crate::wire::Status;
use crate::wire::authentication::{Explanation, HostReply, Message, transaction_of};

/// The effect of an input on the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The host acts next.
    Continue,
    /// The caller must run [`Authenticator::start_job`] and [`Authenticator::finish_job`] before any other input.
    Compute,
    /// The transaction has succeeded.
    Succeeded,
    /// The transaction has failed, with a reason for the operator.
    Failed(&'static str),
}

/// The controller's choices for one transaction.
#[derive(Debug)]
struct Parameters {
    hash: Hash,
    group: Group,
    challenge: Challenge,
    key: PrivateKey,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    Negotiated(Hash, Group),
    Generating(Parameters),
    ChallengeReady(Parameters, Message),
    Challenged(Parameters),
    Replied(Parameters, HostReply),
    Deriving(Parameters, HostReply),
    Verified(DhchapKey, Message),
    Confirming(DhchapKey),
    Failed(Explanation),
}

/// The authentication state of one queue. See the module documentation.
///
/// Each input comes with the host's settings at that moment, so a revoked key fails a transaction in progress.
#[derive(Debug)]
pub struct Authenticator {
    host_nqn: String,
    subsystem_nqn: String,
    transaction: u16,
    state: State,
    proven_key: Option<DhchapKey>,
}

/// Returns the weakest offer that is at least as strong as `configured`.
fn select<T: Ord>(offered: Vec<T>, configured: &T) -> Option<T> {
    offered.into_iter().filter(|offer| offer >= configured).min()
}

impl Authenticator {
    /// Creates the state of an unauthenticated queue.
    #[must_use]
    pub fn new(host_nqn: &str, subsystem_nqn: &str) -> Self {
        Self {
            host_nqn: host_nqn.to_owned(),
            subsystem_nqn: subsystem_nqn.to_owned(),
            transaction: 0,
            state: State::Idle,
            proven_key: None,
        }
    }

    /// Returns the NQN that the host claims.
    #[must_use]
    pub fn host_nqn(&self) -> &str {
        &self.host_nqn
    }

    /// Returns the NQN of the subsystem to which the host connects.
    #[must_use]
    pub fn subsystem_nqn(&self) -> &str {
        &self.subsystem_nqn
    }

    /// Returns the host key of the latest successful transaction.
    #[must_use]
    pub fn proven_key(&self) -> Option<&DhchapKey> {
        self.proven_key.as_ref()
    }

    /// Processes the data of Authentication Send.
    pub fn send(&mut self, bytes: &[u8], settings: Option<&Dhchap>) -> Step {
        let message = Message::decode(bytes);
        let restarts =
            matches!(message, Ok(Message::Negotiate { .. })) || matches!(self.state, State::Failed(_));
        if restarts && self.proven_key.is_some() {
            self.state = State::Idle;
        }
        match self.state {
            State::Failed(_) => return Step::Continue,
            State::Idle => self.transaction = transaction_of(bytes),
            _ => {}
        }
        let step = message.and_then(|message| self.process(message, transaction_of(bytes), settings));
        step.unwrap_or_else(|explanation| self.fail(explanation))
    }

    fn process(
        &mut self,
        message: Message,
        transaction: u16,
        settings: Option<&Dhchap>,
    ) -> Result<Step, Explanation> {
        if transaction != self.transaction {
            return Err(Explanation::PAYLOAD);
        }
        match (std::mem::take(&mut self.state), message) {
            (State::Idle, Message::Negotiate { hashes, groups }) => {
                let settings = settings.ok_or(Explanation::PROTOCOL)?;
                let hash = select(hashes, &settings.hash).ok_or(Explanation::HASH)?;
                let group = select(groups, &settings.group).ok_or(Explanation::GROUP)?;
                self.state = State::Negotiated(hash, group);
                Ok(Step::Compute)
            }
            (State::Challenged(parameters), Message::Reply(reply)) => {
                if reply.response.len() != parameters.hash.digest_bytes()
                    || reply.public_value.len() != parameters.group.value_bytes()
                    || reply.challenge.as_ref().is_some_and(|c2| c2.value == parameters.challenge.value)
                {
                    return Err(Explanation::PAYLOAD);
                }
                self.state = State::Replied(parameters, reply);
                Ok(Step::Compute)
            }
            (State::Confirming(key), Message::Success2) => Ok(self.succeed(key, settings)),
            (State::Confirming(_), Message::Failure2(_)) => {
                Ok(self.refuse("DH-HMAC-CHAP failed: the host expects another controller key"))
            }
            (_, Message::Failure2(_)) => {
                Ok(self.refuse("DH-HMAC-CHAP failed: the host rejected the challenge"))
            }
            _ => Err(Explanation::MESSAGE),
        }
    }

    /// Returns the data of Authentication Receive.
    ///
    /// # Errors
    /// If the message is longer than `allocation_bytes`. The host may then ask again.
    pub fn receive(
        &mut self,
        allocation_bytes: u32,
        settings: Option<&Dhchap>,
    ) -> Result<(Vec<u8>, Step), Status> {
        if self.outgoing().len() > allocation_bytes as usize {
            return Err(Status::INVALID_FIELD);
        }
        let bytes = self.outgoing();
        self.state = match std::mem::take(&mut self.state) {
            State::ChallengeReady(parameters, _) => State::Challenged(parameters),
            State::Verified(key, Message::Success1 { response: Some(_), .. }) => State::Confirming(key),
            State::Verified(key, _) => {
                let step = self.succeed(key, settings);
                return Ok((if step == Step::Succeeded { bytes } else { self.outgoing() }, step));
            }
            failed @ State::Failed(_) => failed,
            _ => return Ok((bytes, self.fail(Explanation::MESSAGE))),
        };
        Ok((bytes, Step::Continue))
    }

    fn outgoing(&self) -> Vec<u8> {
        match &self.state {
            State::ChallengeReady(_, message) | State::Verified(_, message) => {
                message.encode(self.transaction)
            }
            State::Failed(explanation) => Message::Failure1(*explanation).encode(self.transaction),
            _ => Message::Failure1(Explanation::MESSAGE).encode(self.transaction),
        }
    }

    /// Returns the computation that the transaction needs. `fill_random` must be cryptographically secure.
    ///
    /// # Panics
    /// Unless the previous call returned [`Step::Compute`].
    pub fn start_job(&mut self, fill_random: &mut dyn FnMut(&mut [u8])) -> Job {
        match std::mem::take(&mut self.state) {
            State::Negotiated(hash, group) => {
                let challenge = Challenge::generate(hash, fill_random);
                let key = PrivateKey::generate(group, fill_random);
                self.state = State::Generating(Parameters { hash, group, challenge, key: key.clone() });
                Job { key, peer_value: None }
            }
            State::Replied(parameters, reply) => {
                let job = Job { key: parameters.key.clone(), peer_value: Some(reply.public_value.clone()) };
                self.state = State::Deriving(parameters, reply);
                job
            }
            _ => unreachable!("no computation is due"),
        }
    }

    /// Processes the result of the job.
    ///
    /// # Panics
    /// Unless the previous call was [`Self::start_job`].
    pub fn finish_job(&mut self, output: JobOutput, settings: Option<&Dhchap>) -> Step {
        let Ok(value) = output.0 else { return self.fail(Explanation::PAYLOAD) };
        match std::mem::take(&mut self.state) {
            State::Generating(parameters) => {
                let hash = parameters.hash;
                let group = parameters.group;
                let challenge = parameters.challenge.clone();
                let message = Message::Challenge { hash, group, challenge, public_value: value.to_vec() };
                self.state = State::ChallengeReady(parameters, message);
                Step::Continue
            }
            State::Deriving(parameters, reply) => self.verify(&parameters, &reply, &value, settings),
            _ => unreachable!("no job was started"),
        }
    }

    fn verify(
        &mut self,
        parameters: &Parameters,
        reply: &HostReply,
        shared_secret: &[u8],
        settings: Option<&Dhchap>,
    ) -> Step {
        let transcript = Transcript {
            hash: parameters.hash,
            transaction: self.transaction,
            host_nqn: &self.host_nqn,
            subsystem_nqn: &self.subsystem_nqn,
            shared_secret,
        };
        let mut valid = settings.into_iter().flat_map(|settings| settings.keys());
        let proven = valid
            .find(|keys| transcript.verify(Role::Host, &keys.host, &parameters.challenge, &reply.response));
        let Some(keys) = proven else { return self.fail(Explanation::FAILED) };
        let response = match (&reply.challenge, &keys.controller) {
            (None, _) => None,
            (Some(challenge), Some(key)) => Some(transcript.response(Role::Controller, key, challenge)),
            // Linux 6.12 would accept Success1 without a response, and the misconfiguration would go unnoticed.
            (Some(_), None) => {
                return self
                    .refuse("DH-HMAC-CHAP failed: the host expects a controller key, but none is set");
            }
        };
        let message = Message::Success1 { digest_bytes: parameters.hash.digest_bytes() as u8, response };
        self.state = State::Verified(keys.host.clone(), message);
        Step::Continue
    }

    fn succeed(&mut self, key: DhchapKey, settings: Option<&Dhchap>) -> Step {
        if !settings.is_some_and(|settings| settings.accepts(&key)) {
            return self.fail(Explanation::FAILED);
        }
        self.proven_key = Some(key);
        Step::Succeeded
    }

    fn fail(&mut self, explanation: Explanation) -> Step {
        self.state = State::Failed(explanation);
        Step::Failed(explanation.reason())
    }

    /// Fails with a reason that is more specific than the explanation that the host receives.
    fn refuse(&mut self, reason: &'static str) -> Step {
        self.state = State::Failed(Explanation::FAILED);
        Step::Failed(reason)
    }
}
