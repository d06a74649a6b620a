//! Findings about hosts, targets, certificates and keys.

definitions! {
    TARGET_WITHOUT_HOSTS = "target_without_hosts", Warning, Target,
    "A target has volumes, but admits no host. A new target refuses every host until you allow one.",
    remedy "Allow the host that is to use the volumes." ["ashlar target allow {target} HOST"];
}
