apiVersion: v1
kind: ServiceAccount
metadata: {name: plinth-csi}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: plinth-csi}
rules:
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims, persistentvolumeclaims/status], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments, volumeattachments/status], verbs: [get, list, watch, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots, volumesnapshotclasses], verbs: [get, list, watch]}
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents, volumesnapshotcontents/status]
    verbs: [get, list, watch, update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: plinth-csi}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: plinth-csi}
subjects: [{kind: ServiceAccount, name: plinth-csi, namespace: plinth}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: plinth-csi}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: plinth-csi}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: plinth-csi}
subjects: [{kind: ServiceAccount, name: plinth-csi, namespace: plinth}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: plinth-csi-controller}
spec:
  replicas: 2
  selector: {matchLabels: {app: plinth-csi-controller}}
  template:
    metadata: {labels: {app: plinth-csi-controller}}
    spec:
      serviceAccountName: plinth-csi
      priorityClassName: system-cluster-critical
      # Only its owner can use the driver's socket, so all containers have the same user.
      securityContext: {runAsUser: 65534, runAsGroup: 65534, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: driver
          image: plinth-csi
          args: ["--api=$(URLS)", --token-file=/api/token, --ca-file=/api/ca.crt]
          env: [{name: URLS, valueFrom: {secretKeyRef: {name: plinth-api, key: urls}}}]
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: api, mountPath: /api, readOnly: true}]
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=300s, --default-fstype=ext4]
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.8.1
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=300s]
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.13.2
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=300s]
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.2.1
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=300s]
          volumeMounts: [{name: socket, mountPath: /csi}]
      volumes: [{name: socket, emptyDir: {}}, {name: api, secret: {secretName: plinth-api}}]
