//! A replicated pool under the HA target's load. An operator upgrades it, adds a disk, and then mishandles a node before each round.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use base::Entropy;
use base::random::SeededRandom;
use interop::star_network::Host;

use super::fixture::{Fault, NODES, OverlapFixture, WITNESS};
use super::target_stack::{ADDRESS, TargetStack};
use super::{StackUnderTest, recover};
use crate::cluster::ClusterEnv;
use crate::cluster::tutorials::hosts::name;
use crate::target_fixture::IQN;

const DISK_BYTES: usize = 96 << 20;
/// How long a node runs with missing or swapped disks.
const MISHAP_DURATION: Duration = Duration::from_secs(6);
/// The pool knows its disks by these links.
const RESTORE_LINKS: &str = "ln -sf disk0 /srv/a; ln -sf disk1 /srv/b";
/// Prints the checksum of the snapshot's contents on the node that serves the pool, and nothing on the other.
const SNAPSHOT_SUM: &str =
    "rm -f /tmp/stream; ! plinth backup tank/db@first /tmp/stream > /dev/null 2>&1 || cksum < /tmp/stream";

#[derive(Default)]
pub struct PoolStack {
    target: TargetStack,
    rounds: AtomicUsize,
    snapshot_sum: std::sync::OnceLock<String>,
}

/// Runs a command that only takes effect at the next boot, and cuts the power.
fn reboot_after(
    fixture: &OverlapFixture<'_>,
    host: Host,
    command: &str,
    random: &mut SeededRandom,
) -> Result<()> {
    let fault = Fault::PowerLoss(host);
    fixture.hosts.ok(host, &format!("set -e; {command}; sync -f /"))?;

    fixture.inject_fault(fault, &[fault], random)?;
    fixture.clear_fault(fault, &[])
}

fn snapshot_sum(fixture: &OverlapFixture<'_>) -> Result<String> {
    let sums = NODES.iter().map(|host| Ok(fixture.hosts.shell(*host, SNAPSHOT_SUM)?.output()?.stdout));

    sums.collect()
}

impl PoolStack {
    fn mishandle(&self, fixture: &OverlapFixture<'_>, event: usize, random: &mut SeededRandom) -> Result<()> {
        let side = random.below(2) as usize;
        let host = NODES[side];

        match event % 6 {
            0 => {
                println!("{}: an older clone takes a disk's place", name(host));
                fixture.hosts.ok(host, "cat /srv/disk1 > /srv/clone")?;
                reboot_after(fixture, NODES[1 - side], "true", random)?;
                recover(fixture, self)?;
                reboot_after(fixture, host, "ln -sf clone /srv/b", random)?;
                std::thread::sleep(MISHAP_DURATION);

                reboot_after(fixture, host, RESTORE_LINKS, random)
            }
            4 => {
                println!("{}: a retired disk takes the place of its replacement", name(host));
                let replace =
                    |path: &str| format!("plinth pool replace-disk tank --old 1 --overwrite --disk {path}");
                fixture.hosts.ok(
                    host,
                    &format!(
                        "truncate -s {DISK_BYTES} /srv/spare; ln -sf spare /srv/c; {}",
                        replace("/srv/c")
                    ),
                )?;

                recover(fixture, self)?;
                reboot_after(fixture, host, "ln -sf disk1 /srv/c", random)?;
                std::thread::sleep(MISHAP_DURATION);
                reboot_after(fixture, host, "ln -sf spare /srv/c", random)?;
                recover(fixture, self)?;
                fixture.hosts.ok(host, &replace("/srv/b"))?;

                recover(fixture, self).and_then(|_| fixture.sync())
            }
            1 => {
                println!("{}: the disks are swapped", name(host));
                reboot_after(fixture, host, "ln -sf disk1 /srv/a; ln -sf disk0 /srv/b", random)?;
                std::thread::sleep(MISHAP_DURATION);
                reboot_after(fixture, host, RESTORE_LINKS, random)
            }
            2 => {
                println!("{}: a disk is late", name(host));
                reboot_after(fixture, host, "rm /srv/b", random)?;
                std::thread::sleep(MISHAP_DURATION);
                fixture.hosts.ok(host, RESTORE_LINKS).map(drop)
            }
            3 => {
                println!("{}: the system disk is restored from a backup", name(host));
                let restore =
                    "systemctl stop plinthd; rm -r /var/lib/plinth; cp -a /srv/backup /var/lib/plinth";
                reboot_after(fixture, host, restore, random)?;

                recover(fixture, self).map(drop)
            }
            _ => {
                println!("{}: the system disk is lost", name(host));
                let reinstall = "systemctl stop plinthd; rm -rf /var/lib/plinth /var/lib/drbd /etc/cluster/* /etc/drbd.d/*";
                reboot_after(fixture, host, reinstall, random)?;
                fixture.hosts.ok(host, "systemctl start plinthd")?;
                fixture
                    .hosts
                    .ok(NODES[1 - side], &format!("plinth pool replace-node tank {}", name(host)))?;

                recover(fixture, self).and_then(|_| fixture.sync())
            }
        }
    }
}

impl StackUnderTest for PoolStack {
    const REPLICA: &str = "tank";

    fn start(env: &ClusterEnv) -> Result<OverlapFixture<'_>> {
        OverlapFixture::with_disks(env, &[("srv/disk0", DISK_BYTES), ("srv/disk1", DISK_BYTES)])
    }

    fn configure(&self, fixture: &OverlapFixture<'_>) -> Result<()> {
        for host in NODES.into_iter().chain([WITNESS]) {
            fixture.hosts.ok(host, &format!("{RESTORE_LINKS}; systemctl enable --now plinthd"))?;
        }

        let peer = name(NODES[1]);
        let witness = name(WITNESS);
        let token = fixture.hosts.env.options.token;
        let commands = format!(
            "set -e
            PLINTH_TEST_FORMAT_1=1 plinth pool create tank --disk /srv/a --peer {peer} --witness {witness} --address {ADDRESS} --iqn {IQN} --token {token}
            plinth host create app --no-chap --initiator iqn.2026-11.org.plinth.e2e:1
            plinth volume create tank/db --size 48M
            plinth volume map tank/db --host app --lun 1"
);
        fixture.hosts.ok(NODES[0], &commands).map(drop)
    }

    fn operate(&self, fixture: &OverlapFixture<'_>, random: &mut SeededRandom) -> Result<()> {
        match self.rounds.fetch_add(1, Ordering::Relaxed) {
            0 => {
                fixture
                    .hosts
                    .ok(NODES[0], "plinth snapshot create tank/db@first && plinth pool scrub tank --wait")?;
                let sum = snapshot_sum(fixture)?;
                self.snapshot_sum.get_or_init(|| sum);
                for host in NODES {
                    fixture.hosts.ok(host, "cp -a /var/lib/plinth /srv/backup")?;
                }

                fixture
                    .hosts
                    .ok(NODES[0], "setsid plinth pool upgrade tank < /dev/null > /dev/null 2>&1 &")?;
                std::thread::sleep(Duration::from_millis(random.below(1500)));
                Ok(())
            }
            round => {
                fixture
                    .hosts
                    .ok(NODES[0], "plinth pool upgrade tank && plinth pool add-disk tank --disk /srv/b")?;
                fixture.sync()?;

                self.mishandle(fixture, round - 1, random)
            }
        }
    }

    fn load(&self, fixture: &OverlapFixture<'_>, stop: &AtomicBool) -> Result<()> {
        self.target.load(fixture, stop)
    }

    fn progress(&self, fixture: &OverlapFixture<'_>) -> Result<Vec<u64>> {
        self.target.progress(fixture)
    }

    fn verify(&self, fixture: &OverlapFixture<'_>) -> Result<()> {
        // A scrub fails if the nodes' disks differ.
        fixture.hosts.ok(NODES[0], "plinth pool scrub tank --wait")?;

        let sum = snapshot_sum(fixture)?;
        anyhow::ensure!(
            !sum.is_empty() && self.snapshot_sum.get() == Some(&sum),
            "the snapshot has changed: {sum}"
        );
        self.target.check_no_loss()
    }
}
