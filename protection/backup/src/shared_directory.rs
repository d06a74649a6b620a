//! Checks that the directory of a repository is the same one on all nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ashlar_control::service::ControlHandle;
use ashlar_state::{BackupLocation, NodeId};
use futures_util::future::join_all;
use tempfile::TempPath;

use crate::repository::DESCRIPTOR;
use crate::{Error, Result, blocking};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

/// A file that every node must see.
struct Marker {
    path: PathBuf,
    temporary: Option<TempPath>,
    /// The directories that were created for the file, innermost first.
    created: Vec<PathBuf>,
}

impl Marker {
    /// Creates a file with a random name, which a mere copy of `directory` lacks. In a read-only directory, the
    /// descriptor has to do. Blocks.
    fn place(directory: &Path, create: bool) -> Self {
        let mut created = Vec::new();
        if create {
            created.extend(directory.ancestors().take_while(|it| !it.exists()).map(PathBuf::from));
            // Opening the repository reports the error.
            let _ = std::fs::create_dir_all(directory);
        }
        let temporary = tempfile::NamedTempFile::with_prefix_in("ashlar-probe-", directory).ok();
        let temporary = temporary.map(tempfile::NamedTempFile::into_temp_path);
        let path = temporary.as_deref().map_or_else(|| directory.join(DESCRIPTOR), PathBuf::from);
        Self { path, temporary, created }
    }

    /// Removes all that [`Self::place`] has created. Blocks.
    fn remove(self) {
        drop(self.temporary);
        for directory in self.created {
            let _ = std::fs::remove_dir(directory);
        }
    }
}

/// Fails if `location` is a directory that another node does not share, and leaves the directory as it was. With `create`,
/// the directory need not exist yet. Returns the names of the nodes that did not answer: a restore must be possible while
/// a node is down.
pub async fn check_shared(
    control: &ControlHandle,
    location: &BackupLocation,
    create: bool,
) -> Result<Vec<String>> {
    location.check()?;
    let state = control.state();
    let others: Vec<NodeId> =
        state.membership().nodes().keys().copied().filter(|it| *it != state.local_node()).collect();
    let Some(directory) = location.url.strip_prefix("file://").filter(|_| !others.is_empty()) else {
        return Ok(Vec::new());
    };
    let directory = PathBuf::from(directory);
    let marker = blocking(move || Marker::place(&directory, create)).await?;
    let path = marker.path.display().to_string();
    let mut questions = Vec::new();
    // If this node lacks the directory itself, opening the repository gives the better error.
    if exists(path.clone()).await {
        for node in &others {
            questions.push(tokio::time::timeout(ANSWER_TIMEOUT, control.file_exists_on(*node, path.clone())));
        }
    }
    let answers = join_all(questions).await;
    blocking(move || marker.remove()).await?;

    let mut lacking = Vec::new();
    let mut unchecked = Vec::new();
    for (node, answer) in others.into_iter().zip(answers) {
        match answer {
            Ok(Ok(true)) => {}
            Ok(Ok(false)) => lacking.push(state.membership().node_name(node)),
            _ => unchecked.push(state.membership().node_name(node)),
        }
    }
    if lacking.is_empty() {
        return Ok(unchecked);
    }
    Err(Error::invalid(format!(
        "these nodes do not see the directory that node {} has at this path: {}. Any node may have to run a backup, so \
         mount one shared file system on all nodes and give the node's user the same numeric id on each, or use S3",
        state.membership().node_name(state.local_node()),
        lacking.join(", ")
    )))
}

async fn exists(path: String) -> bool {
    blocking(move || Path::new(&path).exists()).await == Ok(true)
}

/// Answers the questions of [`check_shared`] on other nodes, one at a time, so that a hung mount takes only one thread.
pub(crate) async fn answer_probes(control: &ControlHandle) {
    loop {
        let (path, reply) = control.next_file_probe().await;
        let _ = reply.send(exists(path).await);
    }
}
