# Generated from chart/templates/controller.yaml by `lint --update`.
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: plinth-csi, namespace: "plinth"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: plinth-csi}
rules:
  - {apiGroups: [""], resources: [nodes, pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [events], verbs: [get, list, watch, create, update, patch]}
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
subjects: [{kind: ServiceAccount, name: plinth-csi, namespace: "plinth"}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: plinth-csi, namespace: "plinth"}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
  - {apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [apps], resources: [replicasets], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: plinth-csi, namespace: "plinth"}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: plinth-csi}
subjects: [{kind: ServiceAccount, name: plinth-csi, namespace: "plinth"}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: plinth-csi-controller, namespace: "plinth"}
spec:
  replicas: 2
  selector: {matchLabels: {app: plinth-csi-controller}}
  template:
    metadata: {labels: {app: plinth-csi-controller}}
    spec:
      serviceAccountName: plinth-csi
      priorityClassName: system-cluster-critical
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations: []
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: plinth-csi-controller}}}
      # Only its owner can use the driver's socket, so all containers have the same user.
      securityContext: {runAsUser: 65534, runAsGroup: 65534, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: driver
          image: plinth-csi:0.5.0
          imagePullPolicy: IfNotPresent
          args:
            - --api=$(URLS)
            - --token-file=/api/token
            - --ca-file=/api/ca.crt
            - --chap-secret-file=/chap/chap-secret
            - --health-port=9808
            - --topology
          env: [{name: URLS, valueFrom: {secretKeyRef: {name: "plinth-api", key: urls}}}]
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          startupProbe: {httpGet: {path: /healthz, port: 9808}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz, port: 9808}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: api, mountPath: /api, readOnly: true}, {name: chap, mountPath: /chap, readOnly: true}]
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.2.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=300s
            - --http-endpoint=:9809
            - --default-fstype=ext4
            - --extra-create-metadata
            - --enable-capacity
            - --capacity-for-immediate-binding
            - --capacity-ownerref-level=2
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 9809}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 9809}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.8.1
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=300s
            - --http-endpoint=:9810
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 9810}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 9810}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.13.2
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=300s
            - --http-endpoint=:9811
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 9811}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 9811}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.2.1
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=300s
            - --http-endpoint=:9812
            - --extra-create-metadata
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 9812}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 9812}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
        - name: health-monitor
          image: registry.k8s.io/sig-storage/csi-external-health-monitor-controller:v0.14.0
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --timeout=300s
            - --http-endpoint=:9813
          resources: {"requests":{"cpu":"10m","memory":"32Mi"}}
          startupProbe: {httpGet: {path: /healthz/leader-election, port: 9813}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
          livenessProbe: {httpGet: {path: /healthz/leader-election, port: 9813}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: socket, mountPath: /csi}]
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: api, secret: {secretName: "plinth-api"}}
        - {name: chap, secret: {secretName: "plinth-chap", optional: true}}
