- name: Look for the cluster's file
  ansible.builtin.stat: {path: /etc/cluster/cluster.conf, get_checksum: false}
  register: plinth_conf_file

# Sessions and replicas that are older than its cluster would not be fenced.
- name: See that no daemon runs outside of the cluster
  ansible.builtin.shell: "! plinth devices >/dev/null 2>&1 || { echo 'plinthd runs here, and is in no cluster: stop it first' >&2; exit 1; }"
  when: not plinth_conf_file.stat.exists
  changed_when: false

# From here on the file is the cluster's: it keeps its services there, and hands it to nodes that have an older one.
- name: Describe the cluster, once
  ansible.builtin.template: {src: cluster.conf.j2, dest: /etc/cluster/cluster.conf, mode: "644", force: false}

- name: Read what the cluster is
  ansible.builtin.command: cat /etc/cluster/cluster.conf
  register: plinth_conf
  changed_when: false
  check_mode: false
  # Fence devices have passwords.
  no_log: true

- name: See that it is the inventory's
  ansible.builtin.assert:
    quiet: true
    that:
      - plinth_conf.stdout | regex_findall('<cluster\s[^>]*\\bname="([^"]*)"') == [plinth_cluster]
      - groups.plinth_nodes is subset(plinth_conf.stdout | regex_findall('<clusternode\s[^>]*\\bname="([^"]*)"'))
    fail_msg: /etc/cluster/cluster.conf is that of another cluster, or lacks a node, and stays as it is; `ccs_tool addnode` adds one

- name: Name the initiator
  ansible.builtin.shell:
    cmd: mkdir -p /etc/iscsi && name=$(plinth iscsi-iname -g) && echo "$name" > /etc/iscsi/initiatorname.iscsi
    creates: /etc/iscsi/initiatorname.iscsi
  notify: Have the daemon read its files again

- name: Have clustered groups activated at boot
  ansible.builtin.shell: plinth lvmconfig global/locking_type | grep -qx locking_type=3 || { plinth lvmconf --enable-cluster && echo changed; }
  register: plinth_locking
  changed_when: "'changed' in plinth_locking.stdout_lines"
