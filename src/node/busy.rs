//! Reactors that are too busy to be asked.

use std::time::Duration;

use ashlar_runtime::{NoReply, ReactorHandle};

use super::run_blocking;

/// How long to wait before a reactor whose inbox is full is asked again.
const AGAIN: Duration = Duration::from_millis(10);

/// Has a reactor do what it must not miss: one that is too busy to hear it is asked again until it is not.
pub(super) async fn surely<M, T, F>(
    reactor: &ReactorHandle<M>,
    act: impl FnOnce() -> F + Clone + Send + 'static,
) -> Result<T, NoReply>
where
    M: Send + 'static,
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    loop {
        let act = act.clone();
        match reactor.call(move |_, _| act()).await {
            Err(NoReply::Busy) => run_blocking(|| std::thread::sleep(AGAIN)).await,
            answer => return answer,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use ashlar_runtime::{Runtime, RuntimeConfig};

    use super::*;

    #[test]
    fn a_busy_reactor_does_it_later() {
        let config = RuntimeConfig { inbox_capacity: 1, buffer_bytes: 1 << 20, ..RuntimeConfig::default() };
        let runtime = Runtime::<()>::start(config).unwrap();
        let reactor = &runtime.reactors()[0];
        let ((begun, is_begun), (go_on, goes_on)) = (channel(), channel());
        let held = reactor.call(move |_, _| async move {
            begun.send(()).unwrap();
            goes_on.recv().unwrap();
        });
        is_begun.recv().unwrap();
        // It takes no more than this one meanwhile.
        let waits = reactor.call(|_, _| async {});
        assert_eq!(reactor.call(|_, _| async {}).wait(), Err(NoReply::Busy));
        let let_go = std::thread::spawn(move || {
            std::thread::sleep(2 * AGAIN);
            go_on.send(()).unwrap();
        });
        assert_eq!(futures_lite::future::block_on(surely(reactor, || async { 7 })), Ok(7));
        assert_eq!((held.wait(), waits.wait()), (Ok(()), Ok(())));
        let_go.join().unwrap();
    }
}
