//! Measurements of a path: the peer echoes what it receives, which tests both directions.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{IoSlice, IoSliceMut};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use ashlar_env::net::NetError;
use ashlar_env::{Env, Stream};

use crate::error::ConnectionError;
use crate::hello::TunnelEnd;
use crate::identity::NodeId;
use crate::routes::Symptom;
use crate::shared::Shared;
use crate::timer::within;
use crate::tunnel;
use crate::tunnel::Path;

/// The size of a probe that fills a packet even with jumbo frames, in bytes.
pub(super) const FULL_BYTES: usize = 16 << 10;
/// The size of a trial's echo, in bytes: enough packets to reveal heavy loss or a low rate.
const TRIAL_BYTES: usize = 128 << 10;
const TRIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// An echo that has arrived in this many pieces is flowing, however slowly.
const FLOWING_READS_MIN: u32 = 4;

/// The contents of probes. A network that compresses would turn zeros into small packets.
static PADDING: [u8; FULL_BYTES] = {
    let mut bytes = [0; FULL_BYTES];
    let mut state = 1_u64;
    let mut index = 0;
    while index < FULL_BYTES {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        bytes[index] = (state >> 56) as u8;
        index += 1;
    }
    bytes
};

/// A connection to a peer's echo that has passed its trial.
pub(super) struct Probe<S> {
    stream: S,
    /// The time that opening the path took. It scales the limits for a distant peer.
    pub round_trip: Duration,
    /// The time that the whole trial took.
    pub trial_time: Duration,
}

/// Connects to `peer`, directly or through `relay`, and sends a large probe. `symptom` tells at any time how far
/// that has got, for callers that stop waiting.
pub(super) async fn trial<E: Env>(
    shared: &Shared<E>,
    peer: NodeId,
    relay: Option<NodeId>,
    symptom: &Cell<Symptom>,
) -> Result<Probe<E::Stream>, ConnectionError> {
    let env = &shared.env;
    let routes = &shared.config.routes;
    let reach = |stage: Symptom| symptom.update(|reached| reached.max(stage));
    symptom.set(Symptom::Unreachable);
    let mut error = NetError::Unreachable("the node has no address".into()).into();
    for path in Path::all(relay, &routes.entry(peer).addresses) {
        let attempt = async {
            let began = env.now();
            shared.authorize(peer)?;
            let stream = path.open(shared, peer).await?;
            let round_trip = env.now().since(began);
            reach(Symptom::Silent);
            let stream = tunnel::request(shared, peer, (stream, None), TunnelEnd::Echo).await?;
            if let Path::Direct(_) = path {
                routes.update(peer, |entry| path.promote(&mut entry.addresses));
            }
            reach(Symptom::DropsLargePackets);
            within(env, TRIAL_TIMEOUT, echo(&stream, TRIAL_BYTES, || reach(Symptom::Slow))).await?;
            reach(Symptom::Slow);
            Ok::<_, ConnectionError>(Probe { stream, round_trip, trial_time: env.now().since(began) })
        };
        // Boxed, so that a task that only watches a path does not keep the handshake's memory.
        match Box::pin(attempt).await {
            Ok(probe) => return Ok(probe),
            Err(latest) => error = latest,
        }
    }
    Err(error)
}

impl<S: Stream> Probe<S> {
    /// Sends `bytes` bytes and waits for their echo, without a timeout.
    pub async fn send(&self, bytes: usize) -> Result<(), ConnectionError> {
        echo(&self.stream, bytes, || {}).await
    }
}

async fn echo(stream: &impl Stream, bytes: usize, on_flowing: impl Fn()) -> Result<(), ConnectionError> {
    let mut sent = 0;
    let mut received = 0;
    let mut reads = 0;
    poll_fn(|cx: &mut Context<'_>| -> Poll<Result<(), ConnectionError>> {
        while sent < bytes
            && let Poll::Ready(len) =
                stream.poll_send(cx, &[IoSlice::new(&PADDING[..FULL_BYTES.min(bytes - sent)])])?
        {
            sent += len;
        }
        let mut discarded = [0; FULL_BYTES];
        while received < bytes {
            match ready!(stream.poll_recv(cx, &mut [IoSliceMut::new(&mut discarded)]))? {
                0 => return Poll::Ready(Err(ConnectionError::ClosedByPeer)),
                len => (received, reads) = (received + len, reads + 1),
            }
            if reads == FLOWING_READS_MIN {
                on_flowing();
            }
        }
        Poll::Ready(Ok(()))
    })
    .await
}
