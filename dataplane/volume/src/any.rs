//! An enum over all volume types that a target can serve.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use ashlar_env::mesh::Mesh;
use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Disk, Env, Volume, VolumeError};

use crate::block::BlockVolume;
use crate::null::Null;
use crate::remote::{MeshMessage, Remote};
use crate::reservation::persist::{NoStore, ReservationStore};
use crate::start::{OperationFuture, Start};
use crate::striped::Striped;

/// A volume of any kind, with static dispatch.
///
/// `E`, `D` and `S` are environment, disk and reservation store of block volumes; `X` and `M` the mesh
/// and the message by which other reactors are reached.
pub enum AnyVolume<E, D, X, M, S = NoStore> {
    /// A block volume on this reactor.
    Block(BlockVolume<E, D, S>),
    /// A null volume, which has no disk.
    Null(Null),
    /// A volume on another reactor.
    Remote(Remote<X, M>),
    /// A striped volume whose parts are all reached over the mesh.
    Striped(Striped<E, Remote<X, M>>),
}

impl<E, D, X, M, S> Clone for AnyVolume<E, D, X, M, S> {
    fn clone(&self) -> Self {
        match self {
            Self::Block(volume) => Self::Block(volume.clone()),
            Self::Null(volume) => Self::Null(*volume),
            Self::Remote(volume) => Self::Remote(volume.clone()),
            Self::Striped(volume) => Self::Striped(volume.clone()),
        }
    }
}

/// The operation future of each [`AnyVolume`] variant.
enum Either<A, B, C, D> {
    Block(A),
    Null(B),
    Remote(C),
    Striped(D),
}

impl<A, B, C, D, T> Future for Either<A, B, C, D>
where
    A: Future<Output = T> + Unpin,
    B: Future<Output = T> + Unpin,
    C: Future<Output = T> + Unpin,
    D: Future<Output = T> + Unpin,
{
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        match &mut *self {
            Self::Block(execution) => Pin::new(execution).poll(cx),
            Self::Null(execution) => Pin::new(execution).poll(cx),
            Self::Remote(execution) => Pin::new(execution).poll(cx),
            Self::Striped(execution) => Pin::new(execution).poll(cx),
        }
    }
}

impl<E, D, X, M, S> Start for AnyVolume<E, D, X, M, S>
where
    E: Env,
    D: Disk,
    X: Mesh<M>,
    M: MeshMessage,
    S: ReservationStore,
{
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, D, X, M, S> {
        match self {
            Self::Block(volume) => Either::Block(volume.start(issuer, operation)),
            Self::Null(volume) => Either::Null(volume.start(&operation)),
            Self::Remote(volume) => Either::Remote(volume.start(issuer, operation)),
            Self::Striped(volume) => Either::Striped(volume.start(issuer, operation)),
        }
    }
}

impl<E, D, X, M, S> Volume for AnyVolume<E, D, X, M, S>
where
    E: Env,
    D: Disk,
    X: Mesh<M>,
    M: MeshMessage,
    S: ReservationStore,
{
    fn info(&self) -> VolumeInfo {
        match self {
            Self::Block(volume) => volume.info(),
            Self::Null(volume) => volume.info(),
            Self::Remote(volume) => volume.info(),
            Self::Striped(volume) => volume.info(),
        }
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = Result<Outcome, VolumeError>> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        match self {
            Self::Block(volume) => volume.try_execute(issuer, operation),
            Self::Null(volume) => volume.try_execute(issuer, operation),
            Self::Remote(_) | Self::Striped(_) => None,
        }
    }
}
