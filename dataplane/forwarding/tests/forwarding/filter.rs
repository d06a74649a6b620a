//! Late writes to a volume that no other gateway can reach.

use ashlar_env::volume::{Issuer, Operation};
use ashlar_env::{Rng, VolumeError};
use ashlar_forwarding::{LateWriteFilter, WriteHistory};
use ashlar_sim::SimEnv;
use ashlar_sim::conformance::sleep;
use ashlar_volume::{Null, OperationResult, Start};
use futures_lite::future::zip;

use crate::cluster::{Node, block, data, issuer, ms, write};
use crate::scenarios::{Real, read, real, run};

/// A node with one filtered volume.
struct Single {
    node: Node<Null>,
    volume: Real,
    filter: LateWriteFilter<SimEnv>,
}

impl Single {
    fn run(test: impl AsyncFnOnce(Self) + 'static) {
        run(async move |_, _, [node, ..]| {
            let volume = real(&node.env);
            let (env, hosts) = (node.env.clone(), node.sessions.clone());
            let filter = LateWriteFilter::new(env, hosts, WriteHistory::default());
            test(Self { node, volume, filter }).await;
        });
    }

    fn connect(&self, host: u8) -> Issuer {
        issuer(host, self.node.sessions.begin())
    }

    fn connect_without_probes(&self, host: u8) -> Issuer {
        let issuer = self.connect(host);
        self.node.sessions.open_without_probes(issuer.session);
        issuer
    }

    fn abandon(&self, issuer: Issuer) {
        self.node.sessions.abandoned.borrow_mut().insert(issuer.session);
    }

    async fn execute(&self, issuer: Issuer, operation: Operation) -> OperationResult {
        let (suspect, volume) = (self.filter.screen(issuer, &operation), self.volume.clone());
        let start = move || volume.start(issuer, operation);
        match suspect {
            Some(suspect) => self.filter.run_unless_late(issuer, suspect, start).await,
            None => start().await,
        }
    }

    /// Returns true if the write has run. It may fail only in a session that has ended.
    async fn write(&self, issuer: Issuer, lba: u64, value: u64) -> bool {
        let result = self.execute(issuer, write(lba, data(value, 0))).await;
        if let Err(error) = &result {
            assert_eq!(*error, VolumeError::NotServed);
            assert!(self.node.sessions.abandoned.borrow().contains(&issuer.session));
        }
        result.is_ok()
    }

    fn probes(&self) -> u64 {
        self.node.sessions.confirmations.get()
    }
}

#[test]
fn a_late_write_never_runs() {
    for case in 0..16 {
        let [answers_probes, is_older, has_written, is_reopened] = [1, 2, 4, 8].map(|bit| case & bit != 0);
        Single::run(async move |mut it| {
            let connect = || if answers_probes { it.connect(1) } else { it.connect_without_probes(1) };
            let (first, second) = (connect(), connect());
            let (abandoned, retrying) = if is_older { (first, second) } else { (second, first) };
            assert!(!has_written || it.write(abandoned, 8, 1).await);
            it.abandon(abandoned);
            // The retry is not the first write of its session.
            assert!(it.write(retrying, 2, 3).await && it.write(retrying, 0, 3).await);
            if is_reopened {
                let (env, hosts) = (it.node.env.clone(), it.node.sessions.clone());
                it.filter = LateWriteFilter::new(env, hosts, it.filter.history());
            }
            // A harmless write of the abandoned session must not vouch for the next one.
            assert!(it.write(abandoned, 9, 2).await);
            assert!(!it.write(abandoned, 0, 2).await);
            assert!(it.execute(abandoned, Operation::Unmap { ranges: [block(0)].into() }).await.is_err());
            assert_eq!(read(&it.volume, 0).await, 3);
            assert_eq!(it.node.sessions.disconnected.borrow().contains(&abandoned.session), !answers_probes);
            assert!(it.write(it.connect_without_probes(1), 0, 4).await);
        });
    }
}

#[test]
fn a_retry_in_the_session_that_wrote_before_the_abandoned_one_began_counts() {
    Single::run(async |it| {
        let retrying = it.connect(1);
        assert!(it.write(retrying, 0, 1).await);
        let abandoned = it.connect_without_probes(1);
        assert!(it.write(retrying, 0, 3).await);
        assert!(!it.write(abandoned, 0, 2).await);
    });
}

#[test]
fn hosts_with_one_session_at_a_time_are_never_probed() {
    Single::run(async |it| {
        let steady = it.connect_without_probes(1);
        for value in 0..600 {
            assert!(it.write(it.connect_without_probes(2), 0, value).await);
            assert!(it.write(steady, 0, value).await);
        }
        assert_eq!(it.probes(), 0);
    });
}

#[test]
fn a_host_that_answers_probes_uses_its_paths_in_turn() {
    Single::run(async |it| {
        let paths = [it.connect(1), it.connect(1)];
        for lba in 0..100 {
            assert!(it.write(paths[0], 2 * lba, 1).await && it.write(paths[1], 200 - 2 * lba + 1, 1).await);
        }
        assert_eq!(it.probes(), 2, "one confirmation covers the blocks that the other path has not written");
        assert!(it.node.sessions.disconnected.borrow().is_empty());
    });
}

#[test]
fn a_confirmation_does_not_cover_a_retry_that_needed_none() {
    Single::run(async |it| {
        let (abandoned, other) = (it.connect(1), it.connect(1));
        assert!(it.write(other, 0, 1).await && it.write(abandoned, 0, 1).await);
        it.abandon(abandoned);
        assert!(it.write(it.connect(1), 0, 3).await);
        assert!(!it.write(abandoned, 0, 2).await);
    });
}

#[test]
fn a_retry_does_not_overtake_a_write_whose_confirmation_is_on_its_way() {
    Single::run(async |it| {
        let env = &it.node.env;
        for lba in 0..50 {
            let (abandoned, other) = (it.connect(1), it.connect(1));
            assert!(it.write(other, lba, 1).await);
            let retry = async {
                sleep(env, ms(env.random_below(4))).await;
                it.abandon(abandoned);
                assert!(it.write(it.connect(1), lba, 3).await);
            };
            zip(it.write(abandoned, lba, 2), retry).await;
            assert_eq!(read(&it.volume, lba).await, 3);
        }
    });
}

#[test]
fn a_silent_session_is_revoked_and_does_not_block_its_successor() {
    Single::run(async |it| {
        let (abandoned, retrying) = (it.connect(1), it.connect(1));
        it.node.sessions.silent.borrow_mut().insert(abandoned.session);
        assert!(it.write(retrying, 0, 3).await);
        let newer = async {
            sleep(&it.node.env, ms(100)).await;
            assert!(it.write(retrying, 0, 4).await);
            assert!(it.node.sessions.disconnected.borrow().is_empty(), "it has waited for the revocation");
        };
        assert!(!zip(it.write(abandoned, 0, 2), newer).await.0);
        assert_eq!(read(&it.volume, 0).await, 4);
    });
}
