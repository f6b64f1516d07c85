{{- if .Values.snapshotClass.create -}}
# This needs the CRDs and the snapshot controller of kubernetes-csi/external-snapshotter.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: {{ .Values.snapshotClass.name | quote }}}
driver: csi.plinth.dev
deletionPolicy: Delete
{{- end }}
