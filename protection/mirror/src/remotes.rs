//! Calls to remotes, and what this node has last heard from them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_env::timeout::with_deadline;
use ashlar_state::{ApiErrorKind, Mirror, Name, Reason, Remote};
use uuid::Uuid;

use crate::environment::{Endpoint, Link, Runtime};
use crate::wire::{self, Request, Response, Side};

/// How long one node may take to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long one node may take to answer any other request.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The age at which a status no longer counts as known.
const STATUS_LIFETIME_MS: u64 = 10_000;
/// The interval at which a call checks whether its node has been abandoned.
const ABANDON_INTERVAL: Duration = Duration::from_secs(1);

/// The sides that a remote has reported, by the id of their mirror.
type Sides = Rc<BTreeMap<Uuid, Side>>;

#[derive(Default)]
struct Contact {
    /// The index of the address that has last reported a status.
    preferred: usize,
    /// The time and the result of the last probe.
    status: Option<(u64, Result<Sides, Reason>)>,
}

pub(crate) struct Remotes {
    control: ControlHandle,
    runtime: Rc<dyn Runtime>,
    link: Rc<dyn Link>,
    contacts: RefCell<BTreeMap<Name, Contact>>,
}

impl Remotes {
    pub fn new(control: ControlHandle, runtime: Rc<dyn Runtime>, link: Rc<dyn Link>) -> Self {
        Self { control, runtime, link, contacts: RefCell::default() }
    }

    /// Sends `request` to the paired cluster `name`.
    pub async fn call(&self, name: &Name, request: Request) -> Result<Response, Reason> {
        let state = self.control.state();
        self.call_at(name, state.mirrors().find_remote(name)?, request).await
    }

    /// Tries the addresses of `remote` until one gives a definite answer.
    pub async fn call_at(&self, name: &Name, remote: &Remote, request: Request) -> Result<Response, Reason> {
        let is_probe = matches!(request, Request::Sides { id: None });
        let is_status = matches!(request, Request::Sides { .. } | Request::Health | Request::Authorities);
        let limit = if is_status { STATUS_TIMEOUT } else { CALL_TIMEOUT };
        let bytes = serde_json::to_vec(&request).expect("a request has no fallible values");
        let first = self.preferred(name);
        let count = remote.addresses.len();
        let secret = self.control.keys().reveal(&remote.secret)?.0;
        let mut failure = None;
        for index in (first..first + count).map(|index| index % count) {
            let address = &remote.addresses[index];
            let ca_certificates = remote.ca_certificates().map(<[u8]>::to_vec).collect();
            let to = Endpoint { address: address.clone(), ca_certificates, secret: secret.clone() };
            let call = futures_lite::future::or(
                self.link.call(to, bytes.clone(), limit),
                self.abandoned(name, index),
            );
            let cause = match with_deadline(self.runtime.sleep(limit), call).await {
                None => format!("no answer within {} s", limit.as_secs()),
                Some(Err(cause)) => wire::printable(&cause),
                Some(Ok(response)) => match wire::decode_response(&response) {
                    Err(reason) if reason.kind == ApiErrorKind::Unavailable => reason.cause,
                    Err(reason) => {
                        // These kinds would blame the operator's own token.
                        let is_denial =
                            matches!(reason.kind, ApiErrorKind::Unauthenticated | ApiErrorKind::Forbidden);
                        let kind = if is_denial { ApiErrorKind::Conflict } else { reason.kind };
                        return Err(Reason::new(kind, format!("remote {name}: {}", reason.cause)));
                    }
                    Ok(response) => {
                        if is_probe {
                            self.contacts.borrow_mut().entry(name.clone()).or_default().preferred = index;
                        }
                        return Ok(response);
                    }
                },
            };
            failure.get_or_insert(format!("remote {name} is unavailable at {address}: {cause}"));
        }
        Err(unavailable(failure.unwrap_or_default()))
    }

    /// Fails once a probe has moved on to another address than `index`. Probes notice a dead node long before a
    /// transfer times out.
    async fn abandoned(&self, name: &Name, index: usize) -> Result<Vec<u8>, String> {
        let before = self.preferred(name);
        while [before, index].contains(&self.preferred(name)) {
            self.runtime.sleep(ABANDON_INTERVAL).await;
        }
        Err("it has stopped answering".to_owned())
    }

    fn preferred(&self, name: &Name) -> usize {
        self.contacts.borrow().get(name).map_or(0, |contact| contact.preferred)
    }

    /// Asks `name` for its status, and remembers the result.
    pub async fn probe(&self, name: &Name) {
        let status = self.ask_sides(name, None).await;
        self.set_status(name, status);
    }

    /// Probes `name` for an operator's request, which can wait for only one unresponsive address.
    pub async fn refresh(&self, name: &Name) {
        if with_deadline(self.runtime.sleep(STATUS_TIMEOUT * 3 / 2), self.probe(name)).await.is_none() {
            self.set_status(name, Err(unanswered(name)));
        }
    }

    fn set_status(&self, name: &Name, status: Result<Sides, Reason>) {
        let mut contacts = self.contacts.borrow_mut();
        let state = self.control.state();
        contacts.entry(name.clone()).or_default().status = Some((self.runtime.now_ms(), status));
        contacts.retain(|name, _| state.mirrors().remotes().contains_key(name));
    }

    /// Returns true if the last probe of `name` has failed.
    pub fn has_failed(&self, name: &Name) -> bool {
        self.contacts.borrow().get(name).is_some_and(|contact| matches!(contact.status, Some((_, Err(_)))))
    }

    /// Returns the recent status of `name`, or why there is none.
    pub fn status(&self, name: &Name) -> Result<Sides, Reason> {
        self.control.state().mirrors().find_remote(name)?;
        match self.contacts.borrow().get(name).and_then(|contact| contact.status.as_ref()) {
            Some((time_ms, status))
                if status.is_err() || time_ms.abs_diff(self.runtime.now_ms()) < STATUS_LIFETIME_MS =>
            {
                status.clone()
            }
            _ => Err(unanswered(name)),
        }
    }

    /// Returns the other side of `mirror` as it was recently, or `None` if the remote has none.
    pub fn recent_side(&self, mirror: &Mirror) -> Result<Option<Side>, Reason> {
        Ok(self.status(&mirror.remote)?.get(&mirror.id).cloned())
    }

    /// Returns the other side of `mirror` as it is during the call. A role may change only on this basis.
    pub async fn current_side(&self, mirror: &Mirror) -> Result<Option<Side>, Reason> {
        Ok(self.ask_sides(&mirror.remote, Some(mirror.id)).await?.get(&mirror.id).cloned())
    }

    async fn ask_sides(&self, name: &Name, id: Option<Uuid>) -> Result<Sides, Reason> {
        let Response::Sides(sides) = self.call(name, Request::Sides { id }).await? else {
            return Err(wire::invalid_response());
        };
        Ok(Rc::new(sides.into_iter().map(|side| (side.id, side)).collect()))
    }
}

fn unanswered(name: &Name) -> Reason {
    unavailable(format!("remote {name} has not answered recently"))
}

fn unavailable(cause: String) -> Reason {
    Reason::new(ApiErrorKind::Unavailable, cause).hint("check the other cluster, and the network to its API")
}
