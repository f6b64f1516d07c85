- name: Reload the daemon's configuration
  ansible.builtin.shell: kill -HUP "$(cat /run/plinth/plinthd.pid)"
  changed_when: true
