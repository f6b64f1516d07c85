{{/* The objects have fixed names, because a cluster can have only one driver named csi.plinth.dev. */}}

{{- define "plinth.driverImage" -}}
image: {{ required "set image.repository to where you have pushed the image" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* Takes the chart's values, and those of the controller or the node. */}}
{{- define "plinth.podSettings" -}}
nodeSelector: {{ toJson .own.nodeSelector }}
tolerations: {{ toJson .own.tolerations }}
{{- with .values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with .values.hostAliases }}
hostAliases: {{ toJson . }}
{{- end }}
{{- end }}

{{/* No probe depends on the pool, so an outage restarts nothing. */}}
{{- define "plinth.probes" -}}
startupProbe: {httpGet: {path: {{ .path }}, port: {{ .port }}}, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 60}
livenessProbe: {httpGet: {path: {{ .path }}, port: {{ .port }}}, periodSeconds: 20, timeoutSeconds: 10, failureThreshold: 5}
{{- end }}

{{- define "plinth.unprivileged" -}}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/* One of the controller's sidecars. Takes the chart's values, a name, a port and more arguments. */}}
{{- define "plinth.sidecar" -}}
- name: {{ .name }}
  image: {{ .values.sidecars.registry }}/{{ get .values.sidecars.images .name }}
  args:
    - --csi-address=/csi/csi.sock
    - --leader-election
    - --timeout=300s
    - --http-endpoint=:{{ .port }}
    {{- range .args }}
    - {{ . }}
    {{- end }}
  {{- if eq .name "provisioner" }}
  env:
    - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  {{- end }}
  resources: {{ toJson .values.sidecars.resources }}
  {{- include "plinth.probes" (dict "path" "/healthz/leader-election" "port" .port) | nindent 2 }}
  {{- include "plinth.unprivileged" . | nindent 2 }}
  volumeMounts: [{name: socket, mountPath: /csi}]
{{- end }}
