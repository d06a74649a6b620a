//! Access to a volume that is owned by another reactor.
//!
//! Each reactor has one [`Exchange`]. It creates the [`Remote`] handles for other reactors' volumes, and its
//! task ([`Exchange::run`]) executes their requests for the volumes published here. An operation is sent by
//! value, its buffers by reference, and the result returns to a slot in the pending-call table. The steady
//! state allocates nothing.
//!
//! No message is lost and there is no deadlock, because a reactor never stops receiving, and starts every request
//! at once. Only senders wait, for space in a link. The queues of the hosts and the limits of forwarding bound the
//! requests. A limit here could be used up by operations that wait for a call of their own, to a part or a base.

mod client;
mod exchange;

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use ashlar_env::mesh::{Mesh, ReactorId};
use ashlar_env::sync::CallId;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Volume, VolumeError};

use client::Client;

use crate::start::{OperationFuture, Start};
pub use exchange::{Event, Exchange};

/// A volume message between reactors. The node's message type embeds it as a variant; see [`MeshMessage`].
#[derive(Debug)]
pub enum VolumeMessage {
    /// A request to execute an operation.
    Request {
        /// the pending call that receives the reply
        call: CallId,
        /// the target volume
        volume: VolumeId,
        /// the origin of the operation
        issuer: Issuer,
        /// the operation to execute
        operation: Operation,
    },
    /// The result of a request.
    Reply {
        /// the call of the request
        call: CallId,
        /// the operation's result
        result: Result<Outcome, VolumeError>,
    },
    /// The volume's properties have changed.
    Info(VolumeInfo),
}

/// A message type of a node that can carry a [`VolumeMessage`].
pub trait MeshMessage: From<VolumeMessage> + TryInto<VolumeMessage, Error = Self> + Send + 'static {}

impl<M: From<VolumeMessage> + TryInto<VolumeMessage, Error = M> + Send + 'static> MeshMessage for M {}

/// A handle to a volume on another reactor, created by [`Exchange::remote`]. It also works, by the same path,
/// for a volume on this reactor.
///
/// An operation whose future is dropped before the request is sent is never executed. Once sent, it runs to
/// completion.
pub struct Remote<X, M> {
    home: ReactorId,
    info: Rc<Cell<VolumeInfo>>,
    client: Rc<Client<X, M>>,
}

impl<X, M> Clone for Remote<X, M> {
    fn clone(&self) -> Self {
        Self { home: self.home, info: Rc::clone(&self.info), client: Rc::clone(&self.client) }
    }
}

impl<X: Mesh<M>, M: MeshMessage> Remote<X, M> {
    /// Returns the reactor that owns the volume.
    #[must_use]
    pub fn home(&self) -> ReactorId {
        self.home
    }
}

impl<X: Mesh<M>, M: MeshMessage> Start for Remote<X, M> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<X, M> {
        let volume = self.info.get().id;
        let step = Step::Open { volume, issuer, operation };
        RemoteCall { client: Rc::clone(&self.client), home: self.home, step }
    }
}

impl<X: Mesh<M>, M: MeshMessage> Volume for Remote<X, M> {
    /// Returns the properties last announced by the owning reactor.
    fn info(&self) -> VolumeInfo {
        self.info.get()
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }
}

/// A remote operation in flight. Hand-written because an `async` block would be several times as large.
struct RemoteCall<X: Mesh<M>, M: MeshMessage> {
    client: Rc<Client<X, M>>,
    home: ReactorId,
    step: Step,
}

/// No step holds a message, which would enlarge the futures of all kinds of volume: they share an enum.
enum Step {
    /// Not sent yet.
    Open { volume: VolumeId, issuer: Issuer, operation: Operation },
    /// Waiting for the reply.
    Wait { id: CallId },
    /// Completed.
    Done,
}

// No field is structurally pinned.
impl<X: Mesh<M>, M: MeshMessage> Unpin for RemoteCall<X, M> {}

impl<X: Mesh<M>, M: MeshMessage> Future for RemoteCall<X, M> {
    type Output = Result<Outcome, VolumeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { client, home, step } = &mut *self;
        while let Step::Open { .. } = step {
            let call = client.calls.open();
            let Step::Open { volume, issuer, operation } = std::mem::replace(step, Step::Wait { id: call })
            else {
                unreachable!("matched above")
            };
            let request = VolumeMessage::Request { call, volume, issuer, operation };
            if let Err(unsent) = client.mesh().try_send(*home, request.into()) {
                let Ok(VolumeMessage::Request { operation, .. }) = unsent.try_into() else {
                    unreachable!("the link returns the same message")
                };
                client.calls.cancel(call);
                *step = Step::Open { volume, issuer, operation };
                ready!(client.mesh().poll_capacity(cx, *home));
            }
        }
        let Step::Wait { id } = step else { panic!("polled after completion") };
        let result = ready!(client.calls.poll_result(cx, *id));
        *step = Step::Done;
        Poll::Ready(result)
    }
}

impl<X: Mesh<M>, M: MeshMessage> Drop for RemoteCall<X, M> {
    fn drop(&mut self) {
        if let Step::Wait { id } = self.step {
            self.client.calls.abandon(id);
        }
    }
}
