//! Links between reactors: bounded queues of typed messages.

use std::task::{Context, Poll};

/// The number of a reactor of this node, from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReactorId(pub u16);

/// One reactor's end of the links to all reactors of its node, itself included.
///
/// A link is first-in first-out and bounded. Nothing is ordered between two links.
pub trait Mesh<M: Send + 'static>: Clone + 'static {
    /// The reactor this end belongs to.
    fn local_id(&self) -> ReactorId;

    /// Returns the number of reactors.
    fn reactors(&self) -> u16;

    /// Sends `message` to reactor `to` and wakes it. If the link is full, retry after
    /// [`Self::poll_capacity`].
    ///
    /// # Errors
    /// Returns the message if the link is full.
    fn try_send(&self, to: ReactorId, message: M) -> Result<(), M>;

    /// Resolves when the link to `to` has space. Any number of tasks may wait.
    fn poll_capacity(&self, cx: &mut Context<'_>, to: ReactorId) -> Poll<()>;

    /// Polls for the next message from any reactor. Only one task may receive.
    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<(ReactorId, M)>;
}
