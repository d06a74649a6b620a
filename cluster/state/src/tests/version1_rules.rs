//! The rules of cluster version 1 must give the same results as in the release that introduced them. Otherwise the
//! members of a cluster that is being upgraded would diverge.

use crate::testing::*;
use crate::*;

const NODES: u64 = 7;
const EMPTY: &str = r#"{"format_version":5,"applied":0,"volumes":{},"groups":{},"targets":{},"hosts":{},"discovery_generation":0}"#;

/// Applies a pseudo-random history. A change to it invalidates the recorded digests.
struct History {
    state: State,
    counter: u64,
}

impl History {
    fn pick(&mut self, count: u64) -> u64 {
        self.counter += 1;
        u64::from_le_bytes(*SecretHash::of(&self.counter.to_le_bytes()).0.first_chunk().unwrap()) % count
    }

    fn node(&mut self) -> NodeId {
        NodeId(1 + self.pick(NODES))
    }

    fn group_action(&mut self) -> Action {
        let group = name(&format!("g{}", self.pick(8)));
        let volume = volume_name(&format!("{group}/{}", self.pick(2)));
        let snapshot = snapshot_name(&format!("{group}@a"));
        let [replicas, min_replicas] =
            [5, 12].map(|of| Some(self.pick(of) as u8).filter(|it| (1..=4).contains(it)));
        let domain = ["node", "rack", "device", "", "", ""][self.pick(6) as usize].parse().ok();
        let id = self.state.groups().get(&group).map_or(GroupId(0), |group| group.id);
        match self.pick(16) {
            0..=4 => Action::CreateVolume(NewVolume {
                id: VolumeId(Uuid::from_u128(self.counter.into())),
                backing: Backing::Log { thick: self.pick(3) == 0 },
                size_bytes: Some((1 + self.pick(900)) << 30),
                replicas,
                min_replicas,
                failure_domain: domain,
                ..log_volume(volume.as_str())
            }),
            5 | 6 => Action::DeleteVolume { volume },
            7 => Action::CreateSnapshot { snapshot, id: None },
            8 => Action::DeleteSnapshot { snapshot },
            9 => Action::RestoreSnapshot { snapshot, force: true },
            10 => Action::MoveGroup { group, to: self.node() },
            11 => Action::ResizeVolume { volume, size_bytes: (1 + self.pick(900)) << 30, allow_shrink: true },
            12 => Action::UpdateLane { group: id, lane: 0, update: LaneUpdate::IssueEpoch { above: 0 } },
            _ => Action::SetGroupPolicy {
                group,
                compression: None,
                replicas,
                erasure_code: None,
                min_replicas,
                failure_domain: domain,
            },
        }
    }

    fn node_action(&mut self, node: NodeId) -> Action {
        let device = NewDevice {
            size_bytes: Some((1 + self.pick(3)) << 40),
            ..device_on(node, ["/a", "/b"][self.pick(2) as usize])
        };
        match self.pick(12) {
            0..=3 => Action::AddDevice(device),
            4 => Action::FailDevice { device: device.id, cause: "test".into() },
            5 => Action::ReopenDevice { device: device.id, clear_failure: true },
            6 => Action::DrainDevice { device: device.id },
            7 => Action::GrowDevice { device: device.id, size_bytes: 4 << 40 },
            8 => Action::ReplaceNode { node: self.node() },
            _ => {
                let labels = [(name("rack"), Some(self.pick(4).to_string()))].into();
                Action::UpdateNode { node, change: NodeChange { labels, ..NodeChange::default() } }
            }
        }
    }

    fn step(&mut self) {
        let (node, kind) = (self.node(), self.pick(200));
        let action = match kind {
            0 => return drop(self.state.remove_node(node, TIME_MS)),
            1..=6 => return drop(self.state.end_incarnation(node)),
            7..=29 if self.state.incarnation_of(node).is_none() && self.state.check_member(node).is_ok() => {
                return drop(self.state.begin_incarnation(node, self.counter));
            }
            7..=109 => {
                let tombstones = self.state.tombstones_of(node).copied().collect();
                let finish = self.state.next_intent(node).map(|intent| result_of(&self.state, intent));
                return drop(propose(
                    &mut self.state,
                    node,
                    finish.unwrap_or(Change::ClearTombstones { tombstones }),
                ));
            }
            110..=144 => self.node_action(node),
            _ => self.group_action(),
        };
        let reachable = (1..=NODES).map(NodeId).filter(|_| self.pick(8) > 0).collect();
        let placement =
            Placement { node: Some(self.node()).filter(|_| kind % 8 == 0), reachable, spread: true };
        let proposer = self.state.node_of(&action).filter(|_| action.is_report()).unwrap_or(node);
        let change = Change::submit(&self.state, action, placement);
        drop(propose(&mut self.state, proposer, change));
    }
}

fn digest(seed: u64) -> String {
    let mut state = State::decode(EMPTY.as_bytes()).unwrap();
    state.found(new_cluster("cluster"), new_node(N1), TIME_MS).unwrap();
    for node in (2..=NODES).map(NodeId) {
        let token = SecretHash::of(&node.0.to_le_bytes());
        perform(
            &mut state,
            N1,
            Action::CreateJoinToken { hash: token, expires_at_ms: TIME_MS + 1, reusable: false },
        );
        perform(&mut state, node, Action::JoinNode { token, node: new_node(node) });
    }
    let (mut history, mut digest) = (History { state, counter: seed << 32 }, [0; 32]);
    for step in 0..1000 {
        history.step();
        if step % 25 == 24 {
            digest = SecretHash::of(&[digest, history.state.hash().0].concat()).0;
        }
    }
    hex::encode(&digest[..4])
}

#[test]
fn rules_of_version_1_do_not_change() {
    // Recorded by running this test in the last build without cluster version 2.
    let recorded = "3842e02a de213041 e898d588 21465a1b 4004410e 17a9d137 7fed20d4 2de861c5 \
        3329a163 27414cfc 1d4ecb21 fbf3f717 f010048d 71bdeba4 93422249 16655057 \
        663e72fe ea9dcc72 8992fe1f 5bf79300 dc78897a 6b7d9732 87d9b393 1cd0b827 \
        d03dcfb9 00c9d645 a875e91f 71cc41eb f17626b3 cce241e1 d1a2c860 f495c23e \
        cbc039cb 4658b92a afd08851 ac943dc8 87a2da95 0f81dc4b 076528ca 023dc261 \
        0c602df9 ce0014dc aeb06e11 a0160076 67dede95 3239d73d 9adbbc59 d053136e";
    assert_eq!((0..48).map(digest).collect::<Vec<_>>().join(" "), recorded);
}
