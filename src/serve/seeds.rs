//! Resolves `[cluster] peers`.

use std::net::ToSocketAddrs;
use std::time::Duration;

use ashlar_control::service::Seeds;

/// The interval at which names are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the addresses of `peers`, each `HOST:PORT`. A thread keeps them up to date until the process ends, because
/// a lookup can block.
pub(super) fn resolve(peers: &[String]) -> std::io::Result<Seeds> {
    let seeds = Seeds::default();
    let peers = peers.to_vec();
    if peers.is_empty() {
        return Ok(seeds);
    }
    let shared = seeds.clone();
    let update = move || {
        // The last result of each name. A failed lookup does not replace a successful one.
        let mut found = vec![None::<Vec<_>>; peers.len()];
        loop {
            for (index, peer) in peers.iter().enumerate() {
                match peer.to_socket_addrs() {
                    Ok(addresses) => found[index] = Some(addresses.collect()),
                    Err(error) if found[index].is_none() => {
                        tracing::warn!(
                            peer,
                            "cannot resolve an entry of [cluster] peers, will retry: {error}"
                        );
                        found[index] = Some(Vec::new());
                    }
                    Err(_) => {}
                }
                shared.set(found.iter().flatten().flatten().copied());
            }
            std::thread::sleep(RESOLVE_INTERVAL);
        }
    };
    std::thread::Builder::new().name("resolver".to_owned()).spawn(update).map(|_| seeds)
}
