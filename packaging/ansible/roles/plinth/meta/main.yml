galaxy_info:
  author: Plinth
  description: A target, a cluster on it with GFS2, a replica, and a web site behind a load balancer
  license: Apache-2.0
  min_ansible_version: "2.14"
dependencies: []
