//! Tests that the hung disks of a pool are reported, and affect no other pool.

use std::fs::File;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::fs::{FallocateFlags, fallocate};
use testkit::loop_device::LoopDevice;
use testkit::wait::until;

use super::disks::{DataDisk, DiskCondition};
use super::fixture::{NODES, OverlapFixture, WITNESS};
use crate::cluster::tutorials::hosts::name;
use crate::cluster::{Case, ClusterEnv};

pub const CASES: &[Case] = &[
    ("e2e::hung_pools::pool_with_a_hung_disk_is_unhealthy", 2, hung_pool_is_unhealthy),
    ("e2e::hung_pools::no_node_is_fenced_for_a_hung_pool", 2, other_pool_keeps_serving),
    ("e2e::hung_pools::pool_leaves_a_fenced_node_that_cannot_stop", 2, pool_leaves_a_node_that_cannot_stop),
    ("e2e::hung_pools::size_query_does_not_wait_for_a_hung_zeroing", 2, size_is_known_during_a_zeroing),
];

const DISK_BYTES: usize = 96 << 20;
/// Covers the timeouts of a disk, a pool's stop and a promotion, one after the other.
const TIMEOUT: Duration = Duration::from_secs(240);
/// Keeps a loaded host from getting a node fenced.
const TOKEN_MS_MIN: u32 = 5000;
/// Starts a change of the pool, which waits for its disks.
const START_CHANGE: &str = "setsid plinth volume create tank/late --size 4M </dev/null >/dev/null 2>&1 &";

fn start(env: &ClusterEnv) -> Result<OverlapFixture<'_>> {
    let fixture = OverlapFixture::with_disks(env, &[("srv/hung", DISK_BYTES), ("srv/healthy", DISK_BYTES)])?;
    for host in NODES.into_iter().chain([WITNESS]) {
        fixture.hosts.ok(host, "systemctl enable --now plinthd")?;
    }

    Ok(fixture)
}

fn replica_options(env: &ClusterEnv) -> String {
    format!(
        "--peer {} --witness {} --token {}",
        name(NODES[1]),
        name(WITNESS),
        env.options.token.max(TOKEN_MS_MIN)
    )
}

fn set_first_disks(fixture: &OverlapFixture<'_>, condition: DiskCondition) {
    for disk in fixture.data.values().filter_map(|disks| disks.first()) {
        disk.set(condition);
    }
}

fn wait_for_success(fixture: &OverlapFixture<'_>, line: &str) -> Result<()> {
    until(TIMEOUT, line, || Ok(fixture.hosts.shell(NODES[0], line)?.output()?.ok().then_some(())))
}

fn hung_pool_is_unhealthy(env: &ClusterEnv) -> Result<()> {
    let fixture = start(env)?;
    let run = |line: &str| fixture.hosts.ok(NODES[0], line);
    run("set -e; plinth pool create tank --disk /srv/hung; plinth pool create vat --disk /srv/healthy")?;

    set_first_disks(&fixture, DiskCondition::Hung);
    run(START_CHANGE)?;
    wait_for_success(&fixture, "plinth status | grep -q 'pool tank.* does not \\(respond\\|complete\\)'")?;

    let list = run("! plinth pool list")?;
    let state = |pool| list.lines().find(|line| line.starts_with(pool))?.split_whitespace().nth(1);
    ensure!(
        matches!(state("tank"), Some("degraded" | "offline")) && state("vat") == Some("online"),
        "{list}"
    );

    set_first_disks(&fixture, DiskCondition::Working);
    wait_for_success(&fixture, "plinth pool list")
}

fn other_pool_keeps_serving(env: &ClusterEnv) -> Result<()> {
    let fixture = start(env)?;
    let run = |line: &str| fixture.hosts.ok(NODES[0], line);
    let [first, second] = NODES.map(name);
    let options = replica_options(env);

    run(&format!(
        "set -e
        plinth pool create tank --disk /srv/hung --address 10.79.0.80 {options}
        plinth pool create vat --disk /srv/healthy --address 10.79.0.81 {options}
        plinth pool list --wait; plinth pool move tank {first}; plinth pool move vat {second}"
    ))?;

    // The serving node's disk times out first, so the cluster tries to move the pool to the other hung disk.
    fixture.data[&NODES[0]][0].set(DiskCondition::Hung);
    run(START_CHANGE)?;
    wait_for_success(&fixture, "plinth status | grep -q 'replica tank has not answered'")?;
    set_first_disks(&fixture, DiskCondition::Hung);

    let count_in_logs = |pattern: &str| -> Result<usize> {
        let logs =
            NODES.map(|host| std::fs::read_to_string(fixture.hosts.log_directory(host).join("plinthd.log")));
        logs.into_iter().map(|log| Ok(log?.lines().filter(|line| line.contains(pattern)).count())).sum()
    };
    until(TIMEOUT, "the cluster to give up the hung pool", || {
        run("plinth volume list vat")?;
        Ok((count_in_logs("detaching a hung disk, because the cluster is waiting")? > 0).then_some(()))
    })?;

    run("plinth volume create vat/logs --size 4M")?;
    set_first_disks(&fixture, DiskCondition::Working);
    wait_for_success(&fixture, "plinth volume list tank")?;

    ensure!(count_in_logs("will be fenced")? == 0, "{}", fixture.hosts.log(NODES[0]));
    Ok(())
}

fn pool_leaves_a_node_that_cannot_stop(env: &ClusterEnv) -> Result<()> {
    const SCRIPT: &str = r#"cat >/etc/init.d/stuck <<'EOF'
#!/bin/sh
case $1 in
start) touch /run/stuck.started ;;
stop) [ ! -e /run/stuck.hangs ] && rm -f /run/stuck.started ;;
status) [ -e /run/stuck.started ] || exit 3 ;;
esac
EOF
chmod +x /etc/init.d/stuck"#;

    let fixture = start(env)?;
    let [first, second] = NODES.map(name);
    NODES.iter().try_for_each(|&host| fixture.hosts.ok(host, SCRIPT).map(drop))?;

    let options = replica_options(env);
    let setup = format!(
        "set -e
        plinth pool create vat --disk /srv/healthy --address 10.79.0.81 {options}
        plinth pool list --wait; plinth pool move vat {second}
        pcs resource create stuck lsb:stuck clone --wait"
    );
    fixture.hosts.ok(NODES[0], &setup)?;

    // The witness fences the node, which then keeps running, and never finishes discarding its state.
    fixture.hosts.ok(NODES[1], "touch /run/stuck.hangs")?;
    fixture.hosts.ok(NODES[0], "pcs resource disable stuck-clone")?;
    wait_for_success(&fixture, &format!("plinth pool list | grep '^vat .* {first} '"))
}

/// The replicator asks for the size of each disk once a second, on the thread that all pools share.
fn size_is_known_during_a_zeroing(env: &ClusterEnv) -> Result<()> {
    let path = env.scratch.at().join("hung");
    let disk = DataDisk::mount(&path, DISK_BYTES)?;
    let device = LoopDevice::attach(&path, &[])?;
    let file = File::options().write(true).open(device.path())?;
    let in_flight = format!("/sys/block/{}/inflight", device.path().trim_start_matches("/dev/"));

    // The file cannot zero a range, so the kernel writes zeroes, which hang.
    disk.set(DiskCondition::Hung);
    let bytes = std::thread::scope(|scope| {
        scope.spawn(|| fallocate(&file, FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE, 0, 4096));

        let hangs = || {
            Ok((std::fs::read_to_string(&in_flight)?.split_whitespace().nth(1) != Some("0")).then_some(()))
        };
        let size = until(TIMEOUT, "the zeroing to hang", hangs).and_then(|()| {
            let query = scope.spawn(|| reactor::file_size(&file));
            until(TIMEOUT, "the size", || Ok(query.is_finished().then_some(())))?;
            Ok(query.join().map_err(|_| anyhow::anyhow!("the query panicked"))??)
        });

        disk.set(DiskCondition::Working);
        size
    })?;

    ensure!(bytes == DISK_BYTES as u64, "the size is {bytes}");
    Ok(())
}
