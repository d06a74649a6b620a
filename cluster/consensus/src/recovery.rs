//! Offline operations on a store: creating a cluster, joining one, and rebuilding a quorum. All of them
//! block, and change the store atomically.
//!
//! The operations that create a quorum call `found` with the state and the id of its only member, after the
//! state has received the notices and before it is stored.

use raft::eraftpb::HardState;

use crate::codec;
use crate::config::Planted;
use crate::ids::{ClusterId, NodeId};
use crate::profile::Profile;
use crate::replica::{Replica, StateMachine};
use crate::storage::Storage;
use crate::stored::{self, Identity, StoreError, Stored};
use crate::wire::CHUNK_BYTES_MAX;

/// Creates a cluster of one voter in an empty store, with `machine` as its state. Returns the node's id.
///
/// # Errors
/// If the storage fails or is not empty, or the name of the failure domain is too long.
pub fn bootstrap<M: StateMachine>(
    storage: &mut impl Storage,
    cluster: ClusterId,
    domain: &str,
    machine: M,
    found: impl FnOnce(&mut M, NodeId),
) -> Result<NodeId, StoreError> {
    require_empty(storage)?;
    create_quorum(storage, cluster, Replica::new(machine), None, domain, found)
}

/// Prepares an empty store for the node whose id a [`Request::Join`](crate::Request::Join) returned.
///
/// Use an id for one store only. A node that has lost its store has forgotten its votes and
/// acknowledgements, and must join again under a new id.
///
/// # Errors
/// If the storage fails or is not empty.
pub fn prepare_join(storage: &mut impl Storage, cluster: ClusterId, node: NodeId) -> Result<(), StoreError> {
    require_empty(storage)?;
    storage.write(&[
        stored::put_identity(Identity { cluster, node, boot: 0 }),
        stored::put_hard_state(&HardState::default()),
        stored::put_snapshot_index(0),
    ])?;
    Ok(storage.sync()?)
}

/// Makes a stopped node the only member of a cluster with a new id. Returns the node's id, which is unchanged.
///
/// The whole log is applied, because entries after the commit index may have been acknowledged. Entries that
/// this node never received are lost, so choose the survivor with the highest last term and index. All
/// incarnations end: **stop all other former members first**, because their leases cannot be revoked.
///
/// # Errors
/// If the storage fails, the store is corrupt, the node is not a member, or `cluster` is the old id.
pub fn rebuild_from_survivor<M: StateMachine>(
    storage: &mut impl Storage,
    cluster: ClusterId,
    found: impl FnOnce(&mut M, NodeId),
) -> Result<NodeId, StoreError> {
    let stored = Stored::load(storage)?;
    require_new(stored.identity.cluster, cluster)?;
    let mut replica = restore::<M>(&stored, Planted::default())?
        .ok_or(StoreError::Invalid("this node never received the cluster's state; use another node"))?;
    let apply = |replica: &mut Replica<M>, entries| {
        let undecodable = replica.apply(entries, Planted::default()).undecodable;
        undecodable.map_or(Ok(()), |entry| Err(StoreError::Undecodable(entry.to_string())))
    };
    let committed = stored.entries.partition_point(|entry| entry.index <= stored.hard_state.commit);
    apply(&mut replica, &stored.entries[..committed])?;
    replica.machine_mut().leave_committed();
    apply(&mut replica, &stored.entries[committed..])?;
    let member = replica.members().get(stored.identity.node);
    let member =
        member.ok_or(StoreError::Invalid("this node was removed from the cluster; use another node"))?;
    let domain = member.profile.domain.clone();
    create_quorum(storage, cluster, replica, Some(stored.identity), &domain, found)
}

/// Creates a cluster of one new node in an empty store, from the bytes of [`Node::backup`](crate::Node::backup).
/// Returns the node's id.
///
/// Changes after the backup are lost. All incarnations end: **stop all former members first**, because their
/// leases cannot be revoked.
///
/// # Errors
/// If the storage fails or is not empty, the backup is corrupt, `cluster` is the old id, or the name of the
/// failure domain is too long.
pub fn rebuild_from_backup<M: StateMachine>(
    storage: &mut impl Storage,
    cluster: ClusterId,
    domain: &str,
    backup: &[u8],
    found: impl FnOnce(&mut M, NodeId),
) -> Result<NodeId, StoreError> {
    require_empty(storage)?;
    let (old, replica) = Replica::<M>::decode(backup, Planted::default()).map_err(StoreError::Corrupt)?;
    require_new(old, cluster)?;
    create_quorum(storage, cluster, replica, None, domain, found)
}

/// Decodes the stored snapshot, if there is one.
pub fn restore<M: StateMachine>(stored: &Stored, planted: Planted) -> Result<Option<Replica<M>>, StoreError> {
    if stored.snapshot_index == 0 {
        return Ok(None);
    }
    let (cluster, replica) = Replica::<M>::decode(&stored.snapshot, planted).map_err(|cause| {
        match codec::unseal(&stored.snapshot) {
            Ok(_) => StoreError::Undecodable(cause),
            Err(_) => StoreError::Corrupt(cause),
        }
    })?;
    let position_matches =
        replica.index() == stored.snapshot_index && replica.term() <= stored.hard_state.term;
    if cluster != stored.identity.cluster || !position_matches {
        return Err(StoreError::Corrupt("the snapshot does not belong to the log".to_owned()));
    }
    Ok(Some(replica))
}

fn require_empty(storage: &impl Storage) -> Result<(), StoreError> {
    let mut is_empty = true;
    storage.scan(&mut |key, _| is_empty &= key == stored::LOCAL)?;
    if is_empty { Ok(()) } else { Err(StoreError::NotEmpty) }
}

fn require_new(old: ClusterId, new: ClusterId) -> Result<(), StoreError> {
    if old == new { Err(StoreError::Invalid("a rebuilt cluster needs a new id")) } else { Ok(()) }
}

fn create_quorum<M: StateMachine>(
    storage: &mut impl Storage,
    cluster: ClusterId,
    mut replica: Replica<M>,
    survivor: Option<Identity>,
    domain: &str,
    found: impl FnOnce(&mut M, NodeId),
) -> Result<NodeId, StoreError> {
    let profile = Profile { domain: domain.to_owned(), eligible: true };
    if !profile.is_valid() {
        return Err(StoreError::Invalid("the name of the failure domain is longer than 255 bytes"));
    }
    let node = replica.reset(survivor.map(|identity| identity.node), profile);
    found(replica.machine_mut(), node);
    let boot = survivor.map_or(0, |identity| identity.boot);
    let hard_state = HardState { term: replica.term(), commit: replica.index(), ..HardState::default() };
    storage.write(&stored::install(replica.index(), &replica.encode(cluster), CHUNK_BYTES_MAX))?;
    storage.write(&[
        stored::put_identity(Identity { cluster, node, boot }),
        stored::put_hard_state(&hard_state),
    ])?;
    storage.sync()?;
    Ok(node)
}
