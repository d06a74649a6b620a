//! Findings about the availability and the redundancy of groups and volumes.

definitions! {
    GROUP_UNAVAILABLE = "group_unavailable", Unavailable, Group,
    "Some data of a group cannot be read or written. The finding quotes the reason. A group is also unavailable for a \
     moment while a new owner opens it. If the missing data is lost for good, see `ashlar group salvage GROUP \
     --dry-run`, or restore the group from a backup.",
    remedy "Bring back any node or device of the group that is missing. `ashlar why GROUP` lists the nodes." [];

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

    VOLUME_UNAVAILABLE = "volume_unavailable", Unavailable, Volume,
    "A node cannot serve a volume. The finding quotes the reason, such as a missing image or a lack of \
     memory. A volume is also unavailable for a moment while its node opens it.",
    remedy "Correct the quoted fault. If the volume does not return by itself, restart its node." [];

    PASS_THROUGH_FAILED = "pass_through_failed", Unavailable, Volume,
    "The disk of a pass-through volume has failed, or was removed with writes in its cache. Those writes may be lost. \
     The volume stays offline, because its hosts assume that all their writes are present.",
    remedy "Reconnect the disk. Unmount the volume on its hosts, or stop them. Then accept the disk's current contents."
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

    BLOCK_STORE_LESS_REDUNDANT = "block_store_less_redundant", Warning, Group,
    "A group is not deduplicated, because the block store of its dedup domain does not survive all failures \
     that the group survives. Ashlar raises the replica count of the block store by itself, but cannot \
     reconcile all failure domains.",
    remedy "If the finding persists, align the failure domains. The command may move replicas between nodes."
        ["ashlar group set {changed_group} --failure-domain {failure_domain}"];
}
