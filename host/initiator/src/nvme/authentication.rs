//! The host's side of DH-HMAC-CHAP (Base, section 8.13.5).

use ashlar_crypto::dh::{DhError, Group, PrivateKey};
use ashlar_crypto::dhchap::{Challenge, Role, Transcript};
use ashlar_nvmeof::view::{DISCOVERY_NQN, DhchapKeys, Hash};
use ashlar_nvmeof::wire::authentication::{
    AUTHENTICATION_REQUIRED, Explanation, HostReply, Message, SECURITY_PROTOCOL, transaction_of,
};
use ashlar_nvmeof::wire::sqe::admin;
use ashlar_nvmeof::wire::sqe::fabrics::{AUTHENTICATION_RECEIVE, AUTHENTICATION_SEND};

use super::controller::expect;
use super::{ClientError, Data, HostOptions, Queue, Result, fabrics};
use crate::error::protocol;

/// The payload buffer that a queue needs to authenticate. Every message fits.
pub(super) const BUFFER_BYTES: u32 = 2048;

/// Authenticates `queue` if `connect_dw0`, the result of its Connect, demands it.
pub(super) fn after_connect(queue: &mut Queue, options: &HostOptions, connect_dw0: u32) -> Result<()> {
    match (&options.dhchap, connect_dw0 & AUTHENTICATION_REQUIRED != 0) {
        (Some(keys), true) => authenticate(queue, options, keys),
        (None, true) => Err(ClientError::Authentication("the target requires a DH-HMAC-CHAP key")),
        // An impostor could otherwise avoid the proof by not asking for authentication.
        (Some(keys), false) if keys.controller.is_some() && options.subnqn != DISCOVERY_NQN => {
            Err(ClientError::Authentication("the target did not offer to prove the controller key"))
        }
        (_, false) => Ok(()),
    }
}

/// Runs one transaction on an idle queue.
pub(super) fn authenticate(queue: &mut Queue, options: &HostOptions, keys: &DhchapKeys) -> Result<()> {
    let mut id = [0; 2];
    fill_random(&mut id);
    let keeps_read_data = queue.replace_keep_read_data(true);
    let result = Transaction { queue: &mut *queue, options, id: u16::from_le_bytes(id) }.run(keys);
    queue.replace_keep_read_data(keeps_read_data);
    result
}

fn fill_random(bytes: &mut [u8]) {
    getrandom::fill(bytes).expect("the kernel supplies random bytes");
}

struct Transaction<'a> {
    queue: &'a mut Queue,
    options: &'a HostOptions,
    id: u16,
}

impl Transaction<'_> {
    fn run(&mut self, keys: &DhchapKeys) -> Result<()> {
        self.send(&Message::Negotiate { hashes: Hash::ALL.into(), groups: Group::ALL.into() })?;
        let Message::Challenge { hash, group, challenge, public_value } = self.receive()? else {
            return protocol("an authentication message other than the challenge");
        };
        let invalid = |error: DhError| ClientError::Protocol(error.to_string());
        let private_key = PrivateKey::generate(group, &mut fill_random);
        let own_value = private_key.public_value().map_err(invalid)?;
        let shared_secret = private_key.shared_secret(&public_value).map_err(invalid)?;
        let options = self.options;
        let transcript = Transcript {
            hash,
            transaction: self.id,
            host_nqn: &options.hostnqn,
            subsystem_nqn: &options.subnqn,
            shared_secret: &shared_secret,
        };
        let own_challenge = Challenge::generate(hash, &mut fill_random);
        self.send(&Message::Reply(HostReply {
            response: transcript.response(Role::Host, &keys.host, &challenge),
            challenge: keys.controller.is_some().then(|| own_challenge.clone()),
            public_value: own_value,
        }))?;
        let Message::Success1 { response, .. } = self.receive()? else {
            return protocol("an authentication message other than the result");
        };
        let Some(key) = &keys.controller else { return Ok(()) };
        if response
            .is_some_and(|response| transcript.verify(Role::Controller, key, &own_challenge, &response))
        {
            return self.send(&Message::Success2);
        }
        self.send(&Message::Failure2(Explanation::FAILED))?;
        Err(ClientError::Authentication("the target did not prove the controller key"))
    }

    fn send(&mut self, message: &Message) -> Result<()> {
        let bytes = message.encode(self.id);
        let len = bytes.len() as u32;
        let mut sqe = fabrics::command(admin::FABRICS, AUTHENTICATION_SEND.into());
        (sqe.cdw10, sqe.cdw11) = (SECURITY_PROTOCOL.into(), len.into());
        let reply = self.queue.call(sqe, Data::ToController(len), &bytes, self.options.timeout)?;
        expect("Authentication Send", &reply).map(|_| ())
    }

    fn receive(&mut self) -> Result<Message> {
        let mut sqe = fabrics::command(admin::FABRICS, AUTHENTICATION_RECEIVE.into());
        (sqe.cdw10, sqe.cdw11) = (SECURITY_PROTOCOL.into(), BUFFER_BYTES.into());
        let reply = self.queue.call(sqe, Data::FromController(BUFFER_BYTES), &[], self.options.timeout)?;
        let bytes = &expect("Authentication Receive", &reply)?.data;
        match Message::decode(bytes) {
            Ok(Message::Failure1(explanation)) => Err(ClientError::Authentication(explanation.reason())),
            Ok(message) if transaction_of(bytes) == self.id => Ok(message),
            _ => protocol("an invalid authentication message"),
        }
    }
}
