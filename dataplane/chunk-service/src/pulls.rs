//! The server's side of pulls. Each runs on the reactor that has its connection, until it ends or its caller has gone.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use ashlar_engine::protocol::{GONE, PullRequest};
use ashlar_engine::puller::Puller;
use ashlar_env::slots::Slots;
use ashlar_env::timeout::with_deadline;
use ashlar_env::{Disk, Env};
use ashlar_peer::{Endpoint, Request as Call};

use crate::PULLS;
use crate::wire::Wire;

/// The number of pulls at which a reactor takes no more. Most of them wait for the node's budget, and hold no buffer.
const IN_FLIGHT_MAX: usize = 4096;

/// Executes the pulls that `endpoint` receives. The endpoint must offer the [`services`](crate::services). Never completes.
pub async fn serve_pulls<E: Env, D: Disk>(endpoint: &Endpoint<E>, puller: &Puller<E, D>) {
    let mut next = pin!(endpoint.receive(PULLS));
    let mut in_flight = Slots::new(IN_FLIGHT_MAX);
    poll_fn(|cx| {
        while let Poll::Ready(Some(_)) = in_flight.poll_next(cx) {}
        if !in_flight.is_full()
            && let Poll::Ready(call) = next.as_mut().poll(cx)
        {
            next.set(endpoint.receive(PULLS));
            in_flight.insert(answer(puller, call)).ok().expect("a slot is free");
            puller.env.yield_task(cx);
        }
        Poll::Pending
    })
    .await
}

async fn answer<E: Env, D: Disk>(puller: &Puller<E, D>, mut call: Call) {
    let result = match call.message.payload.first().and_then(|payload| PullRequest::decode(payload)) {
        Some(request) => {
            let pull = puller.pull(request, call.connection_token().into_flag());
            let Some(result) = with_deadline(call.cancelled(), pull).await else { return };
            result
        }
        None => Err(GONE.into()),
    };
    call.reply(&result.err().encode(), &[]);
}
