- name: Check whether cluster.conf exists
  ansible.builtin.stat: {path: /etc/cluster/cluster.conf, get_checksum: false}
  register: plinth_conf_file

# Sessions and replicas that were started before the node joined its cluster would not be fenced.
- name: Check that no daemon is running outside the cluster
  ansible.builtin.shell: "! plinth devices >/dev/null 2>&1 || { echo 'plinthd is running on this host without a cluster; stop it first' >&2; exit 1; }"
  when: not plinth_conf_file.stat.exists
  changed_when: false

# Once the file exists, the cluster manages it: it stores its services there, and sends it to nodes that have an older version.
- name: Create cluster.conf if it is missing
  ansible.builtin.template: {src: cluster.conf.j2, dest: /etc/cluster/cluster.conf, mode: "640", force: false}

- name: Read cluster.conf
  ansible.builtin.command: cat /etc/cluster/cluster.conf
  register: plinth_conf
  changed_when: false
  check_mode: false
  # Fence devices have passwords.
  no_log: true

- name: Check that cluster.conf matches the inventory
  ansible.builtin.assert:
    quiet: true
    that:
      - plinth_conf.stdout | regex_findall('<cluster\s[^>]*\\bname="([^"]*)"') == [plinth_cluster]
      - groups.plinth_nodes is subset(plinth_conf.stdout | regex_findall('<clusternode\s[^>]*\\bname="([^"]*)"'))
    fail_msg: /etc/cluster/cluster.conf belongs to another cluster or lacks a node, and was left unchanged; add nodes with `ccs_tool addnode`

- name: Generate the initiator name
  ansible.builtin.shell:
    cmd: mkdir -p /etc/iscsi && name=$(plinth iscsi-iname -g) && echo "$name" > /etc/iscsi/initiatorname.iscsi
    creates: /etc/iscsi/initiatorname.iscsi
  notify: Reload the daemon's configuration

- name: Activate clustered volume groups at boot
  ansible.builtin.shell: plinth lvmconfig global/locking_type | grep -qx locking_type=3 || { plinth lvmconf --enable-cluster && echo changed; }
  register: plinth_locking
  changed_when: "'changed' in plinth_locking.stdout_lines"
