//! Builds and changes clusters with `pcs`, `crm`, `ccs` and `service`, on hosts that reach each other through a simulated ssh.

use anyhow::{Result, ensure};
use interop::star_network::{Host, STORAGE};
use testkit::wait::until;

use super::hosts::{SimulatedHosts, name};
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::WAIT_TIMEOUT;

const WEB1: Host = Host(1);
const WEB2: Host = Host(2);
const WEB3: Host = Host(3);
const SETUP: &str = "pcs cluster setup shop web1 web2 totem token=5000";

/// Runs each line on `host`. Every line must succeed.
pub(super) fn run(hosts: &SimulatedHosts<'_>, host: Host, lines: &str) -> Result<()> {
    lines.lines().try_for_each(|line| hosts.ok(host, line.trim()).map(drop))
}

/// Requires that `line` fails with a message that contains `expected`.
pub(super) fn refuses(hosts: &SimulatedHosts<'_>, host: Host, line: &str, expected: &str) -> Result<()> {
    let output = hosts.shell(host, line)?.output()?;
    ensure!(!output.ok() && output.text().contains(expected), "{}# {line}\n{}", name(host), output.text());
    Ok(())
}

/// Waits until the output of `line` contains `expected`.
fn shows(hosts: &SimulatedHosts<'_>, host: Host, line: &str, expected: &str) -> Result<()> {
    let mut text = String::new();
    let result = until(WAIT_TIMEOUT, &format!("{}# {line} prints {expected}", name(host)), || {
        text = hosts.shell(host, line)?.output()?.text();
        Ok(text.contains(expected).then_some(()))
    });

    result.map_err(|error| error.context(text + &hosts.log(host)))
}

pub fn pcs_builds_and_changes_a_cluster(env: &ClusterEnv) -> Result<()> {
    let hosts = &SimulatedHosts::start(env, "pcs", 3)?;
    create_with_pcs(hosts)?;
    add_and_remove_node(hosts)?;
    add_and_remove_witness(hosts)?;
    run(hosts, WEB1, "pcs cluster stop --all\npcs cluster disable --all\npcs cluster start --all --wait=60")?;

    let old_key = hosts.ok(WEB2, "cksum /etc/cluster/key")?;
    run(hosts, WEB1, "pcs cluster setup --name other web2 web1 --start --force")?;
    ensure!(hosts.ok(WEB2, "cksum /etc/cluster/key")? != old_key, "the new cluster has the old key");

    shows(hosts, WEB2, "corosync-cmapctl -g totem.cluster_name", "(str) = other")?;

    // A dead peer would keep the two-node configuration, with which it could run alone.
    run(hosts, WEB2, "pcs cluster stop --force")?;
    hosts.shut_down(WEB2)?;
    refuses(hosts, WEB1, "pcs cluster node remove web2 --force", "could fence this node and run alone")?;
    refuses(hosts, WEB1, "pcs cluster node add web3 --skip-offline", "start 'web2' first")?;
    hosts.power_on(WEB2)?;
    run(hosts, WEB1, "pcs cluster destroy --all")?;

    // The next cluster.conf has the same version as the last one, and adds a resource.
    run(hosts, WEB1, "pcs cluster setup third web1 web2")?;
    let add_resource =
        r#"sed -i 's|</rm>|<primitive id="first" agent="ocf:pacemaker:Dummy"/>&|' /etc/cluster/cluster.conf"#;
    [WEB1, WEB2].into_iter().try_for_each(|host| run(hosts, host, add_resource))?;
    run(hosts, WEB1, "pcs cluster start --all --wait=60")?;
    shows(hosts, WEB1, "pcs status", "Started web1")?;
    run(hosts, WEB1, "pcs cluster destroy --all")?;

    [WEB1, WEB2]
        .into_iter()
        .try_for_each(|host| run(hosts, host, "[ ! -e /etc/cluster/cluster.conf -a ! -e /etc/cluster/key ]"))
}

fn create_with_pcs(hosts: &SimulatedHosts<'_>) -> Result<()> {
    refuses(hosts, WEB1, "pcs host auth web1 web9", "ssh-copy-id")?;
    run(hosts, WEB1, "systemctl enable --now pcsd.service\npcs host auth web1 web2 -u hacluster -p secret")?;
    refuses(hosts, WEB1, "pcs cluster setup shop web1 web9", "web9: cannot log in")?;

    // The second node cannot store cluster.conf, so the command fails halfway.
    run(hosts, WEB2, "mount -t tmpfs -o ro tmpfs /etc/cluster")?;
    refuses(hosts, WEB1, SETUP, "run the same command again")?;
    run(hosts, WEB2, "umount /etc/cluster")?;
    run(hosts, WEB1, &format!("{SETUP}\npcs cluster start --all --wait=60\npcs cluster enable --all"))?;

    refuses(
        hosts,
        WEB3,
        "pcs cluster setup other web2 web3",
        "web2: The host seems to be in a cluster already",
    )?;

    run(
        hosts,
        WEB2,
        "corosync-cfgtool -s | grep -c 'connected$' | grep -qx 1
         corosync-cmapctl | grep members | grep -c joined | grep -qx 2
         corosync-quorumtool | grep -q 'Flags: *2Node Quorate'
         pcs status corosync | grep -q '2 *1 web2 (local)'
         pcs status pcsd | grep -q 'web1: Online'
         crm_verify -L -V && pcs cluster sync
         [ $(stat -c %a /etc/cluster/key) = 600 -a -e /etc/units/enabled/plinthd ]
         pcs resource create site lsb:httpd --wait
         pcs constraint location site prefers web2 --wait",
    )?;

    run(hosts, WEB1, "! grep -vx 'plinth host-request\\|plinth pcs cluster start' /var/log/ssh.log")
}

fn add_and_remove_node(hosts: &SimulatedHosts<'_>) -> Result<()> {
    run(
        hosts,
        WEB1,
        "pcs cluster node add web3\npcs resource restart site --wait=60\npcs cluster start web3 --wait=60",
    )?;

    shows(hosts, WEB3, "pcs quorum status", "Total votes:      3")?;
    [WEB2, WEB3]
        .into_iter()
        .try_for_each(|host| shows(hosts, host, "cat /etc/corosync/corosync.conf", "name: web3"))?;
    run(
        hosts,
        WEB1,
        "! grep -q two_node /etc/cluster/cluster.conf\npcs constraint location site prefers web3 --wait",
    )?;

    run(hosts, WEB1, "pcs constraint location site avoids web2 --wait\npcs cluster node remove web3")?;
    shows(hosts, WEB2, "pcs status", "Started web1")?;
    run(hosts, WEB3, "[ ! -e /etc/cluster/key -a ! -e /run/httpd.pid -a ! -e /etc/corosync/corosync.conf ]")?;
    run(
        hosts,
        WEB1,
        "grep -q 'two_node: 1' /etc/corosync/corosync.conf && ! grep web3 /etc/corosync/corosync.conf",
    )?;
    refuses(hosts, WEB3, "pcs cluster start", "cluster.conf does not exist")?;

    shows(hosts, WEB2, "pcs quorum status", "2Node Quorate")
}

fn add_and_remove_witness(hosts: &SimulatedHosts<'_>) -> Result<()> {
    run(hosts, STORAGE, "pcs qdevice setup model net --enable --start")?;
    run(hosts, WEB1, "pcs quorum device add model net host=san1 algorithm=ffsplit")?;
    shows(hosts, WEB2, "pcs quorum status", "Total votes:      3")?;
    shows(hosts, WEB1, "pcs quorum device status", "State:\t\t\tConnected")?;
    shows(hosts, STORAGE, "pcs qdevice status net", "Cluster \"shop\"")?;
    run(hosts, WEB2, "pcs quorum device remove")?;
    run(hosts, STORAGE, "[ ! -e /etc/cluster/keys/shop ]")?;

    // The daemon of this former node is still running.
    run(hosts, WEB1, "pcs quorum device add model net host=web3 algorithm=ffsplit")?;
    shows(hosts, WEB2, "pcs quorum status", "Total votes:      3")?;
    run(hosts, WEB2, "pcs quorum device remove")?;

    shows(hosts, WEB1, "pcs quorum status", "2Node Quorate")
}

pub fn crm_grows_and_shrinks_a_cluster(env: &ClusterEnv) -> Result<()> {
    let hosts = &SimulatedHosts::start(env, "crm", 3)?;
    run(hosts, WEB1, "crm cluster init -y --name shop\ncrm -w configure primitive site lsb:httpd")?;
    refuses(hosts, WEB1, "pcs cluster node add web2", "must be added with --start")?;
    run(hosts, WEB2, "crm cluster join -y -c web1")?;
    shows(hosts, WEB1, "corosync-quorumtool", "2Node Quorate")?;
    run(hosts, WEB3, "crm cluster join -c web2\ncrm cluster join -c web2")?;
    refuses(hosts, WEB1, "crm cluster init -y", "in a cluster already")?;
    shows(hosts, WEB3, "crm cluster status", "Online: [ web1 web2 web3 ]")?;

    run(
        hosts,
        WEB3,
        "crm cluster stop --all\ncrm cluster start --all --wait\ncrm cluster remove -y web1\ncrm cluster remove -c web2",
    )?;

    shows(hosts, WEB3, "crm status", "Started web3")?;
    shows(hosts, WEB3, "corosync-quorumtool", "Expected votes:   1")
}

pub fn ccs_and_service_run_an_rhcs_cluster(env: &ClusterEnv) -> Result<()> {
    let hosts = &SimulatedHosts::start(env, "ccs", 2)?;
    let mut steps = vec!["--createcluster shop".to_owned()];

    for node in ["web1", "web2"] {
        steps.extend([
            format!("--addnode {node}"),
            format!(
                "--addfencedev ipmi-{node} agent=fence_ipmilan ipaddr={node}-ipmi login=admin passwd=secret"
            ),
            format!("--addmethod power {node}"),
            format!("--addfenceinst ipmi-{node} {node} power"),
        ]);
    }

    let rest = "--setcman two_node=1 expected_votes=1 wait_for_all=1,--settotem token=5000,--addfailoverdomain first ordered,\
                --addfailoverdomainnode first web1 1,--addfailoverdomainnode first web2 2,--sync --activate,--checkconf,--startall";
    steps.extend(rest.split(',').map(str::to_owned));
    steps.iter().try_for_each(|step| run(hosts, WEB2, &format!("ccs -h web1 {step}")))?;

    run(
        hosts,
        WEB1,
        "cman_tool wait -q -t 60\nccs --addservice site domain=first\nccs --addsubservice site script name=httpd file=/etc/init.d/httpd",
    )?;

    refuses(hosts, WEB1, "ccs --checkconf", "Node: web2 does not match")?;
    run(hosts, WEB1, "ccs --sync --activate\nccs --checkconf")?;

    let site_runs_on = |node: &str| shows(hosts, WEB2, &format!("clustat | grep 'site.*{node}'"), "started");
    site_runs_on("web1")?;
    run(hosts, WEB1, "service rgmanager stop\nservice cman status\n[ ! -e /run/httpd.pid ]")?;
    refuses(hosts, WEB1, "service rgmanager status", "rgmanager is stopped")?;
    site_runs_on("web2")?;
    run(hosts, WEB1, "service rgmanager start")?;
    site_runs_on("web1")?;
    run(hosts, WEB1, "service rgmanager stop")?;
    run(hosts, WEB2, "ccs -h web1 --stopall\n[ ! -e /run/httpd.pid ]")?;

    // A guide that copies only cluster.conf leaves the nodes without a key.
    [WEB1, WEB2]
        .into_iter()
        .try_for_each(|host| run(hosts, host, "systemctl stop plinthd\nrm /etc/cluster/key"))?;
    run(hosts, WEB2, "service cman start")?;
    run(hosts, WEB1, "service cman start\nservice clvmd start\nservice gfs2 start\nservice rgmanager start")?;
    site_runs_on("web1")?;
    run(hosts, WEB1, "service gfs2 stop\nservice clvmd stop\nservice rgmanager restart\nservice cman stop")?;
    refuses(hosts, WEB1, "service cman status", "cman is stopped")?;

    site_runs_on("web2")
}

pub fn storage_services_stop_only_their_part(env: &ClusterEnv) -> Result<()> {
    let hosts = &SimulatedHosts::start(env, "storage", 1)?;
    run(
        hosts,
        STORAGE,
        "service tgtd start
         tgtadm --mode target --op new --tid 1 -T iqn.2026-01.dev.plinth:disk
         tgtadm --mode logicalunit --op new --tid 1 --lun 1 -b /dev/sdb1
         tgtadm --mode target --op bind --tid 1 -I ALL",
    )?;

    run(
        hosts,
        WEB1,
        "service iscsi start\niscsiadm -m discovery -t st -p san1\niscsiadm -m node -o update -n node.startup -v automatic",
    )?;

    run(hosts, WEB1, "service iscsi restart\nservice iscsid stop\niscsiadm -m session")?;
    refuses(hosts, STORAGE, "service tgtd stop", "initiators still connected")?;
    run(
        hosts,
        WEB1,
        "service iscsi restart\niscsiadm -m session\nservice iscsi stop\n! iscsiadm -m session",
    )?;

    shows(hosts, STORAGE, "tgtadm --mode target --op show | grep -c 'I_T nexus:'", "0")?;
    run(hosts, STORAGE, "service tgtd stop\nplinth devices")?;
    refuses(hosts, STORAGE, "service tgtd status", "tgtd is stopped")?;
    run(hosts, STORAGE, "service tgtd start")?;

    let resource = "resource r0 { device /dev/drbd0; disk /dev/sdb1; meta-disk internal; \
                    on web1 { address 10.79.0.1:7789; } on web2 { address 10.79.0.2:7789; } }";
    run(
        hosts,
        WEB1,
        &format!("service iscsi start\necho '{resource}' > /etc/drbd.conf\ndrbdadm create-md r0"),
    )?;

    run(hosts, WEB1, "service drbd start\nservice drbd status\nservice drbd stop\niscsiadm -m session")?;
    refuses(hosts, WEB1, "service drbd status", "drbd is stopped")?;
    volumes_and_file_systems(hosts)
}

fn volumes_and_file_systems(hosts: &SimulatedHosts<'_>) -> Result<()> {
    run(
        hosts,
        WEB1,
        "service iscsi stop; rm /etc/drbd.conf
         pcs cluster setup shop web1 && service cman start && lvmconf --enable-cluster && service clvmd start
         service iscsi start && vgcreate -y -cy data /dev/disk/by-path/ip-10.79.0.100:3260-iscsi-iqn.2026-01.dev.plinth:disk-lun-1
         lvcreate -L 56M -n home data
         mkfs.gfs2 -O -p lock_dlm -t shop:home -j 1 -J 8 /dev/data/home
         echo '/dev/data/home /srv gfs2 defaults 0 0' > /etc/fstab
         service gfs2 start && service gfs2 status && touch /srv/file",
    )?;

    refuses(hosts, WEB1, "service cman stop", "unmount it first")?;
    run(
        hosts,
        WEB1,
        "service gfs2 stop && [ ! -e /srv/file ]
         service clvmd stop && lvs --noheadings -o lv_attr data | grep -q -- -wi--
         service clvmd start && service gfs2 start && [ -e /srv/file ]
         service gfs2 stop && service clvmd stop && service cman stop",
    )
}
