# shellcheck shell=bash
# The cases run in this order on the same hosts. If a case that is marked with "!" fails, the run ends.

CASES=(
    hosts_boot!
    package_installs!
    firewall_definitions_agree
    readme_creates_a_volume_behind_firewalls!
    setup_enables_the_units
    units_can_be_enabled_while_the_daemon_runs
    doctor_finds_no_problem
    volume_is_writable_only_with_chap!
    data_survives_a_reboot_of_all_hosts!
    last_node_of_a_pool_refuses_removal
    status_does_not_start_a_stopped_daemon
    upgrade_restarts_the_daemon
    failed_start_is_retried_beyond_the_default_limit
    purge_stops_retries_and_deletes_generated_files
    iscsiadm_keeps_both_paths
    init_script_yields_to_another_package
    standalone_target_reloads_without_targets_conf
    upgrade_names_revocations_before_it_applies_them
    setup_refuses_while_the_standalone_target_runs
    single_host_pool_refuses_removal
)

readme_commands() {
    sed -n '/^## A highly available volume/,/^```$/p' README.md | sed '1,/^```sh$/d; $d'
}

# Prints the value of an option in the README's commands.
readme_option() {
    readme_commands | grep -oP -- "$1 \K\S+"
}

# Prints the ports of an installed ufw profile, one per line, such as "7788-7851 tcp".
profile_ports() {
    sed -n "/^\[$1\]/,/^ports=/s/^ports=//p" "$STATE/san1/root/etc/ufw/applications.d/plinth" | tr '|/:' '\n -'
}

# enable_firewall HOST PROFILE...: drops all connections except ssh and those of the profiles, also after a reboot.
enable_firewall() {
    local profile
    {
        echo 'table inet firewall { chain input { type filter hook input priority 0; policy drop'
        printf '%s accept\n' 'iif lo' 'ct state established,related' 'meta l4proto { icmp, icmpv6 }' 'tcp dport 22'
        for profile in "${@:2}"; do profile_ports "$profile" | awk '{ print $2, "dport", $1, "accept" }'; done
        echo '}; }'
    } | on "$1" 'cat >/etc/nftables.conf; systemctl enable --now nftables'
}

# Prints the qemu options for the README's volume, from the connection steps that the commands printed.
volume_options() {
    local target lun
    target=$(grep -m 1 -oP -- '(-T|--targetname) \Kiqn\S+' "$STATE/readme.out")
    lun=$(grep -m 1 -oP 'LUN:? +\K\d+' "$STATE/readme.out")
    echo "driver=iscsi,transport=tcp,portal=$(readme_option --address),target=$target,lun=$lun,initiator-name=$(readme_option --initiator)"
}

# Runs qemu-io, which uses libiscsi as its initiator, with the CHAP secret that `plinth host create` printed.
volume_io() {
    local secret
    secret=$(grep -m 1 -ioP 'secret:? +\K\S+$' "$STATE/readme.out")
    timeout "$TIMEOUT" qemu-io --object "secret,id=chap,data=$secret" "$@" \
        --image-opts "$(volume_options),user=$(readme_option --host),password-secret=chap"
}

# transfer_patterns write|read: a read fails if the data differs.
transfer_patterns() {
    volume_io -c "$1 -P 0xa1 0 4M" -c "$1 -P 0xb2 1G 4k" -c "$1 -P 0xc3 99G 1M" -c flush
}

wait_until_healthy() {
    eventually on "$1" plinth status
}

daemon_property() {
    on "$1" systemctl show --value --property "$2" plinthd
}

has_retried() {
    (($(daemon_property "$1" NRestarts) >= $2))
}

# Makes each start fail until 192.0.2.1 is one of the host's addresses.
start_with_missing_address() {
    on "$1" "echo 'PLINTHD_OPTIONS=\"--metrics 192.0.2.1:9260\"' >/etc/default/plinth"
    expect 1 "" on "$1" systemctl restart plinthd
}

hosts_boot() {
    for_each_host boot
}

package_installs() {
    for_each_host on apt-get install -y ./plinth.deb
    expect 3 inactive on san1 systemctl is-active plinthd.socket plinthd plinth-tgtd
    expect 0 600 on san1 stat -c %a /usr/share/plinth/etc/iscsi/iscsid.conf
}

firewall_definitions_agree() {
    local profile
    for profile in plinth-{iscsi,nvme,node,witness}; do
        on san1 cat "/usr/lib/firewalld/services/$profile.xml" | awk -F '"' '/<port / { print $2, $4 }' | diff - <(profile_ports "$profile")
    done
}

readme_creates_a_volume_behind_firewalls() {
    enable_firewall san1 plinth-node plinth-iscsi
    enable_firewall san2 plinth-node plinth-iscsi
    enable_firewall san3 plinth-witness
    # One daemon is already running, but is not enabled.
    on san2 systemctl start plinthd

    [[ $(readme_commands | wc -l) == 3 ]] || fail "expected three commands in README.md, found: $(readme_commands)"
    on san1 "$(readme_commands)" | tee "$STATE/readme.out"
    for_each_host wait_until_healthy
}

setup_enables_the_units() {
    for_each_host on 'systemctl is-enabled plinthd; systemctl is-enabled plinthd.socket'
}

units_can_be_enabled_while_the_daemon_runs() {
    local pid
    pid=$(daemon_property san2 MainPID)
    for_each_host on systemctl enable --now plinthd.socket plinthd
    [[ $(daemon_property san2 MainPID) == "$pid" ]] || fail "the daemon was restarted"
    for_each_host wait_until_healthy
}

doctor_finds_no_problem() {
    local host
    for host in "${HOSTS[@]}"; do on "$host" plinth doctor; done
}

volume_is_writable_only_with_chap() {
    transfer_patterns write
    expect 1 "Authentication failure" timeout "$TIMEOUT" qemu-io -c 'write 0 4k' --image-opts "$(volume_options)"
    expect 1 "Pattern verification failed" volume_io -c 'read -P 0 0 4k' -c flush
}

data_survives_a_reboot_of_all_hosts() {
    for_each_host shut_down
    for_each_host boot
    for_each_host wait_until_healthy
    eventually volume_io -c length
    transfer_patterns read
}

last_node_of_a_pool_refuses_removal() {
    on san1 systemctl stop plinthd
    eventually volume_io -c length
    expect 100 "cannot remove the package" on san2 apt-get remove -y plinth
    transfer_patterns read
}

# The pool is no longer needed, so the remaining cases use its witness as a single host.
status_does_not_start_a_stopped_daemon() {
    shut_down san1
    shut_down san2
    on san3 'systemctl is-active plinthd.socket; systemctl stop plinthd'
    expect 20 "" on san3 plinth status
    expect 3 inactive on san3 systemctl is-active plinthd.socket plinthd
    on san3 'systemctl start plinthd; systemctl is-active plinthd.socket'
}

upgrade_restarts_the_daemon() {
    expect 0 "Restarted plinthd" on san3 dpkg --install plinth.deb
    on san3 'systemctl is-active plinthd.socket; plinth devices'
}

failed_start_is_retried_beyond_the_default_limit() {
    # Without the delay, the attempts soon exceed systemd's default limit of five in ten seconds.
    on san3 'mkdir /run/systemd/system/plinthd.service.d'
    printf '[Service]\nExecStopPost=\n' | on san3 'cat >/run/systemd/system/plinthd.service.d/delay.conf; systemctl daemon-reload'
    start_with_missing_address san3
    eventually has_retried san3 7
    on san3 ip address add 192.0.2.1/32 dev lo
    eventually on san3 systemctl is-active plinthd
    on san3 'systemctl is-active plinthd.socket; plinth devices'
    on san3 'ip address delete 192.0.2.1/32 dev lo; systemctl revert plinthd'
}

purge_stops_retries_and_deletes_generated_files() {
    local rules=/etc/udev/rules.d/61-plinth-disks.rules blacklist=/etc/multipath/conf.d/plinth-disks.conf
    start_with_missing_address san3
    on san3 "mkdir -p ${rules%/*} ${blacklist%/*} /etc/plinth; touch $rules $blacklist /etc/plinth/disks"
    on san3 apt-get remove -y plinth
    [[ $(daemon_property san3 ActiveState) != activating ]] || fail "systemd still retries the removed daemon"
    on san3 '! grep -r plinth-names /etc/init.d'
    on san3 "test ! -e $rules; test ! -e $blacklist; test -e /etc/plinth/disks"
    on san3 'apt-get purge -y plinth; test ! -e /etc/plinth/disks'
    on san3 'find /etc/systemd -name "plinth*" | diff - /dev/null'
}

iscsiadm_keeps_both_paths() {
    on san3 apt-get install -y ./plinth.deb
    on san3 apt-get remove -y open-iscsi
    on san3 'test /usr/bin/iscsiadm -ef /usr/bin/plinth; test /usr/sbin/iscsiadm -ef /usr/bin/plinth; /usr/bin/iscsiadm --version'
    on san3 'apt-get install -y ./open-iscsi_*.deb'
    on san3 'test /usr/bin/iscsiadm -ef /usr/sbin/iscsiadm; test ! -L /usr/sbin/iscsiadm; /usr/bin/iscsiadm --version'
}

init_script_yields_to_another_package() {
    on san3 'apt-get purge -y open-iscsi; systemctl enable open-iscsi; /etc/init.d/open-iscsi start; systemctl is-active open-iscsi'
    on san3 '/etc/init.d/open-iscsi stop; systemctl disable open-iscsi; systemctl stop plinthd'
    on san3 'apt-get install -y ./open-iscsi_*.deb </dev/null'
    on san3 'grep -q plinth-names /etc/init.d/drbd; ! grep -q plinth-names /etc/init.d/open-iscsi'
}

standalone_target_reloads_without_targets_conf() {
    on san3 'rm -f /etc/tgt/targets.conf; systemctl start plinth-tgtd; systemctl reload plinth-tgtd'
}

# Release 0.3 kept no record of the rules at the last start.
upgrade_names_revocations_before_it_applies_them() {
    local target=iqn.2001-04.com.example:revoked
    printf '<target %s>\ninitiator-address 10.0.0.1\ninitiator-address 10.0.0.2\n</target>\n' $target |
        on san3 'mkdir -p /etc/tgt; cat >/etc/tgt/targets.conf; systemctl restart plinth-tgtd'
    on san3 'sed -i /10.0.0.2/d /etc/tgt/targets.conf; rm /var/lib/plinth/tgtd.0.access.json*'

    expect 0 "revokes that access: $target" on san3 dpkg --install plinth.deb
    expect 0 10.0.0.2 on san3 plinth tgt-admin --show
    on san3 'systemctl restart plinth-tgtd; plinth tgt-admin --show >shown; grep -F 10.0.0.1 shown; ! grep -F 10.0.0.2 shown'
    on san3 "rm /etc/tgt/targets.conf; plinth tgt-admin --delete $target"
}

setup_refuses_while_the_standalone_target_runs() {
    on san3 'systemctl enable --now plinth-tgtd; tgtadm --mode target --op new --tid 1 -T iqn.2001-04.com.example:disk1'
    on san3 'systemctl start tgtd; timeout 60 systemctl restart tgtd; systemctl is-active plinth-tgtd; test ! -e /etc/tgt/targets.conf'
    expect 0 example:disk1 on san3 tgtadm --mode target --op show
    expect 1 plinth-tgtd on san3 plinth pool create local --disk /dev/sdb
    expect 1 disabled on san3 systemctl is-enabled plinthd
}

single_host_pool_refuses_removal() {
    on san3 'systemctl disable --now plinth-tgtd; systemctl start plinthd; plinth pool create local --disk /dev/sdb'
    expect 100 "cannot remove the package" on san3 apt-get remove -y plinth
    on san3 'plinth pool show local; systemctl is-enabled plinthd'
}
