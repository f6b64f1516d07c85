- name: Prepare the target's disks
  ansible.builtin.import_tasks: disks.yml
  vars:
    plinth_disks: "{{ [plinth_quorum_disk] + plinth_luns }}"

- name: Look for the quorum disk's label
  ansible.builtin.command: plinth mkqdisk -f {{ plinth_cluster | quote }} {{ plinth_quorum_disk.path | quote }}
  register: plinth_label
  failed_when: false
  changed_when: false
  check_mode: false

- name: Create the quorum disk
  when: plinth_label.rc != 0
  block:
    - name: Check that the quorum disk is blank
      ansible.builtin.script: blank.sh {{ plinth_quorum_disk.path | quote }}
      changed_when: false
    - name: Label the quorum disk
      ansible.builtin.command:
        cmd: plinth mkqdisk -c {{ plinth_quorum_disk.path | quote }} -l {{ plinth_cluster | quote }}
        stdin: "y"
      changed_when: true

- name: Create the target's configuration directory
  ansible.builtin.file: {path: /etc/tgt/conf.d, state: directory, mode: "755"}

- name: Write the target configuration
  ansible.builtin.template: {src: target.conf.j2, dest: "/etc/tgt/conf.d/{{ plinth_cluster }}.conf", mode: "600"}
  notify: Reload the daemon's configuration

- name: Include the target configuration in targets.conf
  ansible.builtin.lineinfile: {path: /etc/tgt/targets.conf, line: include /etc/tgt/conf.d/*.conf, create: true, mode: "600"}
  notify: Reload the daemon's configuration
