# The quorum disk is LUN 1.
- name: Query each LUN's volume group
  ansible.builtin.command: plinth pvs --noheadings -o vg_name {{ item | quote }}
  loop: "{{ range(2, plinth_luns | length + 2) | map('string') | map('regex_replace', '^', '/dev/disk/by-path/ip-' ~ plinth_portal ~ ':3260-iscsi-' ~ plinth_target ~ '-lun-') }}"
  register: plinth_pvs
  failed_when: false
  changed_when: false
  check_mode: false

- name: Add the remaining LUNs to the volume group
  vars:
    plinth_new: "{{ plinth_pvs.results | rejectattr('stdout', 'match', '^ *' ~ plinth_group | regex_escape ~ ' *$') | map(attribute='item') }}"
  when: plinth_new != []
  block:
    - name: Check that the LUNs are blank
      ansible.builtin.script: blank.sh {{ item | quote }}
      loop: "{{ plinth_new }}"
      changed_when: false
    - name: Create or extend the volume group
      ansible.builtin.command:
        argv: "{{ ['plinth'] + (['vgcreate', '-cy'] if plinth_new | length == plinth_luns | length else ['vgextend']) + [plinth_group] + plinth_new }}"
      changed_when: true

- name: Create the logical volume
  ansible.builtin.shell: >-
    plinth lvs {{ plinth_group | quote }}/{{ plinth_volume | quote }} >/dev/null 2>&1 ||
    { plinth lvcreate -y -L {{ plinth_volume_size | quote }} -n {{ plinth_volume | quote }} {{ plinth_group | quote }} && echo changed; }
  register: plinth_made
  changed_when: "'changed' in plinth_made.stdout_lines"

- name: Set up the volume's file system
  ansible.builtin.import_tasks: gfs2.yml
  vars:
    plinth_device: /dev/{{ plinth_group }}/{{ plinth_volume }}
    plinth_seen_at: "{{ plinth_device }}"
    plinth_table: "{{ plinth_cluster }}:{{ plinth_volume }}"
    plinth_journals: "{{ groups.plinth_nodes | length }}"
    plinth_is_new: "{{ plinth_made is changed }}"
