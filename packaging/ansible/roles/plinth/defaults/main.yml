# A .deb or .rpm on the control machine. Leave empty if Plinth and nftables are already installed.
plinth_package: ""
# The address at which the other hosts reach this host. Set it per host.
plinth_address: "{{ ansible_host }}"
# Whether to add the host names to /etc/hosts.
plinth_hosts_file: true

# The daemon's options. Changing them does not restart the daemon; run `plinth restart`.
plinth_options: --metrics 127.0.0.1:9260 --web 0.0.0.0:8443
plinth_web_user: admin
# At least eight characters. If empty, no web UI user is created. An existing user's password is not changed.
plinth_web_password: ""

plinth_cluster: demo
# A node that is silent for this long is fenced.
plinth_token_ms: 2000

plinth_target: "iqn.2026-01.com.example:{{ groups.plinth_storage[0] }}"
# Paths on the storage host. An entry with a size is a file, created if missing; one without is a disk. Append new LUNs at the end.
plinth_quorum_disk: {path: /srv/luns/0-quorum.img, size: 1M}
plinth_luns:
  - {path: /srv/luns/1-data.img, size: 1G}
  - {path: /srv/luns/2-data.img, size: 1G}

# A clustered volume group on the LUNs, with a GFS2 file system that all nodes mount.
plinth_group: data
plinth_volume: www
plinth_volume_size: 512M
plinth_volume_path: /srv/www
plinth_journal_mib: 8

# The two nodes that replicate a local disk with a GFS2 file system on it. Use an empty list for no replica.
plinth_mirror_nodes: "{{ groups.plinth_nodes[:2] }}"
plinth_mirror_disk: {path: /srv/r0.img, size: 64M}
plinth_mirror_path: /srv/mirror
plinth_mirror_port: 7789

# The web site's virtual address, and the load balancer's source address toward the real servers. Leave empty for no site.
plinth_site_address: ""
plinth_site_source: ""
# The web server's resource agent, such as systemd:nginx, and its port. lsb:www is the tour's server, which the role installs.
plinth_site_server: lsb:www
plinth_site_port: 8080
