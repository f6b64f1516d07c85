apiVersion: v1
kind: ServiceAccount
metadata: {name: plinth-csi, namespace: {{ .Release.Namespace | quote }}}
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
subjects: [{kind: ServiceAccount, name: plinth-csi, namespace: {{ .Release.Namespace | quote }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: plinth-csi, namespace: {{ .Release.Namespace | quote }}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
  - {apiGroups: [storage.k8s.io], resources: [csistoragecapacities], verbs: [get, list, watch, create, update, patch, delete]}
  - {apiGroups: [apps], resources: [replicasets], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: plinth-csi, namespace: {{ .Release.Namespace | quote }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: plinth-csi}
subjects: [{kind: ServiceAccount, name: plinth-csi, namespace: {{ .Release.Namespace | quote }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: plinth-csi-controller, namespace: {{ .Release.Namespace | quote }}}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector: {matchLabels: {app: plinth-csi-controller}}
  template:
    metadata: {labels: {app: plinth-csi-controller}}
    spec:
      serviceAccountName: plinth-csi
      priorityClassName: system-cluster-critical
      {{- include "plinth.podSettings" (dict "values" .Values "own" .Values.controller) | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: plinth-csi-controller}}}
      # Only its owner can use the driver's socket, so all containers have the same user.
      securityContext: {runAsUser: 65534, runAsGroup: 65534, runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: driver
          {{- include "plinth.driverImage" . | nindent 10 }}
          args:
            - --api=$(URLS)
            - --token-file=/api/token
            - --ca-file=/api/ca.crt
            - --chap-secret-file=/chap/chap-secret
            - --health-port=9808
            {{- if .Values.perNodeChap }}
            - --chap-key-file=/api/chap-key
            {{- end }}
            {{- if .Values.noChap }}
            - --no-chap
            {{- end }}
            {{- if .Values.multipath }}
            - --multipath
            {{- end }}
            {{- if .Values.capacity }}
            - --topology
            {{- end }}
          env: [{name: URLS, valueFrom: {secretKeyRef: {name: {{ .Values.secrets.controller | quote }}, key: urls}}}]
          resources: {{ toJson .Values.controller.resources }}
          {{- include "plinth.probes" (dict "path" "/healthz" "port" 9808) | nindent 10 }}
          {{- include "plinth.unprivileged" . | nindent 10 }}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: api, mountPath: /api, readOnly: true}, {name: chap, mountPath: /chap, readOnly: true}]
        {{- $provisioner := list "--default-fstype=ext4" "--extra-create-metadata" }}
        {{- if .Values.capacity }}
        {{- $provisioner = concat $provisioner (list "--enable-capacity" "--capacity-for-immediate-binding" "--capacity-ownerref-level=2") }}
        {{- end }}
        {{- include "plinth.sidecar" (dict "values" .Values "name" "provisioner" "port" 9809 "args" $provisioner) | nindent 8 }}
        {{- include "plinth.sidecar" (dict "values" .Values "name" "attacher" "port" 9810) | nindent 8 }}
        {{- include "plinth.sidecar" (dict "values" .Values "name" "resizer" "port" 9811) | nindent 8 }}
        {{- include "plinth.sidecar" (dict "values" .Values "name" "snapshotter" "port" 9812 "args" (list "--extra-create-metadata")) | nindent 8 }}
        {{- if .Values.healthMonitor }}
        {{- include "plinth.sidecar" (dict "values" .Values "name" "health-monitor" "port" 9813) | nindent 8 }}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: api, secret: {secretName: {{ .Values.secrets.controller | quote }}}}
        - {name: chap, secret: {secretName: {{ .Values.secrets.chap | quote }}, optional: true}}
