//! One project takes all that it can of a resource of the control plane, and another still works.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpStream;

use ashlar_api::{
    AttachVolumeRequest, BackupJobRequest, CONNECTIONS_MAX, CreateHostRequest, CreateVolumeRequest,
    EnableMirrorRequest, EventQuery, UpdateGroupRequest,
};
use ashlar_client::Client;
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::{INTENTS_PER_NODE_MAX, LABEL_CHARS_MAX, LANES_MAX};
use rustix::fs::{CWD, Mode, mkfifoat};
use serde_json::json;

use super::tenants::{
    MIB, Tenants, assert_refused, configured, export, host_request, run, take_all, target_request,
    volume_request,
};
use crate::harness::image::noise;
use crate::harness::node::Host;

impl Tenants {
    /// Sends `METHOD PATH` with the token of `acme`, and does not wait for the response.
    fn begin_request(&self, request: &str, body: &str) -> TcpStream {
        let token = std::fs::read_to_string(self.dir.path("acme")).unwrap();
        let message = format!(
            "{request} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            token.trim(),
            body.len()
        );
        let mut stream = TcpStream::connect(&self.node.api).unwrap();
        stream.write_all(message.as_bytes()).unwrap();
        stream
    }

    /// Adds the backup repository `r`, or changes its `options`.
    fn set_repository(&self, options: &str) {
        let directory = self.dir.path("backups");
        std::fs::create_dir_all(&directory).unwrap();
        run(&self.node, &format!("backup repository add r file://{} {options}", directory.display()));
    }
}

#[test]
fn a_project_that_fills_the_control_state_leaves_another_working_and_recoverable() {
    const VOLUMES_MAX: usize = 300;
    const LABELS: usize = 32;
    let tenants = Tenants::start("", "1GiB");
    // Labels are the quickest way. These compress badly, and all of them would overflow the copy on the device.
    let text = hex::encode(noise(VOLUMES_MAX * LABELS * LABEL_CHARS_MAX));
    let mut words =
        text.as_bytes().chunks(LABEL_CHARS_MAX).map(|word| str::from_utf8(word).unwrap().to_owned());
    let cause = "share of the control state";
    take_all(VOLUMES_MAX, cause, |number| {
        let labels = (0..LABELS).map(|_| (words.next().unwrap(), words.next().unwrap())).collect();
        tenants
            .acme
            .create_volume(&CreateVolumeRequest { labels, ..volume_request(&format!("acme.{number}")) })
    });
    take_all(100, cause, |number| tenants.acme.create_target(&target_request(&format!("acme.{number}"))));
    let block = tenants.assert_shop_works("shop.db").read(1, 0);

    // The copy on the device has the objects that `shop` has just created.
    let Tenants { node, dir, acme, shop } = tenants;
    node.stop();
    std::fs::remove_dir_all(dir.data()).unwrap();
    let mut command = dir.command();
    command.args(["--recover", "--yes"]);
    let tenants = Tenants { node: dir.start_with(command), dir, acme, shop };
    let mut host = Host::connect(&tenants.nvme_options("shop.db-0", "shop.db")).unwrap();
    assert_eq!(host.read(1, 0, 512), block);
}

#[test]
fn a_project_that_takes_all_lanes_leaves_another_working() {
    // This device has fences for 4032 lanes, which are 252 of these groups.
    let tenants = Tenants::start("", "3GiB");
    let create = |client: &Client, name: String| {
        client.create_volume(&CreateVolumeRequest { lanes: Some(LANES_MAX), ..volume_request(&name) })
    };
    // With more lanes free, the project would first reach its share of the control state.
    for number in 0..100 {
        create(&tenants.node.client, format!("outside-{number}")).unwrap();
    }
    let count =
        take_all(80, "share of the node's lanes", |number| create(&tenants.acme, format!("acme.{number}")));
    assert_eq!(count, (252 - 100) / 2);
    assert_refused(tenants.acme.create_volume(&volume_request("acme.small")), "share of the node's lanes");
    tenants.assert_shop_works("shop.db");
}

#[test]
fn a_project_that_takes_all_targets_leaves_another_working() {
    // With 64 portals, the cluster allows 1023 targets.
    let dir = configured("", "1GiB");
    let portals: Vec<_> = (1..=64).map(|number| format!("127.0.0.{number}:0")).collect();
    let config = std::fs::read_to_string(dir.config()).unwrap();
    let config =
        config.replace("[iscsi]\nlisten = [\"127.0.0.1:0\"]", &format!("[iscsi]\nlisten = {portals:?}"));
    std::fs::write(dir.config(), config).unwrap();
    let tenants = Tenants::on(dir.start(), dir);

    let create = |number| tenants.acme.create_target(&target_request(&format!("acme.{number}")));
    assert_eq!(take_all(520, "its share of the cluster's limit", create), 512);
    tenants.assert_shop_works("shop.db");
}

#[test]
fn a_project_that_takes_all_objects_and_imports_leaves_another_working() {
    let tenants = Tenants::start("", "1GiB");
    run(&tenants.node, "project set acme --objects-max 3");
    let acme = &tenants.acme;
    let name = |number| format!("acme.{number}");
    let counts = [
        take_all(4, "limit of 3 volumes", |number| acme.create_volume(&volume_request(&name(number)))),
        take_all(4, "limit of 3 targets", |number| acme.create_target(&target_request(&name(number)))),
        take_all(4, "limit of 3 hosts", |number| acme.create_host(&host_request(&name(number)))),
        // Each import and each export begins with this request.
        take_all(33, "32 imports and exports", |number| {
            acme.begin_temporaries("acme.0", &format!("acme.tag-{number}"), 600)
        }),
    ];
    assert_eq!(counts, [3, 3, 3, 32]);

    tenants.assert_shop_works("shop.db");
    let image = tenants.dir.path("image");
    std::fs::write(&image, noise(MIB)).unwrap();
    let token = tenants.dir.path("shop");
    run(
        &tenants.node,
        &format!("volume import {} shop.image --token-file {}", image.display(), token.display()),
    );
}

#[test]
fn a_project_that_takes_all_pending_requests_leaves_another_working() {
    let tenants = Tenants::start("", "1GiB");
    let node = &tenants.node;
    let mut size_bytes = tenants.acme.create_volume(&volume_request("acme.db")).unwrap().size_bytes;
    // A request stays pending when its client leaves, so the share of the API does not bound their number. The node
    // queues many at once, but performs one at a time.
    node.wait_until("a request is refused", || {
        let resize = |_| {
            size_bytes += 512;
            let body = json!({ "size_bytes": size_bytes }).to_string();
            tenants.begin_request("PATCH /v1/volumes/acme.db", &body)
        };
        let abandoned: Vec<_> = (0..64).map(resize).collect();
        // A change that is not queued takes as long as the queuing of the others.
        let labels = BTreeMap::from([("size".to_owned(), Some(size_bytes.to_string()))]);
        let _ = tenants.acme.update_group("acme.db", &UpdateGroupRequest { labels, ..Default::default() });
        drop(abandoned);
        node.log().contains("pending requests")
    });
    let refusal = format!("project acme has {} pending requests", INTENTS_PER_NODE_MAX / 2);
    assert!(node.log().contains(&refusal), "the project has filled the whole queue");
    tenants.assert_shop_works("shop.db");
}

#[test]
fn a_project_that_takes_all_api_requests_leaves_another_working() {
    let tenants = Tenants::start("", "1GiB");
    // A request for this repository stays in progress, because nothing writes to the pipe.
    tenants.set_repository("");
    let descriptor = tenants.dir.path("backups/repository.json");
    std::fs::remove_file(&descriptor).unwrap();
    mkfifoat(CWD, &descriptor, Mode::RUSR).unwrap();

    let mut requests = Vec::new();
    let cause = "its share of the API";
    take_all(CONNECTIONS_MAX, cause, |_| {
        requests.push(tenants.begin_request("GET /v1/backup/repositories/r/backups", ""));
        tenants.acme.volumes()
    });
    // The status is exempt from the limit for all clients, but not from a project's share.
    assert_refused(tenants.acme.status(), cause);
    tenants.assert_shop_works("shop.db");
    assert_refused(tenants.acme.volumes(), cause);
}

#[test]
fn a_project_that_floods_the_event_log_leaves_another_working_and_its_entries() {
    const THREADS: usize = 16;
    const RETAINED: usize = 2000;
    let tenants = Tenants::start("", "1GiB");
    let entries_of = |actor: &str, before: Option<u64>| {
        let query = EventQuery { actor: Some(actor.into()), before, ..EventQuery::default() };
        Vec::from_iter(tenants.node.client.events(&query).unwrap().events.into_iter().map(|event| event.id))
    };
    tenants.shop.create_volume(&volume_request("shop.early")).unwrap();
    tenants.acme.create_volume(&volume_request("acme.db")).unwrap();
    let of_shop = entries_of("shop", None);
    let flood_start = entries_of("acme", None).into_iter().max().unwrap() + 1;

    let flood = |thread: usize| {
        for number in 0..RETAINED / THREADS {
            let labels = BTreeMap::from([(format!("thread-{thread}"), Some(number.to_string()))]);
            tenants
                .acme
                .update_group("acme.db", &UpdateGroupRequest { labels, ..Default::default() })
                .unwrap();
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|thread| drop(scope.spawn(move || flood(thread)))));
    assert!(entries_of("acme", Some(flood_start)).is_empty(), "the flood has evicted its own entries");

    tenants.assert_shop_works("shop.db");
    assert!(!of_shop.is_empty() && entries_of("shop", Some(flood_start)) == of_shop);
    assert!(entries_of("shop", None).len() > of_shop.len());
}

#[test]
fn a_project_that_takes_all_backup_jobs_leaves_another_working() {
    let tenants = Tenants::start("", "4GiB");
    let hosts = export(&tenants.acme, "acme.db", 1);
    let mut host = Host::connect_for(&tenants.nvme_options(&hosts[0], "acme.db"), MIB).unwrap();
    let blocks = (MIB / 512) as u32;
    for (number, data) in (0..).zip(noise(8 * MIB).chunks(MIB)) {
        let write = io::write(1, number * u64::from(blocks), blocks, false);
        assert_eq!(host.call(write, Data::ToController(MIB as u32), data).0, Status::SUCCESS);
    }
    tenants.set_repository("");
    tenants.acme.create_snapshot("acme.db@s").unwrap();
    run(&tenants.node, "backup create acme.db@s --repository r");
    // From now on, a restore of that backup takes two minutes.
    tenants.set_repository("--bandwidth 64KiB");

    let restore = |number| {
        let request = json!({ "type": "restore", "backup": "acme.db@s", "to": format!("acme.{number}") });
        tenants.acme.start_backup_job("r", &serde_json::from_value::<BackupJobRequest>(request).unwrap())
    };
    let cause = "32 backup jobs of project acme";
    assert_eq!(take_all(33, cause, restore), 32);
    tenants.assert_shop_works("shop.db");
    tenants.shop.create_volume(&volume_request("shop.empty")).unwrap();
    let token = tenants.dir.path("shop");
    run(&tenants.node, &format!("backup create shop.empty --repository r --token-file {}", token.display()));
    assert_refused(restore(32), cause);
}

#[test]
fn a_project_that_takes_all_space_for_a_remotes_copies_leaves_another_working() {
    const GROUPS: usize = 44;
    let [primary, replica] = [(); 2].map(|()| Tenants::start("", "64GiB"));
    let token = run(&primary.node, &format!("remote token replica --address {}", primary.node.api));
    run(&replica.node, &format!("remote add primary {token} --address {}", replica.node.api));
    run(&replica.node, "remote set primary --projects acme,shop");
    let mirror = |group: &str| {
        let (group, remote) = (group.into(), "replica".into());
        let request = EnableMirrorRequest { group, remote, interval_ms: 3_600_000, ..Default::default() };
        primary.node.client.enable_mirror(&request).unwrap();
    };
    // Returns why the replica has no copy of the group's targets, or `None` if it has one.
    let await_copy = |group: &str| {
        let exports = || replica.node.client.mirror(group).unwrap().exports;
        let is_decided = || {
            let exports = exports();
            exports.failure.is_some() || !exports.inactive_targets.is_empty()
        };
        replica.node.wait_until("the replica has fetched the targets", is_decided);
        exports().failure
    };

    // Every group of this target has a copy of its hosts, which takes nearly the 256 KiB that a copy may have.
    let acme = &primary.acme;
    acme.create_target(&target_request("acme.t")).unwrap();
    for number in 0..240 {
        let name = format!("acme.{number:0123}");
        let [nqn, iqn] = ["nqn", "iqn"].map(|kind| Some(format!("{kind}.2000-01.com.example:{number:0199}")));
        acme.create_host(&CreateHostRequest { nqn, iqn, ..host_request(&name) }).unwrap();
        acme.allow_host("acme.t", &name).unwrap();
    }
    let groups: Vec<_> = (0..GROUPS).map(|number| format!("acme.{number}")).collect();
    for group in &groups {
        acme.create_volume(&volume_request(group)).unwrap();
        acme.attach_volume("acme.t", &AttachVolumeRequest { volume: group.clone(), nsid: None }).unwrap();
        mirror(group);
    }
    let failures: Vec<_> = groups.iter().filter_map(|group| await_copy(group)).collect();
    assert!((1..GROUPS / 4).contains(&failures.len()), "{failures:?}");
    assert!(failures.iter().all(|it| it.contains("their share of the space for copies")), "{failures:?}");

    replica.assert_shop_works("shop.local");
    primary.assert_shop_works("shop.db");
    mirror("shop.db");
    assert_eq!(await_copy("shop.db"), None);
}
