- name: Prepare the replica's backing disk
  ansible.builtin.import_tasks: disks.yml
  vars:
    plinth_disks: "{{ [plinth_mirror_disk] }}"

- name: Create the replica's directories
  ansible.builtin.shell: {cmd: "mkdir -p {{ item | quote }}", creates: "{{ item }}"}
  loop: [/etc/drbd.d, "{{ plinth_mirror_path }}"]

- name: Write the resource file
  ansible.builtin.template: {src: r0.res.j2, dest: /etc/drbd.d/r0.res, mode: "644"}
  register: plinth_resource

- name: Include the resource file in drbd.conf
  ansible.builtin.lineinfile: {path: /etc/drbd.conf, line: include "drbd.d/*.res";, create: true, mode: "644"}

- name: Query the replica's disk state
  ansible.builtin.command: plinth drbdadm dstate r0
  register: plinth_dstate
  failed_when: false
  changed_when: false
  check_mode: false

- name: Initialize the replica
  when: plinth_dstate.stdout is not search('/')
  block:
    - name: Check for existing metadata
      ansible.builtin.command: plinth drbdadm get-gi r0
      register: plinth_metadata
      failed_when: false
      changed_when: false
      check_mode: false
    - name: Check that the backing disk is blank
      ansible.builtin.script: blank.sh {{ plinth_mirror_disk.path | quote }}
      when: plinth_metadata.rc != 0
      changed_when: false
    - name: Create the metadata
      ansible.builtin.command: plinth drbdadm create-md r0
      when: plinth_metadata.rc != 0
      changed_when: true

- name: Apply the resource configuration
  ansible.builtin.command: plinth drbdadm adjust r0
  when: plinth_resource is changed or plinth_dstate.stdout is not search('/')
  changed_when: true

- name: Wait for the peer
  ansible.builtin.command: plinth drbdadm dstate r0
  register: plinth_pair
  until: plinth_pair.stdout is search('/') and 'DUnknown' not in plinth_pair.stdout
  retries: 60
  delay: 1
  changed_when: false
  check_mode: false

# Both disks can be Inconsistent and still hold data. An administrator must then choose the sync source.
- name: Check that neither disk has data
  ansible.builtin.command: cmp -n 1048576 {{ plinth_mirror_disk.path | quote }} /dev/zero
  when: plinth_pair.stdout == 'Inconsistent/Inconsistent'
  changed_when: false

- name: Run the initial sync
  when: inventory_hostname == plinth_mirror_nodes[0]
  block:
    - name: Make this disk the sync source
      ansible.builtin.command: plinth drbdadm primary --force r0
      when: plinth_pair.stdout == 'Inconsistent/Inconsistent'
      changed_when: true
    - name: Wait for the sync to finish
      ansible.builtin.command: plinth drbdsetup wait-sync 0
      when: plinth_pair.stdout != 'UpToDate/UpToDate'
      changed_when: false
    - name: Set up the replica's file system
      ansible.builtin.import_tasks: gfs2.yml
      vars:
        plinth_device: /dev/drbd0
        # A secondary's device cannot be read.
        plinth_seen_at: "{{ plinth_mirror_disk.path }}"
        plinth_table: "{{ plinth_cluster }}:mirror"
        plinth_journals: 2
        plinth_is_new: false
