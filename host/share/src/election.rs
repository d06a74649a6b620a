//! What a member does about the lease of a share. These rules have no I/O and no clock of their own.
//!
//! A working share costs the cluster no change of its control state. A member that gets no answer from the server
//! *challenges* the lease. The server reads the share regularly, and *renews* a challenged lease. If the challenge stands for
//! the lease's duration, the member *acquires* the lease.
//!
//! The server answers clients only for that same duration after a read that showed no challenge. Suppose that A starts such
//! a read at 10 s, and that the duration is 4 s. The challenge of B takes effect after that read, so B sees it after 10 s, and
//! acquires the lease after 14 s. By then A has stopped answering, even if it can reach nobody. Only a clock that stands still
//! defeats this rule, and the fencing of A's target protects the data even then.

use std::time::Duration;

use ashlar_api::{ShareServerView, ShareView};
use ashlar_state::Name;

/// A challenger waits this fraction of the lease longer than the server answers, for clocks that run at different rates.
const MARGIN_DIVISOR: u32 = 16;

/// What this machine does with the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// It could become the server.
    Ready,
    /// It is starting, running or flushing a server.
    Serving,
    /// It must not be the server now: it is leaving, has just failed, or has yet to clean up.
    Unfit,
}

/// A [`LeaseStep`](ashlar_state::LeaseStep) without its terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Challenge,
    Renew,
    Release,
    Acquire,
}

/// The memory of one member. All times are readings of one monotonic clock.
#[derive(Debug, Default)]
pub struct Election {
    /// The target of the latest lease that this process has asked for. A lease of an earlier process counts as another's.
    pub own_target: Option<Name>,
    /// A version of the share, and when this member first saw it.
    seen: Option<(u64, Duration)>,
    last_challenge: Option<Duration>,
}

fn duration_of(server: &ShareServerView) -> Duration {
    Duration::from_millis(server.terms.duration_ms.into())
}

impl Election {
    fn own_lease<'a>(&self, share: &'a ShareView) -> Option<&'a ShareServerView> {
        share.server.as_ref().filter(|server| self.own_target.as_ref() == Some(&server.terms.target))
    }

    /// Returns true if this member holds the lease, and has not been fenced.
    pub fn holds(&self, share: &ShareView) -> bool {
        self.own_lease(share).is_some_and(|server| !server.is_fenced)
    }

    /// Returns until when the server may answer clients, if `share` permits that. The request for `share` began at `asked_at`.
    pub fn valid_until(&self, share: &ShareView, asked_at: Duration) -> Option<Duration> {
        let server = self.own_lease(share).filter(|server| !server.is_fenced && !server.is_challenged)?;
        Some(asked_at + duration_of(server))
    }

    /// Returns when this member first saw this version of `share`, which it has received before `now`.
    pub fn first_seen(&mut self, share: &ShareView, now: Duration) -> Duration {
        let seen = self.seen.filter(|(version, _)| *version == share.version);
        self.seen.insert(seen.unwrap_or((share.version, now))).1
    }

    /// Returns the next step, given a `share` that was received before `now`. `is_answered` tells if its server answers
    /// this member.
    pub fn decide(
        &mut self,
        share: &ShareView,
        now: Duration,
        duty: Duty,
        is_answered: bool,
    ) -> Option<Decision> {
        let Some(server) = &share.server else { return (duty == Duty::Ready).then_some(Decision::Acquire) };
        if self.own_lease(share).is_some() {
            return match duty {
                Duty::Serving if !server.is_fenced => server.is_challenged.then_some(Decision::Renew),
                _ => Some(Decision::Release),
            };
        }
        if is_answered {
            return None;
        }
        let duration = duration_of(server);
        if !server.is_challenged {
            // A member that alone is cut off from the server must not keep the cluster busy.
            let is_due = self.last_challenge.is_none_or(|last| now >= last + duration / 2);
            self.last_challenge = if is_due { Some(now) } else { self.last_challenge };
            return is_due.then_some(Decision::Challenge);
        }
        let since = self.first_seen(share, now);
        (duty == Duty::Ready && now >= since + duration + duration / MARGIN_DIVISOR)
            .then_some(Decision::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    use ashlar_state::testing::{command, name, new_host, run};
    use ashlar_state::*;
    use uuid::Uuid;

    use super::*;

    const VOLUME: Uuid = Uuid::from_u128(7);
    const TICK: Duration = Duration::from_millis(125);
    const LEASE: Duration = Duration::from_secs(4);
    const HOSTS: [&str; 3] = ["a", "b", "c"];

    #[derive(Default)]
    struct Machine {
        election: Election,
        valid_until: Duration,
        is_serving: bool,
        /// It neither runs nor answers before this time.
        paused_until: Duration,
        /// It reaches nobody but its own clients before this time.
        cut_off_until: Duration,
        /// A response that it has yet to process, and when it asked for that.
        response: Option<(ShareView, Duration)>,
    }

    /// Three members and the real rules of the control state, in virtual time.
    struct World {
        state: State,
        machines: [Machine; 3],
        now: Duration,
    }

    fn change(host: &str, step: ShareStep) -> Action {
        Action::Share { volume: VolumeName::parse("files").unwrap(), host: name(host), step }
    }

    impl World {
        fn new() -> Self {
            let (mut state, thin) =
                (State::default(), NewVolume::thin(VolumeId(VOLUME), VolumeName::parse("files").unwrap()));
            let volume = NewVolume { backing: Backing::Memory, size_bytes: Some(1 << 20), ..thin };
            run(&mut state, [Action::CreateVolume(volume)]);
            run(&mut state, HOSTS.map(|host| Action::CreateHost(new_host(host))));
            run(&mut state, HOSTS.map(|host| change(host, ShareStep::Allow(MemberKey([0; 32])))));
            Self { state, machines: Default::default(), now: Duration::ZERO }
        }

        /// Returns the machines that would answer a client on their own machine now.
        fn answering(&self) -> Vec<usize> {
            (0..3)
                .filter(|at| self.machines[*at].is_serving && self.now < self.machines[*at].valid_until)
                .collect()
        }

        fn is_served(&self) -> bool {
            let is_up = |machine: &Machine| self.now >= machine.paused_until.max(machine.cut_off_until);
            self.answering().iter().any(|at| is_up(&self.machines[*at]))
        }

        fn tick(&mut self) {
            self.now += TICK;
            for (at, host) in HOSTS.into_iter().enumerate() {
                let (now, is_answered, machine) = (self.now, self.is_served(), &mut self.machines[at]);
                if now < machine.paused_until {
                    continue;
                }
                let mut step = None;
                if let Some((share, asked_at)) = machine.response.take() {
                    machine.is_serving = machine.election.holds(&share);
                    machine.valid_until =
                        machine.election.valid_until(&share, asked_at).unwrap_or(machine.valid_until);
                    let duty = if machine.is_serving { Duty::Serving } else { Duty::Ready };
                    step =
                        machine.election.decide(&share, now, duty, is_answered).map(|it| (it, share.version));
                }
                if now < machine.cut_off_until {
                    continue;
                }
                if let Some((decision, version)) = step {
                    let step = match decision {
                        Decision::Challenge => LeaseStep::Challenge,
                        Decision::Renew => LeaseStep::Renew,
                        Decision::Release => LeaseStep::Release,
                        Decision::Acquire => {
                            let target =
                                name(&format!("exclusive-{}-{at}-{}", VOLUME.simple(), now.as_millis()));
                            machine.election.own_target = Some(target.clone());
                            let (address, duration_ms) =
                                (([192, 0, 2, 1], 1).into(), LEASE.as_millis() as u32);
                            LeaseStep::Acquire(LeaseTerms { target, address, duration_ms })
                        }
                    };
                    let target_id = Uuid::from_u64_pair(self.state.applied(), 1);
                    let _ = self
                        .state
                        .apply(&command(change(host, ShareStep::Lease { version, step, target_id })));
                }
                machine.response = Some((ShareView::find(&self.state, VOLUME).unwrap(), now));
            }
            assert!(self.answering().len() <= 1, "{:?} answer at {:?}", self.answering(), self.now);
        }

        /// Returns the time until a server that all reach answers.
        fn time_until_served(&mut self) -> Duration {
            let began = self.now;
            while !self.is_served() {
                assert!(self.now - began < 10 * LEASE, "nobody serves the share");
                self.tick();
            }
            self.now - began
        }
    }

    #[test]
    fn at_most_one_server_answers_under_pauses_and_partitions() {
        for seed in 0..100_u64 {
            let mut world = World::new();
            for tick in 0..1000_u64 {
                let random = BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, tick));
                let until = world.now + TICK * ((random >> 32) % 64) as u32;
                let machine = &mut world.machines[(random >> 8) as usize % 3];
                match random % 32 {
                    0 => machine.paused_until = until,
                    1 => machine.cut_off_until = until,
                    _ => {}
                }
                world.tick();
            }
            world.time_until_served();
        }
    }

    #[test]
    fn a_dead_server_is_replaced_after_one_lease_and_a_working_one_changes_nothing() {
        let mut world = World::new();
        world.time_until_served();
        (0..20).for_each(|_| world.tick());
        let (before, server) = (world.state.applied(), world.answering()[0]);
        (0..1000).for_each(|_| world.tick());
        assert_eq!(world.state.applied(), before);
        world.machines[server].paused_until = Duration::MAX;
        let outage = world.time_until_served();
        assert!((LEASE..LEASE + Duration::from_secs(1)).contains(&outage), "{outage:?}");
    }
}
