# docs/how-to/kubernetes.md explains the installation, and the Secrets that you create first.

image:
  # Required: where you have pushed the image.
  repository: ""
  # The default is the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

secrets:
  # With the keys urls, ca.crt, token and, for perNodeChap, chap-key.
  controller: plinth-api
  # With the keys urls, ca.crt and token.
  node: plinth-node-api
  # With the key chap-secret.
  chap: plinth-chap

# How nodes reach newly attached volumes: iscsi or nvme (NVMe/TCP). Attached volumes keep their transport.
transport: iscsi
# Give each node its own CHAP secret.
perNodeChap: true
# Let your own StorageClasses without a secret create hosts without CHAP. By default, they use secrets.chap.
noChap: false
# With iSCSI, use all addresses of a pool. With the kernel's initiator, each node must run multipathd.
multipath: false
# Publish each pool's free space as a CSIStorageCapacity.
capacity: true
# Report a pool's problems as events on its claims.
healthMonitor: true
# Precedes each node's name in its host's name. Do not change it while volumes are attached.
hostPrefix: ""
# For API addresses that pods cannot resolve.
hostAliases: []

# Each entry can also set fsType, iops, bytesPerSecond, reclaimPolicy, volumeBindingMode, mountOptions and isDefault.
storageClasses:
  - name: plinth
    pool: tank

snapshotClass:
  # This needs the CRDs and the snapshot controller of kubernetes-csi/external-snapshotter.
  create: false
  name: plinth

controller:
  replicas: 2
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []
  resources: {requests: {cpu: 10m, memory: 32Mi}}

node:
  kubeletDir: /var/lib/kubelet
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: [{operator: Exists}]
  # Set no memory limit: e2fsck runs in this container, and needs more memory for larger volumes.
  resources: {requests: {cpu: 10m, memory: 64Mi}}

sidecars:
  registry: registry.k8s.io/sig-storage
  resources: {requests: {cpu: 10m, memory: 32Mi}}
  images:
    provisioner: csi-provisioner:v5.2.0
    attacher: csi-attacher:v4.8.1
    resizer: csi-resizer:v1.13.2
    snapshotter: csi-snapshotter:v8.2.1
    health-monitor: csi-external-health-monitor-controller:v0.14.0
    registrar: csi-node-driver-registrar:v2.13.0
