{{- $kubelet := .Values.node.kubeletDir | trimSuffix "/" -}}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: csi.plinth.dev}
spec: {attachRequired: true, fsGroupPolicy: File, storageCapacity: {{ .Values.capacity }}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: plinth-csi-node, namespace: {{ .Release.Namespace | quote }}}
spec:
  selector: {matchLabels: {app: plinth-csi-node}}
  template:
    metadata: {labels: {app: plinth-csi-node}}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      {{- include "plinth.podSettings" (dict "values" .Values "own" .Values.node) | nindent 6 }}
      # The driver runs the host's iscsiadm and multipath, and makes NVMe connections in the host's network, so sessions survive a restart of this pod.
      hostPID: true
      containers:
        - name: driver
          {{- include "plinth.driverImage" . | nindent 10 }}
          args:
            - --node=$(NODE)
            - --host-exec=nsenter --target 1 --mount --net --ipc
            - --host-pid=1
            - --transport={{ .Values.transport }}
            - --api=$(URLS)
            - --token-file=/api/token
            - --ca-file=/api/ca.crt
            - --chap-secret-file=/chap/chap-secret
            - --health-port=9808
            {{- with .Values.hostPrefix }}
            - --host-prefix={{ . }}
            {{- end }}
            {{- if .Values.multipath }}
            - --multipath
            {{- end }}
            {{- if .Values.capacity }}
            - --topology
            {{- end }}
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: URLS, valueFrom: {secretKeyRef: {name: {{ .Values.secrets.node | quote }}, key: urls}}}
          resources: {{ toJson .Values.node.resources }}
          {{- include "plinth.probes" (dict "path" "/healthz" "port" 9808) | nindent 10 }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            {{- if eq .Values.transport "iscsi" }}
            - {name: iscsi, mountPath: /etc/iscsi, readOnly: true}
            {{- end }}
            - {name: api, mountPath: /api, readOnly: true}
            - {name: chap, mountPath: /chap, readOnly: true}
        - name: registrar
          image: {{ .Values.sidecars.registry }}/{{ .Values.sidecars.images.registrar }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $kubelet }}/plugins/csi.plinth.dev/csi.sock
            - --timeout=10s
            - --http-endpoint=:9809
          resources: {{ toJson .Values.sidecars.resources }}
          {{- include "plinth.probes" (dict "path" "/healthz" "port" 9809) | nindent 10 }}
          volumeMounts: [{name: socket, mountPath: /csi}, {name: registration, mountPath: /registration}]
      volumes:
        - {name: socket, hostPath: {path: {{ $kubelet }}/plugins/csi.plinth.dev, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: {{ $kubelet }}/plugins_registry, type: Directory}}
        - {name: kubelet, hostPath: {path: {{ $kubelet }}, type: Directory}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        {{- if eq .Values.transport "iscsi" }}
        - {name: iscsi, hostPath: {path: /etc/iscsi, type: Directory}}
        {{- end }}
        - {name: api, secret: {secretName: {{ .Values.secrets.node | quote }}}}
        - {name: chap, secret: {secretName: {{ .Values.secrets.chap | quote }}, optional: true}}
