//! The targets and hosts that follow a mirrored group to another cluster.

use uuid::Uuid;

use crate::MirrorRole::{Demoting, Primary, Promoting, Replica};
use crate::testing::*;
use crate::*;

const SECRET: &str = "secret-of-the-host";

fn on_mirror(group: &str, change: MirrorChange) -> Action {
    Action::Mirror(MirrorAction::Group { group: name(group), change })
}

fn on_exports(group: &str, change: ExportChange) -> Action {
    Action::Mirror(MirrorAction::Exports { group: name(group), change })
}

fn allow(target: &str, host: &str) -> Action {
    Action::AllowHosts { target: name(target), hosts: [name(host)].into() }
}

fn attach(target: &str, volume: &str, nsid: u32) -> Action {
    Action::AttachVolume { target: name(target), volume: volume_name(volume), nsid: Some(nsid) }
}

fn set_secret(host: &str, secret: &str) -> Action {
    let secret = Some(ChapSecret::parse(secret).unwrap().into());
    Action::SetChap { host: name(host), secret, mutual: None, user: None }
}

fn ring(numbers: &[u8]) -> KeyRing {
    let ring = KeyRing::default();
    ring.set(Ok(numbers.iter().map(|number| MasterKey::new([*number; 32])).collect()));
    ring
}

/// A cluster that mirrors the groups `a` and `b`, and also has the group `local`.
struct Site(State);

impl Site {
    fn new() -> Self {
        let mut site = Self(storage_cluster_of(1));
        site.run(["a", "b", "local"].map(|volume| Action::CreateVolume(log_volume(volume))));
        site.add_remote(4, false);
        site.enable();
        for text in ["a@p", "b@p"] {
            site.run([Action::CreateSnapshot { snapshot: snapshot_name(text), id: None }]);
        }
        site
    }

    fn add_remote(&mut self, key: u8, replace: bool) {
        let secret = PairSecret(SecretKey::new([key; 32])).into();
        let remote = Remote {
            addresses: vec!["other:1".into()],
            ca_certificate: vec![1],
            secret,
            trust: RemoteTrust::default(),
        };
        let change = RemoteChange::Add { remote, replace, quota_bytes: None };
        self.run([Action::Mirror(MirrorAction::Remote { name: name("other"), change })]);
    }

    fn enable(&mut self) {
        for group in ["a", "b"] {
            let (id, remote) = (id_of(group), name("other"));
            let new = NewMirror { id, remote, volume_mask: Uuid::nil(), interval_ms: 1000, is_primary: true };
            self.run([on_mirror(group, MirrorChange::Create(new))]);
        }
    }

    /// Returns a primary that exports both groups to host `h` through target `t`, and its replica.
    fn pair(shares_secrets: bool) -> (Self, Self) {
        let (mut east, mut west) = (Self::new(), Self::new());
        east.run([Action::CreateTarget(new_target("t")), Action::CreateHost(chap_host("h", SECRET))]);
        east.run([allow("t", "h"), attach("t", "a", 3), attach("t", "b", 7), attach("t", "local", 1)]);
        east.run(["a", "b"].map(|group| on_exports(group, ExportChange::ShareSecrets(shares_secrets))));
        west.step_down();
        west.fetch(&east);
        (east, west)
    }

    fn run(&mut self, actions: impl IntoIterator<Item = Action>) {
        for mut action in actions {
            if let Some(key) = self.0.master_keys().current() {
                action.wrap_secrets(&ring(&[1, 2]), key).unwrap();
            }
            perform(&mut self.0, N1, action);
            assert_eq!(self.0.check(), Ok(()));
        }
    }

    fn mirror(&self, group: &str) -> &Mirror {
        self.0.mirrors().find(&name(group)).unwrap()
    }

    fn record(&self, group: &str) -> MirrorExports {
        self.0.mirrors().exports_of(&name(group)).cloned().unwrap_or_default()
    }

    /// Changes the role as an operator does.
    fn set_role(&mut self, group: &str, role: MirrorRole) {
        let revision = self.mirror(group).revision;
        self.run([on_mirror(group, MirrorChange::SetRole { revision, role, may_discard: false })]);
    }

    /// Changes the role as the worker does.
    fn assume(&mut self, group: &str, role: MirrorRole) {
        let snapshot = self.0.catalog().groups()[&name(group)].snapshot(&name("p")).unwrap().id;
        let points = vec![RecoveryPoint { name: name("p"), snapshot, time_ms: 0, volume_count: 1 }];
        let (epoch, progress) = (self.mirror(group).epoch, MirrorProgress { points, ..Default::default() });
        self.run([on_mirror(group, MirrorChange::Record { epoch, role, progress: Box::new(progress) })]);
    }

    fn step_down(&mut self) {
        for group in ["a", "b"] {
            self.run([on_exports(group, ExportChange::RememberAttachments)]);
            let attached =
                self.0.exports().attachments(VolumeId(id_of(group))).into_iter().map(|it| it.0.clone());
            let detach = |target| Action::DetachVolume { target, volume: volume_name(group) };
            let actions: Vec<_> = attached.map(detach).collect();
            self.run(actions);
            self.set_role(group, Demoting);
            self.assume(group, Replica);
        }
    }

    fn describe(&self, group: &str) -> GroupDescription {
        self.0.mirrors().describe(self.0.catalog(), self.0.exports(), &ring(&[]), &name(group)).unwrap()
    }

    fn receive(&mut self, group: &str, description: GroupDescription) {
        let (epoch, description) = (self.mirror(group).epoch, Box::new(description));
        self.run([on_exports(group, ExportChange::Receive { epoch, description })]);
    }

    fn fetch(&mut self, primary: &Self) {
        for group in ["a", "b"] {
            self.receive(group, primary.describe(group));
        }
    }

    /// Promotes `group` for an operator, and returns the conflicts.
    fn promote(&mut self, group: &str) -> String {
        if self.mirror(group).role == Replica {
            self.set_role(group, Promoting);
        }
        self.run([on_exports(group, ExportChange::Activate)]);
        self.assume(group, Primary);
        self.record(group).conflicts.join("\n")
    }

    fn take_over(&mut self, from: &mut Self) {
        from.step_down();
        self.fetch(from);
        assert_eq!([self.promote("a"), self.promote("b")], ["", ""]);
    }

    fn target(&self) -> &Target {
        &self.0.exports().targets()[&name("t")]
    }

    /// Returns the namespaces and hosts of target `t`.
    fn exported(&self) -> String {
        let volumes = self
            .target()
            .namespaces
            .iter()
            .map(|(nsid, id)| format!("{nsid}:{}", self.0.catalog().volumes()[id].name));
        volumes.chain(self.target().access.hosts.iter().map(Name::to_string)).collect::<Vec<_>>().join(" ")
    }

    fn secret(&self, keys: &[u8]) -> Option<String> {
        let chap = self.0.exports().hosts()[&name("h")].chap.as_ref().unwrap();
        ring(keys).reveal(&chap.secret).ok().map(String::from)
    }
}

#[test]
fn only_an_operator_of_the_destination_activates_the_copy() {
    let (east, mut west) = Site::pair(true);
    assert!(submit(&mut west.0, N1, on_exports("a", ExportChange::Activate)).is_err());
    // The source can cause this much by a planned failover.
    west.assume("a", Promoting);
    west.assume("a", Primary);
    assert!(west.0.exports().targets().is_empty() && west.0.exports().hosts().is_empty());
    let (epoch, description) = (west.mirror("a").epoch, Box::new(east.describe("a")));
    assert!(submit(&mut west.0, N1, on_exports("a", ExportChange::Receive { epoch, description })).is_err());
    assert_eq!(State::decode(&west.0.encode()).unwrap(), west.0);

    assert_eq!([west.promote("a"), west.promote("b")], ["", ""]);
    assert_eq!((west.exported().as_str(), west.secret(&[]).as_deref()), ("3:a 7:b h", Some(SECRET)));
    assert_eq!(west.record("a"), MirrorExports::default());
    let (own, original) = (west.target(), east.target());
    assert!(own.nqn != original.nqn && own.iqn != original.iqn && own.serial != original.serial);
    assert_eq!(State::decode(&west.0.encode()).unwrap(), west.0);
}

#[test]
fn secrets_and_any_host_are_not_carried_over_by_default() {
    let (mut east, mut west) = Site::pair(false);
    east.run([Action::SetAnyHost { target: name("t"), any_host: true }]);
    assert!(!serde_json::to_string(&east.describe("a")).unwrap().contains(SECRET));
    west.fetch(&east);
    assert_eq!(west.promote("a"), "");
    assert!(west.secret(&[]).is_none() && !west.target().access.any_host);
    let notes = west.record("a").notes.join("\n");
    assert!(notes.contains("host h is refused") && notes.contains("only listed hosts"), "{notes}");

    // The operator's own secret survives the next failover.
    west.run([set_secret("h", "a-secret-of-west")]);
    assert_eq!(west.promote("b"), "");
    east.step_down();
    east.take_over(&mut west);
    west.take_over(&mut east);
    assert_eq!(west.secret(&[]).as_deref(), Some("a-secret-of-west"));
}

#[test]
fn node_of_a_host_belongs_to_one_cluster() {
    let (mut east, mut west) = Site::pair(true);
    let locate = || Action::LocateHost { host: name("h"), node: Some(N1) };
    east.run([locate()]);
    let mut copy = east.describe("a").exports.unwrap().unwrap();
    assert_eq!(copy.hosts.get_mut(&name("h")).unwrap().node.replace(N1), None);
    assert!(copy.check().is_err());
    west.take_over(&mut east);
    assert_eq!(west.0.exports().hosts()[&name("h")].node, None);

    // The next failover updates the copy, and leaves its node alone.
    west.run([locate()]);
    east.take_over(&mut west);
    east.run([set_secret("h", "a-newer-secret")]);
    west.take_over(&mut east);
    assert_eq!(west.secret(&[]).as_deref(), Some("a-newer-secret"));
    assert_eq!(west.0.exports().hosts()[&name("h")].node, Some(N1));
}

#[test]
fn own_targets_and_hosts_are_neither_changed_nor_used() {
    let same_iqn = NewHost { name: name("renamed"), ..chap_host("h", "a-secret-of-west") };
    for (own, cause) in [
        (Action::CreateTarget(new_target("t")), "its own target"),
        (Action::CreateHost(chap_host("h", "a-secret-of-west")), "its own host"),
        (Action::CreateHost(same_iqn), "host renamed has the IQN"),
    ] {
        let (_, mut west) = Site::pair(true);
        west.run([own]);
        let before = west.0.clone();
        let conflicts = west.promote("a");
        assert!(conflicts.contains(cause), "{conflicts}");
        assert!(west.mirror("a").role == Primary && west.target().access.hosts.is_empty());
        assert_eq!(west.0.exports().hosts(), before.exports().hosts());
        assert!(before.exports().targets().values().all(|own| own == west.target()));

        // The rest follows once the obstacle is gone, even if the target is in use by then.
        west.promote("b");
        west.run(before.exports().hosts().keys().map(|host| Action::DeleteHost { host: host.clone() }));
        west.run(
            before
                .exports()
                .targets()
                .keys()
                .map(|it| Action::DeleteTarget { target: it.clone(), force: false }),
        );
        assert_eq!([west.promote("a"), west.promote("b")], ["", ""]);
        assert_eq!((west.exported().as_str(), west.secret(&[]).as_deref()), ("3:a 7:b h", Some(SECRET)));
    }
}

#[test]
fn remote_cannot_widen_a_copy_in_use_or_reach_other_groups() {
    let (mut east, mut west) = Site::pair(true);
    west.promote("a");
    east.run([
        Action::CreateHost(new_host("intruder")),
        allow("t", "intruder"),
        set_secret("h", "a-chosen-secret"),
    ]);
    let mut description = east.describe("b");
    for copy in description.exports.iter_mut().flatten() {
        copy.targets.get_mut(&name("t")).unwrap().volumes.insert(9, id_of("local"));
    }
    west.receive("b", description);
    assert_eq!(west.promote("b"), "");
    assert_eq!((west.exported().as_str(), west.secret(&[]).as_deref()), ("3:a 7:b h", Some(SECRET)));
    assert!(west.record("b").notes.concat().contains("does not list host intruder"));

    for (change, cause) in [
        (attach("t", "local", 1), "also exports group local"),
        (Action::SetAnyHost { target: name("t"), any_host: true }, "admits any host"),
        (Action::ClearChap { host: name("h") }, "needs fewer secrets"),
    ] {
        let (_, mut west) = Site::pair(true);
        west.promote("a");
        west.run([change]);
        assert!(west.promote("b").contains(cause) && !west.exported().contains(":b"), "{cause}");
    }
}

#[test]
fn copy_is_read_only_exactly_if_the_original_is() {
    for (read_only, cause) in [(true, "refuses writes"), (false, "accepts writes")] {
        let (east, mut west) = Site::pair(true);
        for (group, read_only) in [("a", read_only), ("b", !read_only)] {
            let mut description = east.describe(group);
            for copy in description.exports.iter_mut().flatten() {
                copy.targets.get_mut(&name("t")).unwrap().read_only = read_only;
            }
            west.receive(group, description);
        }
        assert_eq!(west.promote("a"), "");
        assert!(west.promote("b").contains(cause), "{cause}");
        assert_eq!((west.target().read_only, west.exported().as_str()), (read_only, "3:a h"));
    }
}

#[test]
fn activation_needs_consent_for_the_names_of_a_project() {
    let (mut east, mut west) = Site::pair(true);
    let project = ProjectName::parse("acme").unwrap();
    let step = ProjectAction::Create { limits: ProjectLimits::default(), adopt: false };
    west.run([Action::Project { project: project.clone(), step }]);
    east.run([Action::CreateTarget(new_target("acme.t")), attach("acme.t", "a", 1)]);
    east.run([Action::CreateHost(new_host("acme.h")), allow("t", "acme.h")]);
    west.fetch(&east);
    assert_eq!(west.promote("a").matches("belongs to a project").count(), 2);
    let change = RemoteChange::SetLimits { quota_bytes: None, projects: Some([project].into()) };
    west.run([Action::Mirror(MirrorAction::Remote { name: name("other"), change })]);
    assert_eq!(west.promote("a"), "");
}

#[test]
fn activation_respects_the_object_limit_of_a_project() {
    let (mut east, mut west) = Site::pair(true);
    let project = ProjectName::parse("acme").unwrap();
    let limits = |objects_max| ProjectLimits { quota_bytes: None, objects_max: Some(objects_max) };
    let step = ProjectAction::Create { limits: limits(1), adopt: false };
    let change = RemoteChange::SetLimits { quota_bytes: None, projects: Some([project.clone()].into()) };
    west.run([
        Action::Project { project: project.clone(), step },
        Action::Mirror(MirrorAction::Remote { name: name("other"), change }),
    ]);
    for text in ["acme.x", "acme.y"] {
        east.run([Action::CreateTarget(new_target(text)), attach(text, "a", 1)]);
        east.run([Action::CreateHost(new_host(text)), allow("t", text)]);
    }
    west.fetch(&east);
    let conflicts = west.promote("a");
    assert!(
        conflicts.contains("limit of 1 targets") && conflicts.contains("limit of 1 hosts"),
        "{conflicts}"
    );
    let usage = west.0.tenancy().usage(&project);
    assert_eq!((usage.targets, usage.hosts), (1, 1));
    west.run([Action::Project { project, step: ProjectAction::Set(limits(2)) }]);
    assert_eq!(west.promote("a"), "");
}

#[test]
fn copied_tls_key_opens_no_other_target() {
    let (mut east, mut west) = Site::pair(true);
    let step = |step| Action::NvmeSecurity { step };
    let tls = Some(TlsSecret::from_random(&[1; 32]).into());
    let set_key = NvmeSecurityAction::SetKeys(name("k"), NvmeKeyChange { tls, ..Default::default() }.into());
    east.run([Action::CreateHost(new_host("k")), step(set_key), allow("t", "k")]);
    west.run([
        Action::CreateTarget(NewTarget { any_host: true, ..new_target("open") }),
        step(NvmeSecurityAction::SetTlsPolicy(name("open"), TlsPolicy::Required)),
    ]);
    let admitted = |site: &Site| {
        site.0.tenancy().key_holders_of(&site.0.exports().targets()[&name("open")]).map(|it| it.len())
    };
    west.take_over(&mut east);
    assert_eq!(admitted(&west), Some(0));
    west.run([allow("open", "k")]);
    assert_eq!(admitted(&west), None);
}

#[test]
fn failback_restores_the_original_and_a_second_failover_follows_its_changes() {
    let (mut east, mut west) = Site::pair(true);
    east.run([Action::CreateHost(new_host("old")), allow("t", "old")]);
    let (target, hosts) = (east.target().clone(), east.0.exports().hosts().clone());
    west.take_over(&mut east);
    assert_eq!(west.exported(), "3:a 7:b h old");
    let nqn = west.target().nqn.clone();
    east.take_over(&mut west);
    assert_eq!((east.exported().as_str(), east.0.exports().hosts()), ("1:local 3:a 7:b h old", &hosts));
    assert_eq!((&east.target().nqn, east.record("a").notes.len()), (&target.nqn, 0));

    let deny = Action::DenyHost { target: name("t"), host: name("old") };
    east.run([
        deny,
        Action::CreateHost(new_host("new")),
        allow("t", "new"),
        set_secret("h", "a-rotated-secret"),
    ]);
    west.take_over(&mut east);
    assert_eq!((west.exported().as_str(), &west.target().nqn), ("3:a 7:b h new", &nqn));
    assert_eq!((west.secret(&[]).as_deref(), west.0.exports().hosts().len()), (Some("a-rotated-secret"), 2));
}

#[test]
fn replica_has_the_labels_of_its_primary_but_no_target_of_a_driver() {
    let (mut east, mut west) = Site::pair(false);
    let label =
        || Action::SetGroupLabels { group: name("a"), labels: [("app".into(), Some("db".into()))].into() };
    let lock = format!("exclusive-{}-1-2", id_of("a").simple());
    east.run([label(), Action::CreateTarget(new_target(&lock)), attach(&lock, "a", 1)]);
    west.fetch(&east);
    assert_eq!(west.0.catalog().groups()[&name("a")].labels.get("app"), Some("db"));
    assert_eq!(submit(&mut west.0, N1, label()).unwrap_err().kind, ApiErrorKind::Conflict);
    assert_eq!(west.record("a").copy.unwrap().targets.len(), 1);
}

#[test]
fn master_key_wraps_and_rewraps_the_inactive_secrets() {
    let (east, mut west) = Site::pair(true);
    let is_plain = |state: &State| String::from_utf8(state.encode()).unwrap().contains(SECRET);
    assert!(is_plain(&west.0) && !is_plain(&west.0.without_plain_secrets()));
    west.run([Action::MasterKey(KeyAction::Report(ring(&[1, 2]).report()))]);
    for number in [1, 2] {
        let (from, to) = (west.0.master_keys().current(), KeyId::of(&MasterKey::new([number; 32])));
        west.run([Action::MasterKey(KeyAction::Rotate { from, to, force: true })]);
        let prepare = |(holder, _)| west.0.prepare_rewrap(&holder, &ring(&[1, 2]), to).unwrap();
        let batch = west.0.secret_holders().into_iter().map(prepare).collect();
        west.run([KeyAction::Rewrap(batch), KeyAction::Finish].map(Action::MasterKey));
        assert!(!is_plain(&west.0) && !west.0.master_keys().is_rewrapping());
    }
    west.receive("b", east.describe("b"));
    assert!(!is_plain(&west.0));
    west.promote("a");
    assert_eq!(west.secret(&[2]).as_deref(), Some(SECRET));
}

#[test]
fn recovery_point_notices_a_deleted_volume() {
    let (mut site, snapshot) = (Site::new(), snapshot_name("vm@q"));
    site.run(["vm/data", "vm/log"].map(|volume| Action::CreateVolume(log_volume(volume))));
    site.run([Action::CreateSnapshot { snapshot: snapshot.clone(), id: None }]);
    let point = RecoveryPoint::new(site.0.catalog().find_snapshot(&snapshot).unwrap().1, 0);
    assert!(point.has_all_volumes(site.0.catalog().find_snapshot(&snapshot).unwrap().1));
    site.run([Action::DeleteVolume { volume: volume_name("vm/log") }]);
    assert!(!point.has_all_volumes(site.0.catalog().find_snapshot(&snapshot).unwrap().1));
}

#[test]
fn new_remote_does_not_inherit_the_copies_of_a_former_one_of_its_name() {
    let (mut east, mut west) = Site::pair(true);
    west.take_over(&mut east);
    east.take_over(&mut west);
    // Pairing the same cluster again retains them.
    west.add_remote(5, true);
    west.take_over(&mut east);
    east.take_over(&mut west);

    for group in ["a", "b"] {
        let revision = west.mirror(group).revision;
        west.run([on_mirror(group, MirrorChange::Remove { revision })]);
    }
    let change = RemoteChange::Remove { force: false };
    west.run([Action::Mirror(MirrorAction::Remote { name: name("other"), change })]);
    west.add_remote(6, false);
    west.enable();
    west.step_down();
    east.run([set_secret("h", "a-chosen-secret")]);
    west.fetch(&east);
    let conflicts = west.promote("a");
    assert!(conflicts.contains("its own target"), "{conflicts}");
    assert_eq!((west.exported().as_str(), west.secret(&[]).as_deref()), ("h", Some(SECRET)));
    assert_eq!(State::decode(&west.0.encode()).unwrap(), west.0);
}
