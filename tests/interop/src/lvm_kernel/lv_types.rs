//! Tests each side with volumes that the other side has used. Each volume type has its own group, created by Plinth.

use anyhow::{Result, ensure};
use testkit::command::TestCommand;

use super::fixture::ActiveHost::{self, Kernel, Plinth};
use super::fixture::{GroupSpec, LvmKernelFixture};
use crate::case_group::step;

/// The groups.
pub const SPECS: &[GroupSpec] = &[
    GroupSpec { name: "plain", disks: 3, mib: 48 },
    GroupSpec { name: "raid", disks: 2, mib: 48 },
    GroupSpec { name: "cow", disks: 1, mib: 96 },
    GroupSpec { name: "thin", disks: 2, mib: 48 },
];

/// Runs the scenarios for all volume types.
pub fn run(rig: &LvmKernelFixture) -> Result<()> {
    step("plain: linear and striped volumes, extended and moved by both", || linear_and_striped(rig))?;
    step("raid: each side resyncs an image that missed the other's writes", || raid(rig))?;
    step("cow: snapshots that both write to, and merge", || cow(rig))?;
    step("thin: a pool that both change", || thin(rig))
}

fn linear_and_striped(rig: &LvmKernelFixture) -> Result<()> {
    rig.create("plain")?;
    rig.lvm(Plinth, "lvcreate -y -i 3 -I 64k -L 6M -n striped plain")?;
    rig.lvm(Plinth, "lvcreate -y -L 16M -n linear plain")?;
    rig.scatter(Plinth, "plain/linear", 1)?;
    rig.scatter(Plinth, "plain/striped", 2)?;
    rig.hand_over("plain", Kernel)?;
    rig.lvm(Kernel, "lvextend -L +3M plain/striped")?;
    rig.lvm(Kernel, &format!("lvextend -L +4M plain/linear {}", rig.guest_disk_name("plain", 1)?))?;
    rig.lvm(Kernel, "lvcreate -y -L 4M -n new --addtag theirs plain")?;
    for volume in ["linear", "striped", "new"] {
        rig.scatter(Kernel, &format!("plain/{volume}"), 0)?;
    }
    rig.lvm(Kernel, &format!("pvmove -i 1 -n linear {}", rig.guest_disk_name("plain", 0)?))?;
    rig.hand_over("plain", Plinth)?;
    rig.lvm(Plinth, "lvextend -L +4M plain/linear")?;
    rig.scatter(Plinth, "plain/linear", 3)?;
    rig.lvm(Plinth, "lvrename plain new old")?;
    rig.lvm(Plinth, &format!("pvmove -i 1 -n linear {}", rig.disk("plain", 1).display()))?;
    rig.hand_over("plain", Kernel)?;
    rig.hand_over("plain", Plinth)
}

/// Checks that both images of an inactive raid1 are identical.
pub fn same_images(rig: &LvmKernelFixture, name: &str) -> Result<()> {
    let [one, other] = [0, 1].map(|image| rig.raw("raid", &format!("{name}_rimage_{image}")));
    let (one, other) = (one?, other?);
    let differs = std::iter::zip(one.chunks(4096), other.chunks(4096)).position(|(a, b)| a != b);
    ensure!(
        one.len() == other.len() && differs.is_none(),
        "the images of {name} differ at block {differs:?}"
    );
    Ok(())
}

fn raid(rig: &LvmKernelFixture) -> Result<()> {
    rig.create("raid")?;
    rig.lvm(Plinth, "lvcreate -y -m 1 -R 64k -L 6M -n r1 raid")?;
    rig.lvm(Plinth, "lvcreate -y -L 4M -n one raid")?;
    rig.scatter(Plinth, "raid/r1", 1)?;
    rig.scatter(Plinth, "raid/one", 2)?;
    rig.hand_over("raid", Kernel)?;
    rig.scatter(Kernel, "raid/r1", 0)?;
    rig.lvm(Kernel, "lvextend -L +4M raid/r1")?;
    rig.lvm(Kernel, "lvconvert -y -m 1 raid/one")?;
    rig.hand_over("raid", Plinth)?;
    rig.lvm(Plinth, "vgchange -an raid")?;
    same_images(rig, "r1")?;
    same_images(rig, "one")?;

    // The kernel writes while a disk is missing, and Plinth resyncs that disk's image.
    rig.activate("raid", Kernel)?;
    rig.lvm(Kernel, "vgchange -an raid")?;
    let missing = rig.guest_disk_name("raid", 1)?;
    let only =
        format!("--config 'devices {{ global_filter=[\"r|^{missing}$|\",\"a|^/dev/vd|\",\"r|.*|\"] }}'");
    rig.peer(&format!("lvm vgchange -ay --activationmode degraded {only} raid"))?;
    rig.peer("scatter /dev/raid/r1 6 2560")?;
    let sum = rig.checksum(Kernel, "raid/r1", None)?;
    rig.peer(&format!("lvm vgchange -an {only} raid"))?;
    rig.activate("raid", Plinth)?;
    rig.report_when_idle(Plinth, "raid")?;
    ensure!(
        rig.checksum(Plinth, "raid/r1", None)? == sum,
        "the kernel's writes to the degraded RAID are lost"
    );
    rig.lvm(Plinth, "vgchange -an raid")?;
    same_images(rig, "r1")?;

    // Plinth writes while a disk is missing, and the kernel resyncs that disk's image.
    let sum = rig.write_without(("raid", 0), "raid/r1")?;
    rig.activate("raid", Kernel)?;
    rig.report_when_idle(Kernel, "raid")?;
    ensure!(rig.checksum(Kernel, "raid/r1", None)? == sum, "Plinth's writes to the degraded RAID are lost");
    rig.lvm(Kernel, "vgchange -an raid")?;
    same_images(rig, "r1")?;
    rig.activate("raid", Plinth)
}

fn cow(rig: &LvmKernelFixture) -> Result<()> {
    rig.create("cow")?;
    rig.lvm(Plinth, "lvcreate -y -L 6M -n origin cow")?;
    rig.scatter(Plinth, "cow/origin", 1)?;
    rig.lvm(Plinth, "lvcreate -y -s -L 10M -n before cow/origin")?;
    rig.scatter(Plinth, "cow/origin", 2)?;
    rig.scatter(Plinth, "cow/before", 3)?;
    rig.hand_over("cow", Kernel)?;
    rig.lvm(Kernel, "lvcreate -y -s -L 10M -n later cow/origin")?;
    for volume in ["origin", "before", "later"] {
        rig.scatter(Kernel, &format!("cow/{volume}"), 0)?;
    }
    rig.lvm(Kernel, "lvextend -L +4M cow/before")?;
    rig.hand_over("cow", Plinth)?;
    for (volume, seed) in [("origin", 4), ("before", 5), ("later", 6)] {
        rig.scatter(Plinth, &format!("cow/{volume}"), seed)?;
    }
    merge(rig, Plinth, "later")?;
    rig.lvm(Plinth, "lvcreate -y -s -L 10M -n last cow/origin")?;
    rig.scatter(Plinth, "cow/origin", 7)?;
    rig.hand_over("cow", Kernel)?;
    merge(rig, Kernel, "last")?;
    rig.hand_over("cow", Plinth)
}

/// Merges a snapshot into its origin.
fn merge(rig: &LvmKernelFixture, side: ActiveHost, snapshot: &str) -> Result<()> {
    let sum = rig.checksum(side, &format!("cow/{snapshot}"), None)?;
    rig.lvm(side, &format!("lvconvert -i 1 --merge cow/{snapshot}"))?;
    rig.report_when_idle(side, "cow")?;
    ensure!(rig.checksum(side, "cow/origin", None)? == sum, "{snapshot} was not merged into its origin");
    Ok(())
}

fn thin(rig: &LvmKernelFixture) -> Result<()> {
    rig.create("thin")?;
    rig.lvm(Plinth, "lvcreate -y -T -L 40M --poolmetadatasize 2M thin/pool")?;
    rig.lvm(Plinth, "lvcreate -y -V 6M --thinpool thin/pool -n one")?;
    rig.scatter(Plinth, "thin/one", 1)?;
    rig.lvm(Plinth, "lvcreate -y -kn -s -n two thin/one")?;
    rig.scatter(Plinth, "thin/one", 2)?;
    rig.scatter(Plinth, "thin/two", 3)?;
    rig.hand_over("thin", Kernel)?;
    rig.lvm(Kernel, "lvcreate -y -kn -s -n three thin/two")?;
    rig.lvm(Kernel, "lvcreate -y -V 4M --thinpool thin/pool -n four")?;
    rig.lvm(Kernel, "lvextend -L +8M thin/pool")?;
    for volume in ["one", "two", "three", "four"] {
        rig.scatter(Kernel, &format!("thin/{volume}"), 0)?;
    }
    rig.peer("blkdiscard -l 1M /dev/thin/one")?;
    rig.lvm(Kernel, "lvremove -y thin/two")?;
    rig.hand_over("thin", Plinth)?;
    rig.lvm(Plinth, "lvcreate -y -kn -s -n five thin/three")?;
    rig.lvm(Plinth, "lvextend -L +4M thin/one")?;
    for (volume, seed) in [("one", 4), ("three", 5), ("four", 6), ("five", 7)] {
        rig.scatter(Plinth, &format!("thin/{volume}"), seed)?;
    }
    rig.lvm(Plinth, "lvremove -y thin/four")?;
    rig.hand_over("thin", Kernel)?;
    rig.hand_over("thin", Plinth)?;
    rig.lvm(Plinth, "vgchange -an thin")?;
    check_pool(rig)?;
    rig.activate("thin", Plinth)
}

/// Checks the inactive pool's metadata with thin_check.
pub fn check_pool(rig: &LvmKernelFixture) -> Result<()> {
    let metadata = tempfile::NamedTempFile::new()?;
    std::fs::write(metadata.path(), rig.raw("thin", "pool_tmeta")?)?;
    TestCommand::new("thin_check").arg(metadata.path()).success().map(drop)
}
