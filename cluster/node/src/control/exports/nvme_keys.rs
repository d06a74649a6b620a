//! Unwraps the NVMe keys of hosts for the NVMe/TCP target.

use std::collections::BTreeMap;

use ashlar_nvmeof::view::{DhGroup, Dhchap, DhchapKeys, Hash, HostCredentials};
use ashlar_state::{self as state, DhchapGroup, DhchapHash, DhchapPair, Host, KeyRing, Reason, State};

/// Returns the credentials of all hosts that have keys, by NQN. A host whose keys `ring` cannot unwrap is marked
/// as unavailable, so that the target refuses it.
pub(super) fn credentials(state: &State, ring: &KeyRing) -> BTreeMap<String, HostCredentials> {
    let unavailable = |_| HostCredentials { unavailable: true, ..HostCredentials::default() };
    let entry =
        |host: &Host| Some((host.nqn.as_ref()?.to_string(), reveal(host, ring).unwrap_or_else(unavailable)));
    state.hosts().values().filter(|host| host.has_nvme_keys()).filter_map(entry).collect()
}

fn reveal(host: &Host, ring: &KeyRing) -> Result<HostCredentials, Reason> {
    let tls = host.tls.iter().flat_map(|keys| keys.accepted()).map(|key| ring.reveal(key).map(|key| key.0));
    Ok(HostCredentials {
        unavailable: false,
        dhchap: host.dhchap.as_ref().map(|stored| dhchap(stored, ring)).transpose()?,
        tls: tls.collect::<Result<_, _>>()?,
    })
}

fn dhchap(stored: &state::Dhchap, ring: &KeyRing) -> Result<Dhchap, Reason> {
    let keys = |pair: &DhchapPair| -> Result<_, Reason> {
        let controller = pair.controller.as_ref().map(|key| ring.reveal(key)).transpose()?;
        Ok(DhchapKeys { host: ring.reveal(&pair.host)?.0, controller: controller.map(|key| key.0) })
    };
    Ok(Dhchap {
        current: keys(&stored.keys.current)?,
        previous: stored.keys.previous.as_ref().map(keys).transpose()?,
        hash: match stored.hash {
            DhchapHash::Sha256 => Hash::Sha256,
            DhchapHash::Sha384 => Hash::Sha384,
            DhchapHash::Sha512 => Hash::Sha512,
        },
        group: match stored.group {
            DhchapGroup::Null => DhGroup::Null,
            DhchapGroup::Ffdhe2048 => DhGroup::Ffdhe2048,
            DhchapGroup::Ffdhe3072 => DhGroup::Ffdhe3072,
            DhchapGroup::Ffdhe4096 => DhGroup::Ffdhe4096,
            DhchapGroup::Ffdhe6144 => DhGroup::Ffdhe6144,
            DhchapGroup::Ffdhe8192 => DhGroup::Ffdhe8192,
        },
    })
}
