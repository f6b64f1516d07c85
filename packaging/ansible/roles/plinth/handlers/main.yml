- name: Reload the daemon's configuration
  # Releases before 0.4 have no `plinth reload`.
  ansible.builtin.shell: if plinth reload --help >/dev/null 2>&1; then plinth reload; else kill -HUP "$(cat /run/plinth/plinthd.pid)"; fi
  changed_when: true
