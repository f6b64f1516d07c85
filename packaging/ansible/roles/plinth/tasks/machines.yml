- name: Check the inventory
  ansible.builtin.assert:
    quiet: true
    that: "{{ item.that }}"
    fail_msg: "{{ item.or }}"
  loop_control: {label: "{{ item.or }}"}
  loop:
    - that: groups.plinth_storage | length == 1 and groups.plinth_nodes | length >= 2 and plinth_san not in groups.plinth_nodes
      or: plinth_storage has one machine, and plinth_nodes two or more others
    - that: (groups.plinth_storage + groups.plinth_nodes) | difference(ansible_play_batch) == []
      or: all machines take part, without --limit and serial
    - that: ansible_facts.hostname == inventory_hostname
      or: a machine's name in the inventory is its host name
    - that: plinth_address is match('^[0-9]+([.][0-9]+){3}$')
      or: plinth_address is the machine's IPv4 address
    - that: plinth_mirror_nodes | length in [0, 2] and plinth_mirror_nodes is subset(groups.plinth_nodes)
      or: plinth_mirror_nodes are two of the nodes, or none
    - that: (plinth_site_address == '') == (plinth_site_source == '')
      or: plinth_site_address and plinth_site_source are both set, or neither
    - that: plinth_page_password == '' or plinth_page_password | string | length >= 8
      or: plinth_page_password has eight signs at least

# Defaults of a role are not among the variables that other hosts see.
- name: Tell the others this machine's address and disk
  ansible.builtin.set_fact:
    plinth_own_address: "{{ plinth_address }}"
    plinth_own_disk: "{{ plinth_mirror_disk.path }}"

- name: Install Plinth
  when: plinth_package != ''
  vars:
    plinth_copy: /var/cache/{{ plinth_package | basename }}
  block:
    - name: Copy the package
      ansible.builtin.copy: {src: "{{ plinth_package }}", dest: "{{ plinth_copy }}", mode: "644"}
    - name: Install nftables
      ansible.builtin.package: {name: nftables}
    - name: Install the Debian package
      ansible.builtin.apt: {deb: "{{ plinth_copy }}"}
      when: plinth_package is match('.*[.]deb$')
    - name: Install the RPM, which has no signature
      ansible.builtin.dnf: {name: "{{ plinth_copy }}", disable_gpg_check: true}
      when: plinth_package is not match('.*[.]deb$')

- name: Let the machines know each other by name
  ansible.builtin.blockinfile:
    path: /etc/hosts
    marker: "# {mark} Plinth"
    insertbefore: BOF
    block: |
      {% for name in groups.plinth_storage + groups.plinth_nodes %}
      {{ hostvars[name].plinth_own_address }} {{ name }}
      {% endfor %}
  when: plinth_hosts_file
