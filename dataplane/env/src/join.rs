//! Waiting for several futures at once.

use std::future::{Future, pending, poll_fn};
use std::pin::{Pin, pin};
use std::task::{Poll, ready};

use crate::slots::SlotTable;

/// Runs a few futures concurrently and returns their outputs in input order.
pub async fn join<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    all_outputs(run(pin!(pending()), start(futures)).await)
}

/// Runs a few futures concurrently until all complete, or until `deadline` has resolved and at least one of
/// them has completed. Returns their outputs in input order, with `None` for unfinished futures.
pub async fn join_until<F: Future>(
    deadline: impl Future<Output = ()>,
    futures: impl IntoIterator<Item = F>,
) -> Vec<Option<F::Output>> {
    run(pin!(deadline), start(futures)).await
}

/// A future, until it has completed. Each needs an allocation to be pinned anyway, and without its type the code
/// below is compiled once per output type instead of once per caller.
type Running<'a, T> = Option<Pin<Box<dyn Future<Output = T> + 'a>>>;

fn start<'a, F: Future + 'a>(futures: impl IntoIterator<Item = F>) -> Vec<Running<'a, F::Output>> {
    let futures = futures.into_iter();
    let mut running: Vec<Running<'a, F::Output>> = Vec::with_capacity(futures.size_hint().0);
    for future in futures {
        running.push(Some(Box::pin(future)));
    }
    running
}

async fn run<T>(
    mut deadline: Pin<&mut (dyn Future<Output = ()> + '_)>,
    mut futures: Vec<Running<'_, T>>,
) -> Vec<Option<T>> {
    let mut has_expired = false;
    let mut outputs = Vec::new();
    outputs.resize_with(futures.len(), || None);
    let mut table = SlotTable::full(futures.len());
    poll_fn(|cx| {
        let unfinished = table.poll_woken(cx, &mut |at, cx| {
            let future = futures[at].as_mut().expect("a completed future has no slot");
            outputs[at] = Some(ready!(future.as_mut().poll(cx)));
            futures[at] = None;
            Poll::Ready(())
        });
        if unfinished == 0 {
            return Poll::Ready(());
        }
        has_expired = has_expired || deadline.as_mut().poll(cx).is_ready();
        if has_expired && unfinished < futures.len() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    outputs
}

fn all_outputs<T>(outputs: Vec<Option<T>>) -> Vec<T> {
    outputs.into_iter().map(|output| output.expect("all futures have completed")).collect()
}
