//! Findings about snapshot schedules, mirrors and disaster recovery.

definitions! {
    SCHEDULED_SNAPSHOT_FAILING = "scheduled_snapshot_failing", Warning, Group,
    "The owner of a group cannot take a scheduled snapshot. Typical causes are an exceeded quota, a full pool \
     and too few replica nodes.",
    remedy "Remove the cause that the finding names. The schedule retries at least once a minute." [];

    SCHEDULED_SNAPSHOT_OVERDUE = "scheduled_snapshot_overdue", Warning, Group,
    "The owner of a group has neither taken a scheduled snapshot nor reported a failure. The owner is down, \
     or its clock is wrong.",
    remedy "Start or reconnect the group's owner, and make sure that the clocks of the nodes agree." [];

    REMOTE_UNREACHABLE = "remote_unreachable", Warning, Remote,
    "A paired cluster does not answer this node, or no longer accepts the pairing. The lag of its mirrors may \
     grow. Hosts are not affected.",
    remedy "Start the other cluster, or repair the network to its API. Transfers resume by themselves." [],
    remedy "If either cluster was recovered or has removed the other, pair them again. `ashlar remote token \
            NAME --replace` on the other cluster prints the token."
        ["ashlar remote add {remote} TOKEN --replace"];

    MIRROR_SPLIT_BRAIN = "mirror_split_brain", Degraded, Group,
    "Both sides of a mirror have writes that the other side lacks. Neither side is overwritten, and nothing \
     is mirrored until you choose one. The finding remains while the other cluster is unreachable.",
    remedy "Choose the side whose writes you can do without, and stop its hosts. Run this command only in \
            that cluster, while it reaches the other. A snapshot retains the discarded writes."
        ["ashlar mirror demote {group} --detach --discard"];

    MIRROR_BOTH_PRIMARY = "mirror_both_primary", Warning, Group,
    "Both sides of a mirror are primaries, as after the return of a failed site. Nothing is mirrored, and \
     writes to both sides cause a split brain.",
    remedy "Stop the hosts of the outdated side. Run this command only in that cluster. The command is \
            refused if it would lose writes."
        ["ashlar mirror demote {group} --detach"];

    MIRROR_WITHOUT_PRIMARY = "mirror_without_primary", Warning, Group,
    "Neither side of a mirror is a primary, so no host can use the group. Both sides were demoted at once, or \
     the control state of the primary was rolled back.",
    remedy "Run this command only in the cluster that was the primary last."
        ["ashlar mirror promote {group} --force"];

    MIRROR_SUSPENDED = "mirror_suspended", Warning, Group,
    "A replica is neither served nor overwritten, because the control state was rolled back. That state \
     cannot know whether the group has been promoted since.",
    remedy "If the group is still meant to be a replica, demote it. A snapshot retains any data that the \
            primary lacks."
        ["ashlar mirror demote {group} --discard"],
    remedy "Only if the group had been promoted, open it unchanged. A group that was a replica may hold part \
            of a transfer."
        ["ashlar mirror promote {group} --force"];

    MIRROR_ONE_SIDED = "mirror_one_sided", Warning, Group,
    "The remote does not have its side of a mirror. The mirror was disabled there, or enabling it was \
     interrupted. No current replica exists.",
    remedy "End this side too. The group keeps its data, unless it is a replica without a complete snapshot. \
            You can then enable a new mirror."
        ["ashlar mirror disable {group}"];

    MIRROR_FAILING = "mirror_failing", Warning, Group,
    "An error in this cluster stops a mirror. Typical causes are a full pool, an exceeded quota and an \
     unavailable group. The replica keeps its last complete snapshot.",
    remedy "Remove the cause that the finding names. The mirror retries by itself." [];

    MIRROR_STOPPED_ON_REMOTE = "mirror_stopped_on_remote", Warning, Group,
    "The other side of a mirror is paused, suspended or failing. Only an operator of the other cluster can \
     change that.",
    remedy "Run `ashlar status` in the other cluster, and follow the remedy of its finding about the mirror." [];

    MIRROR_PAUSED = "mirror_paused", Warning, Group,
    "An operator has paused this side of a mirror. The lag grows until the mirror is resumed.",
    remedy "Resume the mirror when the reason for the pause has ended."
        ["ashlar mirror resume {group}"];

    MIRROR_LAGGING = "mirror_lagging", Warning, Group,
    "The snapshot of a replica is older than 2 intervals, and older than 20 s. The link or the replica is too \
     slow for the rate of changes.",
    remedy "Give the link more bandwidth, or wait until the hosts write less. The mirror catches up by \
            itself." [];

    MIRROR_IN_TRANSITION = "mirror_in_transition", Warning, Group,
    "A mirror is making a full copy, or its sides are changing their roles. A replica cannot be promoted \
     before its first copy is complete.",
    remedy "Wait. This command shows the progress."
        ["ashlar mirror show {group}"];

    MIRROR_TARGETS_OUTDATED = "mirror_targets_outdated", Warning, Group,
    "A replica cannot copy the targets and hosts of its primary, usually because they are too many. The data \
     is still mirrored, but a promotion would activate outdated targets and hosts, or none.",
    remedy "Remove the cause that the finding names, for example by allowing fewer hosts on the primary's \
            targets. The replica retries every 30 s." [];

    RECOVERY_WITHOUT_STATE = "recovery_without_state", Unavailable, Cluster,
    "A recovery has found no usable copy of the control state. A node without a control state trusts only the \
     disks that its configuration lists.",
    remedy "List exactly the node's devices as `[[device]]` in its configuration, and start the recovery \
            again. Never list the disk of a pass-through volume." [];

    RECOVERY_INCOMPLETE = "recovery_incomplete", Unavailable, Cluster,
    "A recovery has not seen all devices, or has passed over a disk. Any of them may have a newer control \
     state, so the cluster serves nothing.",
    remedy "Follow the remedies of the other findings. The recovery then ends by itself." [],
    remedy "If the absent devices are lost, and the disks that were passed over do not matter, continue \
            without them. The command first says which data is at risk."
        ["ashlar cluster resume"];

    RECOVERY_WAITS_FOR_NODE = "recovery_waits_for_node", Unavailable, Node,
    "A recovery waits for a node that has devices, and has not joined the new quorum.",
    remedy "Save a token from `ashlar cluster join-token` in a file, and start the node with `ashlar serve \
            --join-file FILE`." [];

    RECOVERY_WAITS_FOR_DEVICES = "recovery_waits_for_devices", Unavailable, Node,
    "A node has joined a recovery, but has not found all of its devices.",
    remedy "Connect the disks to the node. The node searches for them every 2 s." [];

    RECOVERY_DISK_PASSED_OVER = "recovery_disk_passed_over", Unavailable, Node,
    "A recovery cannot use the control state on a disk. The disk is unreadable, damaged or not listed in the \
     configuration, or belongs to another cluster or history.",
    remedy "Disconnect a disk that is not a device of this cluster. Make sure that the node's configuration \
            lists exactly its devices, and restart the node if you change the list." [];

    RECOVERY_LEFT_UNKNOWN_GROUPS = "recovery_left_unknown_groups", Warning, Node,
    "A node has data of groups that the recovered control state does not list, and that cannot be listed from \
     their descriptions on the devices until the obstacle in the detail is removed. That data is retained, and unused \
     deduplicated blocks and bases of clones are not freed.",
    remedy "To get the groups back, recover the cluster again from a newer backup or device. That loses the \
            configuration changes since the first recovery." [],
    remedy "Only if those groups are not needed, start the node once with `ashlar serve --drop-newer`. That \
            deletes their data for good." [];
}
