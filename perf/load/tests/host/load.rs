//! The load generator against a target in this process.

use crate::fake::{Fake, InjectedFault};
use crate::portal::{self, Portal};
use ashlar_load::echo;
use ashlar_load::load::{LoadError, Options, Report, run};
use clap::Parser;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    options: Options,
}

fn load(addr: &str, args: &[&str]) -> Result<Report, LoadError> {
    let fixed = ["load", "--addr", addr, "--nqn", "nqn.2026-01.test:fake", "--warm-up", "0"];
    run(&Cli::parse_from(fixed.iter().chain(args)).options)
}

fn load_iscsi(addr: &str, args: &[&str]) -> Result<Report, LoadError> {
    let fixed = ["load", "--addr", addr, "--iqn", "iqn.2026-01.test:fake", "--warm-up", "0"];
    run(&Cli::parse_from(fixed.iter().chain(args)).options)
}

#[test]
fn a_load_is_counted_and_timed() {
    let fake = Fake::start(InjectedFault::None);
    let pid = std::process::id().to_string();
    let args =
        ["--seconds", "0.3", "--connections", "2", "--depth", "4", "--mix", "50", "--target-pid", &pid];
    let report = load(&fake.addr, &args).unwrap();
    let (read, write) = (report.read.unwrap(), report.write.unwrap());
    let counted = read.count + write.count;
    assert!(counted > 10 && counted <= fake.commands(), "{counted} of {}", fake.commands());
    assert!(counted <= report.finished && report.finished <= fake.commands(), "{}", report.finished);
    assert!((report.iops * report.seconds / counted as f64 - 1.0).abs() < 1e-6);
    assert!((report.bytes_per_second / report.iops / 4096.0 - 1.0).abs() < 1e-6);
    assert!(0.0 < read.p50_us && read.p50_us <= read.p99_us && read.p99_us <= read.max_us);
    assert!(report.target_cores.unwrap() > 0.0);
    assert_eq!((report.sectors_verified, report.reconnects), (0, 0));
}

#[test]
fn flood_runs_concurrently_and_is_counted_separately() {
    let (fake, portal) = (Fake::start(InjectedFault::None), Portal::start(portal::InjectedFault::None));
    let args = ["--seconds", "0.3", "--depth", "1", "--flood-depth", "16", "--flood"];
    let nvme = load(&fake.addr, &[&args[..], &["nqn.2026-01.test:fake"]].concat()).unwrap();
    let iscsi = load_iscsi(&portal.addr, &[&args[..], &["iqn.2026-01.test:fake"]].concat()).unwrap();
    for (report, commands) in [(nvme, fake.commands()), (iscsi, portal.commands())] {
        let flooded = report.flood_iops.unwrap() * report.seconds;
        assert!(report.finished > 10 && flooded > 10.0, "{report}");
        assert!(report.finished as f64 + flooded <= commands as f64, "{report}");
    }
}

#[test]
fn think_time_follows_each_command() {
    let fake = Fake::start(InjectedFault::None);
    let report = load(&fake.addr, &["--seconds", "0.3", "--depth", "1", "--pause-us", "20000"]).unwrap();
    assert!((1..=16).contains(&report.finished), "{report}");
}

#[test]
fn correct_data_verifies() {
    let fake = Fake::start(InjectedFault::None);
    for args in [
        &["--mix", "50", "--depth", "8", "--zero-percent", "20", "--flush-every", "7"][..],
        &["--mix", "30", "--depth", "2", "--block-size", "64KiB", "--pattern", "seq", "--digest"],
        &["--mix", "50", "--depth", "3", "--block-size", "512B", "--connections", "3", "--flow-control"],
    ] {
        let report = load(&fake.addr, &[&["--verify", "--seconds", "0.2"], args].concat()).unwrap();
        assert!(report.sectors_verified > 0, "{args:?}");
    }
}

#[test]
fn a_lost_write_is_found() {
    let fake = Fake::start(InjectedFault::LostWrite);
    let error = load(&fake.addr, &["--verify", "--mix", "0", "--seconds", "0.3"]).unwrap_err();
    assert!(matches!(error, LoadError::Data(_)), "{error}");
}

#[test]
fn a_flipped_bit_is_found_without_digests() {
    let fake = Fake::start(InjectedFault::BitFlip);
    let error = load(&fake.addr, &["--verify", "--mix", "50", "--seconds", "0.3"]).unwrap_err();
    assert!(matches!(error, LoadError::Data(_)), "{error}");
}

#[test]
fn data_is_intact_after_reconnects() {
    let fake = Fake::start(InjectedFault::Disconnects);
    let args = ["--verify", "--mix", "40", "--depth", "4", "--seconds", "0.5", "--survive-reconnect", "10"];
    let report = load(&fake.addr, &args).unwrap();
    assert!(report.reconnects > 0 && report.sectors_verified > 0, "{report}");
}

#[test]
fn a_lost_connection_ends_the_load_unless_it_may_reconnect() {
    let fake = Fake::start(InjectedFault::Disconnects);
    let error = load(&fake.addr, &["--seconds", "10"]).unwrap_err();
    assert!(matches!(error, LoadError::Client(_)), "{error}");
}

#[test]
fn iscsi_load_is_counted_and_its_sessions_log_out() {
    let portal = Portal::start(portal::InjectedFault::None);
    let args = ["--seconds", "0.3", "--connections", "2", "--depth", "16", "--mix", "50"];
    let report = load_iscsi(&portal.addr, &args).unwrap();
    let counted = report.read.unwrap().count + report.write.unwrap().count;
    assert!(counted > 10 && counted <= portal.commands(), "{counted} of {}", portal.commands());
    assert_eq!((portal.logouts(), portal.pongs()), (2, 2));
}

#[test]
fn correct_data_verifies_over_iscsi() {
    let portal = Portal::start(portal::InjectedFault::None);
    for args in [
        &["--mix", "50", "--depth", "8", "--zero-percent", "20", "--flush-every", "7"][..],
        &["--mix", "30", "--depth", "2", "--block-size", "64KiB", "--pattern", "seq", "--digest"],
        &["--mix", "50", "--depth", "3", "--block-size", "32KiB", "--connections", "3", "--initial-r2t"],
        &["--mix", "50", "--depth", "3", "--no-immediate-data", "--digest"],
    ] {
        let report = load_iscsi(&portal.addr, &[&["--verify", "--seconds", "0.2"], args].concat()).unwrap();
        assert!(report.sectors_verified > 0, "{args:?}");
    }
}

#[test]
fn data_mismatch_is_detected_over_iscsi() {
    for (injected, mix) in [(portal::InjectedFault::LostWrite, "0"), (portal::InjectedFault::BitFlip, "50")] {
        let portal = Portal::start(injected);
        let error = load_iscsi(&portal.addr, &["--verify", "--mix", mix, "--seconds", "0.3"]).unwrap_err();
        assert!(matches!(error, LoadError::Data(_)), "{error}");
    }
}

#[test]
fn data_is_intact_after_iscsi_reconnects() {
    let portal = Portal::start(portal::InjectedFault::Disconnects);
    let args = ["--verify", "--mix", "40", "--depth", "4", "--seconds", "0.5", "--survive-reconnect", "10"];
    let report = load_iscsi(&portal.addr, &args).unwrap();
    assert!(report.reconnects > 0 && report.sectors_verified > 0, "{report}");
}

#[test]
fn exactly_one_protocol_is_required() {
    for given in [&["load"][..], &["load", "--nqn", "a", "--iqn", "b"]] {
        assert!(Cli::try_parse_from(given).is_err(), "{given:?}");
    }
}

#[test]
fn invalid_load_options_are_rejected() {
    let fake = Fake::start(InjectedFault::None);
    for (args, cause) in [
        (&["--block-size", "1000B"][..], "not a multiple of the logical block size"),
        (&["--block-size", "256KiB"], "exceeds the maximum transfer size"),
        (&["--depth", "4096"], "queue entries"),
        (&["--verify", "--span", "16KiB"], "too few to verify"),
        (&["--span", "1KiB"], "smaller than the block size"),
    ] {
        let error = load(&fake.addr, args).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn the_echo_answers_reads_and_writes() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || echo::serve(&listener, true));
    for args in [&["--mix", "50"][..], &["--mix", "50", "--block-size", "128KiB", "--connections", "3"]] {
        let report = load(&addr, &[&["--raw-echo", "--seconds", "0.2"], args].concat()).unwrap();
        assert!(report.read.unwrap().count > 0 && report.write.unwrap().count > 0);
    }
}
