//! The parts of the striped volumes under test.

use ashlar_env::volume::{Issuer, Operation, Outcome, VolumeInfo};
use ashlar_env::{Disk, Env, Mesh, Volume};
use ashlar_volume::{BlockVolume, OperationFuture, OperationResult, Remote, Start, future_enum};

use super::mesh::Message;

/// A part of a volume, as one reactor reaches it.
pub enum Part<E, D, X> {
    Here(BlockVolume<E, D>),
    Remote(Remote<X, Message>),
}

impl<E: Env, D: Disk, X: Mesh<Message>> Start for Part<E, D, X> {
    fn start(&self, issuer: Issuer, operation: Operation) -> impl OperationFuture + use<E, D, X> {
        future_enum!(Started { Here, Remote });
        match self {
            Self::Here(part) => Started::Here(part.start(issuer, operation)),
            Self::Remote(part) => Started::Remote(part.start(issuer, operation)),
        }
    }
}

impl<E: Env, D: Disk, X: Mesh<Message>> Volume for Part<E, D, X> {
    fn info(&self) -> VolumeInfo {
        match self {
            Self::Here(part) => part.info(),
            Self::Remote(part) => part.info(),
        }
    }

    fn execute(
        &self,
        issuer: Issuer,
        operation: Operation,
    ) -> impl Future<Output = OperationResult> + 'static {
        self.start(issuer, operation)
    }

    fn try_execute(&self, issuer: Issuer, operation: &Operation) -> Option<Outcome> {
        let Self::Here(part) = self else { return None };
        part.try_execute(issuer, operation)
    }
}

impl<E, D, X> Clone for Part<E, D, X> {
    fn clone(&self) -> Self {
        match self {
            Self::Here(part) => Self::Here(part.clone()),
            Self::Remote(part) => Self::Remote(part.clone()),
        }
    }
}
