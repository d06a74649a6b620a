//! Findings about hosts, targets, certificates and keys.

definitions! {
    TARGET_WITHOUT_HOSTS = "target_without_hosts", Warning, Target,
    "A target has volumes, but admits no host. A new target refuses every host until you allow one.",
    remedy "Allow the host that is to use the volumes." ["ashlar target allow {target} HOST"];

    HOST_WITHOUT_CHAP = "host_without_chap", Warning, Host,
    "A host has NVMe keys, but no secret for iSCSI. Any machine that knows the host's IQN can bypass the \
     keys.",
    remedy "Generate a CHAP secret, and configure the host with it before its next iSCSI login."
        ["ashlar host rotate {host} --chap"];

    HOST_WITHOUT_DHCHAP = "host_without_dhchap", Warning, Host,
    "A host has a secret, but a target admits the host over NVMe without one. Any machine that knows the \
     host's NQN can bypass the secret.",
    remedy "Generate a key when the host can reconnect. The host loses its NVMe connections until it uses \
            that key."
        ["ashlar host rotate {host} --dhchap"];

    HOST_WITHOUT_TLS_KEY = "host_without_tls_key", Warning, Host,
    "A target requires TLS, but a host on its allow list has no TLS key. The target refuses that host.",
    remedy "Generate a key when the host can reconnect. The host loses its NVMe connections until it uses \
            that key."
        ["ashlar host rotate {host} --tls"];

    HOST_CANNOT_USE_TLS = "host_cannot_use_tls", Warning, Host,
    "A target requires TLS, but a host on its allow list has only an iSCSI name. Only NVMe/TCP supports TLS, \
     so the target refuses that host.",
    remedy "Give the host its NQN and a TLS key, and connect the host over NVMe/TCP."
        ["ashlar host set {host} --nqn NQN", "ashlar host rotate {host} --tls"];

    HOST_SECRETS_MISSING = "host_secrets_missing", Warning, Host,
    "A host is refused, because the cluster lacks its secrets. A mirror did not copy them, a recovery did not \
     find them, or their master key was abandoned.",
    remedy "Generate new secrets, and configure the host with them."
        ["ashlar host rotate {host}"];

    HOST_ROTATION_UNFINISHED = "host_rotation_unfinished", Warning, Host,
    "The previous NVMe keys of a host are still accepted. They stay valid after a rotation, so that the host \
     keeps its connections.",
    remedy "Configure the host with its new keys, and finish the rotation. The command is refused while a \
            connection uses a previous key."
        ["ashlar host rotate {host} --finish"];

    CERTIFICATE_NOT_RENEWED = "certificate_not_renewed", Warning, Node,
    "A node cannot renew a certificate from the cluster's CA. Only a node with the master key can issue one. \
     Clients refuse an API whose certificate has expired. Hosts are not affected.",
    remedy "Start or reconnect a node that has the master key, and make sure that the clocks of the nodes \
            agree." [];

    CERTIFICATE_FILE_PROBLEM = "certificate_file_problem", Warning, Node,
    "The certificate in `api.certificate_file` is unusable, or expires within 14 days. An unusable file never \
     displaces a certificate that the node has loaded.",
    remedy "Write a new certificate chain and its key to `api.certificate_file` and `api.key_file` on that \
            node. The node needs no restart." [];

    MASTER_KEY_MISSING = "master_key_missing", Warning, Node,
    "A node lacks a master key that is in use. The node refuses the hosts whose secrets the key wraps, and \
     cannot open encrypted groups. No data is lost while a copy of the key exists. The manual's chapter on \
     recovery covers a key that is lost for good.",
    remedy "Restore the key to the node's key source, from another node or from your copy. The node needs no \
            restart." [];

    MASTER_KEY_SOURCE_FAULTY = "master_key_source_faulty", Warning, Node,
    "The key source of a node fails, or omits a master key that is in use. The node keeps its keys in memory, \
     but would lack them after a restart.",
    remedy "Do not restart the node. Repair its key source, so that the source has every key that `ashlar \
            master-key status` lists as needed." [];

    MASTER_KEY_NOT_SHARED = "master_key_not_shared", Warning, Cluster,
    "Some nodes have a master key, but the cluster does not use it. Secrets stay unwrapped until every \
     gateway has the same key.",
    remedy "Give every gateway the same key source. Send SIGHUP to each node whose configuration you have \
            changed." [];

    MASTER_KEY_REWRAPPING = "master_key_rewrapping", Warning, Cluster,
    "Secrets are being wrapped with a new master key. That normally takes seconds. The previous keys are \
     needed until then.",
    remedy "Keep a node running whose key source has both the previous keys and the new one, and wait." [];

    ROTATION_WAITS_FOR_NODE = "rotation_waits_for_node", Warning, Node,
    "A rotation of the CA or of a node's key waits for a node's confirmation. The previous CA or key stays \
     valid until then.",
    remedy "Start or reconnect the node, and wait. The node confirms the step by itself." [];

    ROTATION_WAITS_FOR_REMOTE = "rotation_waits_for_remote", Warning, Remote,
    "A paired cluster has not confirmed that it trusts this cluster's current certificates. Those change with \
     a rotation of the CA, and with the removal of a node.",
    remedy "Make sure that each cluster reaches the API of the other, and wait. The remote fetches the \
            certificates by itself." [];
}
