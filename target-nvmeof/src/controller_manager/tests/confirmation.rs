use std::collections::VecDeque;

use ashlar_target_common::confirmation::Confirmation;

use super::*;
use crate::controller_manager::Ticket;
use crate::limits::AERS_MAX;

struct Host {
    fixture: Fixture,
    admin: ConnectionId,
    queue: Arc<ConnectedQueue>,
}

impl Host {
    fn with_requests(cids: &[u16]) -> Self {
        let mut fixture = Fixture::new();
        let (admin, queue) = fixture.enabled(&ConnectParams::admin());
        let mut host = Self { fixture, admin, queue };
        cids.iter().for_each(|cid| host.submit(*cid));
        host
    }

    fn submit(&mut self, cid: u16) {
        self.fixture.manager.command(self.admin, &event_request(cid), &[], self.fixture.now);
    }

    fn confirm(&mut self) -> Ticket {
        self.fixture.manager.confirm(self.queue.session, self.fixture.now).unwrap()
    }

    fn state(&self, ticket: Ticket) -> Confirmation {
        self.fixture.manager.confirmation(ticket)
    }

    /// Returns the CIDs of the probes that have been sent since the last call.
    fn probes(&mut self) -> Vec<u16> {
        let completions = std::iter::from_fn(|| self.fixture.completion());
        completions.inspect(|done| assert_eq!(done.dw0, 0xFF04)).map(|done| done.cid).collect()
    }
}

#[test]
fn a_reused_cid_confirms_only_earlier_requests() {
    let mut host = Host::with_requests(&[31]);
    let first = host.confirm();
    assert_eq!(host.probes(), [31]);
    let later = [host.confirm(), host.confirm()];
    assert_eq!(host.state(first), Confirmation::Pending);

    host.submit(31);
    assert_eq!(host.state(first), Confirmation::Proven);
    assert_eq!(later.map(|ticket| host.state(ticket)), [Confirmation::Pending; 2]);
    assert_eq!(host.probes(), [31]);
    host.submit(31);
    assert_eq!(later.map(|ticket| host.state(ticket)), [Confirmation::Proven; 2]);
    assert!(host.probes().is_empty());
}

#[test]
fn requests_that_may_have_been_in_flight_prove_nothing() {
    let mut host = Host::with_requests(&[0]);
    let ticket = host.confirm();
    for cid in 1..u16::from(AERS_MAX) {
        host.submit(cid);
        assert_eq!(host.state(ticket), Confirmation::Pending);
    }
    assert_eq!(host.probes().len(), usize::from(AERS_MAX));
    host.submit(100);
    assert_eq!(host.state(ticket), Confirmation::Proven);
}

#[test]
fn a_host_with_all_requests_outstanding_needs_one_round_trip() {
    let mut host = Host::with_requests(&[0, 1, 2, 3]);
    let ticket = host.confirm();
    assert_eq!(host.probes(), [0]);
    host.submit(9);
    assert_eq!((host.state(ticket), host.probes()), (Confirmation::Proven, vec![]));
}

#[test]
fn only_a_host_without_events_is_exempt() {
    let mut host = Host::with_requests(&[]);
    let began = host.fixture.now;
    host.fixture.advance(Duration::from_secs(1));
    let ticket = host.confirm();
    assert_eq!(host.state(ticket), Confirmation::Unprovable { began });

    host.fixture.run(host.admin, &set_feature(0x0B, 1 << 11, 0));
    assert_eq!(host.state(ticket), Confirmation::Pending);
    host.submit(31);
    assert_eq!((host.state(ticket), host.probes()), (Confirmation::Pending, vec![31]));
}

#[test]
fn an_active_host_that_never_replaces_its_request_becomes_exempt() {
    let mut host = Host::with_requests(&[31]);
    let began = host.fixture.now;
    let states = [(); 3].map(|()| {
        host.queue.shared.record_traffic(host.fixture.now);
        let ticket = host.confirm();
        host.fixture.advance(Duration::from_secs(2));
        host.state(ticket)
    });
    assert_eq!(states, [Confirmation::Pending, Confirmation::Pending, Confirmation::Unprovable { began }]);
}

#[test]
fn a_reset_or_a_disconnect_ends_the_session() {
    let mut host = Host::with_requests(&[31]);
    let ticket = host.confirm();
    host.probes();
    host.fixture.run(host.admin, &property_set(0x14, 0, 0));
    assert_eq!(host.state(ticket), Confirmation::Ended);
    assert_eq!(host.fixture.manager.confirm(host.queue.session, host.fixture.now), None);

    let mut host = Host::with_requests(&[]);
    let ticket = host.confirm();
    host.fixture.manager.end_session(host.queue.session);
    assert!(host.queue.has_ended());
    assert_eq!((host.state(ticket), host.fixture.closed()), (Confirmation::Ended, vec![host.admin]));
}

proptest::proptest! {
    /// The host keeps `depth` requests outstanding, and both directions delay their messages.
    #[test]
    fn a_proof_never_precedes_the_hosts_last_activity(
        depth in 1..=u16::from(AERS_MAX),
        reuses_cids: bool,
        steps in proptest::collection::vec(0..3_u8, 0..60),
    ) {
        let mut host = Host::with_requests(&[]);
        host.fixture.run(host.admin, &set_feature(0x0B, 1 << 11, 0));
        // Each request in flight, with the number of confirmations that had been requested when the host sent it.
        let mut to_target: VecDeque<_> = (0..depth).map(|cid| (cid, 0)).collect();
        let (mut to_host, mut tickets, mut next_cid, mut active_after) = (VecDeque::new(), Vec::new(), depth, 0);
        // The network eventually delivers everything.
        for step in steps.into_iter().chain([1, 2].repeat(20)) {
            match step {
                0 => tickets.push(host.confirm()),
                1 => to_target.extend(to_host.pop_front().map(|cid| {
                    next_cid += 1;
                    (if reuses_cids { cid } else { next_cid }, tickets.len())
                })),
                _ => {
                    let Some((cid, requested)) = to_target.pop_front() else { continue };
                    active_after = requested;
                    host.submit(cid);
                }
            }
            to_host.extend(host.probes());
            assert!(tickets[active_after..].iter().all(|ticket| host.state(*ticket) == Confirmation::Pending));
        }
        assert!(tickets.iter().all(|ticket| host.state(*ticket) == Confirmation::Proven));
    }
}
