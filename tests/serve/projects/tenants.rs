//! A node with two projects: `acme`, which takes all that it can of some resource, and `shop`, which must still work.

use std::fmt::Debug;

use ashlar_api::{AttachVolumeRequest, CreateHostRequest, CreateTargetRequest, CreateVolumeRequest};
use ashlar_client::{Client, Reply};
use ashlar_load::client::{Data, HostOptions, io};
use ashlar_nvmeof::wire::Status;
use ashlar_state::Backing;

use crate::attach::token;
use crate::harness::image::noise;
use crate::harness::initiator::{GOOD, Initiator, LoginStatus};
use crate::harness::node::{Host, Node, NodeDir, cli_ok, volume};
use crate::protocols::iscsi::iqn;

pub const MIB: usize = 1 << 20;

pub struct Tenants {
    pub node: Node,
    pub dir: NodeDir,
    /// A client with the operator token `acme`, which is confined to that project.
    pub acme: Client,
    /// Likewise for `shop`.
    pub shop: Client,
}

pub fn run(node: &Node, line: &str) -> String {
    cli_ok(node, &line.split_whitespace().collect::<Vec<_>>())
}

/// Returns a directory whose configuration has these further `sections`, and a device of `device_size`.
pub fn configured(sections: &str, device_size: &str) -> NodeDir {
    let dir = NodeDir::new();
    let config = std::fs::read_to_string(dir.config()).unwrap();
    let device = format!("[[device]]\nfile = {:?}\nsize = {device_size:?}\n", dir.path("disk"));
    std::fs::write(dir.config(), config + sections + &device).unwrap();
    dir
}

pub fn volume_request(name: &str) -> CreateVolumeRequest {
    CreateVolumeRequest {
        block_size_bytes: Some(512),
        ..volume(name, Backing::Log { thick: false }, Some(32 << 20))
    }
}

pub fn target_request(name: &str) -> CreateTargetRequest {
    CreateTargetRequest { name: name.into(), ..CreateTargetRequest::default() }
}

pub fn host_request(name: &str) -> CreateHostRequest {
    let nqn = Some(format!("nqn.2000-01.com.example:{name}"));
    let iqn = Some(initiator_name(name));
    CreateHostRequest { name: name.into(), nqn, iqn, ..CreateHostRequest::default() }
}

pub fn initiator_name(host: &str) -> String {
    format!("iqn.2000-01.com.example:{host}")
}

/// Creates the volume `name`, and a target of that name which exports it as namespace and LUN 1. The target allows
/// `host_count` new hosts, whose names are returned.
pub fn export(client: &Client, name: &str, host_count: usize) -> Vec<String> {
    client.create_volume(&volume_request(name)).unwrap();
    client.create_target(&target_request(name)).unwrap();
    client.attach_volume(name, &AttachVolumeRequest { volume: name.into(), nsid: None }).unwrap();
    let hosts: Vec<_> = (0..host_count).map(|number| format!("{name}-{number}")).collect();
    for host in &hosts {
        client.create_host(&host_request(host)).unwrap();
        client.allow_host(name, host).unwrap();
    }
    hosts
}

/// Repeats `take` with the numbers from 0 until the node refuses it with `cause`, which must happen within
/// `attempts_max`. Returns how often it has succeeded.
#[track_caller]
pub fn take_all<T>(attempts_max: usize, cause: &str, mut take: impl FnMut(usize) -> Reply<T>) -> usize {
    let refusal = (0..attempts_max).find_map(|number| Some((number, take(number).err()?)));
    let Some((count, error)) = refusal else { panic!("{attempts_max} requests have not reached the limit") };
    assert_refused::<()>(Err(error), cause);
    count
}

#[track_caller]
pub fn assert_refused<T: Debug>(reply: Reply<T>, cause: &str) {
    let error = reply.unwrap_err();
    assert!(error.detail.cause.contains(cause), "{error}");
}

impl Tenants {
    /// Starts a node in a [`configured`] directory, and creates the projects.
    pub fn start(sections: &str, device_size: &str) -> Self {
        let dir = configured(sections, device_size);
        Self::on(dir.start(), dir)
    }

    /// Creates the projects on a running node. They adopt the objects that have their names.
    pub fn on(node: Node, dir: NodeDir) -> Self {
        let [acme, shop] = ["acme", "shop"].map(|project| {
            run(&node, &format!("project create {project} --yes"));
            let options = format!("--role operator --project {project}");
            Client::new(&node.api, token(&dir, &node, project, &options))
        });
        Self { node, dir, acme, shop }
    }

    pub fn nvme_options(&self, host: &str, target: &str) -> HostOptions {
        HostOptions { hostnqn: host_request(host).nqn.unwrap(), ..self.node.host(target) }
    }

    pub fn log_in(&self, host: &str, target: &str) -> Result<Initiator, LoginStatus> {
        Initiator::login(&self.node.iscsi, &initiator_name(host), Some(&iqn(target)))
    }

    /// Has `shop` create the volume `name` with its own token, connect over both protocols, and read over each what it
    /// has written over the other. Returns its iSCSI session.
    pub fn assert_shop_works(&self, name: &str) -> Initiator {
        let hosts = export(&self.shop, name, 1);
        let mut host = Host::connect_for(&self.nvme_options(&hosts[0], name), MIB).unwrap();
        let mut session = self.log_in(&hosts[0], name).unwrap();
        session.clear_attention(1);

        // The largest transfer needs a buffer of the scarcest size.
        let mut data = noise(MIB);
        let blocks = (MIB / 512) as u32;
        let written = host.call(io::write(1, 0, blocks, false), Data::ToController(MIB as u32), &data);
        assert_eq!(written.0, Status::SUCCESS);
        assert_eq!(session.read(1, 0), data[..512]);
        data[..512].fill(7);
        assert_eq!(session.write(1, 0, &data[..512]).status, GOOD);
        let (status, read) = host.call(io::read(1, 0, blocks), Data::FromController(MIB as u32), &[]);
        assert!(status == Status::SUCCESS && read == data, "{status:?}");
        session
    }
}
