apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ashlar-csi-node
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-csi-node }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ashlar-csi-node }
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      tolerations: [{ operator: Exists }]
      # The kernel's connections must outlive this pod.
      hostNetwork: true
      # The image runs the host's modprobe, keyctl and iscsiadm.
      hostPID: true
      containers:
        - name: driver
          image: ashlar
          imagePullPolicy: IfNotPresent
          command: [ashlar, csi, --mode=node, --endpoint=/csi/csi.sock, --node=$(NODE_NAME)]
          env:
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: ASHLAR_API
              valueFrom: { secretKeyRef: { name: ashlar-csi, key: api } }
            - { name: ASHLAR_TOKEN_FILE, value: /run/secrets/ashlar/token }
          securityContext: { privileged: true }
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional }
            - { name: dev, mountPath: /dev }
            - { name: sys, mountPath: /sys }
            - { name: identity, mountPath: /var/lib/ashlar-csi }
            - { name: keys, mountPath: /var/lib/ashlar-csi/keys, readOnly: true }
            - { name: credentials, mountPath: /run/secrets/ashlar, readOnly: true }
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.ashlar.io/csi.sock
            - --timeout=30s
          volumeMounts:
            - { name: socket, mountPath: /csi }
            - { name: registration, mountPath: /registration }
      volumes:
        - { name: socket, hostPath: { path: /var/lib/kubelet/plugins/csi.ashlar.io, type: DirectoryOrCreate } }
        - { name: registration, hostPath: { path: /var/lib/kubelet/plugins_registry, type: Directory } }
        - { name: kubelet, hostPath: { path: /var/lib/kubelet, type: Directory } }
        - { name: dev, hostPath: { path: /dev } }
        - { name: sys, hostPath: { path: /sys } }
        - { name: identity, hostPath: { path: /var/lib/ashlar-csi, type: DirectoryOrCreate } }
        - { name: credentials, secret: { secretName: ashlar-csi } }
        - { name: keys, secret: { secretName: ashlar-csi-keys, optional: true, defaultMode: 256 } }
