- name: Look for the key
  ansible.builtin.stat: {path: "{{ plinth_key }}", checksum_algorithm: sha256}
  register: plinth_key_file
  no_log: true

- name: Find who has one
  ansible.builtin.set_fact:
    plinth_holders: "{{ (groups.plinth_nodes + groups.plinth_storage) | map('extract', hostvars) | selectattr('plinth_key_file.stat.exists') | map(attribute='inventory_hostname') | list }}"

- name: Refuse to replace a key
  ansible.builtin.assert:
    quiet: true
    that: plinth_key_file.stat.checksum == hostvars[plinth_holders[0]].plinth_key_file.stat.checksum
    fail_msg: "{{ plinth_key }} is another key than that of {{ plinth_holders[0] }}; remove the one that is not this cluster's"
  when: plinth_key_file.stat.exists

- name: Make its folder
  ansible.builtin.file: {path: "{{ plinth_key | dirname }}", state: directory, mode: "755"}
  when: not plinth_key_file.stat.exists

- name: Make the key
  ansible.builtin.command: {cmd: plinth keygen, creates: /etc/cluster/key}
  when: plinth_holders == [] and inventory_hostname == plinth_first

- name: Hand it on
  vars:
    plinth_holder: "{{ plinth_holders | first | default(plinth_first) }}"
  when: plinth_holders | length < ansible_play_batch | length
  block:
    - name: Read the key
      ansible.builtin.slurp: {src: "{{ plinth_key }}"}
      register: plinth_key_read
      no_log: true
      when: inventory_hostname == plinth_holder
    # Its bytes are no text, which is all that `copy` takes from a variable.
    - name: Write the key
      ansible.builtin.shell:
        cmd: umask 077 && base64 -d > {{ plinth_key | quote }}.new && sync {{ plinth_key | quote }}.new && mv {{ plinth_key | quote }}.new {{ plinth_key | quote }}
        stdin: "{{ hostvars[plinth_holder].plinth_key_read.content }}"
        creates: "{{ plinth_key }}"
      no_log: true
      notify: Have the daemon read its files again
