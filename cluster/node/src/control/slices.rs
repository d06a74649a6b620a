//! Walks over thousands of groups, volumes or targets. Raft and the lease share the control reactor with them.

use ashlar_env::spawn::Pacer;

/// Maximum number of items in one reactor step. An item takes up to some tens of microseconds.
const SLICE_ITEMS: usize = 128;

/// Calls `visit` for each of `items`, and lets other tasks run after each slice.
pub(super) async fn for_each<T>(items: impl IntoIterator<Item = T>, mut visit: impl FnMut(T)) {
    let mut pacer = pacer();
    for item in items {
        visit(item);
        pacer.step().await;
    }
}

/// Returns a pacer for a walk of nested loops.
pub(super) fn pacer() -> Pacer {
    Pacer::new(SLICE_ITEMS)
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
