//! Tests what an interrupted `plinth pool replace-disk` erases when it is undone.

use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::wait::until;

use super::fixture::{NODES, OverlapFixture, WITNESS};
use crate::cluster::tutorials::hosts::name;
use crate::cluster::{Case, ClusterEnv};

pub const CASES: &[Case] = &[("e2e::replaced_disks::disk_that_is_put_back_is_not_erased", 2, put_back)];

const DISK_BYTES: usize = 96 << 20;
const TIMEOUT: Duration = Duration::from_secs(120);

fn put_back(env: &ClusterEnv) -> Result<()> {
    let fixture = OverlapFixture::with_disks(env, &[("srv/old", DISK_BYTES), ("srv/new", DISK_BYTES)])?;
    for host in NODES.into_iter().chain([WITNESS]) {
        fixture.hosts.ok(host, "systemctl enable --now plinthd")?;
    }

    let run = |line: &str| fixture.hosts.ok(NODES[0], line);
    let [first, second, witness] = [NODES[0], NODES[1], WITNESS].map(name);
    let replace = format!("plinth pool replace-disk tank --node {second} --yes --overwrite --disk");

    // The paused resync keeps the command from erasing the old disk.
    run(&format!(
        "set -e
        plinth pool create tank --disk /srv/old --address 10.79.0.80 --peer {second} --witness {witness} --token 5000
        plinth pool list --wait; plinth pool move tank {first}; plinth volume create tank/db --size 4M
        drbdadm pause-sync tank
        {replace} /srv/new </dev/null >/dev/null 2>&1 & echo $! >/run/replace.pid"
    ))?;
    until(TIMEOUT, "the new disk", || {
        Ok(run("drbdadm dstate tank")?.contains("/Inconsistent").then_some(()))
    })?;
    run("kill -9 $(cat /run/replace.pid); drbdadm resume-sync tank")?;

    let output = run(&format!("{replace} /srv/old 2>&1"))?;
    ensure!(!output.contains("warning"), "{output}");

    let states = run("drbdadm dstate tank")?;
    ensure!(states.trim() == "UpToDate/UpToDate", "{states}");

    // The erasure of the other disk shows that the command has worked through its list.
    fixture.hosts.ok(NODES[1], &format!("cmp -n {DISK_BYTES} /srv/new /dev/zero"))?;
    run(&format!("plinth pool move tank {second} && plinth volume list tank | grep db")).map(drop)
}
