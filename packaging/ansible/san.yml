- name: Make a SAN
  hosts: plinth_storage:plinth_nodes
  become: true
  # Each step builds on what all machines have done before it.
  any_errors_fatal: true
  gather_subset: [min]
  roles: [plinth]
