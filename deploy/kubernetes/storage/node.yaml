apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ashlar-node
spec:
  # Readiness does not imply that replicas have caught up, so the operator paces restarts.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: { app.kubernetes.io/name: ashlar-node }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ashlar-node }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      hostNetwork: true
      containers:
        - name: node
          image: ashlar
          imagePullPolicy: IfNotPresent
          command: [ashlar-node]
          envFrom: [{ configMapRef: { name: ashlar-node } }]
          env:
            - name: ASHLAR_NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: ASHLAR_ADDRESS
              valueFrom: { fieldRef: { fieldPath: status.hostIP } }
          # For the disks. It also lifts the default seccomp profile, which forbids io_uring.
          securityContext: { privileged: true }
          resources:
            requests: { cpu: 500m, memory: 1Gi }
          readinessProbe:
            httpGet: { scheme: HTTPS, port: 7070, path: /readyz }
            timeoutSeconds: 5
          volumeMounts:
            - { name: data, mountPath: /var/lib/ashlar }
            - { name: dev, mountPath: /dev }
            - { name: join, mountPath: /run/secrets/ashlar, readOnly: true }
      volumes:
        - { name: data, hostPath: { path: /var/lib/ashlar, type: DirectoryOrCreate } }
        - { name: dev, hostPath: { path: /dev } }
        # Only the bootstrap node starts before this secret exists.
        - { name: join, secret: { secretName: ashlar-join, optional: true } }
