//! Findings about corrupt data.

definitions! {
    REPLICA_CORRUPT = "replica_corrupt", Warning, Group,
    "A replica or shard of a group is corrupt, and has not been repaired yet. Reads use the other replicas \
     or shards. A repair needs a working device with free space.",
    remedy "Check the group. The check repairs the data from intact replicas or shards, and lists what it cannot \
     repair." ["ashlar debug check {group}"];

    BLOCKS_CORRUPT = "blocks_corrupt", Unavailable, Group,
    "Blocks of a group are corrupt or lost, and no intact replica of them is reachable. Hosts get a medium error \
     when they read such a block. All other blocks are unaffected.",
    remedy "Bring back any missing node or device first, because it may have an intact replica. If reads still \
     fail, rewrite the blocks from a backup, and delete the snapshots that contain them. The check lists \
     what remains." ["ashlar debug check {group}"];

    GROUP_METADATA_CORRUPT = "group_metadata_corrupt", Unavailable, Group,
    "Metadata of a group is corrupt, and no intact replica of it is reachable. Blocks that depend on the \
     metadata cannot be read. The group becomes read-only if it needs the metadata to continue.",
    remedy "Bring back any missing node or device first, because it may have an intact replica. If the finding \
     remains, use a host to copy the volumes into a new group, and take unreadable blocks from a backup. \
     Delete the corrupt group only after you have verified the copy." [];

    SLOT_HEADERS_CORRUPT = "slot_headers_corrupt", Warning, Device,
    "Both headers of some slots of a device are corrupt, so the contents of those slots are unknown. Groups \
     use their other replicas or shards. Data that had no other copy cannot be read.",
    remedy "Replace the device. Keep the old disk until the check has passed." ["ashlar device replace {device} NEW_DISK", "ashlar debug check"];
}
