//! Findings about the availability and the redundancy of groups and volumes.

definitions! {
    BLOCK_STORE_LESS_REDUNDANT = "block_store_less_redundant", Warning, Group,
    "A group is not deduplicated, because the block store of its dedup domain does not survive all failures \
     that the group survives. Ashlar raises the replica count of the block store by itself, but cannot \
     reconcile all failure domains.",
    remedy "If the finding persists, align the failure domains. The command may move replicas between nodes."
        ["ashlar group set {changed_group} --failure-domain {failure_domain}"];
}
