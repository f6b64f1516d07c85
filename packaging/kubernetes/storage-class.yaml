# Generated from chart/templates/storage-class.yaml by `lint --update`.
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "plinth"
provisioner: csi.plinth.dev
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
mountOptions: ["discard"]
parameters:
  pool: "tank"
  csi.storage.k8s.io/fstype: ext4
  csi.storage.k8s.io/controller-publish-secret-name: "plinth-chap"
  csi.storage.k8s.io/controller-publish-secret-namespace: "plinth"
  csi.storage.k8s.io/node-stage-secret-name: "plinth-chap"
  csi.storage.k8s.io/node-stage-secret-namespace: "plinth"
