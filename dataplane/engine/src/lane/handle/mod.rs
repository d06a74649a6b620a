//! The handles that keep a lane's `components` alive: [`Lane`] for its owner, and a `volume_disk` for host I/O.

pub(super) mod components;
pub(super) mod volume_disk;

use std::rc::Rc;

use ashlar_env::Env;

use self::components::Components;
use crate::chunks::Chunks;

/// A handle to a lane. Clones refer to the same lane.
pub struct Lane<E: Env, C: Chunks>(pub(super) Rc<Components<E, C>>);

impl<E: Env, C: Chunks> Clone for Lane<E, C> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}
