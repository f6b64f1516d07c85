//! Tests manual commands and daemon crashes on a replica that the cluster manages as a service. drbd.conf has no `fencing` option, and
//! the resource's monitor does not run between the commands.

use anyhow::{Result, ensure};
use base::random::SeededRandom;
use interop::star_network::Host;
use testkit::wait::{DEFAULT_TIMEOUT, until};

use super::fixture::{Fault, NODES, OverlapFixture, REPLICA_PORT};
use crate::cluster::{Case, ClusterEnv};

pub const CASES: &[Case] = &[
    ("e2e::replica_service::secondary_always_knows_that_it_is_stale", 2, secondary_knows_that_it_is_stale),
    (
        "e2e::replica_service::block_device_is_never_created_on_a_fenced_replica",
        2,
        fenced_replica_is_not_attached,
    ),
];

fn wait_for_disks(fixture: &OverlapFixture<'_>, host: Host, expected: &str) -> Result<()> {
    until(DEFAULT_TIMEOUT, &format!("the disk states {expected}"), || {
        Ok((fixture.hosts.ok(host, "drbdadm dstate r0")?.trim() == expected).then_some(()))
    })
}

fn secondary_knows_that_it_is_stale(env: &ClusterEnv) -> Result<()> {
    let (fixture, [primary, secondary]) = (OverlapFixture::start(env, 1)?, NODES);
    let run = |commands: &str| fixture.hosts.ok(primary, &format!("set -e; {commands}"));
    run("cd /tmp; pcs cluster cib new
         pcs -f new resource create r0 ocf:plinth:drbd drbd_resource=r0 attach_devices=false op monitor interval=1h promotable
         pcs cluster cib-push new --config --wait=60")?;
    let recreate = "drbdadm down r0; drbdadm up r0; drbdadm wait-connect r0; drbdadm primary r0";
    for commands in ["drbdadm adjust r0", recreate] {
        run(commands)?;
        let fault = Fault::ClosedPort(REPLICA_PORT);
        fixture.inject_fault(fault, &[fault], &mut SeededRandom::new(1))?;
        wait_for_disks(&fixture, secondary, "Consistent/DUnknown")?;
        wait_for_disks(&fixture, primary, "UpToDate/Outdated")?;
        fixture.clear_fault(fault, &[])?;
        NODES.iter().try_for_each(|&host| wait_for_disks(&fixture, host, "UpToDate/UpToDate"))?;
    }

    // The promotion must be refused, because without a connection the peer would not learn that it is missing writes.
    run("drbdadm down r0; drbdadm new-resource r0; drbdadm new-minor r0; drbdadm attach r0")?;
    let refusal = run("drbdadm primary r0 2>&1 || drbdadm role r0")?;
    ensure!(refusal.contains("Need access to UpToDate data") && refusal.contains("Secondary/"), "{refusal}");
    Ok(())
}

fn fenced_replica_is_not_attached(env: &ClusterEnv) -> Result<()> {
    let (fixture, [primary, secondary]) = (OverlapFixture::start(env, 1)?, NODES);
    fixture.hosts.ok(
        primary,
        "set -e; mkfs.ext4 -q $(plinth attach /dev/drbd0); mkdir -p /srv/www; cd /tmp; pcs cluster cib new
         pcs -f new resource create r0 ocf:plinth:drbd drbd_resource=r0 op monitor interval=1h promotable
         pcs -f new resource create files ocf:plinth:Filesystem device=/dev/drbd0 directory=/srv/www fstype=ext4
         pcs -f new constraint colocation add files with promoted r0-clone
         pcs -f new constraint order promote r0-clone then start files
         pcs cluster cib-push new --config --wait=60",
    )?;
    for (command, expected) in [
        ("attach", "/dev/drbd0 is fenced on this node"),
        ("provide --timeout 0", "the replica is not primary"),
    ] {
        let refusal = fixture.hosts.ok(secondary, &format!("! plinth {command} /dev/drbd0 2>&1"))?;
        ensure!(refusal.contains(expected), "{refusal}");
    }

    // With the peer in standby, the service has to recover on the node whose daemon crashed.
    fixture.hosts.ok(secondary, "pcs node standby --wait=60")?;
    fixture.hosts.ok(primary, "mountpoint /srv/www && echo before >/srv/www/file && sync /srv/www/file")?;
    let fault = Fault::DaemonKilled(primary);
    fixture.inject_fault(fault, &[fault], &mut SeededRandom::new(1))?;
    fixture.clear_fault(fault, &[])?;
    until(DEFAULT_TIMEOUT, "a writable file system", || {
        let write = "date >/srv/www/new && sync /srv/www/new && cat /srv/www/file; true";
        Ok((fixture.hosts.ok(primary, write)?.trim() == "before").then_some(()))
    })
}
