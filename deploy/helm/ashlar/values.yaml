# The manual explains the installation: docs/containers/kubernetes.md.

# Each image is NAME:TAG or NAME@DIGEST. The tag `latest` is refused.
images:
  # By default ashlar:APP-VERSION, which deploy/image/build makes.
  ashlar: ""
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
  # Only with storage nodes: it stores their tokens as Secrets.
  kubectl: registry.k8s.io/kubectl:v1.34.3
imagePullSecrets: []

# The API addresses of a few nodes of an existing cluster, such as [10.0.0.11:7070]. Empty with `storage.enabled`.
api: []

# Secrets with the keys `token` and `ca.pem`. With `storage.enabled`, the chart creates them.
secrets:
  # An operator token. Only the controller gets it.
  operator: ashlar-operator
  # A viewer token of the same project, for all machines.
  viewer: ashlar-viewer
  # Only with storage nodes: a monitor token, for their health checks and for Prometheus.
  monitor: ashlar-monitor

driver:
  # Begins the names of new volumes. Kubernetes clusters that share a project need different ones. Never change it.
  prefix: csi-
  # nvme, rdma or iscsi, for storage classes that name none.
  transport: nvme
  # The key that each machine gets: dhchap, tls or none. Without keys, one machine can pose as another. iSCSI needs none.
  hostKeys: dhchap
  # A Secret with 32 or more random characters as `seed`, from which the keys derive. By default the chart generates it.
  keySeedSecret: ""
  # Segments that restrict volumes to the machines of `node.nodeSelector`, such as { example.com/san: a }.
  topology: {}
  # Needs the snapshot controller and its custom resource definitions.
  snapshots: true

controller:
  # Volumes cannot leave a failed machine without a controller.
  replicas: 2
  # The same API addresses then work here and on the machines. No container listens on a port.
  hostNetwork: true
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: []
  # For each container.
  resources:
    requests: { cpu: 10m, memory: 32Mi }

node:
  kubeletDir: /var/lib/kubelet
  # A machine whose driver is away for three times as long loses its locks in shares. A failover takes longer in proportion.
  shareLease: 4s
  nodeSelector: { kubernetes.io/os: linux }
  tolerations: [{ operator: Exists }]
  resources:
    requests: { cpu: 10m, memory: 32Mi }

storageClass:
  # Empty creates neither a StorageClass nor the classes for snapshots and group snapshots.
  name: ashlar
  default: false
  reclaimPolicy: Delete
  # Such as { replicas: 2, class: hdd, node-selector: zone=a }. The selector is for the labels of Ashlar's nodes.
  parameters: {}

# Storage nodes on the machines of this Kubernetes cluster.
storage:
  enabled: false
  # Root on these machines controls all volumes.
  nodeSelector: { ashlar.io/storage: "true" }
  tolerations: []
  # The number of machines that match. Drains are blocked while fewer are healthy.
  machines: 3
  # A member of the cluster, on which a job issues the tokens. If it is down, name another.
  firstMachine: ""
  # Lets `firstMachine` create the cluster if it is not a member and there is no join token. For the first installation.
  newCluster: false
  # The project that the chart creates, and to which it confines the tokens of the driver. Never change it.
  project: kube
  # Paths, patterns such as /dev/disk/by-id/nvme-SAMSUNG_*, or /var/lib/ashlar/FILE=SIZE. A suffix such as
  # ,archive sets the class of these devices, which is otherwise detected.
  devices: []
  # The network for replication and for the I/O of all machines, such as 10.1.0.0/16. By default that of the kubelets.
  network: ""
  # Further tables of the configuration, such as [reactors] and [memory].
  config: ""
  # A Secret whose key `master.key` is the output of `ashlar master-key generate`. Encryption needs it.
  masterKeySecret: ""
  # A Secret with further CA certificates for S3 servers, in PEM format.
  caSecret: ""
  # Machines can join for this long after each `helm upgrade`.
  joinTokenValidFor: 720h
  # During an upgrade, hosts get this long to reconnect to a node before the next one stops.
  minReadySeconds: 30
  resources:
    requests: { cpu: 500m, memory: 1Gi }

# For the Prometheus Operator.
monitoring:
  # Scrapes the storage nodes of this chart.
  podMonitor: false
  interval: 30s
  # The alerts of deploy/monitoring/alerts.yml.
  rules: false
  # The labels by which your Prometheus selects both.
  labels: {}
