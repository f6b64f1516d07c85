# Avoid `file`, which would change the mode of a file system that is mounted there.
- name: Create the mount point
  ansible.builtin.shell: {cmd: "mkdir -p {{ plinth_volume_path | quote }}", creates: "{{ plinth_volume_path }}"}

- name: Set up load balancing for the web site
  when: plinth_site_address != ''
  vars:
    plinth_balancer: /etc/keepalived/{{ plinth_cluster }}.conf
  block:
    - name: Create the site's directories
      ansible.builtin.file: {path: "{{ item }}", state: directory, mode: "755"}
      loop: [/etc/init.d, /etc/keepalived]
    - name: Install the tour's web server
      ansible.builtin.template: {src: www.j2, dest: /etc/init.d/www, mode: "755"}
      when: plinth_site_server == 'lsb:www'
    - name: Write the load balancer configuration
      ansible.builtin.template:
        src: keepalived.conf.j2
        dest: "{{ plinth_balancer }}"
        mode: "644"
      notify: Reload the daemon's configuration
    - name: Enable the load balancer configuration
      ansible.builtin.command:
        cmd: plinth lvs use {{ plinth_balancer | quote }}
        creates: /etc/plinth/lvs/{{ plinth_cluster }}.conf

- name: Reload the daemon if the load balancer configuration changed
  ansible.builtin.meta: flush_handlers

- name: Configure the cluster services
  when: inventory_hostname == plinth_first
  block:
    - name: Add the missing services
      ansible.builtin.command:
        cmd: sh -eu
        stdin: "{{ lookup('ansible.builtin.template', 'services.sh.j2') }}"
      register: plinth_services
      changed_when: "'changed' in plinth_services.stdout_lines"
    - name: Wait for the mount
      ansible.builtin.command: mountpoint {{ plinth_volume_path | quote }}
      register: plinth_mounted
      until: plinth_mounted.rc == 0
      retries: 120
      delay: 1
      changed_when: false
      check_mode: false
    - name: Write an initial index page
      ansible.builtin.copy:
        dest: "{{ plinth_volume_path }}/index.html"
        content: "<h1>Hello from {node}</h1>\n"
        mode: "644"
        force: false
      when: plinth_site_address != '' and plinth_site_server == 'lsb:www'
