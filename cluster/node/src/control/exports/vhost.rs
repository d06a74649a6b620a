//! Derives the sockets of the vhost-user-blk target from the control state, and gives them to the reactors.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use ashlar_api::{VHOST_PATH_BYTES_MAX, vhost_socket_path};
use ashlar_config::Vhost;
use ashlar_env::ReactorId;
use ashlar_env::join::join;
use ashlar_env::reservation::HostId;
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{InitiatorKey, VolumeInfo};
use ashlar_state::{AnaState, Host, State, Target, TlsPolicy};
use ashlar_vhost::view::{Grant, Sockets};

use crate::control::slices;
use crate::data::Reactors;
use crate::platform::Platform;

/// The sockets of a node.
#[derive(Clone, Debug, Default)]
struct Table {
    /// Empty while the target is off.
    by_reactor: Vec<Arc<Sockets>>,
    warnings: Vec<String>,
}

/// The latest sockets of a node. Without a directory, it sends no message to any reactor.
#[derive(Default)]
pub(super) struct SocketTable(RefCell<Table>);

impl SocketTable {
    /// Derives the sockets of `state`. `open` has the volumes that hosts can reach.
    pub async fn update(
        &self,
        config: &Vhost,
        state: &State,
        open: &BTreeMap<VolumeId, VolumeInfo>,
        reactors: u16,
    ) {
        let current = self.0.borrow().by_reactor.clone();
        let table = derive(config, state, open, reactors.into(), &current).await;
        self.0.replace(table);
    }

    fn shares(&self) -> impl Iterator<Item = (ReactorId, Arc<Sockets>)> + use<> {
        let by_reactor = self.0.borrow().by_reactor.clone();
        by_reactor.into_iter().zip(0..).map(|(sockets, id)| (ReactorId(id), sockets))
    }

    /// Ends the connections that have lost their grant. It must precede any change of the other targets, which may
    /// withdraw the handles of volumes.
    pub async fn restrict<P: Platform>(&self, reactors: &Reactors<P>) {
        join(self.shares().map(|(id, sockets)| reactors.run(id, move |it| it.vhost().restrict(sockets))))
            .await;
    }

    /// Creates and removes sockets. It must follow the changes of the other targets, which update the handles of volumes.
    pub async fn publish<P: Platform>(&self, reactors: &Reactors<P>) {
        let publish = |(id, sockets): (ReactorId, Arc<Sockets>)| {
            reactors.call(id, move |it| async move { it.vhost().publish(sockets).await })
        };
        join(self.shares().map(publish)).await;
    }

    /// Returns a warning for each reason why sockets are missing.
    pub fn warnings(&self) -> Vec<String> {
        self.0.borrow().warnings.clone()
    }
}

/// Returns the access of `host` to the volume at `nsid` of `target`, unless the operator has closed its paths.
fn grant(state: &State, target: &Target, host: &Host, nsid: u32) -> Option<Grant> {
    let volume = state.volumes().get(target.namespaces.get(&nsid)?)?;
    let is_accessible =
        matches!(target.ana_state(&volume.group()), AnaState::Optimized | AnaState::NonOptimized);
    // Either name leads to the host's rate limit.
    let name = host.nqn.as_ref().map(|it| it.as_str()).or_else(|| host.iqn.as_ref().map(|it| it.as_str()))?;
    is_accessible.then(|| Grant {
        volume: VolumeId(volume.id.0),
        target: target.nqn.to_string(),
        nsid,
        read_only: target.read_only,
        host: host.name.to_string(),
        host_id: HostId(host.id.into_bytes()),
        initiator: InitiatorKey::from_name(name),
    })
}

/// Returns the sockets of `state` on `reactors` reactors. The `current` ones take precedence, so that a change does not
/// disturb the guests that it does not concern.
async fn derive(
    config: &Vhost,
    state: &State,
    open: &BTreeMap<VolumeId, VolumeInfo>,
    reactors: usize,
    current: &[Arc<Sockets>],
) -> Table {
    let Some(directory) = &config.directory else { return Table::default() };
    let targets = state.local_targets().filter(|target| target.tls != TlsPolicy::Required);
    let grants = targets.flat_map(|target| {
        let hosts = target.access.hosts.iter().filter_map(move |name| state.hosts().get(name));
        hosts
            .flat_map(move |host| target.namespaces.keys().map(move |nsid| grant(state, target, host, *nsid)))
    });
    let mut wanted = vec![Sockets::new(); reactors];
    let mut free = (config.max_sockets as usize).saturating_sub(current.iter().map(|it| it.len()).sum());
    let (mut long_name, mut is_full) = (None, false);
    slices::for_each(grants, |grant| {
        let Some(grant) = grant.filter(|it| open.contains_key(&it.volume)) else { return };
        let path = vhost_socket_path(directory, &grant.host, grant.volume.0);
        let reactor = (grant.volume.0.as_u128() % reactors as u128) as usize;
        let before = current.get(reactor).and_then(|sockets| sockets.get(&path));
        let rank = |grant: &Grant| (!grant.read_only, Some(grant) == before);
        let is_taken = match wanted[reactor].get(&path) {
            // Another target also gives this host the volume.
            Some(other) => rank(&grant) > rank(other),
            None if path.len() > VHOST_PATH_BYTES_MAX => {
                long_name = Some(grant.host.clone());
                false
            }
            None if before.is_some() => true,
            None if free == 0 => {
                is_full = true;
                false
            }
            None => {
                free -= 1;
                true
            }
        };
        if is_taken {
            wanted[reactor].insert(path, grant);
        }
    })
    .await;
    let too_long = long_name.map(|host| {
        format!(
            "host {host} has no vhost-user-blk sockets, because their paths would exceed {VHOST_PATH_BYTES_MAX} \
             bytes; shorten vhost.directory or the host's name"
        )
    });
    let too_many = is_full.then(|| {
        format!(
            "some vhost-user-blk sockets are missing; raise vhost.max_sockets, which is {}",
            config.max_sockets
        )
    });
    // A reactor does not look at an unchanged table.
    let share = |(reactor, sockets): (usize, Sockets)| match current.get(reactor) {
        Some(same) if **same == sockets => Arc::clone(same),
        _ => Arc::new(sockets),
    };
    let warnings = too_long.into_iter().chain(too_many).collect();
    Table { by_reactor: wanted.into_iter().enumerate().map(share).collect(), warnings }
}

#[cfg(test)]
mod tests {
    use ashlar_env::Volume;
    use ashlar_env::units::BlockSize;
    use ashlar_state::testing::{name, new_host, new_target, new_volume, run, volume_name};
    use ashlar_state::{Action, NewTarget};
    use futures_lite::future::block_on;

    use super::*;

    fn allow(target: &str, host: &str) -> Action {
        Action::AllowHost { target: name(target), host: name(host) }
    }

    /// Exports the volume "v" through `target`, to the host "h".
    fn export(state: &mut State, target: NewTarget) {
        let target_name = target.name.clone();
        let attach =
            Action::AttachVolume { target: target_name.clone(), volume: volume_name("v"), nsid: None };
        run(state, [Action::CreateTarget(target), attach, allow(target_name.as_str(), "h")]);
    }

    fn state() -> State {
        let mut state = State::default();
        run(&mut state, [Action::CreateVolume(new_volume("v")), Action::CreateHost(new_host("h"))]);
        state
    }

    fn table(state: &State, max_sockets: u32, before: &Table) -> Table {
        let config = Vhost { directory: Some("/run/v".into()), max_sockets };
        let info = |id| (id, ashlar_volume::Null::new(id, BlockSize::B512, 1).unwrap().info());
        let open = state.volumes().keys().map(|id| info(VolumeId(id.0))).collect();
        block_on(derive(&config, state, &open, 1, &before.by_reactor))
    }

    /// Returns the host and the target's name of each socket.
    fn grants(table: &Table) -> Vec<(&str, &str)> {
        let all = table.by_reactor[0].values();
        all.map(|it| (it.host.as_str(), it.target.rsplit(':').next().unwrap())).collect()
    }

    #[test]
    fn a_volume_has_one_socket_for_a_host_and_keeps_its_target() {
        let mut state = state();
        export(&mut state, NewTarget { read_only: true, ..new_target("reader") });
        let read_only = table(&state, 9, &Table::default());
        assert!(read_only.by_reactor[0].values().all(|it| it.read_only));
        export(&mut state, new_target("writer"));
        let writable = table(&state, 9, &read_only);
        assert_eq!((grants(&read_only), grants(&writable)), (vec![("h", "reader")], vec![("h", "writer")]));
        export(&mut state, new_target("another"));
        assert!(Arc::ptr_eq(&table(&state, 9, &writable).by_reactor[0], &writable.by_reactor[0]));
    }

    #[test]
    fn limits_affect_only_new_sockets_and_raise_warnings() {
        let (mut state, long) = (state(), "x".repeat(70));
        export(&mut state, new_target("t"));
        let first = table(&state, 1, &Table::default());
        assert!(first.warnings.is_empty());
        for host in ["a", long.as_str()] {
            run(&mut state, [Action::CreateHost(new_host(host)), allow("t", host)]);
        }
        let second = table(&state, 1, &first);
        assert_eq!(grants(&second), [("h", "t")]);
        assert!(second.warnings[0].contains(&long) && second.warnings[1].contains("vhost.max_sockets"));
    }
}
