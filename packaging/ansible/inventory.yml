# The hosts of docs/start/tour.md. Inventory names must match the host names. All variables are listed in roles/plinth/defaults/main.yml.
plinth:
  vars:
    ansible_user: root
    # Two free addresses in the nodes' subnet.
    plinth_site_address: 192.0.2.80
    plinth_site_source: 192.0.2.81
    # plinth_package: /path/to/plinth_0.5.0-1_amd64.deb
    # plinth_web_password: "{{ vault_plinth_web_password }}"
  children:
    plinth_storage:
      hosts:
        san1: {ansible_host: 192.0.2.10}
    plinth_nodes:
      hosts:
        web1: {ansible_host: 192.0.2.11}
        web2: {ansible_host: 192.0.2.12}
        web3: {ansible_host: 192.0.2.13}
        web4: {ansible_host: 192.0.2.14}
