galaxy_info:
  author: Plinth
  description: An iSCSI target, a GFS2 cluster that uses it, a replicated disk, and a web site behind a load balancer
  license: Apache-2.0
  min_ansible_version: "2.14"
dependencies: []
