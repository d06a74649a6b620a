//! Waiting for several futures at once.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;

use crate::slots::Slots;

/// Runs a few futures concurrently and returns their outputs in input order.
pub async fn join<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let all = join_until(std::future::pending(), futures).await;
    all.into_iter().map(|output| output.expect("all futures have completed")).collect()
}

/// Runs a few futures concurrently until all complete, or until `deadline` has resolved and at least one of
/// them has completed. Returns their outputs in input order, with `None` for unfinished futures.
pub async fn join_until<F: Future>(
    deadline: impl Future<Output = ()>,
    futures: impl IntoIterator<Item = F>,
) -> Vec<Option<F::Output>> {
    let mut deadline = pin!(deadline);
    let mut has_expired = false;
    let futures: Vec<F> = futures.into_iter().collect();
    let mut outputs: Vec<Option<F::Output>> = futures.iter().map(|_| None).collect();
    let mut slots = Slots::new(futures.len());
    let mut ids = Vec::with_capacity(futures.len());
    for future in futures {
        ids.push(slots.insert(future).ok().expect("there is a slot for each"));
    }
    poll_fn(|cx| {
        loop {
            match slots.poll_next(cx) {
                Poll::Ready(Some((id, output))) => {
                    let at = ids.iter().position(|&other| other == id).expect("the id was inserted above");
                    outputs[at] = Some(output);
                }
                Poll::Ready(None) => return Poll::Ready(()),
                Poll::Pending => break,
            }
        }
        has_expired = has_expired || deadline.as_mut().poll(cx).is_ready();
        if has_expired && outputs.iter().any(Option::is_some) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    outputs
}
