//! One of the two clusters, with its operator and its hosts.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_api::{MirrorCommand, MirrorView};
use ashlar_env::stripes::STRIPE_BYTES;
use ashlar_env::{Clock, Rng};
use ashlar_mirror::MirrorService;
use ashlar_sim::check::volume::VolumeChecker;
use ashlar_state::{
    Action, ApiError, ApiErrorKind, Mirror, MirrorRole, Name, NewTarget, NewVolume, SnapshotName,
    SnapshotVolumeName, State, TargetPrefix, VolumeId, VolumeName, name_in_group,
};
use futures_lite::future::or;

use super::timeline::{Image, Timeline, VolumeImage};
use crate::cluster::nemesis::Nemesis;
use crate::cluster::testbed::Testbed;
use crate::host::{Answer, Export, Host, Link, Multipath, Path, Protocol, Request, Volume};
use crate::nodes::operator::{self, Operator};
use crate::nodes::tenant::HOST_TIMEOUT;

/// The number of blocks that hosts use in each volume.
pub const BLOCKS: u64 = 48;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the name of the mirrored group.
pub fn group() -> Name {
    Name::parse("vm").expect("a valid name")
}

/// Returns the blocks that hosts use. They lie on both sides of a stripe boundary.
fn extent(block_bytes: u32) -> Range<u64> {
    let middle = STRIPE_BYTES / u64::from(block_bytes);
    middle - BLOCKS / 2..middle + BLOCKS / 2
}

fn block_with(tag: u64, block_bytes: u32) -> Vec<u8> {
    tag.to_le_bytes().repeat(block_bytes as usize / 8)
}

/// Returns true if `volume` only remains because a snapshot of discarded writes contains it.
pub fn is_remnant(volume: &ashlar_state::Volume) -> bool {
    name_in_group(&volume.name).starts_with("deleted-")
}

/// A target with all volumes of a group, and a host for each.
pub struct Mount {
    target: Name,
    volumes: Vec<(ashlar_state::Volume, Host)>,
    is_closing: Cell<bool>,
}

pub struct Site<'a> {
    pub bed: &'a Testbed,
    pub nemesis: Nemesis<'a>,
    /// The states of the group since this site last became a primary.
    pub timeline: RefCell<Timeline>,
    operator: Rc<Operator>,
    has_faults: bool,
    last_number: Cell<u32>,
    last_error: RefCell<Option<ApiError>>,
}

impl<'a> Site<'a> {
    pub fn new(bed: &'a Testbed, has_faults: bool) -> Self {
        let operator = Operator::new(bed.env.clone(), operator::Site::Cluster(bed.machines.clone()));
        Self {
            bed,
            nemesis: Nemesis::new(bed, vec![Rc::clone(&operator)], false),
            timeline: RefCell::new(Timeline::new(Image::new())),
            operator,
            has_faults,
            last_number: Cell::new(0),
            last_error: RefCell::default(),
        }
    }

    fn new_number(&self) -> u32 {
        self.last_number.update(|number| number + 1);
        self.last_number.get()
    }

    fn new_name(&self, prefix: &str) -> Name {
        Name::parse(&format!("{prefix}{}", self.new_number())).expect("a valid name")
    }

    /// Tells the nemesis that a fault would now interrupt something.
    pub fn attract_faults(&self) {
        self.operator.commands.increment();
    }

    /// Returns the record of the mirror on the running nodes. It may be outdated.
    pub fn record(&self) -> Option<Mirror> {
        self.bed.state()?.mirrors().all().get(&group()).cloned()
    }

    /// Describes the site for a failure message.
    pub fn describe(&self) -> String {
        format!("{:?}; last error: {:?}", self.record(), self.last_error.borrow())
    }

    /// Returns a state that has every acknowledged change.
    pub async fn state(&self) -> Arc<State> {
        loop {
            let machine = self.operator.machine();
            let state = machine.call(async |control| control.read_barrier().await.map(|_| control.state()));
            if let Some(Ok(state)) = state.await {
                return state;
            }
            self.bed.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the output of a successful request. After a failure, which needs faults, it waits briefly.
    async fn accept<T>(&self, reply: Option<Result<T, ApiError>>) -> Option<T> {
        match reply {
            Some(Ok(output)) => return Some(output),
            Some(Err(error)) if !self.has_faults => self.bed.env.fail("command", error.to_string()),
            Some(Err(error)) => {
                tracing::info!("failed: {error}");
                self.last_error.replace(Some(error));
            }
            None => {}
        }
        self.bed.sleep(RETRY_INTERVAL).await;
        None
    }

    /// Makes one request to the mirror of any node.
    pub async fn ask<T: 'static>(
        &self,
        request: impl AsyncFnOnce(MirrorService) -> Result<T, ApiError> + 'static,
    ) -> Option<T> {
        self.accept(self.operator.machine().call_mirror(request).await).await
    }

    async fn submit_until(&self, action: &dyn Fn() -> Action, is_done: &dyn Fn(&State) -> bool) {
        while !is_done(&*self.state().await) {
            // Even without faults, a move of its group can interrupt a command.
            let reply = self.bed.submit(action()).await;
            self.accept(
                reply.filter(|it| !matches!(it, Err(error) if error.kind == ApiErrorKind::Unavailable)),
            )
            .await;
        }
    }

    /// Sends `command` once. Returns `None` if the node is down or goes down.
    pub async fn command(&self, command: MirrorCommand) -> Option<Result<MirrorView, ApiError>> {
        let machine = self.operator.machine();
        machine.log(format_args!("{command:?}"));
        self.attract_faults();
        machine.call_mirror(async move |mirror| mirror.command(&group(), command).await).await
    }

    /// Repeats `command` until it is acknowledged, and waits until it has resulted in `role`.
    pub async fn switch(&self, command: MirrorCommand, role: MirrorRole) {
        while self.role().await != role && self.accept(self.command(command).await).await.is_none() {}
        self.await_role(role).await;
    }

    async fn role(&self) -> MirrorRole {
        self.state().await.mirrors().all()[&group()].role
    }

    pub async fn await_role(&self, role: MirrorRole) {
        while self.role().await != role {
            self.bed.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until the status that an operator sees satisfies `condition`.
    pub async fn await_view(&self, condition: fn(&MirrorView) -> bool) -> MirrorView {
        loop {
            let view = self.ask(async |mirror| mirror.mirror(&group()).await).await;
            if let Some(view) = view.filter(condition) {
                return view;
            }
            self.bed.sleep(2 * RETRY_INTERVAL).await;
        }
    }

    /// Does what `ashlar mirror sync` does.
    pub async fn sync(&self) {
        while self.accept(self.command(MirrorCommand::Sync).await).await.is_none() {}
        self.await_view(|view| !view.sync_pending).await;
    }

    /// Creates volume `name` in the group, or grows it if it exists.
    pub async fn create_or_grow(&self, name: &str, lanes: u8) {
        let env = &self.bed.env;
        let volume = VolumeName::parse(&format!("{}/{name}", group())).expect("a valid name");
        let old_bytes = self.timeline.borrow().latest().get(name).map(|it| it.size_bytes);
        let size_bytes = old_bytes.unwrap_or(2 * STRIPE_BYTES) + (64 << 10);
        let is_first = self.timeline.borrow().latest().is_empty();
        self.timeline.borrow_mut().begin(env.wall_ms(), |image| {
            let empty = VolumeImage { size_bytes, tags: vec![0; BLOCKS as usize] };
            image.entry(name.to_owned()).or_insert(empty).size_bytes = size_bytes;
        });
        let action = || match old_bytes {
            Some(_) => Action::ResizeVolume { volume: volume.clone(), size_bytes, allow_shrink: false },
            None => Action::CreateVolume(NewVolume {
                size_bytes: Some(size_bytes),
                block_size_bytes: self.bed.choose([512, 4096, 4096]),
                lanes: is_first.then_some(lanes),
                encrypt: is_first && self.bed.has_master_keys(),
                ..NewVolume::thin(VolumeId(self.operator.new_id()), volume.clone())
            }),
        };
        self.submit_until(&action, &|state| {
            state.catalog().volume(&volume).is_some_and(|it| it.size_bytes == size_bytes)
        })
        .await;
        self.timeline.borrow_mut().acknowledge(env.wall_ms());
    }

    /// Attaches the volumes of `group` to a new target.
    pub async fn mount(&self, group: &Name) -> Mount {
        let target = self.new_name("t");
        let (nqn, iqn) = (TargetPrefix::default().nqn(&target), TargetPrefix::default().iqn(&target));
        let create = || {
            Action::CreateTarget(NewTarget {
                id: self.operator.new_id(),
                name: target.clone(),
                nqn: Some(nqn.clone()),
                iqn: Some(iqn.clone()),
                listen: BTreeSet::new(),
                any_host: true,
                read_only: false,
            })
        };
        self.submit_until(&create, &|state| state.exports().targets().contains_key(&target)).await;
        let (state, mut volumes) = (self.state().await, Vec::new());
        for (nsid, volume) in
            (1..).zip(state.catalog().visible_volumes_of(group).filter(|it| !is_remnant(it)))
        {
            let attach = || Action::AttachVolume {
                target: target.clone(),
                volume: volume.name.clone(),
                nsid: Some(nsid),
            };
            self.submit_until(&attach, &|state| {
                state.exports().targets()[&target].namespaces.contains_key(&nsid)
            })
            .await;
            let paths = self.bed.machines.iter().flat_map(|machine| Path::all_to(machine.id)).collect();
            let export = Export { nqn: nqn.to_string(), iqn: iqn.to_string(), nsid, paths };
            let block_bytes = volume.block_size_bytes;
            let checker = VolumeChecker::new(0, block_bytes, false);
            let model = Rc::new(Volume::new(export, block_bytes, false, checker, vec![extent(block_bytes)]));
            // The timeline takes the place of the model's checks.
            model.retire();
            let protocol = self.bed.choose([Protocol::Nvme, Protocol::Iscsi]).expect("there are two");
            let host = Host::new(self.bed.env.clone(), protocol, self.new_number(), model)
                .with(Multipath { timeout: Some(HOST_TIMEOUT), ..Multipath::default() });
            volumes.push((volume.clone(), host));
        }
        Mount { target, volumes, is_closing: Cell::new(false) }
    }

    pub async fn unmount(&self, mount: &Mount) {
        mount.is_closing.set(true);
        let delete = || Action::DeleteTarget { target: mount.target.clone(), force: true };
        self.submit_until(&delete, &|state| !state.exports().targets().contains_key(&mount.target)).await;
    }

    /// Writes random blocks, each until it is acknowledged, for as long as `wants_more` of the number of writes.
    pub async fn write(&self, mount: &Mount, wants_more: &dyn Fn(u64) -> bool) {
        let (env, mut links) = (&self.bed.env, BTreeMap::<VolumeId, Link<'_>>::new());
        for _ in (0..).take_while(|count| wants_more(*count)) {
            let (volume, host) = self.bed.choose(&mount.volumes).expect("the group has volumes");
            let block = env.random_below(BLOCKS);
            let tag = if env.random_below(6) == 0 { 0 } else { env.random_u64() };
            self.timeline.borrow_mut().begin(env.wall_ms(), |image| {
                image.get_mut(name_in_group(&volume.name)).expect("it exists").tags[block as usize] = tag;
            });
            let block_bytes = volume.block_size_bytes;
            let request = Request::Write(extent(block_bytes).start + block, block_with(tag, block_bytes));
            let link = loop {
                let link = match links.remove(&volume.id) {
                    None => host.link(Path { node: self.operator.machine().id, network: 0 }).await,
                    open => open,
                };
                if let Some(link) = link {
                    match link.send(&request).await {
                        Answer::Done => break link,
                        answer @ (Answer::OutOfRange | Answer::Error(_)) if !mount.is_closing.get() => {
                            env.fail("status", format!("{answer:?}"))
                        }
                        _ => {}
                    }
                }
                self.bed.sleep(RETRY_INTERVAL).await;
            };
            links.insert(volume.id, link);
            self.timeline.borrow_mut().acknowledge(env.wall_ms());
            if env.random_below(4) == 0 && !mount.is_closing.get() {
                self.bed.sleep_below(Duration::from_millis(600)).await;
            }
        }
    }

    /// Reads `group` as a host does.
    pub async fn read(&self, group: &Name) -> Image {
        let (mount, mut image) = (self.mount(group).await, Image::new());
        for (volume, host) in &mount.volumes {
            let tag_of = |block: &[u8]| {
                let tag = u64::from_le_bytes(*block.first_chunk().expect("a block is longer"));
                if block != block_with(tag, volume.block_size_bytes) {
                    self.bed.env.fail("register", format!("{} has a torn block", volume.name));
                }
                tag
            };
            let tags = host.dump().await.chunks(volume.block_size_bytes as usize).map(tag_of).collect();
            image.insert(
                name_in_group(&volume.name).to_owned(),
                VolumeImage { size_bytes: volume.size_bytes, tags },
            );
        }
        self.unmount(&mount).await;
        image
    }

    async fn delete_group(&self, group: &Name) {
        let state = self.state().await;
        for volume in state.catalog().visible_volumes_of(group) {
            let delete = || Action::DeleteVolume { volume: volume.name.clone() };
            self.submit_until(&delete, &|state| state.catalog().volume(&volume.name).is_none()).await;
        }
    }

    /// Moves `group` once it has a volume, as the leader may do for balance. Never returns.
    async fn move_when_created<T>(&self, group: &Name) -> T {
        while self.bed.state().is_none_or(|state| state.catalog().visible_volumes_of(group).next().is_none())
        {
            self.bed.sleep(Duration::from_millis(2)).await;
        }
        self.bed.sleep_below(Duration::from_millis(10)).await;
        if let Some(found) = self.bed.group(group)
            && let Some(to) = self.bed.choose(found.replica_nodes().filter(|node| *node != found.owner))
        {
            self.bed.submit(Action::MoveGroup { group: group.clone(), to }).await;
        }
        std::future::pending().await
    }

    /// Returns the name and the contents of the replica's recovery point, by means of a test failover.
    pub async fn read_recovery_point(&self) -> (String, Image) {
        loop {
            let clone = self.new_name("test");
            let to = clone.clone();
            self.attract_faults();
            let test = self.ask(async move |mirror| mirror.test_failover(&group(), &to).await);
            if let Some(view) = or(test, self.move_when_created(&clone)).await {
                let image = self.read(&clone).await;
                self.delete_group(&clone).await;
                return (view.snapshot.split_once('@').expect("a snapshot's name").1.to_owned(), image);
            }
            self.delete_group(&clone).await;
        }
    }

    /// Returns the contents of the snapshot that a demotion has retained, if there is one.
    /// `before` is the state before the demotion, which renames the volumes that the other side lacks.
    pub async fn read_discarded(&self, before: &State) -> Option<Image> {
        let (state, clone) = (self.state().await, self.new_name("rescued"));
        let snapshots = &state.catalog().groups()[&group()].snapshots;
        let found = snapshots.values().rfind(|it| it.name.as_str().starts_with("discarded-"))?;
        let snapshot = SnapshotName { group: group(), snapshot: found.name.clone() };
        for id in found.volumes.keys().filter(|id| !is_remnant(&before.catalog().volumes()[*id])) {
            let to = format!("{clone}/{}", name_in_group(&before.catalog().volumes()[id].name));
            let to = VolumeName::parse(&to).expect("a valid name");
            while self.state().await.catalog().volume(&to).is_none() {
                let volume = Name::parse(name_in_group(&state.catalog().volumes()[id].name)).ok();
                let from = SnapshotVolumeName { snapshot: snapshot.clone(), volume };
                let new = NewVolume::thin(VolumeId(self.operator.new_id()), to.clone());
                let cloned = self.operator.machine().call(async move |control| {
                    control.read_barrier().await.map_err(|reason| reason.into_error("clone"))?;
                    control.clone_volume(from, new, None).await
                });
                self.accept(cloned.await).await;
            }
        }
        let image = self.read(&clone).await;
        self.delete_group(&clone).await;
        Some(image)
    }
}
