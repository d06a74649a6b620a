//! Limits the data that the transfers of a node have in flight.

/// The number of concurrent windows of a node. It bounds the memory, and the load on the remote's API.
const WINDOWS_MAX: usize = 4;

/// A semaphore for the windows of a node.
pub(crate) struct Windows(async_channel::Sender<()>, async_channel::Receiver<()>);

impl Default for Windows {
    fn default() -> Self {
        let (sender, receiver) = async_channel::bounded(WINDOWS_MAX);
        Self(sender, receiver)
    }
}

impl Windows {
    pub async fn acquire(&self) -> Permit<'_> {
        // Lets a waiting transfer take the permit that the caller has just released.
        futures_lite::future::yield_now().await;
        self.0.send(()).await.expect("the receiver exists");
        Permit(self)
    }
}

pub(crate) struct Permit<'a>(&'a Windows);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.1.try_recv().expect("each permit has an item");
    }
}
