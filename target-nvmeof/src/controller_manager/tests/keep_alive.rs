//! The keep-alive timer and idle controllers.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn with_timeout(timeout_ms: u32) -> (Fixture, ConnectionId, Arc<ConnectedQueue>) {
    let mut fixture = Fixture::new();
    let (connection, granted) =
        fixture.enabled(&ConnectParams { keep_alive_ms: timeout_ms, ..ConnectParams::admin() });
    (fixture, connection, granted)
}

/// Advances the clock by `time`, ticking the controller manager at each of its deadlines.
fn idle(fixture: &mut Fixture, time: Duration) {
    let end = fixture.now.plus(time);
    while fixture.manager.next_deadline() <= end {
        fixture.now = fixture.manager.next_deadline().max(fixture.now);
        fixture.manager.tick(fixture.now);
    }
    fixture.now = end;
}

#[test]
fn a_timeout_closes_all_queues_of_the_controller() {
    let (mut fixture, connection, granted) = with_timeout(5000);
    let (io, _) = fixture.connect(&ConnectParams::io(granted.cntlid, 1)).unwrap();
    idle(&mut fixture, 4 * SECOND);
    assert_eq!(fixture.closed(), []);
    idle(&mut fixture, 2 * SECOND);
    assert_eq!(fixture.closed(), [connection, io]);
    assert!(granted.shared.is_terminated());
    assert_eq!(fixture.manager.next_deadline(), Instant::FAR_FUTURE, "no timer is left");
}

#[test]
fn commands_and_traffic_keep_a_host_alive() {
    let (mut fixture, connection, granted) = with_timeout(5000);
    for _ in 0..10 {
        idle(&mut fixture, 4 * SECOND);
        assert_eq!(fixture.run(connection, &admin_command(admin::KEEP_ALIVE)).status, Status::SUCCESS);
    }
    for _ in 0..10 {
        idle(&mut fixture, 4 * SECOND);
        granted.shared.record_traffic(fixture.now);
    }
    assert_eq!(fixture.closed(), []);
    idle(&mut fixture, 11 * SECOND);
    assert_eq!(fixture.closed(), [connection], "within two timeouts of the last command");
}

#[test]
fn the_timeout_is_rounded_up_and_clamped() {
    for (requested, granted) in
        [(0, 0), (1, 1000), (999, 1000), (1000, 1000), (1001, 2000), (u32::MAX, 86_400_000)]
    {
        let (fixture, ..) = with_timeout(requested);
        assert_eq!(fixture.manager.report()[0].keep_alive_ms, granted, "{requested}");
    }
}

#[test]
fn kato_0_disables_the_timer_and_the_keep_alive_command() {
    let (mut fixture, connection, _) = with_timeout(0);
    let done = fixture.run(connection, &admin_command(admin::KEEP_ALIVE));
    assert_eq!(done.status, Status::KEEP_ALIVE_INVALID);
    idle(&mut fixture, 100_000 * SECOND);
    assert_eq!(fixture.closed(), []);
}

#[test]
fn a_timeout_may_change_while_it_runs() {
    let (mut fixture, connection, _) = with_timeout(5000);
    fixture.run(connection, &set_feature(0x0F, 0, 0));
    idle(&mut fixture, 1000 * SECOND);
    assert_eq!(fixture.closed(), []);
    fixture.run(connection, &set_feature(0x0F, 60_000, 0));
    fixture.run(connection, &set_feature(0x0F, 2000, 0));
    idle(&mut fixture, 3 * SECOND);
    assert_eq!(fixture.closed(), [connection]);
}

#[test]
fn idle_controllers_that_cannot_do_io_time_out() {
    let mut fixture = Fixture::new();
    let (discovery, _) = fixture.enabled(&ConnectParams::discovery());
    let (persistent, _) =
        fixture.enabled(&ConnectParams { keep_alive_ms: 300_000, ..ConnectParams::discovery() });
    let (never_enabled, _) = fixture.connect(&ConnectParams::admin()).unwrap();
    let (_in_use, _) = fixture.enabled(&ConnectParams::admin());
    idle(&mut fixture, 119 * SECOND);
    assert_eq!(fixture.closed(), []);
    idle(&mut fixture, 2 * SECOND);
    assert_eq!(fixture.closed(), [discovery, never_enabled]);
    idle(&mut fixture, 200 * SECOND);
    assert_eq!(fixture.closed(), [persistent]);
}

#[test]
fn the_timer_is_extended_once_after_the_node_was_paused() {
    let (mut fixture, connection, _) = with_timeout(5000);
    fixture.advance(60 * SECOND);
    fixture.manager.tick(fixture.now);
    assert_eq!(fixture.closed(), [], "a pause of the node must not time out the host");
    fixture.advance(60 * SECOND);
    fixture.manager.tick(fixture.now);
    assert_eq!(fixture.closed(), [connection], "the timer is extended only once");
}
