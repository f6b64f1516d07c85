- name: Check the inventory
  ansible.builtin.assert:
    quiet: true
    that: "{{ item.that }}"
    fail_msg: "{{ item.or }}"
  loop_control: {label: "{{ item.or }}"}
  loop:
    - that: groups.plinth_storage | length == 1 and groups.plinth_nodes | length >= 2 and plinth_san not in groups.plinth_nodes
      or: plinth_storage must have one host, and plinth_nodes at least two other hosts
    - that: (groups.plinth_storage + groups.plinth_nodes) | difference(ansible_play_batch) == []
      or: all hosts must take part; do not use --limit or serial
    - that: ansible_facts.hostname == inventory_hostname
      or: each inventory name must match the host name
    - that: plinth_address is match('^[0-9]+([.][0-9]+){3}$')
      or: plinth_address must be the host's IPv4 address
    - that: plinth_mirror_nodes | length in [0, 2] and plinth_mirror_nodes is subset(groups.plinth_nodes)
      or: plinth_mirror_nodes must list two of the nodes, or be empty
    - that: (plinth_site_address == '') == (plinth_site_source == '')
      or: plinth_site_address and plinth_site_source must both be set, or both be empty
    - that: plinth_web_password == '' or plinth_web_password | string | length >= 8
      or: plinth_web_password must have at least eight characters

# Role defaults are not visible to other hosts through hostvars.
- name: Publish this host's address and disk as facts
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
    - name: Install the unsigned RPM
      ansible.builtin.dnf: {name: "{{ plinth_copy }}", disable_gpg_check: true}
      when: plinth_package is not match('.*[.]deb$')

- name: Add the host names to /etc/hosts
  ansible.builtin.blockinfile:
    path: /etc/hosts
    marker: "# {mark} Plinth"
    insertbefore: BOF
    block: |
      {% for name in groups.plinth_storage + groups.plinth_nodes %}
      {{ hostvars[name].plinth_own_address }} {{ name }}
      {% endfor %}
  when: plinth_hosts_file
