//! Scripted runs of snapshot exports and imports.
//!
//! [`contents`] compares exported snapshots with a model, and [`fencing`] lets writers succeed each other while a write
//! is delayed. [`space`] has imports and other background work meet a pool that is too small.

pub mod contents;
pub mod fencing;
pub mod space;

use std::time::Duration;

use ashlar_api::ExtentView;
use ashlar_control::service::ControlHandle;
use ashlar_state::{
    Action, ApiErrorKind, GroupId, ImportAction, ImportPurpose, Name, Reason, SnapshotName, Volume,
    VolumeName,
};

use super::testbed::Testbed;
use crate::nodes::machine::Machine;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

const fn extent(offset_bytes: u64, length_bytes: u64) -> ExtentView {
    ExtentView { offset_bytes, length_bytes }
}

/// Runs `request` on any node, again for as long as the group is unavailable.
async fn on_any_node<T: 'static>(
    bed: &Testbed,
    request: impl AsyncFnOnce(ControlHandle) -> Result<T, Reason> + Clone + 'static,
) -> Result<T, Reason> {
    let attempts = async {
        loop {
            match bed.any_ready().expect("a node is up").call(request.clone()).await.expect("it stays up") {
                Err(reason) if reason.kind == ApiErrorKind::Unavailable => bed.sleep(RETRY_INTERVAL).await,
                result => return result,
            }
        }
    };
    bed.in_time("a transfer", attempts).await
}

/// Submits an action that must succeed.
async fn perform(bed: &Testbed, action: Action) {
    if let Err(error) = bed.submit(action).await.expect("the node stays up") {
        bed.fail::<()>("command", error.to_string()).await;
    }
}

async fn ensure(bed: &Testbed, holds: bool, message: impl Into<String>) {
    if !holds {
        bed.fail::<()>("integrity", message).await;
    }
}

/// The holder of the current session of an import.
struct Importer<'a> {
    bed: &'a Testbed,
    group: Name,
}

impl<'a> Importer<'a> {
    async fn begin(bed: &'a Testbed, group: &str) -> Self {
        let group = Name::parse(group).expect("a valid name");
        let begin = ImportAction::Begin { group: group.clone(), purpose: ImportPurpose::Restore };
        perform(bed, Action::Import(begin)).await;
        Self { bed, group }
    }

    fn session(&self) -> u64 {
        self.bed.state().expect("a node is up").imports().get(&self.group).expect("it is importing").session
    }

    fn id(&self) -> GroupId {
        self.bed.group(&self.group).expect("the group exists").id
    }

    fn volume_name(&self) -> VolumeName {
        VolumeName::parse(&format!("{}/v1", self.group)).expect("a valid name")
    }

    fn volume(&self) -> Volume {
        self.bed
            .state()
            .expect("a node is up")
            .catalog()
            .volume(&self.volume_name())
            .expect("it exists")
            .clone()
    }

    async fn change(&self, action: Action) {
        perform(self.bed, action.in_import(self.session())).await;
    }

    async fn renew(&self, machine: &Machine) {
        let renew = ImportAction::Renew { group: self.group.clone(), session: self.session() };
        let renewed = machine.call(async move |control| control.submit(Action::Import(renew)).await);
        renewed.await.expect("the node stays up").expect("the session is current");
    }

    async fn end(&self) {
        let end = ImportAction::End { group: self.group.clone(), session: self.session() };
        perform(self.bed, Action::Import(end)).await;
    }

    /// Takes a snapshot, and returns its name and number.
    async fn snapshot(&self, name: &str) -> (SnapshotName, u64) {
        let snapshot = SnapshotName::parse(&format!("{}@{name}", self.group)).expect("a valid name");
        self.change(Action::CreateSnapshot { snapshot: snapshot.clone(), id: None }).await;
        let id = self
            .bed
            .state()
            .expect("a node is up")
            .catalog()
            .find_snapshot(&snapshot)
            .expect("it exists")
            .1
            .id;
        (snapshot, id)
    }

    async fn write(
        &self,
        extents: Vec<ExtentView>,
        data: Vec<u8>,
        zeros: Vec<ExtentView>,
    ) -> Result<(), Reason> {
        let (group, session, volume) = (self.id(), self.session(), self.volume().id);
        on_any_node(self.bed, async move |control: ControlHandle| {
            control.write_import(group, session, volume, extents, data, zeros).await
        })
        .await
    }

    async fn read(&self, snapshot: u64, extents: Vec<ExtentView>) -> Result<Vec<u8>, Reason> {
        let (group, volume) = (self.id(), self.volume().id);
        on_any_node(self.bed, async move |control: ControlHandle| {
            control.read_snapshot(group, volume, snapshot, extents).await
        })
        .await
    }
}
