//! An administrator's routine work with `pcs`, `crm` and `stonith_admin`.

use anyhow::{Result, ensure};
use interop::star_network::Host;

use super::hosts::SimulatedHosts;
use super::setup::{refuses, run};
use crate::cluster::ClusterEnv;
use crate::cluster::gfs2::run_concurrently;

const WEB1: Host = Host(1);
const WEB2: Host = Host(2);

pub fn pcs_debugs_restores_and_fences(env: &ClusterEnv) -> Result<()> {
    let hosts = &SimulatedHosts::start(env, "routine", 2)?;
    run(
        hosts,
        WEB1,
        "pcs cluster setup shop web1 web2 totem token=10000 --start --wait=60
         pcs cluster corosync web2 | cmp - /etc/corosync/corosync.conf
         pcs status | grep -A1 '^WARNINGS:' | grep 'can fence web1, web2'
         crm status | grep 'can fence web1, web2' && crm_mon -1 | grep 'can fence web1, web2'
         pcs stonith create one fence_ipmilan ipaddr=web1-ipmi pcmk_host_list=web1 pcmk_reboot_action=off
         pcs stonith create two fence_ipmilan ipaddr=web2-ipmi pcmk_host_list=web2
         ! pcs status | grep 'can fence'
         pcs resource create site lsb:httpd --disabled
         pcs constraint location site prefers web2
         pcs resource enable site --wait=60",
    )?;

    debug_start_runs_one_instance(hosts)?;
    backup_is_restored(hosts)?;
    fence_is_listed_until_a_cleanup(hosts)
}

fn debug_start_runs_one_instance(hosts: &SimulatedHosts<'_>) -> Result<()> {
    refuses(hosts, WEB1, "pcs resource debug-start site", "already active on web2")?;
    run(
        hosts,
        WEB1,
        "pcs resource debug-monitor site; [ $? = 7 ]\npcs resource safe-disable site --wait=60",
    )?;

    // The cluster does not know about this instance.
    run(hosts, WEB1, "pcs resource unmanage site --wait=60")?;
    run(hosts, WEB2, "/etc/init.d/httpd start")?;
    refuses(hosts, WEB1, "pcs resource debug-start site", "already active on web2")?;
    run(hosts, WEB2, "crm maintenance action site stop && [ ! -e /run/httpd.pid ]")?;

    concurrent_starts_exclude_each_other(hosts)?;

    run(hosts, WEB1, "pcs resource debug-start site --full && [ -e /run/httpd.pid ]")?;
    refuses(hosts, WEB2, "crm maintenance action site start", "already active on web1")?;

    run(
        hosts,
        WEB1,
        "pcs resource manage site --wait=60
         pcs resource debug-start site 2>&1 | grep 'has stopped site on this node again'
         [ ! -e /run/httpd.pid ] && ! pcs status | grep frozen",
    )
}

fn concurrent_starts_exclude_each_other(hosts: &SimulatedHosts<'_>) -> Result<()> {
    run_concurrently([WEB1, WEB2], |host| run(hosts, host, "pcs resource debug-start site || true"))?;

    let mut instances = 0;
    for host in [WEB1, WEB2] {
        instances += usize::from(hosts.file(host, "/run/httpd.pid")?.exists());
        run(hosts, host, "pcs resource debug-stop site")?;
    }

    ensure!(instances == 1, "{instances} instances were running");
    Ok(())
}

fn backup_is_restored(hosts: &SimulatedHosts<'_>) -> Result<()> {
    run(hosts, WEB1, "pcs config backup /srv/saved\npcs resource delete site")?;
    refuses(hosts, WEB1, "pcs config restore /srv/saved.tar.bz2", "currently running on node web2")?;

    run(
        hosts,
        WEB1,
        "pcs cluster stop --all\npcs config restore /srv/saved.tar.bz2\npcs cluster start --all --wait=60",
    )?;
    run(hosts, WEB2, "pcs resource config site")
}

fn fence_is_listed_until_a_cleanup(hosts: &SimulatedHosts<'_>) -> Result<()> {
    refuses(hosts, WEB1, "stonith_admin --fence web2", "would turn it on again")?;

    run(
        hosts,
        WEB2,
        "stonith_admin --list-registered | grep -x '2 fence devices found'
           [ $(stonith_admin -q --list web1) = one -a $(stonith_admin --list-targets two) = web2 ]
           stonith_admin --query one && pcs stonith cleanup one
           stonith_admin --last web1 | grep 'never been fenced'
           stonith_admin --fence web1
           stonith_admin --history web1 | grep '^turning off of web1 successful: delegate=web2'
           pcs stonith history cleanup web2 && pcs stonith history | grep -x '1 event found'
           stonith_admin --cleanup --history '*' && pcs stonith history | grep -x '0 events found'",
    )
}
