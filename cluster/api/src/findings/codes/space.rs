//! Findings about free space and quotas.

definitions! {
    PROJECT_OVER_QUOTA = "project_over_quota", Warning, Project,
    "A project is charged more than its quota. The project keeps its data, but cannot create or grow volumes, \
     or take snapshots. Only the project's tokens see this finding.",
    remedy "Ask an administrator to raise the quota above the charge that `ashlar project show` prints."
        ["ashlar project set {project} --quota SIZE"];

    SPACE_LOW = "space_low", Warning, Node,
    "Data has nearly filled the pool of a node. Space that compaction can reclaim counts as free. Background work stops at \
     10 % of free space, and writes to thin volumes fail when no space is left. No acknowledged data is lost.",
    remedy "Add a disk to the node." ["ashlar device add NEW_DISK --node {node}"],
    remedy "Delete a volume that is stored on the node, if you are sure that its data and snapshots are no longer needed."
        ["ashlar volume delete UNUSED_VOLUME"];

    POOL_TOO_SMALL = "pool_too_small", Warning, Node,
    "The pool of a node is nearly full, although the amount of data is not the cause. A device of the node has failed, the \
     node or one of its devices is much smaller than the others, thick volumes reserve the space, or many groups each take \
     their minimum of 64 MiB per lane and replica. Background work stops at 10 % of free space, and writes to thin volumes \
     fail when no space is left.",
    remedy "Add a disk to the node." ["ashlar device add NEW_DISK --node {node}"];
}
