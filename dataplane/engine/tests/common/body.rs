//! Test bodies without their types. A harness that takes one is compiled once instead of once per test.

use ashlar_engine::protocol::BoxedFuture;

/// The body of a test that is given a `T`.
pub type Body<'a, T> = Box<dyn FnOnce(T) -> BoxedFuture<()> + 'a>;

pub fn boxed<'a, T, F: Future<Output = ()> + 'static>(body: impl FnOnce(T) -> F + 'a) -> Body<'a, T> {
    Box::new(|given| Box::pin(body(given)))
}
