- name: The machines
  ansible.builtin.import_tasks: machines.yml
- name: The key
  ansible.builtin.import_tasks: key.yml
- name: The target
  ansible.builtin.import_tasks: target.yml
  when: not plinth_is_node
- name: The cluster
  ansible.builtin.import_tasks: cluster.yml
  when: plinth_is_node
- name: The daemon
  ansible.builtin.import_tasks: daemon.yml
- name: The sessions
  ansible.builtin.import_tasks: login.yml
  when: plinth_is_node
- name: The volume
  ansible.builtin.import_tasks: volume.yml
  when: inventory_hostname == plinth_first
- name: The mirror
  ansible.builtin.import_tasks: mirror.yml
  when: inventory_hostname in plinth_mirror_nodes
- name: The services
  ansible.builtin.import_tasks: services.yml
  when: plinth_is_node

- name: Wait until each machine says that all is well
  ansible.builtin.command: plinth status
  register: plinth_status
  until: plinth_status.rc == 0
  retries: 120
  delay: 1
  changed_when: false
  check_mode: false
