//! Findings about the availability and the redundancy of groups and volumes.

definitions! {
    GROUP_UNAVAILABLE = "group_unavailable", Unavailable, Group,
    "A group waits for a node, a device, free space or the control state. Some of its data cannot be read or written \
     meanwhile. A group is also unavailable for a moment while its owner opens the group or one of its volumes.",
    remedy "Clear the findings about the group's nodes and devices, which `ashlar status` lists. The group then \
            continues by itself." [];

    GROUP_INCOMPLETE = "group_incomplete", Unavailable, Group,
    "A group stays closed, because its reachable replicas lack acknowledged writes or may lack them. Too few nodes \
     have joined after a recovery, a disk was abandoned or replaced by an older copy, or the log is corrupt.",
    remedy "Bring back the group's other nodes and original disks. After a recovery, the nodes must join again." [],
    remedy "Only if no better replica can return, stop the group's hosts and continue with the data that is left. The \
            command first says what will be lost."
        ["ashlar group salvage {group}"];

    GROUP_DIVERGED = "group_diverged", Unavailable, Group,
    "A group has stopped, because its replicas have two histories. The usual reason is that a node was rolled back. \
     Both histories are retained until you choose one.",
    remedy "Stop the group's hosts, and name a node with the history to keep. The command first says what will be lost."
        ["ashlar group salvage {group} --keep NODE"];

    GROUP_LOST = "group_lost", Unavailable, Group,
    "The cluster has no usable data of a group. All nodes of the group were removed by force, or a salvage has found \
     no checkpoint on any replica. Only a backup or a mirror can have the data.",
    remedy "Only if none of its disks can return, detach the group's volumes from their targets, and delete the group. \
            Its backups are not deleted."
        ["ashlar group delete {group}"];

    TOO_FEW_REPLICAS = "too_few_replicas", Unavailable, Group,
    "A group has a complete replica, but fewer replicas than its writes need. Writes wait, and continue when a node \
     returns. With a lower minimum, one further failure can destroy the new writes.",
    remedy "If no node of the group can return in time, continue with less redundancy. Raise the minimum again later."
        ["ashlar group set {group} --min-replicas {replicas}"];

    GROUP_DEGRADED = "group_degraded", Degraded, Group,
    "A group lacks a replica or a shard, and no rebuild is running. All data is accessible. The rebuild starts by \
     itself within seconds once the nodes and devices of the group work and have free space.",
    remedy "Bring back any node or device of the group that is missing. The rebuild then starts by itself." [];

    GROUP_REBUILDING = "group_rebuilding", Degraded, Group,
    "Data of a group is being copied to restore its redundancy. That follows an outage, the loss of a disk, or a \
     change of the group's policy. Until the copy is complete, the group survives fewer failures than its policy says.",
    remedy "Keep all nodes running until the copy is complete. `ashlar status --watch` waits for that." [];

    STRIPES_UNDERSIZED = "stripes_undersized", Warning, Group,
    "An erasure-coded group has written stripes with shards missing. A node or device was absent, and the pool had no \
     space to keep the data as replicas. These stripes survive fewer failures, possibly none, until they are rebuilt.",
    remedy "Bring back or replace the missing nodes and devices. Keep all others running until the rebuild has ended." [];

    DEPENDENCY_IMPAIRED = "dependency_impaired", Degraded, Group,
    "A group reads blocks from another group that is degraded or unavailable. The other group has the origin of a \
     clone, or is the block store of a dedup domain.",
    remedy "Clear the findings of the other group. `ashlar why GROUP` lists them." [];

    WEAK_CLONE_ORIGIN = "weak_clone_origin", Warning, Volume,
    "A clone inherits blocks from a group that survives fewer failures than the clone's own group. The volume and its \
     group show this finding; the status of the cluster does not.",
    remedy "Copy the inherited blocks into the clone's own group." ["ashlar volume flatten {volume}"];

    VOLUME_LOST = "volume_lost", Unavailable, Volume,
    "A salvage or a recovery has returned a group to a state that lacks a volume, or the origin of a clone. Only a \
     backup or a mirror can have the lost data.",
    remedy "Detach the volume from its targets, and delete the volume. Its backups are not deleted."
        ["ashlar volume delete {volume}"];

    MEMORY_VOLUME_TOO_LARGE = "memory_volume_too_large", Unavailable, Volume,
    "A node has started with too little memory for a memory volume. The volume holds no data, because memory volumes \
     are empty after every start.",
    remedy "Detach the volume from its targets, and delete the volume. A smaller one can take its place."
        ["ashlar volume delete {volume}"];

    PASS_THROUGH_MISSING = "pass_through_missing", Unavailable, Volume,
    "A node cannot find the disk or file of a pass-through volume. Its path leads nowhere, to a different disk, or to \
     one that the node cannot identify. The node neither serves nor changes such a disk.",
    remedy "Reconnect the volume's disk, or mount its file system. The volume then returns by itself." [],
    remedy "To serve another disk or a copy instead, unmount the volume on its hosts, and name that disk. Hosts can \
            then read and overwrite its contents."
        ["ashlar volume reopen {volume} --image PATH"];

    PASS_THROUGH_UNUSABLE = "pass_through_unusable", Unavailable, Volume,
    "A node cannot use the disk or file of a pass-through volume. Another program holds the disk, the node may not \
     open it, or its size or another property has changed.",
    remedy "Give the node sole access to the disk, and restore the disk's size and settings. The volume then returns \
            by itself." [];

    PASS_THROUGH_READ_ONLY = "pass_through_read_only", Unavailable, Volume,
    "The disk or file of a writable pass-through volume refuses writes. The disk is write-protected, or its file system \
     has become read-only. A volume that was already open still serves reads.",
    remedy "Look for the reason in the node's kernel log, and make the disk writable. The finding ends when a write of \
            a host succeeds, at the latest." [];

    PASS_THROUGH_FAILED = "pass_through_failed", Unavailable, Volume,
    "The disk of a pass-through volume has failed a write, or was removed with writes in its cache. Unflushed writes may \
     be lost. The volume rejects writes, because its hosts assume that all their writes are present.",
    remedy "Repair or reconnect the disk. Unmount the volume on its hosts, or stop them. Then accept the disk's current \
            contents."
        ["ashlar volume reopen {volume}"];

    IO_BLOCKED = "io_blocked", Unavailable, Volume,
    "Commands of hosts have been waiting for more than 3 s, or fail with path errors. The usual cause is a disk or a \
     link that hangs without reporting an error. Delays that a rate limit explains do not count.",
    remedy "Check the disks and the network of the volume's nodes, and repair the part that hangs." [];

    IO_DISTURBED = "io_disturbed", Degraded, Volume,
    "Within the last 5 s, a command took more than 3 s or failed with a path error. Later commands have succeeded. A \
     failover can cause this finding once.",
    remedy "The finding ends by itself. If it recurs, check the disks and the network of the volume's nodes." [];

    IO_OUT_OF_SPACE = "io_out_of_space", Unavailable, Volume,
    "Within the last 5 s, writes of hosts have failed for lack of space. Reads continue. For a pass-through volume, \
     the file system that holds its image is full.",
    remedy "Make space in the pool or the file system that stores the volume. Hosts must repeat the failed writes." [];

    IO_MEDIUM_ERRORS = "io_medium_errors", Unavailable, Volume,
    "Within the last 5 s, commands of hosts have failed with medium errors. The blocks have no intact replica, or the \
     disk of a pass-through volume reports errors. `ashlar debug check` lists the corrupt blocks of log-structured \
     volumes.",
    remedy "Repair the disk if it reports errors. Then have the host write the affected blocks again." [];

    SHARE_NOT_SERVED = "share_not_served", Warning, Volume,
    "The server of a share has failed, and no member has served the share since. Programs that use the share wait. The \
     members keep trying, so a finding that lasts has a cause that all of them meet, such as a damaged file system. The \
     cause is in the log of the driver, or of `ashlar share mount`, on the member that has failed.",
    remedy "To repair the file system, remove every member like this one, and connect the volume to one machine."
        ["ashlar share deny {volume} {host}"];

    GROUP_MISPLACED = "group_misplaced", Warning, Group,
    "A group has data on a node that lacks devices of the group's class, or does not match its node selector. That follows \
     a change of the class, the selector, a node's labels or a device's class. The data keeps all its replicas, and the \
     finding ends when the data has moved.",
    remedy "If the data cannot move, give further nodes the labels, or devices of the class with free space." [],
    remedy "Or let the group use all devices of all nodes."
        ["ashlar group set {group} --class any --any-node"];

    BLOCK_STORE_LESS_REDUNDANT = "block_store_less_redundant", Warning, Group,
    "A group is not deduplicated, because the block store of its dedup domain does not survive all failures \
     that the group survives. Ashlar raises the replica count of the block store by itself, but cannot \
     reconcile all failure domains.",
    remedy "If the finding persists, align the failure domains. The command may move replicas between nodes."
        ["ashlar group set {changed_group} --failure-domain {failure_domain}"];
}
