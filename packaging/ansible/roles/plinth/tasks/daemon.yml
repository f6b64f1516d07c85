- name: Start the daemon with systemd
  when: ansible_facts.service_mgr == 'systemd'
  block:
    - name: Set the daemon's options
      ansible.builtin.lineinfile:
        path: /etc/default/plinth
        regexp: ^PLINTHD_OPTIONS=
        line: PLINTHD_OPTIONS="{{ plinth_options }}"
    - name: Enable and start the daemon's units
      ansible.builtin.systemd: {name: "{{ item }}", enabled: true, state: started}
      loop: [plinthd.socket, plinthd.service]

- name: Start the daemon without systemd
  when: ansible_facts.service_mgr != 'systemd'
  block:
    - name: Create rc.local
      ansible.builtin.copy: {dest: /etc/rc.local, content: "#!/bin/sh\n", mode: "755", force: false}
    - name: Start the daemon at boot
      ansible.builtin.lineinfile:
        path: /etc/rc.local
        regexp: ^plinthd\b
        line: plinthd {{ plinth_options }}
        insertafter: ^#!
        mode: "755"
    - name: Start the daemon
      ansible.builtin.shell: plinth devices >/dev/null 2>&1 || { plinthd {{ plinth_options }} && echo changed; }
      register: plinth_started
      changed_when: "'changed' in plinth_started.stdout_lines"

- name: Reload the daemon if its configuration changed
  ansible.builtin.meta: flush_handlers

- name: Create a web UI user
  when: plinth_web_password != ''
  block:
    - name: List the web UI users
      ansible.builtin.command: plinth web users --json
      register: plinth_users
      changed_when: false
      check_mode: false
    - name: Set the password
      ansible.builtin.command:
        cmd: plinth web passwd {{ plinth_web_user | quote }} --stdin
        stdin: "{{ plinth_web_password }}"
      when: plinth_web_user not in plinth_users.stdout | from_json | map(attribute='user')
      changed_when: true
      no_log: true
