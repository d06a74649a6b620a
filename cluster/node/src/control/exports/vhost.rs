//! Derives the sockets of the vhost-user-blk target from the control state, and gives them to the reactors.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use ashlar_api::{Finding, VHOST_PATH_BYTES_MAX, codes, vhost_socket_path};
use ashlar_config::Vhost;
use ashlar_env::ReactorId;
use ashlar_env::join::join;
use ashlar_env::reservation::HostId;
use ashlar_env::share::{self, ProjectNumber};
use ashlar_env::units::VolumeId;
use ashlar_env::volume::{InitiatorKey, VolumeInfo};
use ashlar_state::{AnaState, Host, Name, State, Target, TlsPolicy, Volume};
use ashlar_vhost::view::{Grant, Sockets};

use crate::control::slices;
use crate::data::Reactors;

/// The sockets of a node.
#[derive(Clone, Debug, Default)]
struct Table {
    /// Empty while the target is off.
    by_reactor: Vec<Arc<Sockets>>,
    findings: Vec<Finding>,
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
    pub async fn restrict(&self, reactors: &Reactors) {
        join(self.shares().map(|(id, sockets)| reactors.run(id, move |it| it.restrict_vhost(sockets)))).await;
    }

    /// Creates and removes sockets. It must follow the changes of the other targets, which update the handles of volumes.
    pub async fn publish(&self, reactors: &Reactors) {
        let publish = |(id, sockets): (ReactorId, Arc<Sockets>)| {
            reactors.call(id, async move |it| it.publish_vhost(sockets).await)
        };
        join(self.shares().map(publish)).await;
    }

    /// Returns a finding for each reason why sockets are missing.
    pub fn findings(&self) -> Vec<Finding> {
        self.0.borrow().findings.clone()
    }
}

/// Returns true if `target` offers `volume` without TLS, and the operator has not closed its paths.
fn offers(target: &Target, volume: &Volume) -> bool {
    target.tls != TlsPolicy::Required
        && matches!(target.ana_state(&volume.group()), AnaState::Optimized | AnaState::NonOptimized)
}

/// Returns the access of `host` to `volume`. Of several targets, it prefers a writable one, and then that of `before`.
fn grant(state: &State, volume: &Volume, host: &Host, before: Option<&Grant>) -> Option<Grant> {
    // Either name leads to the host's rate limit.
    let name = host.nqn.as_ref().map(|it| it.as_str()).or_else(|| host.iqn.as_ref().map(|it| it.as_str()))?;
    let grants = state.exports().attachments(volume.id).into_iter().filter_map(|(target, nsid)| {
        let target = state.exports().targets().get(target)?;
        (target.access.hosts.contains(&host.name) && offers(target, volume)).then(|| Grant {
            volume: VolumeId(volume.id.0),
            target: target.nqn.to_string(),
            nsid,
            read_only: target.read_only,
            host: host.name.to_string(),
            host_id: HostId(host.id.into_bytes()),
            initiator: InitiatorKey::from_name(name),
            // A socket stays with the project that it was created for, because a change would end its connections.
            project: before.map_or_else(|| state.tenancy().number_of(volume.name.as_str()), |it| it.project),
        })
    });
    grants.max_by_key(|grant| (!grant.read_only, Some(grant) == before))
}

/// Divides `vhost.max_sockets`, of which each project gets its [`share`].
struct Budget {
    free: usize,
    /// The number of sockets of each project's volumes.
    taken: BTreeMap<ProjectNumber, usize>,
}

impl Budget {
    fn has_room(&self, project: Option<ProjectNumber>) -> bool {
        share::fits(project.and_then(|number| self.taken.get(&number)).copied().unwrap_or(0), 1, self.free)
    }

    fn take(&mut self, project: Option<ProjectNumber>) {
        self.free = self.free.saturating_sub(1);
        if let Some(number) = project {
            *self.taken.entry(number).or_default() += 1;
        }
    }
}

/// Returns the sockets of `state` on `reactors` reactors. The `current` ones take precedence, so that a change does not
/// disturb the guests that it does not concern. Revocations wait for this, so it skips the sockets beyond the limit.
async fn derive(
    config: &Vhost,
    state: &State,
    open: &BTreeMap<VolumeId, VolumeInfo>,
    reactors: usize,
    current: &[Arc<Sockets>],
) -> Table {
    let Some(directory) = &config.directory else { return Table::default() };
    let open_volume = |id: VolumeId| {
        state.catalog().volumes().get(&ashlar_state::VolumeId(id.0)).filter(|_| open.contains_key(&id))
    };
    let reactor_of = |volume: &Volume| (volume.id.0.as_u128() % reactors as u128) as usize;
    let project_of = |volume: &Volume| state.tenancy().number_of(volume.name.as_str());
    let mut wanted = vec![Sockets::new(); reactors];
    let mut budget = Budget { free: config.max_sockets as usize, taken: BTreeMap::new() };
    let mut pacer = slices::pacer();
    for sockets in current {
        for (path, before) in sockets.iter() {
            pacer.step().await;
            let host = Name::parse(&before.host).ok().and_then(|name| state.exports().hosts().get(&name));
            if let (Some(volume), Some(host)) = (open_volume(before.volume), host)
                && let Some(grant) = grant(state, volume, host, Some(before))
            {
                budget.take(project_of(volume));
                wanted[reactor_of(volume)].insert(path.clone(), grant);
            }
        }
    }
    let mut long_name = None;
    let mut is_full = false;
    for target in state.local_targets() {
        let mut hosts = Vec::new();
        for host in state.exports().hosts_of(target) {
            pacer.step().await;
            // All UUIDs have the same length.
            if vhost_socket_path(directory, host.name.as_str(), host.id).len() <= VHOST_PATH_BYTES_MAX {
                hosts.push(host);
            } else if target.tls != TlsPolicy::Required && !target.namespaces.is_empty() {
                long_name = Some(host.name.clone());
            }
        }
        for id in target.namespaces.values() {
            pacer.step().await;
            let Some(volume) = open_volume(VolumeId(id.0)).filter(|it| offers(target, it)) else { continue };
            let sockets = &mut wanted[reactor_of(volume)];
            let project = project_of(volume);
            for &host in &hosts {
                pacer.step().await;
                let path = vhost_socket_path(directory, host.name.as_str(), id.0);
                let Entry::Vacant(entry) = sockets.entry(path) else { continue };
                if !budget.has_room(project) {
                    is_full = true;
                    break;
                }
                if let Some(grant) = grant(state, volume, host, None) {
                    budget.take(project);
                    entry.insert(grant);
                }
            }
        }
    }
    let node = state.membership().node_name(state.local_node());
    let too_long = long_name.map(|host| {
        let cause = format!(
            "Host {host} has no vhost-user-blk sockets on node {node}. Their paths would exceed \
             {VHOST_PATH_BYTES_MAX} bytes."
        );
        Finding::new(&codes::node::VHOST_PATH_TOO_LONG, &node, cause)
    });
    let too_many = is_full.then(|| {
        let limit = config.max_sockets;
        let cause =
            format!("Node {node} lacks vhost-user-blk sockets, because vhost.max_sockets is {limit}.");
        Finding::new(&codes::node::VHOST_SOCKET_LIMIT, &node, cause)
    });
    // A reactor does not look at an unchanged table.
    let share = |(reactor, sockets): (usize, Sockets)| match current.get(reactor) {
        Some(same) if **same == sockets => Arc::clone(same),
        _ => Arc::new(sockets),
    };
    let findings = too_long.into_iter().chain(too_many).collect();
    Table { by_reactor: wanted.into_iter().enumerate().map(share).collect(), findings }
}

#[cfg(test)]
mod tests {
    use ashlar_env::Volume as _;
    use ashlar_env::units::BlockSize;
    use ashlar_state::testing::{name, new_host, new_target, new_volume, run, volume_name};
    use ashlar_state::{Action, NewTarget, ProjectAction, ProjectLimits, ProjectName};
    use futures_lite::future::block_on;

    use super::*;

    fn allow(target: &str, host: &str) -> Action {
        Action::AllowHosts { target: name(target), hosts: [name(host)].into() }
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
        let config = Vhost { directory: Some("/run/v".into()), max_sockets, ..Vhost::default() };
        let info = |id| (id, ashlar_volume::Null::new(id, BlockSize::B512, 1).unwrap().info());
        let open = state.catalog().volumes().keys().map(|id| info(VolumeId(id.0))).collect();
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
    fn limits_affect_only_new_sockets_and_raise_findings() {
        let (mut state, long) = (state(), "x".repeat(70));
        export(&mut state, new_target("t"));
        let first = table(&state, 1, &Table::default());
        assert!(first.findings.is_empty());
        for host in ["a", long.as_str()] {
            run(&mut state, [Action::CreateHost(new_host(host)), allow("t", host)]);
        }
        let second = table(&state, 1, &first);
        assert_eq!(grants(&second), [("h", "t")]);
        assert!(second.findings[0].is(&codes::node::VHOST_PATH_TOO_LONG));
        assert!(second.findings[1].is(&codes::node::VHOST_SOCKET_LIMIT));
    }

    #[test]
    fn a_revocation_frees_its_socket_at_once() {
        let mut state = state();
        export(&mut state, new_target("t"));
        let first = table(&state, 1, &Table::default());
        let deny = Action::DenyHost { target: name("t"), host: name("h") };
        run(&mut state, [Action::CreateHost(new_host("a")), allow("t", "a"), deny]);
        let second = table(&state, 1, &first);
        assert_eq!((grants(&second), second.findings.len()), (vec![("a", "t")], 0));
    }

    #[test]
    fn a_project_leaves_sockets_for_others() {
        let mut state = state();
        let step = ProjectAction::Create { limits: ProjectLimits::default(), adopt: false };
        run(
            &mut state,
            [
                Action::Project { project: ProjectName::parse("acme").unwrap(), step },
                Action::CreateVolume(new_volume("acme.v")),
                Action::CreateTarget(new_target("acme.t")),
                Action::AttachVolume { target: name("acme.t"), volume: volume_name("acme.v"), nsid: None },
            ],
        );
        for host in ["acme.a", "acme.b", "acme.c", "acme.d"] {
            run(&mut state, [Action::CreateHost(new_host(host)), allow("acme.t", host)]);
        }
        let first = table(&state, 4, &Table::default());
        export(&mut state, new_target("t"));
        let second = table(&state, 4, &first);
        assert_eq!(grants(&second), [("acme.a", "acme.t"), ("acme.b", "acme.t"), ("h", "t")]);
        assert!(second.findings[0].is(&codes::node::VHOST_SOCKET_LIMIT));
        let projects: Vec<_> = second.by_reactor[0].values().map(|it| it.project.is_some()).collect();
        assert_eq!(projects, [true, true, false]);
    }
}
