//! Hosts that send an empty HOSTNQN.

use super::*;
use crate::controller_manager::CONTROLLERS_PER_HOST_AND_SUBSYSTEM_MAX;

const NOT_ITS_CONTROLLER: Refused = Refused { status: Status::CONNECT_PARAMETER, dw0: 0x1_0010 };

fn unnamed(host_id: u8, wish: Wish) -> Wish {
    Wish { host: Vec::new(), host_id: [host_id; 16], ..wish }
}

fn set_access(bench: &mut Bench, access: Access) {
    bench.change(|targets| targets.subsystems.get_mut(SUBSYSTEM).unwrap().access = access);
}

fn any_host_bench() -> Bench {
    let mut bench = Bench::new();
    set_access(&mut bench, Access::AnyHost);
    bench
}

#[test]
fn only_any_host_targets_admit_and_list_it() {
    let mut bench = Bench::new();
    let (discovery, _) = bench.enabled(&unnamed(0xA1, Wish::discovery()));
    // One record is the discovery service itself.
    let targets_listed = |bench: &mut Bench| bench.run(discovery, &log(0x70, 0, 1024)).data.unwrap()[8] - 1;
    // Using the HOSTID of an allowed host does not grant access.
    assert_eq!(bench.connect(&unnamed(0xA1, Wish::admin())).unwrap_err().status, Status::CONNECT_HOST);
    assert_eq!(targets_listed(&mut bench), 0);

    set_access(&mut bench, Access::AnyHost);
    let (admin, _) = bench.enabled(&unnamed(0xA1, Wish::admin()));
    assert_eq!(targets_listed(&mut bench), 1);

    set_access(&mut bench, Access::Hosts(BTreeSet::from([String::new()])));
    assert_eq!(bench.closed(), [admin]);
}

#[test]
fn it_cannot_add_a_queue_to_the_controller_of_another_host() {
    let mut bench = any_host_bench();
    for (owner, other) in [(1, 2), (1, 0), (0, 1)] {
        let cntlid = bench.enabled(&unnamed(owner, Wish::admin())).1.cntlid;
        assert_eq!(bench.connect(&unnamed(other, Wish::io(cntlid, 1))).unwrap_err(), NOT_ITS_CONTROLLER);
        bench.connect(&unnamed(owner, Wish::io(cntlid, 1))).unwrap();
    }
    let named = bench.enabled(&Wish::admin()).1.cntlid;
    assert_eq!(bench.connect(&unnamed(0xA1, Wish::io(named, 1))).unwrap_err(), NOT_ITS_CONTROLLER);

    let wish = unnamed(0, Wish::io(bench.enabled(&unnamed(0, Wish::admin())).1.cntlid, 1));
    let (connection, elsewhere) =
        (bench.connection(), Endpoints { local: local(), peer: [192, 0, 2, 7].into() });
    let refused = bench.manager.connect(connection, elsewhere, &wish.sqe(), &wish.data(), bench.now);
    assert_eq!(refused.unwrap_err(), NOT_ITS_CONTROLLER);
}

#[test]
fn two_of_them_are_two_hosts_for_reservations() {
    let mut bench = any_host_bench();
    let mut host_of = |wish: Wish| {
        let admin = bench.enabled(&wish).1;
        let io = bench.connect(&Wish { qid: 1, cntlid: admin.cntlid, ..wish }).unwrap().1;
        assert_eq!(io.host, admin.host);
        io.host
    };
    let mut hosts = BTreeSet::from([0, 0, 1, 2].map(|id| host_of(unnamed(id, Wish::admin()))));
    hosts.insert(host_of(Wish { host_id: [0; 16], ..Wish::admin() }));
    assert_eq!(hosts.len(), 5);
    assert!(hosts.contains(&host_of(unnamed(1, Wish::admin()))), "a second path of one host");
}

#[test]
fn each_of_them_has_its_own_share_of_controllers() {
    let mut bench = any_host_bench();
    for _ in 0..CONTROLLERS_PER_HOST_AND_SUBSYSTEM_MAX {
        bench.connect(&unnamed(1, Wish::admin())).unwrap();
    }
    assert_eq!(bench.connect(&unnamed(1, Wish::admin())).unwrap_err().status, Status::CONNECT_BUSY);
    bench.connect(&unnamed(2, Wish::admin())).unwrap();
}
