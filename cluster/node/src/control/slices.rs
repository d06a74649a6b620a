//! Walks over thousands of groups, volumes or targets. Raft and the lease share the control reactor with them.

use ashlar_env::spawn::yield_now;

/// Maximum number of items in one reactor step. An item takes up to some tens of microseconds.
const SLICE_ITEMS: usize = 128;

/// Calls `visit` for each of `items`, and lets other tasks run after each slice.
pub(super) async fn for_each<T>(items: impl IntoIterator<Item = T>, mut visit: impl FnMut(T)) {
    let mut pacer = Pacer::default();
    for item in items {
        visit(item);
        pacer.step().await;
    }
}

/// Slices a walk of nested loops.
#[derive(Default)]
pub(super) struct Pacer(usize);

impl Pacer {
    /// Counts one item, and lets other tasks run if it completes a slice.
    pub async fn step(&mut self) {
        self.0 += 1;
        if self.0.is_multiple_of(SLICE_ITEMS) {
            yield_now().await;
        }
    }
}

/// Collects `items`, and lets other tasks run after each slice.
pub(super) async fn collect<T, C: Default + Extend<T>>(items: impl IntoIterator<Item = T>) -> C {
    let mut all = C::default();
    for_each(items, |item| all.extend([item])).await;
    all
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_step_visits_at_most_one_slice() {
        let visited = Cell::new(0);
        let mut walk = std::pin::pin!(for_each(0..=2 * SLICE_ITEMS, |_| visited.update(|count| count + 1)));
        let steps = [(); 3].map(|()| {
            (walk.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready(), visited.take())
        });
        assert_eq!(steps, [(false, SLICE_ITEMS), (false, SLICE_ITEMS), (true, 1)]);
    }
}
