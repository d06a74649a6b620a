//! Asks a node whether it sees a file, to find out whether the directory of a backup repository is shared.
//!
//! The control plane has no access to files, and a mount may hang, so the node's backup thread gives the answer.

use ashlar_state::{ApiErrorKind, NodeId, Reason};
use futures_channel::oneshot;

use crate::service::ControlHandle;
use crate::service::message::{Request, Response, unexpected_response};

impl ControlHandle {
    /// Returns true if `node` sees a file at `path`.
    pub async fn file_exists_on(&self, node: NodeId, path: String) -> Result<bool, Reason> {
        match self.ask(node, Request::FileExists { path }).await? {
            Response::FileExists(exists) => Ok(exists),
            _ => Err(unexpected_response()),
        }
    }

    /// Waits until another node asks whether a file exists. Returns the path, and the sender of the answer.
    pub async fn next_file_probe(&self) -> (String, oneshot::Sender<bool>) {
        self.file_probes.1.recv().await.expect("the handle has a sender")
    }

    /// Passes a question to the caller of [`Self::next_file_probe`], and returns the answer.
    pub(in crate::service) async fn probe_file(&self, path: String) -> Result<bool, Reason> {
        let (reply, answer) = oneshot::channel();
        // If the queue is full, this drops `reply`.
        drop(self.file_probes.0.try_send((path, reply)));
        answer.await.map_err(|_| Reason::new(ApiErrorKind::Unavailable, "the file system does not answer"))
    }
}
