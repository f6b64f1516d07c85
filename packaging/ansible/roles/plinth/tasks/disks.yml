- name: Create the file-backed disks
  ansible.builtin.shell:
    cmd: mkdir -p {{ item.path | dirname | quote }} && umask 077 && truncate -s {{ item.size | quote }} {{ item.path | quote }}
    creates: "{{ item.path }}"
  loop: "{{ plinth_disks | selectattr('size', 'defined') }}"

- name: Check that the other disks exist
  ansible.builtin.command: test -e {{ item.path | quote }}
  loop: "{{ plinth_disks | rejectattr('size', 'defined') }}"
  changed_when: false
  check_mode: false
