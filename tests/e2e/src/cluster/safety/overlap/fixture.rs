//! A fixture of two nodes with a replica, their witness and a client, with fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result};
use base::random::SeededRandom;
use base::{Entropy, lock};
use interop::star_network::{Host, STORAGE, pairs_between};

use super::disks::{DATA_BYTES, DataDisk, DiskCondition, RootDisk};
use crate::cluster::ClusterEnv;
use crate::cluster::gfs2::run_concurrently;
use crate::cluster::tutorials::hosts::{SimulatedHosts, name};

pub const NODES: [Host; 2] = [Host(1), Host(2)];
pub const WITNESS: Host = STORAGE;
const SERVERS: [Host; 3] = [NODES[0], NODES[1], WITNESS];
pub const REPLICA_PORT: u16 = 7789;
const CLUSTER_KEY: &str = "0123456789abcdef0123456789abcdef";

/// A temporary fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    PowerLoss(Host),
    PowerLossOfAll,
    Unplugged(Host),
    Partition(Host, Host),
    ClosedPort(u16),
    Disk(Host, DiskCondition),
    /// The data disk with this index hangs.
    HungDisk(Host, usize),
    DaemonKilled(Host),
    DaemonPaused(Host),
}

/// The hosts of the test, with their disks and power state.
pub struct OverlapFixture<'a> {
    /// Dropped first, because the hosts' processes have the disks open.
    pub hosts: SimulatedHosts<'a>,
    pub data: BTreeMap<Host, Vec<DataDisk>>,
    roots: BTreeMap<Host, RootDisk>,
    powered_off: Mutex<BTreeSet<Host>>,
}

impl<'a> OverlapFixture<'a> {
    /// Starts the hosts. `disks` are the nodes' disks, each with its path below the host's directory and its size.
    pub fn with_disks(env: &'a ClusterEnv, disks: &[(&str, usize)]) -> Result<OverlapFixture<'a>> {
        let mut data = BTreeMap::new();
        let mut roots = BTreeMap::new();

        for host in SERVERS {
            let host_dir = env.scratch.at().join("overlap").join(host.0.to_string());
            std::fs::create_dir_all(host_dir.join("srv"))?;
            roots.insert(host, RootDisk::create(&host_dir.join("rootdisk"))?);

            if NODES.contains(&host) {
                let mounted = disks.iter().map(|(path, bytes)| DataDisk::mount(&host_dir.join(path), *bytes));
                data.insert(host, mounted.collect::<Result<_>>()?);
            }
        }

        Ok(OverlapFixture {
            hosts: SimulatedHosts::start(env, "overlap", 2)?,
            data,
            roots,
            powered_off: Mutex::default(),
        })
    }

    /// Starts a cluster without services, and the replica r0, which is in sync and primary on the first node.
    pub fn start(env: &'a ClusterEnv, primaries: u8) -> Result<OverlapFixture<'a>> {
        let fixture = OverlapFixture::with_disks(env, &[("sdb1", DATA_BYTES)])?;
        let key = |path: &str| format!("printf {CLUSTER_KEY} | install -D -m 600 /dev/stdin {path}");
        let witness = format!(
            "{}; touch /etc/tgt/targets.conf; systemctl enable plinthd",
            key("/etc/cluster/keys/pair")
        );

        fixture.hosts.ok(WITNESS, &witness)?;
        let node = format!(
            "set -e; {}\n{}\ndrbdadm create-md r0; lvmconf --enable-cluster; systemctl enable plinthd
             cman_tool join -w -q -t 60; drbdadm up r0",
            key("/etc/cluster/key"),
            configuration(env.options.token, primaries)
        );

        run_concurrently(NODES.to_vec(), |host| fixture.hosts.ok(host, &node))?;
        let start =
            "drbdadm wait-connect r0 && drbdadm new-current-uuid --clear-bitmap r0 && drbdadm primary r0";
        fixture.hosts.ok(NODES[0], start)?;
        Ok(fixture)
    }

    /// Makes the configuration survive a power loss.
    pub fn sync(&self) -> Result<()> {
        SERVERS.iter().try_for_each(|&host| self.hosts.ok(host, "sync -f /").map(drop))
    }

    fn is_on(&self, host: Host) -> bool {
        !lock(&self.powered_off).contains(&host)
    }

    /// Starts `fault`. `active` lists all current faults, including this one.
    pub fn inject_fault(&self, fault: Fault, active: &[Fault], random: &mut SeededRandom) -> Result<()> {
        match fault {
            Fault::PowerLoss(host) => self.lose_power(&[host], random),
            Fault::PowerLossOfAll => self.lose_power(&SERVERS, random),
            Fault::DaemonKilled(host) => self.signal(host, "KILL"),
            Fault::DaemonPaused(host) => self.signal(host, "STOP"),
            _ => self.apply(active),
        }
    }

    /// Ends `fault`. `active` lists the remaining faults.
    pub fn clear_fault(&self, fault: Fault, active: &[Fault]) -> Result<()> {
        let stays_off = |host: &Host| {
            active.iter().any(|&other| other == Fault::PowerLossOfAll || other == Fault::PowerLoss(*host))
        };
        let booting: Vec<Host> =
            lock(&self.powered_off).iter().copied().filter(|host| !stays_off(host)).collect();

        for host in booting {
            self.roots[&host].recover()?;
            self.hosts.boot(host)?;
            lock(&self.powered_off).remove(&host);
            self.start_units(host, "default")?;
        }

        self.apply(active)?;
        match fault {
            Fault::DaemonKilled(host) if self.is_on(host) => self.start_units(host, "start plinthd"),
            Fault::DaemonPaused(host) => self.signal(host, "CONT"),
            _ => Ok(()),
        }
    }

    /// Shuts the hosts down one after the other, and boots them again. Both orders and the pauses are random.
    pub fn restart_site(&self, random: &mut SeededRandom) -> Result<()> {
        let mut faults = Vec::new();
        let pause = |random: &mut SeededRandom| std::thread::sleep(Duration::from_millis(random.below(4000)));

        let mut running = SERVERS.to_vec();
        while !running.is_empty() {
            let host = running.remove(random.below(running.len() as u64) as usize);
            self.hosts.ok(host, "systemctl stop plinthd; sync -f /")?;

            faults.push(Fault::PowerLoss(host));
            self.lose_power(&[host], random)?;
            pause(random);
        }

        while !faults.is_empty() {
            let fault = faults.remove(random.below(faults.len() as u64) as usize);
            self.clear_fault(fault, &faults)?;
            pause(random);
        }

        Ok(())
    }

    /// Runs systemctl in the background, after a killed daemon has ended.
    fn start_units(&self, host: Host, arguments: &str) -> Result<()> {
        let start =
            "while [ -e /run/plinthd.killed ] && kill -0 $(cat /run/plinthd.killed); do sleep 0.1; done
                     rm -f /run/plinthd.killed; systemctl $0";
        self.hosts
            .ok(host, &format!("setsid sh -c '{start}' '{arguments}' </dev/null >/dev/null 2>&1 &"))
            .map(drop)
    }

    fn signal(&self, host: Host, signal: &str) -> Result<()> {
        if !self.is_on(host) {
            return Ok(());
        }

        // The daemon may not be running.
        let note = if signal == "KILL" { "cp /run/plinthd.unit /run/plinthd.killed;" } else { "" };
        self.hosts.ok(host, &format!("{note} kill -s {signal} $(cat /run/plinthd.unit); true")).map(drop)
    }

    /// Applies the network and disk faults in `active`.
    fn apply(&self, active: &[Fault]) -> Result<()> {
        let star = &self.hosts.env.star;
        let mut dropped_pairs = Vec::new();
        let mut ports = Vec::new();
        let mut conditions = BTreeMap::from(NODES.map(|host| (host, DiskCondition::Working)));
        for &fault in active {
            match fault {
                Fault::Partition(one, other) => dropped_pairs.extend(pairs_between(&[one], &[other])),
                Fault::ClosedPort(port) => ports.push(port),
                Fault::Disk(host, condition) => drop(conditions.insert(host, condition)),
                _ => {}
            }
        }
        // If the nodes have several disks, each one's faults hit another pair.
        for (index, (host, condition)) in conditions.into_iter().enumerate() {
            for (number, disk) in self.data[&host].iter().enumerate() {
                disk.set(match number {
                    _ if active.contains(&Fault::HungDisk(host, number)) => DiskCondition::Hung,
                    _ if number == index % self.data[&host].len() => condition,
                    _ => DiskCondition::Working,
                });
            }
        }

        for host in SERVERS {
            star.cable(host, self.is_on(host) && !active.contains(&Fault::Unplugged(host)))?;
        }
        star.drop_traffic(&dropped_pairs).and_then(|()| star.close(&ports))
    }

    fn lose_power(&self, hosts: &[Host], random: &mut SeededRandom) -> Result<()> {
        let hosts: Vec<Host> =
            hosts.iter().copied().filter(|&host| lock(&self.powered_off).insert(host)).collect();
        hosts.iter().try_for_each(|&host| self.hosts.env.star.cable(host, false))?;

        for &host in &hosts {
            self.hosts.kill(host)?;
            self.roots[&host].lose_power()?;

            for disk in self.data.get(&host).into_iter().flatten() {
                disk.lose_power(random);
            }
        }

        hosts.iter().try_for_each(|&host| self.hosts.power_off(host).with_context(|| name(host)))
    }
}

impl Drop for OverlapFixture<'_> {
    /// Unblocks the disks, because a process that waits for a hung disk cannot be killed.
    fn drop(&mut self) {
        for disk in self.data.values().flatten() {
            disk.set(DiskCondition::Working);
        }
    }
}

/// Shell commands that write cluster.conf and drbd.conf.
fn configuration(token: u32, primaries: u8) -> String {
    let witness = name(WITNESS);
    let two_primaries = if primaries > 1 { "yes" } else { "no" };
    let fence = r#"<fence><method name="1"><device name="witness"/></method></fence>"#;
    let members = NODES.map(|host| {
        format!(r#"<clusternode name="{}" nodeid="{}">{fence}</clusternode>"#, name(host), host.0)
    });

    let peers =
        NODES.map(|host| format!("on {} {{ address {}:{REPLICA_PORT}; }}", name(host), host.address()));
    let members = members.concat();
    let peers = peers.join("\n");

    format!(
        r#"cat > /etc/cluster/cluster.conf <<EOF
<cluster name="pair" config_version="1"><totem token="{token}"/><quorumd witness="{witness}"/>
<clusternodes>{members}</clusternodes>
<fencedevices><fencedevice name="witness" agent="fence_plinth" ipaddr="{witness}"/></fencedevices>
<rm no-quorum-policy="freeze" resource-stickiness="100" failure-timeout="10s"/></cluster>
EOF
cat > /etc/drbd.conf <<EOF
resource r0 {{
device minor 0; disk /dev/sdb1; meta-disk internal;
net {{ allow-two-primaries {two_primaries}; connect-int 1; ping-int 1; }}
disk {{ c-plan-ahead 0; c-min-rate 0; resync-rate 50M; }}
{peers}
}}
EOF"#
    )
}
