apiVersion: apps/v1
kind: Deployment
metadata:
  name: ashlar-csi-controller
spec:
  # Volumes cannot leave a failed machine without a controller.
  replicas: 2
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-csi-controller }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ashlar-csi-controller }
    spec:
      serviceAccountName: ashlar-csi-controller
      priorityClassName: system-cluster-critical
      nodeSelector: { kubernetes.io/os: linux }
      # The same API addresses then work here and in the node plugin. No container listens on a port.
      hostNetwork: true
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: ashlar-csi-controller }
      containers:
        - name: driver
          image: ashlar
          imagePullPolicy: IfNotPresent
          command: [ashlar, csi, --mode=controller, --endpoint=/csi/csi.sock]
          env:
            - name: ASHLAR_API
              valueFrom: { secretKeyRef: { name: ashlar-csi, key: api } }
            - { name: ASHLAR_TOKEN_FILE, value: /run/secrets/ashlar/token }
          securityContext: &unprivileged
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            readOnlyRootFilesystem: true
          volumeMounts:
            - &socket { name: socket, mountPath: /csi }
            - { name: credentials, mountPath: /run/secrets/ashlar, readOnly: true }
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=2m
            # Pass only the pod's machine, which gets the first replica.
            - --strict-topology
            - --immediate-topology=false
          securityContext: *unprivileged
          volumeMounts: [*socket]
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=2m
          securityContext: *unprivileged
          volumeMounts: [*socket]
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=2m
            - --handle-volume-inuse-error=false
          securityContext: *unprivileged
          volumeMounts: [*socket]
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=2m
          securityContext: *unprivileged
          volumeMounts: [*socket]
      volumes:
        - { name: socket, emptyDir: {} }
        - { name: credentials, secret: { secretName: ashlar-csi } }
