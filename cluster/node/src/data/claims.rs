//! The order between the successive writers of a volume, across the reactors of a node.
//!
//! A writer holds a claim for as long as one of its writes can still take effect, and starts only once the earlier
//! claims of other writers are gone. No claim expires, so a hung disk delays the next writer but never lets it
//! overtake. Imports hold claims, and so do the hosts of a pass-through, memory or null volume. The hosts of a
//! log-structured volume need none, because all their operations pass a gate on the reactor of the lane.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use ashlar_env::Env;
use ashlar_env::units::VolumeId;
use ashlar_volume::Gate;
use event_listener::Event;

/// Who may write to a volume. The claims of one writer do not wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    /// The hosts to which it is attached.
    Hosts,
    /// The hosts from which it has been detached.
    FormerHosts,
    /// The holder of this import session.
    Import(u64),
}

/// The claims on all volumes of a node. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Claims(Arc<Shared>);

#[derive(Default)]
struct Shared {
    table: Mutex<Table>,
    released: Event,
}

/// The claims by volume and order of arrival.
type Table = BTreeMap<(VolumeId, u64), Writer>;

impl Claims {
    /// Adds a claim behind the existing ones.
    pub fn add(&self, volume: VolumeId, writer: Writer) -> Claim {
        let mut table = self.table();
        let last = table.range((volume, 0)..=(volume, u64::MAX)).next_back();
        let position = last.map_or(0, |((_, position), _)| position + 1);
        table.insert((volume, position), writer);
        Claim { claims: self.clone(), volume, position, writer }
    }

    /// Delays the operations of hosts at `gate` until the earlier writers of `volume` have finished.
    pub fn hold<E: Env>(&self, env: &E, volume: VolumeId, gate: &Gate<E>) {
        let claim = self.add(volume, Writer::Hosts);
        if !claim.has_turn() {
            env.spawn(gate.hold_during(Box::pin(async move { claim.turn().await })));
        }
    }

    /// Returns the number of claims that imports have on `volume`.
    pub fn imports(&self, volume: VolumeId) -> usize {
        let table = self.table();
        let claims = table.range((volume, 0)..=(volume, u64::MAX));
        claims.filter(|(_, writer)| matches!(writer, Writer::Import(_))).count()
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().expect("no panic while held")
    }
}

/// A place in the order of a volume's writers, until it is dropped.
pub(crate) struct Claim {
    claims: Claims,
    volume: VolumeId,
    position: u64,
    writer: Writer,
}

impl Claim {
    fn has_turn(&self) -> bool {
        let table = self.claims.table();
        table.range((self.volume, 0)..(self.volume, self.position)).all(|(_, writer)| *writer == self.writer)
    }

    /// Waits until no other writer has an earlier claim.
    pub async fn turn(&self) {
        loop {
            let released = self.claims.0.released.listen();
            if self.has_turn() {
                return;
            }
            released.await;
        }
    }

    /// Records that the hosts of this claim have lost the volume. The first reactor does that for all, because it
    /// may admit the next hosts before the others have seen the change.
    pub fn detach(&self) {
        let mut table = self.claims.table();
        if table[&(self.volume, self.position)] == Writer::Hosts {
            for (_, writer) in table.range_mut((self.volume, 0)..=(self.volume, u64::MAX)) {
                if *writer == Writer::Hosts {
                    *writer = Writer::FormerHosts;
                }
            }
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.claims.table().remove(&(self.volume, self.position));
        self.claims.0.released.notify(usize::MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_hosts_wait_for_a_reactor_that_has_not_seen_the_detach() {
        let claims = Claims::default();
        let add = |volume| claims.add(VolumeId(uuid::Uuid::from_u128(volume)), Writer::Hosts);
        let (first, second) = (add(1), add(1));
        assert!(second.has_turn());
        first.detach();
        drop(first);
        let next = add(1);
        assert!(!next.has_turn() && add(2).has_turn());
        second.detach();
        drop(second);
        assert!(next.has_turn() && add(1).has_turn());
    }
}
