//! The proof that full-size packets reach a majority of the voters. Leases and small commits prove nothing about that.

use std::cell::Cell;

use ashlar_env::join::join;
use ashlar_env::sync::WaitList;
use futures_lite::future::or;

/// Numbers the *rounds*, in each of which every voter gets one echo request. Callers that wait at the same time share a round.
#[derive(Default)]
pub(crate) struct EchoRounds {
    is_wanted: Cell<bool>,
    started: Cell<u64>,
    ended: Cell<u64>,
    passed: Cell<u64>,
    changed: WaitList,
}

impl EchoRounds {
    /// Waits until a round that has started after this call has passed.
    pub async fn await_pass(&self) {
        loop {
            let round = self.started.get() + 1;
            self.is_wanted.set(true);
            self.changed.notify();
            self.changed.wait_until(|| self.ended.get() >= round).await;
            if self.passed.get() >= round {
                return;
            }
        }
    }

    /// Waits until a caller needs a round.
    pub async fn wanted(&self) {
        self.changed.wait_until(|| self.is_wanted.take()).await;
    }

    /// Runs a round, which has one of `echoes` for each voter. Returns true as soon as a majority of them has succeeded.
    pub async fn run(&self, echoes: Vec<impl Future<Output = bool>>) -> bool {
        self.started.update(|round| round + 1);
        let voters = echoes.len();
        let answers = Cell::new(0);
        let answered = WaitList::default();
        let has_majority = || 2 * answers.get() > voters;
        let all = join(echoes.into_iter().map(async |echo| {
            if echo.await {
                answers.update(|count| count + 1);
                answered.notify();
            }
        }));
        or(answered.wait_until(has_majority), async { drop(all.await) }).await;
        if has_majority() {
            self.passed.set(self.started.get());
        }
        self.ended.set(self.started.get());
        self.changed.notify();
        has_majority()
    }
}
