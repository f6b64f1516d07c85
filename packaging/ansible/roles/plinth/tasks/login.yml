- name: Wait for quorum
  ansible.builtin.command: plinth cman_tool join -w -q -t 120
  changed_when: false

- name: Read the target's node record
  ansible.builtin.command: "{{ plinth_record }}"
  register: plinth_settings
  # Exit code 21: the record does not exist.
  failed_when: plinth_settings.rc not in [0, 21]
  changed_when: false
  check_mode: false

- name: Create the node record
  ansible.builtin.command: "{{ plinth_record }} -o new"
  when: plinth_settings.rc == 21
  changed_when: true

- name: Mark the LUNs as shared, and log in at boot
  ansible.builtin.command: "{{ plinth_record }} -o update -n {{ item.key }} -v {{ item.value }}"
  loop: "{{ {'node.startup': 'automatic', 'node.plinth.shared': 'Yes', 'node.plinth.attach': 'No'} | dict2items }}"
  when: item.key ~ ' = ' ~ item.value not in plinth_settings.stdout_lines
  changed_when: true

- name: Log in, or rescan for new LUNs
  ansible.builtin.shell: |
    if plinth iscsiadm -m session 2>/dev/null | grep -qF ' '{{ plinth_target | quote }}' '; then
        {{ plinth_record }} --rescan
    else
        {{ plinth_record }} --login && echo changed
    fi
  register: plinth_login
  changed_when: "'changed' in plinth_login.stdout_lines"
