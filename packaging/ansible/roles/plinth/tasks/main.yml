- name: Prepare the hosts
  ansible.builtin.import_tasks: prepare.yml
- name: Set up the cluster key
  ansible.builtin.import_tasks: key.yml
- name: Configure the target
  ansible.builtin.import_tasks: target.yml
  when: not plinth_is_node
- name: Configure the cluster
  ansible.builtin.import_tasks: cluster.yml
  when: plinth_is_node
- name: Set up the daemon
  ansible.builtin.import_tasks: daemon.yml
- name: Log in to the target
  ansible.builtin.import_tasks: login.yml
  when: plinth_is_node
- name: Set up the volume
  ansible.builtin.import_tasks: volume.yml
  when: inventory_hostname == plinth_first
- name: Set up the replicated disk
  ansible.builtin.import_tasks: mirror.yml
  when: inventory_hostname in plinth_mirror_nodes
- name: Set up the services
  ansible.builtin.import_tasks: services.yml
  when: plinth_is_node

- name: Wait until every host is healthy
  ansible.builtin.command: plinth status
  register: plinth_status
  until: plinth_status.rc == 0
  retries: 120
  delay: 1
  changed_when: false
  check_mode: false
