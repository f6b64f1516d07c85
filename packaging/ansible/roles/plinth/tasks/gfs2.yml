- name: Look for the file system {{ plinth_table }}
  ansible.builtin.command: plinth tunegfs2 -l {{ plinth_seen_at | quote }}
  register: plinth_superblock
  failed_when: false
  changed_when: false
  check_mode: false

- name: Create the file system
  when: plinth_table not in plinth_superblock.stdout.split()
  block:
    # Skip this for a new volume, whose extents may still contain a previous owner's data.
    - name: Check that the device is blank
      ansible.builtin.script: blank.sh {{ plinth_device | quote }}
      when: not plinth_is_new | bool
      changed_when: false
    - name: Run mkfs.gfs2
      ansible.builtin.command: >-
        plinth mkfs.gfs2 -O -t {{ plinth_table | quote }} -j {{ plinth_journals }} -J {{ plinth_journal_mib }} {{ plinth_device | quote }}
      changed_when: true
