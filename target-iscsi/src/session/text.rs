//! Text requests (RFC 7143, section 11.10 and appendix C): SendTargets.

use std::net::SocketAddr;

use crate::limits::{LONG_TEXT_BYTES_MAX, TEXT_BYTES_MAX};
use crate::login::Established;
use crate::view::{CurrentTargets, canonical};
use crate::wire::NO_TAG;
use crate::wire::bhs::{CONTINUE, FINAL};
use crate::wire::request::Text;
use crate::wire::response::RejectReason;
use crate::wire::text;

/// The state of the current text negotiation, and the configuration that SendTargets reports.
pub(super) struct Texts {
    targets: CurrentTargets,
    local: SocketAddr,
    initiator: String,
    /// The session's target; `None` in a discovery session.
    target: Option<String>,
    state: State,
    /// The counter in the most recent target transfer tag.
    exchanges: u16,
}

enum State {
    Idle,
    /// The initiator's request continues in further PDUs under these tags.
    Receiving {
        tag: u32,
        ttt: u32,
        text: Vec<u8>,
    },
    /// The rest of the response is waiting for the initiator to request it.
    Responding {
        tag: u32,
        ttt: u32,
        response: Response,
    },
}

/// The unsent part of a response. Target records are generated as the initiator fetches them, so that any
/// number of targets can be listed in bounded memory.
struct Response {
    text: Vec<u8>,
    listing: Option<Listing>,
}

/// A SendTargets request that has more targets to consider.
struct Listing {
    /// The key's value, in lower case.
    which: String,
    /// The name of the last target listed.
    last: Option<String>,
}

impl Texts {
    pub fn new(targets: CurrentTargets, local: SocketAddr) -> Self {
        let local = canonical(local);
        Self { targets, local, initiator: String::new(), target: None, state: State::Idle, exchanges: 0 }
    }

    pub fn set_session(&mut self, established: &Established) {
        self.initiator.clone_from(&established.initiator);
        self.target.clone_from(&established.target);
    }

    /// Returns a target transfer tag that was not used recently.
    fn next_ttt(&mut self) -> u32 {
        self.exchanges = self.exchanges.wrapping_add(1);
        0xFFFE_0000 | u32::from(self.exchanges)
    }

    /// Processes a Text Request. Returns the response's target transfer tag, flags and text, or a reject
    /// reason.
    pub fn take(&mut self, pdu: &Text, data: &[u8]) -> Result<(u32, u8, Vec<u8>), RejectReason> {
        let tag = pdu.itt.get();
        let ttt = pdu.ttt.get();
        let ends = pdu.flags & FINAL != 0;
        let continues = pdu.flags & CONTINUE != 0;
        if tag == NO_TAG || ends && continues || continues && data.is_empty() {
            return Err(RejectReason::ProtocolError);
        }
        let state = std::mem::replace(&mut self.state, State::Idle);
        let mut whole = match state {
            State::Responding { tag: of, ttt: expected, response } if ttt != NO_TAG => {
                if of != tag || expected != ttt || !data.is_empty() {
                    return Err(RejectReason::ProtocolError);
                }
                return Ok(self.chunk(tag, response));
            }
            State::Receiving { tag: of, ttt: expected, text } => {
                if of != tag || expected != ttt {
                    return Err(RejectReason::ProtocolError);
                }
                text
            }
            // A new request discards an unfinished response.
            State::Idle | State::Responding { .. } if ttt == NO_TAG => Vec::new(),
            _ => return Err(RejectReason::ProtocolError),
        };
        whole.extend_from_slice(data);
        if whole.len() > LONG_TEXT_BYTES_MAX {
            return Err(RejectReason::ProtocolError);
        }
        if continues {
            let ttt = self.next_ttt();
            self.state = State::Receiving { tag, ttt, text: whole };
            return Ok((ttt, 0, Vec::new()));
        }
        Ok(self.chunk(tag, Response::to(&whole)?))
    }

    /// Returns the next part of the response that fits a PDU.
    fn chunk(&mut self, tag: u32, mut response: Response) -> (u32, u8, Vec<u8>) {
        response.listing =
            response.listing.and_then(|listing| self.send_targets(listing, &mut response.text));
        if response.text.len() <= TEXT_BYTES_MAX {
            return (NO_TAG, FINAL, response.text);
        }
        let part = response.text.drain(..TEXT_BYTES_MAX).collect();
        let ttt = self.next_ttt();
        self.state = State::Responding { tag, ttt, response };
        (ttt, CONTINUE, part)
    }

    /// Appendix C: all targets in a discovery session; the session's own in a normal one. Appends records
    /// until `out` is longer than one PDU, and then returns the position to continue from.
    fn send_targets(&self, listing: Listing, out: &mut Vec<u8>) -> Option<Listing> {
        let Listing { which, mut last } = listing;
        let wanted = |name: &str| match (&self.target, which.as_str()) {
            (None, "all") => true,
            (None, which) => which == name,
            (Some(own), "") => own == name,
            (Some(own), which) => own == name && which == own,
        };
        let current = self.targets.get();
        for (name, target) in current.targets.iter_after(last.as_deref()) {
            if !wanted(name) || target.access.allowed_host(&self.initiator).is_none() {
                continue;
            }
            if out.len() > TEXT_BYTES_MAX {
                return Some(Listing { which, last });
            }
            let remote = (target.remote_nodes.iter().flat_map(|node| &node.portals))
                .filter(|(_, address)| !address.ip().is_loopback() || self.local.ip().is_loopback())
                .map(|&(tag, address)| (address, tag));
            let portals: Vec<_> = (current.portals.iter())
                .filter_map(|portal| Some((portal.address_of(target, self.local)?, portal.tag)))
                .chain(remote)
                .collect();
            if portals.is_empty() {
                continue;
            }
            text::push(out, "TargetName", &target.name);
            for (address, tag) in portals {
                text::push(out, "TargetAddress", &format!("{address},{tag}"));
            }
            last = Some(name.clone());
        }
        if last.is_none() && self.target.is_some() {
            text::push(out, "SendTargets", "Reject");
        }
        None
    }
}

impl Response {
    /// Parses a request. The text of the response is bounded by the request's length.
    fn to(request: &[u8]) -> Result<Self, RejectReason> {
        let mut response = Self { text: Vec::new(), listing: None };
        for pair in text::pairs(request) {
            match pair.map_err(|_| RejectReason::ProtocolError)? {
                // Allow it only once per request, because the response may be long.
                ("SendTargets", _) if response.listing.is_some() => return Err(RejectReason::ProtocolError),
                ("SendTargets", which) => {
                    response.listing = Some(Listing { which: which.to_lowercase(), last: None });
                }
                (key, _) => text::push(&mut response.text, key, "NotUnderstood"),
            }
        }
        Ok(response)
    }
}
