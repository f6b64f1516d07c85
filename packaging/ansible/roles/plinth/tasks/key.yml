- name: Check whether the cluster key exists
  ansible.builtin.stat: {path: "{{ plinth_key }}", checksum_algorithm: sha256}
  register: plinth_key_file
  no_log: true

- name: Find the hosts that have a key
  ansible.builtin.set_fact:
    plinth_holders: "{{ (groups.plinth_nodes + groups.plinth_storage) | map('extract', hostvars) | selectattr('plinth_key_file.stat.exists') | map(attribute='inventory_hostname') | list }}"

- name: Refuse to replace a key
  ansible.builtin.assert:
    quiet: true
    that: plinth_key_file.stat.checksum == hostvars[plinth_holders[0]].plinth_key_file.stat.checksum
    fail_msg: "{{ plinth_key }} differs from the key on {{ plinth_holders[0] }}; remove the one that does not belong to this cluster"
  when: plinth_key_file.stat.exists

- name: Create the key directory
  ansible.builtin.file: {path: "{{ plinth_key | dirname }}", state: directory, mode: "755"}
  when: not plinth_key_file.stat.exists

- name: Generate the key
  ansible.builtin.command: {cmd: plinth keygen, creates: /etc/cluster/key}
  when: plinth_holders == [] and inventory_hostname == plinth_first

- name: Distribute the key
  vars:
    plinth_holder: "{{ plinth_holders | first | default(plinth_first) }}"
  when: plinth_holders | length < ansible_play_batch | length
  block:
    - name: Read the key
      ansible.builtin.slurp: {src: "{{ plinth_key }}"}
      register: plinth_key_read
      no_log: true
      when: inventory_hostname == plinth_holder
    # The key is binary, and `copy` accepts only text from a variable.
    - name: Write the key
      ansible.builtin.shell:
        cmd: umask 077 && base64 -d > {{ plinth_key | quote }}.new && sync {{ plinth_key | quote }}.new && mv {{ plinth_key | quote }}.new {{ plinth_key | quote }}
        stdin: "{{ hostvars[plinth_holder].plinth_key_read.content }}"
        creates: "{{ plinth_key }}"
      no_log: true
      notify: Reload the daemon's configuration
