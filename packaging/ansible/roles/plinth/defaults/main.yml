# A .deb or .rpm on the machine that runs Ansible. Empty: Plinth and nftables are installed already.
plinth_package: ""
# Where the other machines reach this one. Each machine has its own.
plinth_address: "{{ ansible_host }}"
# Writes the machines' names into /etc/hosts.
plinth_hosts_file: true

# The daemon's options. It is not restarted for them: `plinth restart` does that.
plinth_options: --metrics 0.0.0.0:9260 --web 0.0.0.0:8443
plinth_page_user: admin
# Eight signs at least. Empty: no user is made. A user that is there keeps its password.
plinth_page_password: ""

plinth_cluster: demo
# A node that is silent for so long is fenced.
plinth_token_ms: 2000

plinth_target: "iqn.2026-01.com.example:{{ groups.plinth_storage[0] }}"
# On the storage machine. With a size it is a file, which is made unless it is there; without, a disk. New LUNs go at the end.
plinth_quorum_disk: {path: /srv/luns/0-quorum.img, size: 1M}
plinth_luns:
  - {path: /srv/luns/1-data.img, size: 1G}
  - {path: /srv/luns/2-data.img, size: 1G}

# A clustered volume group of the LUNs, and in it a GFS2 that all nodes mount.
plinth_group: data
plinth_volume: www
plinth_volume_size: 512M
plinth_volume_path: /srv/www
plinth_journal_mib: 8

# Two nodes that mirror a disk of their own, with a GFS2 on it; or none.
plinth_mirror_nodes: "{{ groups.plinth_nodes[:2] }}"
plinth_mirror_disk: {path: /srv/r0.img, size: 64M}
plinth_mirror_path: /srv/mirror
plinth_mirror_port: 7789

# The web site's address, and the one from which the load balancer reaches the servers. Empty: no site.
plinth_site_address: ""
plinth_site_source: ""
# The web server as a resource, such as systemd:nginx, and its port. lsb:www is the tour's, which the role brings.
plinth_site_server: lsb:www
plinth_site_port: 8080
