//! The leader's task that deletes the [temporary objects](ashlar_state::Temporaries) of clients that have disappeared.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use ashlar_api::Phase;
use ashlar_env::Env;
use ashlar_state::{Action, Name, TemporariesStep};

use crate::service::replica::Replica;

/// Expires the sets that are not renewed.
///
/// It counts its own passes, one per second, instead of reading a clock. Time in which this node was paused or was not
/// the leader, so that a client could not renew through it, therefore does not count.
pub(in crate::service) async fn expire_temporaries<E: Env>(replica: &Replica<E>) -> Infallible {
    // The renewals of each set, and the number of passes since they have changed.
    let mut silences = BTreeMap::<Name, (u64, u32)>::new();
    loop {
        let control = replica.handle();
        let state =
            control.wait_for_state(|state| (!state.temporaries().is_empty()).then(|| state.clone())).await;
        let previous = std::mem::take(&mut silences);
        if replica.member().status().leader == Some(replica.member().id()) && control.phase() == Phase::Ready
        {
            for (tag, set) in state.temporaries() {
                let known = previous.get(tag).filter(|(renewals, _)| *renewals == set.renewals);
                let mut passes = known.map_or(0, |(_, passes)| passes + 1);
                if passes > set.lifetime_seconds {
                    let step = TemporariesStep::Expire { renewals: set.renewals };
                    // The control plane logs a failure. The next attempt follows after another lifetime.
                    let _ = control
                        .submit(Action::Temporaries { group: set.group.clone(), tag: tag.clone(), step })
                        .await;
                    passes = 0;
                }
                silences.insert(tag.clone(), (set.renewals, passes));
            }
        }
        replica.sleep(Duration::from_secs(1)).await;
    }
}
