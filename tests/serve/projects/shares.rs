//! One project takes all that it can of a resource of the data path, and another still works.

use std::net::{Ipv4Addr, TcpStream};

use ashlar_api::{QosChange, UpdateVolumeRequest};
use ashlar_env::buf::PoolPlan;
use ashlar_iscsi::scsi::copy::registry::RUNNING_MAX;
use ashlar_iscsi::scsi::token::rod::{TOKENS_MAX, TOKENS_PER_NEXUS_MAX};
use ashlar_load::client::{Controller, HostOptions};
use ashlar_nvmeof::view::DISCOVERY_NQN;

use super::tenants::{MIB, Tenants, configured, export, initiator_name};
use crate::harness::copy_tokens::{copy, copy_information, create_token};
use crate::harness::initiator::{GOOD, Initiator, LoginStatus};
use crate::protocols::iscsi::iqn;

const OUT_OF_RESOURCES: LoginStatus = (3, 2);
const TASK_SET_FULL: u8 = 0x28;
/// ILLEGAL REQUEST, INSUFFICIENT RESOURCES TO CREATE ROD TOKEN.
const NO_TOKEN_RESOURCES: (u8, u16) = (5, 0x550D);

const FEW_CONTROLLERS_AND_SESSIONS: &str = "[nvmeof.limits]\nmax_connections = 32\nmax_connections_per_host = 32\n\
    max_controllers = 8\nio_queues = 8\n[iscsi.limits]\nmax_sessions = 8\nmax_sessions_per_host = 8\n";

/// Logs `hosts` in to `acme.db` until one is refused for lack of resources.
fn take_sessions(tenants: &Tenants, hosts: &[String]) -> Vec<Initiator> {
    let sessions: Vec<_> = hosts.iter().map_while(|host| tenants.log_in(host, "acme.db").ok()).collect();
    let refused = hosts.get(sessions.len()).expect("the project has a limit");
    assert_eq!(tenants.log_in(refused, "acme.db").err(), Some(OUT_OF_RESOURCES));
    sessions
}

/// Connects `hosts` to `acme.db` until one is refused.
fn take_controllers(tenants: &Tenants, hosts: &[String]) -> Vec<Controller> {
    hosts.iter().map_while(|host| Controller::connect(&tenants.nvme_options(host, "acme.db")).ok()).collect()
}

#[test]
fn a_project_that_takes_all_controllers_connections_and_sessions_leaves_another_working() {
    let dir = configured(FEW_CONTROLLERS_AND_SESSIONS, "1GiB");
    let node = dir.start();
    // The share also applies to a target that is older than its project.
    let hosts = export(&node.client, "acme.db", 9);
    let tenants = Tenants::on(node, dir);

    let sessions = take_sessions(&tenants, &hosts);
    let controllers = take_controllers(&tenants, &hosts);
    assert_eq!((sessions.len(), controllers.len()), (4, 4));
    let all_queues =
        controllers.iter().flat_map(|controller| (1..=8).map(|qid| controller.io_queue(qid, 16, 4096, true)));
    let queues: Vec<_> = all_queues.map_while(Result::ok).collect();
    // Half of the connections. The node may not have closed that of the refused controller yet.
    assert!((15..=16).contains(&(controllers.len() + queues.len())), "{} I/O queues", queues.len());
    let node = &tenants.node;
    node.wait_until("the log names the cause", || node.log().contains("its share of the node's connections"));

    tenants.assert_shop_works("shop.db");
}

#[test]
fn a_project_that_takes_all_iscsi_connections_leaves_another_working() {
    let limits = "[iscsi.limits]\nmax_connections = 16\nmax_sessions = 16\nmax_sessions_per_host = 16\nlogin_timeout = \"5min\"\n";
    let tenants = Tenants::start(limits, "1GiB");
    // These have no session, so fewer connections than sessions are free.
    let _strangers = [(); 4].map(|()| TcpStream::connect(&tenants.node.iscsi).unwrap());
    let sessions = take_sessions(&tenants, &export(&tenants.acme, "acme.db", 10));
    assert_eq!(sessions.len(), (16 - 4) / 2);
    tenants.assert_shop_works("shop.db");
}

#[test]
fn a_project_that_also_floods_discovery_leaves_another_working() {
    let tenants = Tenants::start(FEW_CONTROLLERS_AND_SESSIONS, "1GiB");
    let hosts = export(&tenants.acme, "acme.db", 9);
    let _share = (take_sessions(&tenants, &hosts), take_controllers(&tenants, &hosts));

    // Discovery counts for no project. It gets half of the 4 controllers and sessions that are left.
    let discover = |host: &String| {
        let options = HostOptions { subnqn: DISCOVERY_NQN.into(), ..tenants.nvme_options(host, "acme.db") };
        Controller::connect(&options).ok()
    };
    let controllers: Vec<_> = hosts.iter().map_while(discover).collect();
    let log_in = |host: &String| Initiator::login(&tenants.node.iscsi, &initiator_name(host), None).ok();
    let sessions: Vec<_> = hosts.iter().map_while(log_in).collect();
    assert_eq!((controllers.len(), sessions.len()), (2, 2));
    tenants.assert_shop_works("shop.db");
}

#[test]
fn a_project_that_takes_all_buffers_leaves_another_working() {
    const HOSTS: u8 = 8;
    let sections =
        "[reactors]\ncores = 1\n[memory]\nbuffers = \"16MiB\"\n[iscsi.limits]\nqueue_depth = 1024\n";
    let tenants = Tenants::start(sections, "1GiB");
    let buffer_count: usize = PoolPlan::for_bytes(16 * MIB).limits.iter().sum();

    // Each host has its own address, and thus its own quota of buffers.
    let hosts = export(&tenants.acme, "acme.db", HOSTS.into());
    let log_in = |(host, number): (&String, u8)| {
        let source = Ipv4Addr::new(127, 0, 1, number);
        let mut session =
            Initiator::login_from(source, &tenants.node.iscsi, &initiator_name(host), &iqn("acme.db"))
                .unwrap();
        session.clear_attention(1);
        session
    };
    let mut sessions: Vec<_> = hosts.iter().zip(1..).map(log_in).collect();

    // The node asks for the data of a write once it has a buffer. When the small ones run out, it uses larger ones.
    let solicited = sessions.iter_mut().map(|session| session.withhold_writes(buffer_count).solicited);
    let solicited: Vec<_> = solicited.collect();
    let held: usize = solicited.iter().sum();
    assert!(held > solicited[0] && held <= buffer_count * 8 / 9, "{solicited:?} of {buffer_count}");
    assert_eq!(solicited.last(), Some(&0), "the project gains nothing by a further address");

    tenants.assert_shop_works("shop.db");
    // The node has not made room by closing a session, or by ending a write that had a buffer.
    for (session, solicited) in sessions.iter_mut().zip(solicited) {
        assert!(session.withhold_writes(0).ended <= buffer_count - solicited);
    }
}

fn assert_shop_works_and_copies(tenants: &Tenants) {
    let mut session = tenants.assert_shop_works("shop.db");
    let token = create_token(&mut session).unwrap();
    assert_eq!(copy(&mut session, 1, &token, false).status, GOOD);
    assert_eq!(session.read(1, (MIB / 512) as u32), session.read(1, 0));
}

#[test]
fn a_project_that_takes_all_copy_tokens_leaves_another_working() {
    let tenants = Tenants::start("", "1GiB");
    let log_in = |host: &String| {
        let mut session = tenants.log_in(host, "acme.db").unwrap();
        session.clear_attention(1);
        session
    };
    let hosts = export(&tenants.acme, "acme.db", TOKENS_MAX / 2 / TOKENS_PER_NEXUS_MAX + 1);
    let mut sessions: Vec<_> = hosts.iter().map(log_in).collect();
    let mut last = sessions.pop().unwrap();
    for session in &mut sessions {
        for _ in 0..TOKENS_PER_NEXUS_MAX {
            create_token(session).unwrap();
        }
    }
    let mut refusal = || create_token(&mut last).err().and_then(|response| response.sense);
    assert_eq!(refusal(), Some(NO_TOKEN_RESOURCES));
    assert_shop_works_and_copies(&tenants);
    assert_eq!(refusal(), Some(NO_TOKEN_RESOURCES));
}

#[test]
fn a_project_that_takes_all_copies_leaves_another_working() {
    const IN_BACKGROUND: u8 = 0x12;
    let tenants = Tenants::start("", "1GiB");
    let mut session = tenants.log_in(&export(&tenants.acme, "acme.db", 1)[0], "acme.db").unwrap();
    session.clear_attention(1);
    let token = create_token(&mut session).unwrap();
    // At this rate a copy takes minutes. Only the first one passes at once, and leaves the volume in debt.
    let limits = Some(QosChange { bandwidth_max_bytes: Some(4096), ..QosChange::default() });
    tenants.acme.update_volume("acme.db", &UpdateVolumeRequest { limits, ..Default::default() }).unwrap();
    assert_eq!(copy(&mut session, 1, &token, false).status, GOOD);

    let share = RUNNING_MAX as u32 / 2;
    for list in 0..share {
        assert_eq!(copy(&mut session, list, &token, true).status, GOOD);
    }
    assert_eq!(copy(&mut session, share, &token, true).status, TASK_SET_FULL);
    assert_shop_works_and_copies(&tenants);
    assert!((0..share).all(|list| copy_information(&mut session, list)[5] == IN_BACKGROUND));
}
