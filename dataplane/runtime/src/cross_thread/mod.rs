//! What [`ashlar_env::cross_thread`] provides, and the other primitives that the feature `loom` replaces in a reactor.

#[cfg(feature = "loom")]
mod stand_ins;

pub(crate) use ashlar_env::cross_thread::{ArrayQueue, AtomicBool, SegQueue, fence};
#[cfg(not(feature = "loom"))]
pub(crate) use native::*;
#[cfg(feature = "loom")]
pub(crate) use stand_ins::*;

#[cfg(not(feature = "loom"))]
mod native {
    use glommio::TaskQueueHandle;
    pub(crate) use rtrb::{Consumer, Producer, RingBuffer};

    /// The cell of the standard library, with the interface of loom's.
    pub(crate) struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

    impl<T> UnsafeCell<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(value.into())
        }

        #[inline]
        pub(crate) fn with_mut<R>(&self, f: impl FnOnce(*mut T) -> R) -> R {
            f(self.0.get())
        }
    }

    /// Queues `task` on this thread's executor.
    pub(crate) fn spawn_local(task: impl Future<Output = ()> + 'static) {
        // glommio's plain spawn would run the task immediately, inside the spawning task.
        glommio::executor()
            .spawn_local_into(task, TaskQueueHandle::default())
            .expect("each executor has its default queue")
            .detach();
    }
}
