{{- range $class := .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name | quote }}
  {{- if .isDefault }}
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
  {{- end }}
provisioner: csi.plinth.dev
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ .volumeBindingMode | default "Immediate" }}
mountOptions: {{ dig "mountOptions" (list "discard") $class | toJson }}
parameters:
  pool: {{ .pool | quote }}
  {{- range $name, $limit := pick $class "iops" "bytesPerSecond" }}
  {{ $name }}: {{ int64 $limit | quote }}
  {{- end }}
  csi.storage.k8s.io/fstype: {{ .fsType | default "ext4" }}
  csi.storage.k8s.io/controller-publish-secret-name: {{ $.Values.secrets.chap | quote }}
  csi.storage.k8s.io/controller-publish-secret-namespace: {{ $.Release.Namespace | quote }}
  csi.storage.k8s.io/node-stage-secret-name: {{ $.Values.secrets.chap | quote }}
  csi.storage.k8s.io/node-stage-secret-namespace: {{ $.Release.Namespace | quote }}
{{- end }}
