//! Replays command sequences that real hosts are known to send, byte for byte, from scripts against a running
//! node.
//!
//! Each script line has one of these forms, and `#` starts a comment:
//!
//! ```text
//! host NAME IQN                        logs in an initiator and clears its unit attentions
//! crash                                kills and restarts the node, and logs all initiators in again
//! NAME LUN reset                       LOGICAL UNIT RESET
//! NAME LUN CDB [out DATA] [in BYTES] -> ANSWER [DATA]
//! ```
//!
//! A CDB is a list of hexadecimal bytes. So is `DATA`, which also allows `00*512` for a repeated byte,
//! `naa:1` for the NAA designator of LUN 1, `group:1` for the number of its target port group and, in
//! expected data, `..` for any byte. The returned data must start with the expected bytes. `ANSWER` is
//! `good`, `conflict`, or a sense key with its additional sense code and qualifier: `e/1d/00`.

use std::collections::BTreeMap;
use std::time::Duration;

use ashlar_state::Backing;

use crate::harness::initiator::*;
use crate::harness::node::{Node, NodeDir, volume};

const VOLUME_BYTES: u64 = 64 << 20;

/// The SCSI status with which a target requests a retry.
const BUSY: u8 = 8;
const BUSY_RETRIES_MAX: u32 = 100;

/// The state of a running script.
struct Replay {
    dir: NodeDir,
    node: Option<Node>,
    names: BTreeMap<String, String>,
    hosts: BTreeMap<String, Initiator>,
    naa: Vec<Vec<u8>>,
    groups: Vec<Vec<u8>>,
}

impl Replay {
    /// Starts a node with a target of two volumes: log-structured if `engine` is true, and pass-through
    /// otherwise.
    fn begin(engine: bool) -> Self {
        let dir = NodeDir::new();
        let disk = dir.path("disk0");
        let text = std::fs::read_to_string(dir.config()).unwrap();
        let device = format!("[[device]]\nfile = {disk:?}\nsize = \"1GiB\"\n");
        std::fs::write(dir.config(), text + &device).unwrap();
        let node = dir.start();
        // Both log-structured volumes belong to one group.
        let names = if engine { ["vm/one", "vm/two"] } else { ["one", "two"] };
        for name in names {
            if engine {
                let backing = Backing::Log { thick: false };
                node.client.create_volume(&volume(name, backing, Some(VOLUME_BYTES))).unwrap();
            } else {
                node.image(name, &dir.image(name, VOLUME_BYTES));
            }
        }
        node.target("vm", &names);
        node.client.set_any_host("vm", true).unwrap();
        let (names, hosts) = (BTreeMap::new(), BTreeMap::new());
        let mut replay = Self { dir, node: Some(node), names, hosts, naa: Vec::new(), groups: Vec::new() };
        let mut probe = replay.log_in("iqn.2014-08.org.example:scout");
        replay.naa = [1, 2].map(|lun| designator(&mut probe, lun, 3)).to_vec();
        replay.groups = [1, 2].map(|lun| designator(&mut probe, lun, 5)[2..].to_vec()).to_vec();
        replay
    }

    fn log_in(&self, iqn: &str) -> Initiator {
        let node = self.node.as_ref().expect("the command runs");
        let mut initiator = Initiator::login(&node.iscsi, iqn, Some("iqn.2026-11.io.ashlar:vm")).unwrap();
        [1, 2].into_iter().for_each(|lun| initiator.clear_attention(lun));
        initiator
    }

    fn line(&mut self, line: &str) {
        let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
        match &words[..] {
            [] => {}
            ["host", name, iqn] => {
                self.names.insert((*name).to_owned(), (*iqn).to_owned());
                self.hosts.insert((*name).to_owned(), self.log_in(iqn));
            }
            ["crash"] => {
                self.hosts.clear();
                self.node.take().expect("the command runs").crash();
                self.node = Some(self.dir.start());
                self.hosts = self.names.iter().map(|(name, iqn)| (name.clone(), self.log_in(iqn))).collect();
            }
            [name, lun, "reset"] => self.host(name).reset(lun.parse().expect("a LUN")),
            [name, lun, rest @ ..] => {
                let (asked, answer) = split(rest, "->");
                let (asked, take) = split(asked, "in");
                let (cdb, out) = split(asked, "out");
                let (cdb, out) = (self.bytes(cdb), self.bytes(out));
                let take = take.first().map_or(0, |bytes| bytes.parse().expect("a number of bytes"));
                let lun = lun.parse().expect("a LUN");
                let mut ended = self.host(name).command(lun, &cdb, &out, take);
                // Retry on BUSY, as hosts do.
                for _ in 0..BUSY_RETRIES_MAX {
                    if ended.status != BUSY {
                        break;
                    }
                    std::thread::sleep(Duration::from_millis(20));
                    ended = self.host(name).command(lun, &cdb, &out, take);
                }
                assert_eq!(describe(&ended), answer[0], "{ended:?}");
                self.compare(&ended.data, &answer[1..]);
            }
            _ => panic!("no such line"),
        }
    }

    /// Returns the sum of a metric over all its labels.
    fn sum(&self, name: &str) -> u64 {
        let metrics = self.node.as_ref().expect("the command runs").metrics();
        let labelled = |line: &&str| line.strip_prefix(name).is_some_and(|rest| rest.starts_with('{'));
        let value = |line: &str| line.rsplit(' ').next().and_then(|value| value.parse().ok());
        metrics.lines().filter(labelled).map(|line| value(line).unwrap_or(0)).sum()
    }

    fn host(&mut self, name: &str) -> &mut Initiator {
        self.hosts.get_mut(name).expect("a host of the script")
    }

    /// Expands one word of data into bytes. `None` matches any byte.
    fn word(&self, word: &str) -> Vec<Option<u8>> {
        let byte = |text: &str| match text {
            ".." => None,
            _ => Some(u8::from_str_radix(text, 16).expect("a byte in hexadecimal")),
        };
        for (name, of) in [("naa:", &self.naa), ("group:", &self.groups)] {
            if let Some(lun) = word.strip_prefix(name) {
                let lun: usize = lun.parse().expect("a LUN");
                return of[lun - 1].iter().copied().map(Some).collect();
            }
        }
        match word.split_once('*') {
            Some((of, times)) => vec![byte(of); times.parse().expect("a number of bytes")],
            None => vec![byte(word)],
        }
    }

    fn bytes(&self, words: &[&str]) -> Vec<u8> {
        words.iter().flat_map(|word| self.word(word)).map(|byte| byte.expect("a literal byte")).collect()
    }

    fn compare(&self, data: &[u8], words: &[&str]) {
        let expected: Vec<_> = words.iter().flat_map(|word| self.word(word)).collect();
        assert!(data.len() >= expected.len(), "{} bytes: {data:02x?}", data.len());
        for (at, (byte, expected)) in data.iter().zip(expected).enumerate() {
            assert!(expected.is_none_or(|expected| expected == *byte), "byte {at}: {data:02x?}");
        }
    }
}

/// Splits `words` into those before and after `at`. If `at` is absent, the second part is empty.
fn split<'a, 'b>(words: &'a [&'b str], at: &str) -> (&'a [&'b str], &'a [&'b str]) {
    match words.iter().position(|word| *word == at) {
        Some(at) => (&words[..at], &words[at + 1..]),
        None => (words, &[]),
    }
}

fn describe(ended: &Response) -> String {
    match (ended.status, ended.sense) {
        (GOOD, _) => "good".to_owned(),
        (RESERVATION_CONFLICT, _) => "conflict".to_owned(),
        (_, Some((key, asc))) => format!("{key:x}/{:02x}/{:02x}", asc >> 8, asc & 0xFF),
        (status, None) => format!("status {status:02x}"),
    }
}

/// Returns the logical unit's VPD designator of type `kind` (SPC-4, section 7.8.6): 3 for NAA, 5 for target
/// port group.
fn designator(host: &mut Initiator, lun: u16, kind: u8) -> Vec<u8> {
    let page = host.command(lun, &[0x12, 1, 0x83, 1, 0, 0], &[], 256).data;
    let mut rest = &page[4..];
    while rest[1] & 0xF != kind {
        rest = &rest[4 + usize::from(rest[3])..];
    }
    rest[4..4 + usize::from(rest[3])].to_vec()
}

fn replay(script: &str, engine: bool) {
    let mut replay = Replay::begin(engine);
    for (number, line) in script.lines().enumerate() {
        // Printed only if the test fails.
        println!("line {}: {line}", number + 1);
        replay.line(line);
    }
    replay.hosts.clear();
    replay.node.take().expect("the command runs").stop();
}

/// Copies everything that the test below writes from LUN 1 to the same offset of LUN 2.
const CLONE: &str = "esx1 2 83 00 00 00 00 00 00 00 00 00 00 00 00 6c 00 00 out 02 10 00 40 00*4 00 00 00 1c 00*4 \
    e4 00 00 00 01 03 00 10 naa:1 00*6 02 00 e4 00 00 00 01 03 00 10 naa:2 00*6 02 00 \
    02 00 00 18 00 00 00 01 00 00 08 00 00*8 00*8 -> good";

/// EXTENDED COPY between two volumes of a group shares the existing blocks.
#[test]
fn a_clone_in_another_volume_takes_no_space() {
    const MIB: u64 = 1 << 20;
    let mut replay = Replay::begin(true);
    replay.line("host esx1 iqn.1998-01.com.vmware:esx1");
    for part in 1..=16 {
        // Avoid zeros, which need not be mapped.
        let (high, low) = ((part - 1) / 2, (part - 1) % 2 * 0x80);
        replay.line(&format!(
            "esx1 1 2a 00 00 00 {high:02x} {low:02x} 00 00 80 00 out {part:02x}*65536 -> good"
        ));
    }
    let takes = |replay: &Replay, mapped| {
        let node = replay.node.as_ref().expect("the command runs");
        node.wait_until("the mapped bytes are reported", || {
            replay.sum("ashlar_volume_logical_bytes") == mapped
        });
        // Shared bytes are accounted with a short delay.
        let live = || replay.sum("ashlar_group_stored_bytes") + replay.sum("ashlar_group_shared_bytes");
        node.wait_until("the data is stored only once", || (MIB..MIB * 9 / 8).contains(&live()));
    };
    takes(&replay, MIB);
    replay.line(CLONE);
    takes(&replay, 2 * MIB);
    replay.line("esx1 2 28 00 00 00 07 80 00 00 01 00 in 512 -> good 10*512");
}

#[test]
fn two_esxi_hosts_use_a_datastore() {
    replay(include_str!("vmfs"), true);
    replay(include_str!("vmfs"), false);
}

#[test]
fn a_failover_cluster_validates_its_disk() {
    replay(include_str!("cluster"), true);
    replay(include_str!("cluster"), false);
}
