//! Interactions between sessions, with the whole server on two simulated reactors. Tests of hostile inputs
//! carry their row number in their name.

mod host;
mod order;
mod tokens;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ashlar_env::units::BlockSize;
use ashlar_env::{Clock, Stream};
use ashlar_iscsi::limits::Limits;
use ashlar_iscsi::login::chap::Algorithm;
use ashlar_iscsi::view::{Access, Credentials, Host, Secret, Targets};
use ashlar_iscsi::wire::opcode;
use ashlar_iscsi::wire::request::{ScsiCommand, function};
use ashlar_iscsi::wire::response::Async;
use ashlar_iscsi::wire::text;
use ashlar_sim::conformance::sleep;
use ashlar_sim::{Control, DiskFaults, DiskGeometry, DiskId, NodeId, Profile, Sim, SimEnv};
use ashlar_target_sim::host::ISCSI_PORT;
use ashlar_target_sim::node::{DiskVolume, Instance, Service, TARGETS, volume_id};
use ashlar_volume::qos::{self, Limiter, RateLimit, RateLimits};

use crate::bytes::{self, Digests};
use crate::raw::Raw;
use host::Initiator;

const TARGET: &str = TARGETS[0];

/// The environment of a test.
struct Fixture {
    env: SimEnv,
    control: Control,
    disk: DiskId,
    service: Service,
    instance: Instance,
    address: SocketAddr,
}

impl Fixture {
    /// Logs in as `name`, with `isid` as the last ISID byte, and clears the unit attentions.
    async fn log_in(&self, name: &str, isid: u8) -> Initiator {
        let mut host = self.connect().await;
        host.raw.ctx.isid[5] = isid;
        let keys = format!("InitiatorName={name} TargetName={TARGET} InitialR2T=Yes");
        assert_eq!(host.login(0x87, 0, &keys).await.0, 0);
        while host.test_unit_ready().await != (0, 0) {}
        host
    }

    async fn connect(&self) -> Initiator {
        Initiator { raw: Raw::open(&self.env, self.address).await.expect("the target listens") }
    }

    async fn pause(&self, seconds: u64) {
        sleep(&self.env, Duration::from_secs(seconds)).await;
    }

    fn sessions(&self) -> usize {
        self.instance.reactors[0].iscsi.sessions().len()
    }

    fn connections(&self) -> usize {
        self.instance.connections()
    }

    fn buffers_held(&self) -> usize {
        self.instance.buffers_held()
    }

    /// Sets the mean latency of disk operations.
    fn slow_down(&self, latency_mean: Duration) {
        let faults = DiskFaults { latency_mean, ..Profile::fault_free().disk };
        self.control.set_disk_faults(self.disk, Some(faults));
    }

    /// Applies I/O rate limits to the volume on all reactors.
    fn limit(&self, rates: RateLimits) {
        let account = Limiter::updated(rates, None, self.env.now());
        let limits = qos::Limits { volumes: [(volume_id(0), account)].into(), ..qos::Limits::default() };
        let limits = Arc::new(limits);
        self.instance.reactors.iter().for_each(|reactor| reactor.throttle.set(Arc::clone(&limits)));
    }

    /// Removes the target's logical unit.
    async fn detach(&self) {
        let mut targets = self.service.iscsi_targets(&self.instance);
        targets.targets.get_mut(TARGET).expect("the target").units.clear();
        self.instance.set_iscsi_targets(targets);
        self.pause(1).await;
    }

    fn set_access(&self, access: Option<Access>) {
        let mut targets: Targets = self.service.iscsi_targets(&self.instance);
        match access {
            Some(access) => targets.targets.get_mut(TARGET).expect("the target").access = access,
            None => targets.targets.clear(),
        }
        self.instance.set_iscsi_targets(targets);
    }
}

fn run<F: Future<Output = ()> + 'static>(access: Access, test: impl FnOnce(Fixture) -> F + 'static) {
    let sim = Sim::new(1, Profile::fault_free());
    let disk = sim.disk("disk", DiskGeometry::of_bytes(1 << 20));
    let node: NodeId = sim.node("node", 2);
    let limits = Limits { unauthenticated_per_address_max: 40, sessions_max: 8, ..Limits::default() };
    let volumes = vec![DiskVolume { disk, block: BlockSize::B512, home: 1 }];
    let service = Service { node, volumes, targets: vec![[(1, 0)].into()], limits, access, bug: None };
    let host = sim.node("host", 1);
    let instance = service.start(&sim, 0);
    let control = sim.control();
    let ended = Rc::new(Cell::new(false));
    let seen = Rc::clone(&ended);
    sim.goal_on(host, 0, move |env| async move {
        let address = SocketAddr::new(node.ip(0), ISCSI_PORT);
        test(Fixture { env, control, disk, service, instance, address }).await;
        seen.set(true);
    });
    sim.run().expect("a test without faults");
    assert!(ended.get());
}

fn with_chap() -> Access {
    let chap = Some(Credentials { user: "a".into(), secret: Secret::new(b"secret-of-host-a") });
    Access::Hosts(BTreeMap::from([("iqn.a".into(), Host { chap, mutual: None })]))
}

/// Logs `iqn.a` in with CHAP using `secret`, and returns the login status.
async fn authenticate(raw: &mut Initiator, tsih: u16, secret: &[u8]) -> u16 {
    let keys = format!("InitiatorName=iqn.a TargetName={TARGET} AuthMethod=CHAP");
    assert_eq!(raw.login(0, tsih, &keys).await.0, 0);
    let (_, answer) = raw.login(0, tsih, "CHAP_A=7").await;
    let value = |key: &str| answer.split(' ').find_map(|pair| pair.strip_prefix(key)).expect("its key");
    let challenge = text::binary(value("CHAP_C="), 32).expect("a challenge");
    let id = value("CHAP_I=").parse().expect("a number");
    let response = text::to_hex(&Algorithm::Sha256.respond(id, secret, &challenge));
    raw.login(0x83, tsih, &format!("CHAP_N=a CHAP_R={response}")).await.0
}

#[test]
fn i07_a_victims_session_without_its_secret() {
    run(with_chap(), |fixture| async move {
        let mut victim = fixture.connect().await;
        assert_eq!(authenticate(&mut victim, 0, b"secret-of-host-a").await, 0);
        while victim.test_unit_ready().await != (0, 0) {}
        let mut attacker = fixture.connect().await;
        let before = fixture.env.now();
        assert_eq!(authenticate(&mut attacker, 0, b"secret-of-host-b").await, 0x0201);
        assert!(
            fixture.env.now().since(before) >= Duration::from_secs(1),
            "authentication failures are delayed"
        );
        let mut attacker = fixture.connect().await;
        let keys = format!("InitiatorName=iqn.a TargetName={TARGET}");
        assert_eq!(attacker.login(0x87, 0, &keys).await.0, 0x0201);
        assert_eq!(victim.test_unit_ready().await, (0, 0));
        assert_eq!(fixture.sessions(), 1);
        // 3 requests per CHAP attempt, 1 without CHAP, and 3 TEST UNIT READY; each has one response.
        let counts = fixture.instance.reactors.iter().map(|reactor| reactor.iscsi.stats().snapshot());
        let counts = counts
            .map(|counts| [counts.logins, counts.refused_logins, counts.received_pdus, counts.sent_pdus]);
        let totals = counts.reduce(|a, b| std::array::from_fn(|at| a[at] + b[at]));
        assert_eq!(totals, Some([1, 2, 10, 10]));
    });
}

#[test]
fn a_login_with_the_same_name_reinstates_the_session() {
    run(Access::any_host(), |fixture| async move {
        let mut old = fixture.log_in("iqn.a", 1).await;
        let mut other = fixture.log_in("iqn.a", 2).await;
        let r2t = old.begin_write(5).await;
        old.data(&r2t, &[7; 256], false).await;
        let mut new = fixture.log_in("iqn.a", 1).await;
        let message: Async = old.take(opcode::ASYNC).await.header();
        assert_eq!(message.event, 3);
        assert!(old.receive().await.is_none());
        assert_eq!(new.read().await, [0; 512], "the old session's write was aborted");
        assert_eq!(other.test_unit_ready().await, (0, 0), "another ISID is another session");
        assert_eq!(fixture.sessions(), 2);
        fixture.pause(10).await;
        assert_eq!((fixture.connections(), fixture.buffers_held()), (2, 0));
    });
}

#[test]
fn a_hung_connection_is_reinstated() {
    run(with_chap(), |fixture| async move {
        let mut old = fixture.connect().await;
        assert_eq!(authenticate(&mut old, 0, b"secret-of-host-a").await, 0);
        while old.test_unit_ready().await != (0, 0) {}
        let r2t = old.begin_write(5).await;
        // Reinstatement requires the secret.
        let mut attacker = fixture.connect().await;
        assert_eq!(authenticate(&mut attacker, 1, b"secret-of-host-b").await, 0x0201);
        old.data(&r2t, &[7; 256], false).await;
        let mut new = fixture.connect().await;
        new.raw.ctx.cmd_sn = old.raw.ctx.cmd_sn;
        assert_eq!(authenticate(&mut new, 1, b"secret-of-host-a").await, 0);
        old.take(opcode::ASYNC).await;
        assert!(old.receive().await.is_none());
        while new.test_unit_ready().await != (0, 0) {}
        assert_eq!(new.read().await, [0; 512], "the old connection's write was aborted");
        assert_eq!(
            fixture.instance.reactors[0].iscsi.sessions().iter().map(|of| of.tsih).collect::<Vec<_>>(),
            [1]
        );
    });
}

#[test]
fn i26_half_open_logins_and_connection_limits() {
    run(Access::any_host(), |fixture| async move {
        let mut witness = fixture.log_in("iqn.a", 1).await;
        let mut open = Vec::new();
        for n in 0..1000 {
            let mut raw = fixture.connect().await;
            if n % 2 == 0 {
                raw.send(&bytes::pdu(Digests::default(), &[0x43_u8; 20], &[])).await;
            }
            open.push(raw);
            if n % 100 == 0 {
                assert_eq!(witness.test_unit_ready().await, (0, 0));
            }
        }
        fixture.pause(1).await;
        assert!(fixture.connections() <= 41, "no more than the limit: {}", fixture.connections());
        fixture.pause(21).await;
        assert_eq!(fixture.connections(), 1, "the login timeout closed the others");
        assert_eq!(witness.test_unit_ready().await, (0, 0));
        // A second connection for an existing session, and one for an unknown session.
        let keys = format!("InitiatorName=iqn.a TargetName={TARGET}");
        for (tsih, expected) in [(1, 0x0206), (77, 0x020A)] {
            let mut more = fixture.connect().await;
            more.raw.ctx.cid = 2;
            assert_eq!(more.login(0x87, tsih, &keys).await.0, expected);
        }
        assert_eq!(witness.test_unit_ready().await, (0, 0));
        let mut all = Vec::new();
        for isid in 2..=8 {
            all.push(fixture.log_in("iqn.b", isid).await);
        }
        let mut more = fixture.connect().await;
        let keys = format!("InitiatorName=iqn.c TargetName={TARGET}");
        assert_eq!(more.login(0x87, 0, &keys).await.0, 0x0302);
    });
}

#[test]
fn i17d_a_reset_aborts_commands_of_other_sessions() {
    for (which, asc) in [(function::LOGICAL_UNIT_RESET, 0x2903), (function::TARGET_WARM_RESET, 0x2900)] {
        run(Access::any_host(), move |fixture| async move {
            let mut one = fixture.log_in("iqn.a", 1).await;
            let mut other = fixture.log_in("iqn.b", 1).await;
            let r2t = other.begin_write(5).await;
            let own = one.begin_write(6).await;
            assert_eq!(one.manage(which).await, 0);
            assert_eq!(other.status().await.0, 0x40, "TASK ABORTED");
            other.data(&r2t, &[7; 512], true).await;
            one.data(&own, &[8; 512], true).await;
            for nexus in [&mut one, &mut other] {
                assert_eq!(nexus.test_unit_ready().await, (2, asc));
            }
            assert_eq!(one.read().await, [0; 512]);
            assert_eq!(other.read().await, [0; 512]);
            assert_eq!(fixture.buffers_held(), 0);
        });
    }
}

#[test]
fn a_reset_aborts_commands_sent_through_another_target() {
    for which in [function::LOGICAL_UNIT_RESET, function::CLEAR_TASK_SET, function::TARGET_WARM_RESET] {
        run(Access::any_host(), move |fixture| async move {
            let mut targets = fixture.service.iscsi_targets(&fixture.instance);
            let mut second = targets.targets[TARGET].clone();
            let unit = second.units.remove(&1).expect("the unit");
            (second.name, second.units) = ("iqn.second".into(), [(5, unit)].into());
            targets.targets.insert("iqn.second".into(), second);
            fixture.instance.set_iscsi_targets(targets);
            let mut one = fixture.log_in("iqn.a", 1).await;
            let mut other = fixture.connect().await;
            other.raw.ctx.unit = 5;
            let keys = "InitiatorName=iqn.b TargetName=iqn.second InitialR2T=Yes";
            assert_eq!(other.login(0x87, 0, keys).await.0, 0);
            while other.test_unit_ready().await != (0, 0) {}
            let r2t = other.begin_write(5).await;
            assert_eq!(one.manage(which).await, 0);
            assert_eq!(other.status().await.0, 0x40, "TASK ABORTED");
            other.data(&r2t, &[7; 512], true).await;
            for nexus in [&mut one, &mut other] {
                while nexus.test_unit_ready().await != (0, 0) {}
                assert_eq!(nexus.read().await, [0; 512]);
            }
        });
    }
}

#[test]
fn a_reset_does_not_wait_for_an_initiator_that_never_reads() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        let mut slow = fixture.log_in("iqn.b", 1).await;
        for tag in 10..60 {
            slow.command(tag, ScsiCommand::READ, &[0x28, 0, 0, 0, 0, 0, 0, 8, 0, 0], 1 << 20).await;
        }
        fixture.pause(1).await;
        let before = fixture.env.now();
        assert_eq!(one.manage(function::LOGICAL_UNIT_RESET).await, 0);
        assert!(fixture.env.now().since(before) < Duration::from_secs(1));
        // Reads that had started complete in full; the others are aborted.
        let (mut read, mut aborted) = (0, 0);
        while read + aborted < 50 {
            let received = slow.receive().await.expect("a response");
            match received.bhs.kind() {
                opcode::DATA_IN => read += usize::from(received.bhs.flags & 1),
                _ => {
                    assert_eq!(received.bhs.specific[1], 0x40);
                    aborted += 1;
                }
            }
        }
        assert!(read > 0 && aborted > 0, "{read} {aborted}");
    });
}

#[test]
fn a_reset_completes_after_operations_of_other_sessions() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        let mut other = fixture.log_in("iqn.b", 1).await;
        fixture.slow_down(Duration::from_millis(50));
        for delay_ms in 1..20 {
            other.command(10, ScsiCommand::READ, &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0], 512).await;
            sleep(&fixture.env, Duration::from_millis(delay_ms)).await;
            let before = fixture.env.now();
            assert_eq!(one.manage(function::LOGICAL_UNIT_RESET).await, 0);
            assert!(fixture.env.now().since(before) < Duration::from_secs(1), "after {delay_ms} ms");
            other.take(opcode::DATA_IN).await;
            for nexus in [&mut one, &mut other] {
                while nexus.test_unit_ready().await != (0, 0) {}
            }
        }
    });
}

#[test]
fn an_abort_does_not_wait_for_the_throttle() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        let mut other = fixture.log_in("iqn.b", 1).await;
        // One operation a second.
        fixture.limit(RateLimits { ios: Some(RateLimit { rate: 1, burst: 1 }), bytes: None });
        one.read().await;
        let read = [0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0];
        for tag in 10..14 {
            one.command(tag, ScsiCommand::READ, &read, 512).await;
            other.command(tag, ScsiCommand::READ, &read, 512).await;
        }
        let before = fixture.env.now();
        assert_eq!(one.manage_task(function::ABORT_TASK, 11).await, 0);
        assert!(fixture.env.now().since(before) < Duration::from_millis(100));
        // All reads except the aborted one complete.
        for tag in [10, 12, 13] {
            assert_eq!(one.take(opcode::DATA_IN).await.bhs.itt.get(), tag);
        }
        for tag in 10..14 {
            assert_eq!(other.take(opcode::DATA_IN).await.bhs.itt.get(), tag);
        }
        assert_eq!(one.test_unit_ready().await, (0, 0));
    });
}

/// A write is throttled for 7 s. If its initiator has been silent meanwhile, it may have retried the write on
/// another path and then overwritten the same block, so the stale write must not start.
#[test]
fn a_throttled_write_does_not_start_while_its_initiator_is_unresponsive() {
    run(Access::any_host(), |fixture| async move {
        let partition = |partitioned| {
            fixture.control.set_partition(fixture.env.node(), fixture.service.node, partitioned)
        };
        for (silent, value) in [(false, 7), (true, 8)] {
            let mut one = fixture.log_in("iqn.a", value).await;
            // Use FUA, so that the write is visible on the medium.
            one.command(10, ScsiCommand::WRITE, &[0x2A, 8, 0, 0, 0, 0, 0, 0, 1, 0], 512).await;
            let r2t = one.take(opcode::R2T).await.header();
            fixture.limit(RateLimits { ios: Some(RateLimit { rate: 1, burst: 1 }), bytes: None });
            for tag in 11..17 {
                one.command(tag, ScsiCommand::READ, &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0], 512).await;
            }
            one.data(&r2t, &[value; 512], true).await;
            fixture.pause(1).await;
            let written = || fixture.control.image(fixture.disk).read(0, 512) == [value; 512];
            partition(silent);
            for _ in 0..15 {
                fixture.pause(1).await;
                if !silent {
                    one.command(20, 0, &[0; 6], 0).await;
                }
            }
            assert_eq!(written(), !silent);
            // The initiator becomes responsive again.
            partition(false);
            one.command(20, 0, &[0; 6], 0).await;
            fixture.pause(5).await;
            assert!(written());
        }
    });
}

#[test]
fn a_cold_reset_ends_all_sessions() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        let mut other = fixture.log_in("iqn.b", 1).await;
        assert_eq!(one.manage(function::TARGET_COLD_RESET).await, 0);
        for raw in [&mut one, &mut other] {
            raw.take(opcode::ASYNC).await;
            assert!(raw.receive().await.is_none());
        }
        fixture.pause(6).await;
        assert_eq!((fixture.sessions(), fixture.connections()), (0, 0));
    });
}

#[test]
fn functions_for_unmapped_luns() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        fixture.detach().await;
        assert_eq!(one.manage(function::LOGICAL_UNIT_RESET).await, 2);
        assert_eq!(one.manage(function::ABORT_TASK_SET).await, 2);
    });
}

#[test]
fn sessions_end_when_access_is_revoked() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        let mut other = fixture.log_in("iqn.b", 1).await;
        let hosts = BTreeMap::from([("iqn.b".to_owned(), Host::default())]);
        fixture.set_access(Some(Access::Hosts(hosts)));
        one.take(opcode::ASYNC).await;
        assert!(one.receive().await.is_none());
        assert_eq!(other.test_unit_ready().await, (0, 0));
        let mut again = fixture.connect().await;
        let keys = format!("InitiatorName=iqn.a TargetName={TARGET}");
        assert_eq!(again.login(0x87, 0, &keys).await.0, 0x0202);
        fixture.set_access(None);
        other.take(opcode::ASYNC).await;
        assert!(other.receive().await.is_none());
        fixture.pause(6).await;
        assert_eq!((fixture.sessions(), fixture.connections()), (0, 0));
    });
}

#[test]
fn a_draining_node_requests_logout() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        fixture.instance.reactors.iter().for_each(|reactor| reactor.iscsi.drain());
        let message: Async = one.take(opcode::ASYNC).await.header();
        assert_eq!((message.event, message.parameter3.get()), (1, 2));
        assert_eq!(one.test_unit_ready().await, (0, 0), "the session is served until logout");
        one.take(opcode::ASYNC).await;
        assert!(one.receive().await.is_none());
        fixture.pause(6).await;
        assert_eq!(fixture.connections(), 0);
    });
}

#[test]
fn i18c_connections_that_break_during_data_out() {
    run(Access::any_host(), |fixture| async move {
        let mut witness = fixture.log_in("iqn.w", 1).await;
        for n in 0..50 {
            let mut host = fixture.log_in("iqn.a", 1).await;
            let r2t = host.begin_write(5).await;
            host.data(&r2t, &vec![9; n * 10], false).await;
            host.raw.stream.shutdown();
        }
        fixture.pause(31).await;
        assert_eq!((fixture.connections(), fixture.sessions(), fixture.buffers_held()), (1, 1, 0));
        assert_eq!(witness.read().await, [0; 512]);
    });
}

#[test]
fn reserve_is_released_when_the_session_ends() {
    run(Access::any_host(), |fixture| async move {
        let mut one = fixture.log_in("iqn.a", 1).await;
        let mut other = fixture.log_in("iqn.b", 1).await;
        one.command(3, 0, &[0x16, 0, 0, 0, 0, 0], 0).await;
        assert_eq!(one.status().await.0, 0);
        other.command(3, ScsiCommand::READ, &[0x28, 0, 0, 0, 0, 0, 0, 0, 1, 0], 512).await;
        assert_eq!(other.status().await.0, 0x18);
        one.raw.stream.shutdown();
        fixture.pause(6).await;
        assert_eq!(other.read().await.len(), 512);
    });
}

#[test]
fn reserve_is_released_when_the_unit_is_unmapped() {
    for ends in [true, false] {
        run(Access::any_host(), move |fixture| async move {
            let mut one = fixture.log_in("iqn.a", 1).await;
            let mut other = fixture.log_in("iqn.b", 1).await;
            one.command(3, 0, &[0x16, 0, 0, 0, 0, 0], 0).await;
            assert_eq!(one.status().await.0, 0);
            fixture.detach().await;
            if ends {
                one.raw.stream.shutdown();
                fixture.pause(6).await;
            }
            fixture.set_access(Some(Access::any_host()));
            // Clear the unit attentions for the remapped unit.
            while other.test_unit_ready().await.0 == 2 {}
            assert_eq!(other.read().await.len(), 512);
        });
    }
}

#[test]
fn an_initiator_that_never_reads_stays_within_its_share() {
    run(Access::any_host(), |fixture| async move {
        let mut witness = fixture.log_in("iqn.w", 1).await;
        let mut slow = fixture.log_in("iqn.a", 1).await;
        for tag in 0..100 {
            // 1 MiB each.
            slow.command(tag, ScsiCommand::READ, &[0x28, 0, 0, 0, 0, 0, 0, 8, 0, 0], 1 << 20).await;
        }
        for _ in 0..10 {
            fixture.pause(1).await;
            assert!(fixture.buffers_held() <= 8, "{}", fixture.buffers_held());
            assert_eq!(witness.test_unit_ready().await, (0, 0));
        }
        fixture.pause(60).await;
        assert_eq!(
            (fixture.connections(), fixture.buffers_held()),
            (1, 0),
            "the slow initiator is disconnected"
        );
    });
}
