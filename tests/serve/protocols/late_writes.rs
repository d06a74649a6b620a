//! A host with two controllers writes to a pass-through or memory volume. To the node, a write in the controller that
//! did not write last looks like one that the network has delayed.

use ashlar_api::Backing;
use ashlar_nvmeof::wire::Status;

use crate::attach::writes;
use crate::harness::node::{NodeDir, volume};

#[test]
fn a_write_that_may_be_late_ends_the_session_of_a_host_without_probes() {
    let dir = NodeDir::new();
    let node = dir.start();
    node.client.create_volume(&volume("memory", Backing::Memory, Some(1 << 20))).unwrap();
    node.image("image", &dir.image("disk.raw", 1 << 20));
    for name in ["memory", "image"] {
        node.target(name, &[name]);
        let (mut abandoned, mut retrying) = (node.connect(name), node.connect(name));
        assert_eq!(retrying.write(1, 0, &[2; 512]), Status::SUCCESS);
        assert!(!writes(&mut abandoned, 1), "{name}");
        assert_eq!(retrying.read(1, 0, 512), [2; 512], "{name}");
        assert!(writes(&mut retrying, 3) && writes(&mut node.connect(name), 4), "{name}");
    }
    node.stop();
}
