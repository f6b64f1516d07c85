- name: Have the daemon read its files again
  ansible.builtin.shell: kill -HUP "$(cat /run/plinth/plinthd.pid)"
  changed_when: true
