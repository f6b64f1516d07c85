- name: Look for the file system {{ plinth_table }}
  ansible.builtin.command: plinth tunegfs2 -l {{ plinth_seen_at | quote }}
  register: plinth_superblock
  failed_when: false
  changed_when: false
  check_mode: false

- name: Make the file system
  when: plinth_table not in plinth_superblock.stdout.split()
  block:
    # What was made a moment ago may have what an earlier owner left in the free extents.
    - name: See that the device is blank
      ansible.builtin.script: blank.sh {{ plinth_device | quote }}
      when: not plinth_is_new | bool
      changed_when: false
    - name: Make the GFS2
      ansible.builtin.command: >-
        plinth mkfs.gfs2 -O -t {{ plinth_table | quote }} -j {{ plinth_journals }} -J {{ plinth_journal_mib }} {{ plinth_device | quote }}
      changed_when: true
