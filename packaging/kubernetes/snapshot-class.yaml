# Generated from chart/templates/snapshot-class.yaml by `lint --update`.
---
# This needs the CRDs and the snapshot controller of kubernetes-csi/external-snapshotter.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata: {name: "plinth"}
driver: csi.plinth.dev
deletionPolicy: Delete
