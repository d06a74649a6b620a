//! Copies that do not fit into a pool of 1 GiB, and the remedies for low space.

use std::ops::Range;

use ashlar_api::{MirrorState, codes};
use ashlar_load::client::{Data, io};
use ashlar_nvmeof::wire::Status;
use ashlar_sim::Prng;

use crate::harness::node::TRANSFER_BYTES;
use crate::protection::mirror::site::{MIB, Site};

const SECTOR_BYTES: usize = 512;
/// Parts of the errors of work that is refused, and of work that is stopped.
const REFUSED: &str = "too little free space for a copy of";
const STOPPED: &str = "too little free space for background work";

/// Returns the data of every transfer. Its blocks cannot be compressed.
fn noise() -> Vec<u8> {
    let mut rng = Prng::split(1, "noise", 0);
    (0..TRANSFER_BYTES).map(|_| rng.below(256) as u8).collect()
}

fn create(site: &Site, name: &str, nsid: u32, options: &str) {
    site.run(&format!("volume create {name} --size 1GiB {options}"));
    site.run(&format!("target attach t {name} --nsid {nsid}"));
}

#[track_caller]
fn write(site: &Site, nsid: u32, mibs: Range<usize>) {
    let mut host = site.node().connect("t");
    let data = noise();
    for offset in (mibs.start * MIB..mibs.end * MIB).step_by(TRANSFER_BYTES) {
        let write =
            io::write(nsid, (offset / SECTOR_BYTES) as u64, (TRANSFER_BYTES / SECTOR_BYTES) as u32, false);
        let (status, _) = host.call(write, Data::ToController(TRANSFER_BYTES as u32), &data);
        assert_eq!(status, Status::SUCCESS, "at {} MiB", offset / MIB);
    }
}

#[track_caller]
fn verify(site: &Site, nsid: u32, mibs: Range<usize>) {
    let mut host = site.node().connect("t");
    let data = noise();
    for mib in mibs {
        assert_eq!(
            host.read(nsid, (mib * MIB / SECTOR_BYTES) as u64, SECTOR_BYTES as u32),
            data[..SECTOR_BYTES]
        );
    }
}

fn await_free_mib(site: &Site, mib: usize) {
    site.node().wait_until(&format!("{mib} MiB are free"), || {
        site.node().client.status().unwrap().capacity.classes["any"].node_free_bytes.values().sum::<u64>()
            >= (mib * MIB) as u64
    });
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn copies_that_do_not_fit_leave_nothing_and_low_space_has_remedies() {
    let site = Site::with_device("1GiB");
    let node = site.node();
    create(&site, "db", 1, "");
    write(&site, 1, 0..400);
    let image = site.dir.path("image");
    std::fs::write(&image, noise().repeat(400 * MIB / TRANSFER_BYTES)).unwrap();
    std::fs::create_dir(site.dir.path("backups")).unwrap();
    site.run(&format!("backup repository add r file://{}", site.dir.path("backups").display()));
    site.run("snapshot create db@s");
    site.run("backup create db@s");
    for copy in
        ["backup restore db@s --to copy".to_owned(), format!("volume import {} copy", image.display())]
    {
        // The size of compressed data is not known beforehand.
        for (options, cause) in [("", REFUSED), ("--compress lz4", STOPPED)] {
            site.refuses(&format!("{copy} {options}"), cause);
            assert_eq!(node.client.volumes().unwrap().volumes.len(), 1);
            await_free_mib(&site, 300);
        }
    }
    site.run("volume clone db@s copy");
    site.refuses("volume flatten copy", REFUSED);

    site.run("target attach t copy --nsid 2");
    write(&site, 2, 0..160);
    site.run("target detach t copy");
    node.await_remedy(&codes::space::SPACE_LOW, 2).follow(node, &[("UNUSED_VOLUME", "copy")]);
    write(&site, 1, 400..600);
    let disk = site.dir.image("new", 1 << 30);
    node.await_remedy(&codes::space::SPACE_LOW, 1).follow(node, &[("NEW_DISK", disk.to_str().unwrap())]);
    verify(&site, 1, 0..600);
}

#[test]
#[ignore = "slow: the full tier runs it"]
fn a_mirror_that_does_not_fit_frees_its_data_and_waits() {
    let (a, b) = Site::pair_of(Site::new(), Site::with_device("1GiB"));
    create(&b, "db", 1, "");
    write(&b, 1, 0..400);
    create(&a, "vm", 1, "--compress lz4");
    write(&a, 1, 0..400);
    // With this compressible data, the logical size will exceed even the enlarged pool.
    let image = a.dir.path("image");
    std::fs::write(&image, vec![1; 600 * MIB]).unwrap();
    a.run(&format!("volume import {} vm/ones", image.display()));
    a.run("mirror enable vm --to b --interval 1h");
    // The first transfer is admitted, because the group compresses.
    b.node().wait_until("the second transfer is refused", || {
        // architecture: allows wording, because the wait is the assertion
        b.view().finding.and_then(|it| it.detail).is_some_and(|detail| detail.contains(REFUSED))
    });
    assert_eq!(b.view().state, MirrorState::Failed);
    write(&b, 1, 400..600);
    b.run(&format!("device add {} --size 1GiB", b.dir.path("new").display()));
    b.wait_for(MirrorState::Ok);
    b.run("mirror disable vm -y");
    b.run("target attach t vm --nsid 2");
    verify(&b, 1, 0..600);
    verify(&b, 2, 0..400);
}
