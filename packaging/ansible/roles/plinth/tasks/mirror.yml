- name: The mirror's disk
  ansible.builtin.import_tasks: disks.yml
  vars:
    plinth_disks: "{{ [plinth_mirror_disk] }}"

- name: Make the mirror's folders
  ansible.builtin.shell: {cmd: "mkdir -p {{ item | quote }}", creates: "{{ item }}"}
  loop: [/etc/drbd.d, "{{ plinth_mirror_path }}"]

- name: Describe the mirror
  ansible.builtin.template: {src: r0.res.j2, dest: /etc/drbd.d/r0.res, mode: "644"}
  register: plinth_resource

- name: Have drbd.conf include it
  ansible.builtin.lineinfile: {path: /etc/drbd.conf, line: include "drbd.d/*.res";, create: true, mode: "644"}

- name: Ask for the mirror's state
  ansible.builtin.command: plinth drbdadm dstate r0
  register: plinth_dstate
  failed_when: false
  changed_when: false
  check_mode: false

- name: Bring the mirror up
  when: plinth_dstate.stdout is not search('/')
  block:
    - name: Look for its metadata
      ansible.builtin.command: plinth drbdadm get-gi r0
      register: plinth_metadata
      failed_when: false
      changed_when: false
      check_mode: false
    - name: See that the mirror's disk is blank
      ansible.builtin.script: blank.sh {{ plinth_mirror_disk.path | quote }}
      when: plinth_metadata.rc != 0
      changed_when: false
    - name: Write its metadata
      ansible.builtin.command: plinth drbdadm create-md r0
      when: plinth_metadata.rc != 0
      changed_when: true

- name: Have the mirror be as it is described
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

# Both may also be inconsistent with data on them; which of them counts is for a person to say.
- name: See that neither disk has data
  ansible.builtin.command: cmp -n 1048576 {{ plinth_mirror_disk.path | quote }} /dev/zero
  when: plinth_pair.stdout == 'Inconsistent/Inconsistent'
  changed_when: false

- name: Make the first copy
  when: inventory_hostname == plinth_mirror_nodes[0]
  block:
    - name: Declare this disk the right one
      ansible.builtin.command: plinth drbdadm primary --force r0
      when: plinth_pair.stdout == 'Inconsistent/Inconsistent'
      changed_when: true
    - name: Wait until both have the same
      ansible.builtin.command: plinth drbdsetup wait-sync 0
      when: plinth_pair.stdout != 'UpToDate/UpToDate'
      changed_when: false
    - name: The mirror's file system
      ansible.builtin.import_tasks: gfs2.yml
      vars:
        plinth_device: /dev/drbd0
        # A secondary's device cannot be read.
        plinth_seen_at: "{{ plinth_mirror_disk.path }}"
        plinth_table: "{{ plinth_cluster }}:mirror"
        plinth_journals: 2
        plinth_is_new: false
