- name: Deploy a SAN
  hosts: plinth_storage:plinth_nodes
  become: true
  # Each step requires all hosts to have completed the previous ones.
  any_errors_fatal: true
  gather_subset: [min]
  roles: [plinth]
