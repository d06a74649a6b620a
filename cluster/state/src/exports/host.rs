//! Rules for hosts and access control.

use super::{Exports, mention};
use crate::error::not_found;
use crate::model::event::Outcome;
use crate::model::export::chap::check_chap;
use crate::model::qos::check_limits;
use crate::{
    ApiErrorKind, DISCOVERY_NQN, Event, HOSTS_MAX, Host, Iqn, Name, NewHost, NodeId, Nqn, Provenance,
    QosChange, Reason, Target,
};

impl Exports {
    /// Looks up a host by name. The error tells the operator how to find an existing one.
    pub fn find_host(&self, name: &Name) -> Result<&Host, Reason> {
        self.hosts
            .get(name)
            .ok_or_else(|| not_found("host", name.as_str(), self.hosts.keys().map(Name::as_str)))
    }

    /// Returns the hosts on the allow list of `target`.
    pub fn hosts_of<'a>(&'a self, target: &'a Target) -> impl Iterator<Item = &'a Host> {
        target.access.hosts.iter().map(|name| &self.hosts[name])
    }

    /// Returns true if a host with this NQN may connect to `target`.
    pub fn may_connect(&self, target: &Target, host_nqn: &str) -> bool {
        let listed = |host: &Host| host.nqn.as_ref().is_some_and(|nqn| nqn.as_str() == host_nqn);
        target.access.any_host || self.hosts_of(target).any(listed)
    }

    /// Returns true if the initiator `iqn`, given in lower case, may log in to `target`.
    pub fn may_log_in(&self, target: &Target, iqn: &str) -> bool {
        let listed = |host: &Host| host.iqn.as_ref().is_some_and(|own| own.as_str() == iqn);
        target.access.any_host || self.hosts_of(target).any(listed)
    }

    /// Returns the targets that have `host` on their allow list, ordered by name.
    pub fn targets_allowing<'a>(&'a self, host: &Name) -> impl Iterator<Item = &'a Target> + use<'a> {
        self.index.allowing_targets.get(host).map(|name| &self.targets[name])
    }

    /// Returns the hosts that have QoS limits.
    pub fn limited_hosts(&self) -> impl Iterator<Item = &Host> {
        self.index.limited_hosts.iter().map(|name| &self.hosts[name])
    }

    /// Checks that `nqn` and `iqn` are valid for the host `name`, and that no other host uses them.
    pub(super) fn check_names(
        &self,
        name: &Name,
        nqn: Option<&Nqn>,
        iqn: Option<&Iqn>,
    ) -> Result<(), Reason> {
        if nqn.is_some_and(|nqn| nqn.as_str() == DISCOVERY_NQN) {
            return Err(Reason::new(ApiErrorKind::Invalid, "that NQN is reserved for discovery"));
        }
        let exists = |cause: String| Err(Reason::new(ApiErrorKind::Exists, cause));
        for (kind, key) in [("NQN", nqn.map(Nqn::to_string)), ("IQN", iqn.map(Iqn::to_string))] {
            if let Some((key, other)) = key.and_then(|key| self.index.host_keys.get_key_value(&key)) {
                return exists(format!("{} has the {kind} {key}", mention("host", name, other)));
            }
        }
        Ok(())
    }

    /// Adds a host's missing NQN or IQN. An existing name cannot change, because the host may be connected
    /// under it.
    pub(crate) fn set_host_names(&mut self, name: &Name, nqn: Option<&Nqn>, iqn: Option<&Iqn>) -> Outcome {
        let host = self.find_host(name)?;
        let nqn = nqn.filter(|nqn| host.nqn.as_ref() != Some(nqn));
        let iqn = iqn.filter(|iqn| host.iqn.as_ref() != Some(iqn));
        if nqn.is_none() && iqn.is_none() {
            return Ok(Vec::new());
        }
        let has = host.nqn.as_ref().filter(|_| nqn.is_some()).map(ToString::to_string);
        let has = has.or_else(|| host.iqn.as_ref().filter(|_| iqn.is_some()).map(ToString::to_string));
        if let Some(has) = has {
            return Err(Reason::new(
                ApiErrorKind::Conflict,
                format!("the host already has the name {has}, which cannot be changed"),
            )
            .hint("add a separate host for the new name with `ashlar host add`"));
        }
        self.check_names(name, nqn, iqn)?;
        self.update_host(name, |host| {
            host.nqn = host.nqn.take().or(nqn.cloned());
            host.iqn = host.iqn.take().or(iqn.cloned());
        });
        Ok(vec![Event::HostChanged { host: name.clone() }, self.discovery_changed()])
    }

    /// Adds a host whose names and UUID are unused.
    pub(crate) fn create_host(&mut self, new: &NewHost, time_ms: u64) -> Outcome {
        let exists = |cause: String| Err(Reason::new(ApiErrorKind::Exists, cause));
        if self.hosts.contains_key(&new.name) {
            return exists("a host with that name already exists".into());
        }
        if self.hosts.len() >= HOSTS_MAX {
            return Err(Reason::new(
                ApiErrorKind::Limit,
                format!("the limit of {HOSTS_MAX} hosts has been reached"),
            ));
        }
        if new.nqn.is_none() && new.iqn.is_none() {
            return Err(Reason::new(ApiErrorKind::Invalid, "a host needs an NQN or an IQN to identify it")
                .hint("on Linux, they are in /etc/nvme/hostnqn and /etc/iscsi/initiatorname.iscsi"));
        }
        self.check_names(&new.name, new.nqn.as_ref(), new.iqn.as_ref())?;
        if let Some(chap) = &new.chap {
            check_chap(new.iqn.is_some(), chap)?;
        }
        check_limits(&new.limits)?;
        if let Some(other) = self.index.host_keys.get(&new.id.to_string()) {
            return exists(format!("host {other} has the same UUID"));
        }
        self.hosts.insert(
            new.name.clone(),
            Host {
                id: new.id,
                name: new.name.clone(),
                nqn: new.nqn.clone(),
                iqn: new.iqn.clone(),
                chap: new.chap.clone(),
                dhchap: None,
                tls: None,
                limits: new.limits,
                node: None,
                provenance: None,
                created_ms: time_ms,
            },
        );
        self.index.host(&self.hosts[&new.name], true);
        Ok(vec![Event::HostCreated { host: new.name.clone() }])
    }

    /// Removes a host that is on no allow list.
    pub(crate) fn delete_host(&mut self, name: &Name) -> Outcome {
        self.find_host(name)?;
        if let Some(target) = self.targets_allowing(name).next() {
            return Err(Reason::new(
                ApiErrorKind::InUse,
                format!("it is on the allow list of target {}", target.name),
            )
            .hint(format!("ashlar target deny {} {name}", target.name)));
        }
        let host = self.hosts.remove(name).expect("found above");
        self.index.host(&host, false);
        Ok(vec![Event::HostDeleted { host: name.clone() }])
    }

    /// Changes the QoS limits of a host.
    pub(crate) fn set_host_limits(&mut self, name: &Name, change: &QosChange) -> Outcome {
        let limits = self.find_host(name)?.limits.changed(change)?;
        if self.hosts[name].limits == limits {
            return Ok(Vec::new());
        }
        self.update_host(name, |host| host.limits = limits);
        Ok(vec![Event::HostLimitsChanged { host: name.clone() }])
    }

    /// Sets or clears the node of a host. A copy does not count as edited, because no remote defines that node.
    pub(crate) fn locate_host(&mut self, name: &Name, node: Option<NodeId>) -> Outcome {
        if self.find_host(name)?.node == node {
            return Ok(Vec::new());
        }
        self.hosts.get_mut(name).expect("found above").node = node;
        Ok(vec![Event::HostLocated { host: name.clone() }])
    }

    /// Declares the hosts of node `from` to be on node `to`. Takes linear time.
    pub(crate) fn reassign_hosts(&mut self, from: NodeId, to: NodeId) {
        let declared = self.hosts.values().filter(|host| host.node == Some(from));
        for name in declared.map(|host| host.name.clone()).collect::<Vec<_>>() {
            self.hosts.get_mut(&name).expect("listed above").node = Some(to);
        }
    }

    fn update_host(&mut self, name: &Name, change: impl FnOnce(&mut Host)) {
        let host = self.hosts.get_mut(name).expect("the host exists");
        self.index.host(host, false);
        change(host);
        Provenance::mark_edited(&mut host.provenance);
        self.index.host(host, true);
    }

    /// Adds `hosts` to the allow list of a target, unless one of them is unknown.
    pub(crate) fn allow_hosts<'a>(
        &mut self,
        target: &Name,
        hosts: impl IntoIterator<Item = &'a Name>,
    ) -> Outcome {
        let allowed = &self.find_target(target)?.access.hosts;
        let added: Vec<_> = hosts.into_iter().filter(|host| !allowed.contains(*host)).collect();
        added.iter().try_for_each(|host| self.find_host(host).map(drop))?;
        if added.is_empty() {
            return Ok(Vec::new());
        }
        for host in added {
            self.target_mut(target).access.hosts.insert(host.clone());
            if let Some(provenance) = &mut self.target_mut(target).provenance {
                provenance.awaited_hosts.remove(host);
            }
            self.index.allowed_host(host, target, true);
        }
        Ok(self.access_changed(target))
    }

    /// Removes a host from the allow list of a target.
    pub(crate) fn deny_host(&mut self, target: &Name, host: &Name) -> Outcome {
        self.find_target(target)?;
        self.find_host(host)?;
        if !self.target_mut(target).access.hosts.remove(host) {
            return Err(Reason::new(
                ApiErrorKind::NotFound,
                format!("host {host} is not on the target's allow list"),
            )
            .hint(format!("ashlar target show {target}")));
        }
        self.index.allowed_host(host, target, false);
        Ok(self.access_changed(target))
    }

    /// Sets whether a target also admits the hosts that it does not list.
    pub(crate) fn set_any_host(&mut self, target: &Name, any_host: bool) -> Outcome {
        if self.find_target(target)?.access.any_host == any_host {
            return Ok(Vec::new());
        }
        self.target_mut(target).access.any_host = any_host;
        Ok(self.access_changed(target))
    }

    /// Returns the events for an access change. Discovery changes too, because it lists only the targets that
    /// a host may connect to.
    pub(super) fn access_changed(&mut self, target: &Name) -> Vec<Event> {
        Provenance::mark_edited(&mut self.target_mut(target).provenance);
        vec![Event::AccessChanged { target: target.clone() }, self.discovery_changed()]
    }
}
