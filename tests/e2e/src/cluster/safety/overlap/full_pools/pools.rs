//! The two pools: their disks, their creation, and their status.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result};
use interop::star_network::Host;

use super::super::fixture::{NODES, OverlapFixture, WITNESS};
use crate::cluster::ClusterEnv;
use crate::cluster::tutorials::hosts::name;

/// How long a command may take, including the time for which a fault blocks it.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);
/// A pool starts with the disk a, and gets b during the setup. The operator may add c, and exchange b and d.
const DISKS: [char; 4] = ['a', 'b', 'c', 'd'];
const SMALL_DISK_MIB: usize = 64;
pub const BALLAST_LUN: u8 = 50;

pub struct PoolSpec {
    pub name: &'static str,
    pub address: Ipv4Addr,
    pub spare_address: Ipv4Addr,
    pub first_disk_mib: usize,
    pub writers: u8,
    pub volume_mib: u32,
    /// The longest pause of a writer between two batches.
    pub pause_ms: u64,
    /// Each round fills the data space to one of these percentages.
    pub fill_percents: &'static [u64],
}

/// Its data space is often completely full.
pub const TANK: PoolSpec = PoolSpec {
    name: "tank",
    address: Ipv4Addr::new(10, 79, 0, 80),
    spare_address: Ipv4Addr::new(10, 79, 0, 90),
    first_disk_mib: 192,
    writers: 3,
    volume_mib: 4,
    pause_ms: 10,
    fill_percents: &[96, 98, 100, 100],
};

/// Clones fill its metadata. Their writes need some free data space.
pub const VAT: PoolSpec = PoolSpec {
    name: "vat",
    address: Ipv4Addr::new(10, 79, 0, 81),
    spare_address: Ipv4Addr::new(10, 79, 0, 91),
    first_disk_mib: 256,
    writers: 3,
    volume_mib: 2,
    pause_ms: 40,
    fill_percents: &[94],
};

pub const POOLS: [&PoolSpec; 2] = [&TANK, &VAT];

pub struct PoolStatus {
    pub node: Host,
    pub size_bytes: u64,
    pub used_bytes: u64,
    pub metadata_percent: u64,
}

impl PoolStatus {
    pub fn data_percent(&self) -> u64 {
        self.used_bytes * 100 / self.size_bytes
    }
}

impl PoolSpec {
    pub fn target(&self) -> String {
        format!("iqn.2026-11.org.plinth.e2e:{}", self.name)
    }

    /// The number of one of its disks in the fixture.
    pub fn disk_index(&self, disk: char) -> usize {
        let pools_before = POOLS.iter().take_while(|pool| pool.name != self.name).count();

        pools_before * DISKS.len() + DISKS.iter().take_while(|&&other| other != disk).count()
    }

    /// Fails while the pool is offline.
    pub fn status(&self, fixture: &OverlapFixture<'_>) -> Result<PoolStatus> {
        let line = format!("plinth pool show {} --json", self.name);
        let output = fixture.hosts.shell(NODES[0], &line)?.output()?;
        let shown: serde_json::Value = serde_json::from_str(&output.stdout).with_context(|| output.text())?;
        let bytes = |field: &str| shown["usage"][field].as_u64().with_context(|| output.text());

        Ok(PoolStatus {
            node: fixture.hosts.host_by_name(shown["node"].as_str().with_context(|| output.text())?)?,
            size_bytes: bytes("size_bytes")?,
            used_bytes: bytes("used_bytes")?,
            metadata_percent: bytes("metadata_used_bytes")? * 100 / bytes("metadata_bytes")?,
        })
    }
}

/// Runs commands that must all succeed.
pub fn run_script(fixture: &OverlapFixture<'_>, script: &str) -> Result<()> {
    fixture.hosts.shell(NODES[0], &format!("set -e; {script}"))?.limit(COMMAND_TIMEOUT).success().map(drop)
}

pub fn initiator(host: &str) -> String {
    format!("iqn.2026-11.org.plinth.e2e:{host}")
}

/// Creates a host without CHAP, with options that every release accepts.
pub fn create_host(fixture: &OverlapFixture<'_>, host: &str) -> Result<()> {
    let initiator = initiator(host);
    let script = format!(
        "plinth host create {host} --initiator {initiator}; plinth host update --yes {host} --no-chap"
    );

    run_script(fixture, &script)
}

/// Starts the hosts, and creates the pools with the volumes `ballast`, `db1`, `db2` and so on.
pub fn start(env: &ClusterEnv) -> Result<OverlapFixture<'_>> {
    let disks = POOLS.into_iter().flat_map(|pool| {
        DISKS.map(|disk| {
            let mib = if disk == 'a' { pool.first_disk_mib } else { SMALL_DISK_MIB };
            (format!("srv/{}-{disk}", pool.name), mib << 20)
        })
    });
    let disks: Vec<(String, usize)> = disks.collect();
    let disks: Vec<(&str, usize)> = disks.iter().map(|(path, bytes)| (path.as_str(), *bytes)).collect();
    let fixture = OverlapFixture::with_disks(env, &disks)?;

    for host in NODES.into_iter().chain([WITNESS]) {
        fixture.hosts.ok(host, "systemctl enable --now plinthd")?;
    }

    let (peer, witness, token) = (name(NODES[1]), name(WITNESS), env.options.token);
    for pool @ PoolSpec { name, address, .. } in POOLS {
        let script = format!(
            "plinth pool create {name} --disk /srv/{name}-a --peer {peer} --witness {witness} --address {address} \
             --iqn {} --token {token}",
            pool.target()
        );
        run_script(&fixture, &script)?;
    }

    ["app", "filler", "reader"].iter().try_for_each(|host| create_host(&fixture, host))?;
    for PoolSpec { name, writers, volume_mib, .. } in POOLS {
        let script = format!(
            "for n in $(seq {writers}); do
                 plinth volume create {name}/db$n --size {volume_mib}M; plinth volume map {name}/db$n --host app --lun $n
             done
             plinth volume create {name}/ballast --size 8G; plinth volume map {name}/ballast --host filler --lun {BALLAST_LUN}"
        );
        run_script(&fixture, &script)?;
    }

    fixture.sync().map(|()| fixture)
}
