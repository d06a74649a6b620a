//! The data reactors' share of the peer port.

use std::cell::OnceCell;
use std::rc::Rc;

use ashlar_env::Env;
use ashlar_peer::{Config, Destination, Identity};

use crate::removals::ReportedRemovals;

type Handler<S> = Box<dyn Fn(Destination, S)>;

/// Gives access to the connections on the peer port that name a data reactor. Clones share it.
pub struct DataPort<E: Env> {
    identity: Identity,
    transport: Config,
    removals: ReportedRemovals,
    handler: Rc<OnceCell<Handler<E::Stream>>>,
}

impl<E: Env> Clone for DataPort<E> {
    fn clone(&self) -> Self {
        let identity = self.identity.clone();
        let transport = self.transport.clone();
        Self { identity, transport, removals: self.removals.clone(), handler: Rc::clone(&self.handler) }
    }
}

impl<E: Env> DataPort<E> {
    pub(crate) fn new(identity: Identity, transport: Config) -> Self {
        Self { identity, transport, removals: ReportedRemovals::default(), handler: Rc::default() }
    }

    /// Returns the node's identity, for the endpoints of the data reactors.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns [`Config::transport`](crate::Config::transport).
    #[must_use]
    pub fn transport(&self) -> &Config {
        &self.transport
    }

    /// Returns the nodes that the data reactors must refuse even if the state lists them.
    #[must_use]
    pub fn reported_removals(&self) -> &ReportedRemovals {
        &self.removals
    }

    /// Passes all further connections to `handler`, before their handshake. Until this call they are closed.
    /// Later calls have no effect.
    pub fn open(&self, handler: impl Fn(Destination, E::Stream) + 'static) {
        self.handler.get_or_init(|| Box::new(handler));
    }

    pub(crate) fn hand_over(&self) -> impl Fn(Destination, E::Stream) + Clone + use<E> {
        let handler = Rc::clone(&self.handler);
        move |destination, stream| {
            if let Some(handler) = handler.get() {
                handler(destination, stream);
            }
        }
    }
}
