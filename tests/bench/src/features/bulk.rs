//! Operations that move a volume's data. Both nodes write to this machine's disk, so a write to the pool takes at least twice as long as
//! its baseline. Each row runs once.

use anyhow::Result;

use super::demo::{Demo, INITIATOR, SERVING_NODE, STANDBY_NODE, TARGET, WITNESS};
use super::report::Report;

const DEFINITIONS: &str = r#"
cd /srv
data=data$mib sparse=sparse$mib
lun() {
    local lun=$(plinth volume show tank/$1 --json | grep -m 1 -oP '"lun": \K\d+')
    echo driver=iscsi,transport=tcp,portal=$address,target=$target,lun=$lun,initiator-name=$initiator
}
copy() { dd if=data.img of=copy.img bs=1M count=$1 iflag=direct oflag=direct conv=fsync status=none; }
convert() { qemu-img convert -t none -T none "$@"; }
wait_until_idle() {
    until plinth pool show tank --wait --json | grep '"reclaiming": false' >/dev/null; do sleep 0.05; done
}"#;

/// The sparse image is 16 times as large as the full one, and has 1 MiB of data in every 256 MiB.
const SETUP: &str = "
head -c ${mib}M /dev/urandom >data.img
truncate -s $((16 * mib))M sparse.img
for ((at = 0; at < 16 * mib; at += 256)); do
    dd if=data.img of=sparse.img bs=1M count=1 seek=$at conv=notrunc status=none
done
sync data.img sparse.img
plinth volume create tank/$data --size ${mib}M --host demo
plinth volume create tank/$sparse --size $((16 * mib))M --host demo
lun $data >data.lun
lun $sparse >sparse.lun
ssh $witness plinth mirror accept vault/$data | install -m 600 /dev/stdin mirror.key";

const CLEANUP: &str = "
plinth mirror delete tank/$data --yes
for volume in $data $sparse; do plinth volume unmap tank/$volume --host demo --yes; done
for volume in $data $sparse restored; do plinth volume delete tank/$volume --snapshots --purge --yes; done
rm {data,sparse}.{img,lun} {full,changes}.stream mirror.key
wait_until_idle";

/// The destination of the mirrors.
const CREATE_VAULT: &str = "
if [[ ! -e /srv/vault.img ]]; then
    truncate -s 32G /srv/vault.img
    plinth pool create vault --disk /srv/vault.img
    plinth pool scrub vault --wait
fi";

/// A baseline's name and command.
type Baseline = (&'static str, &'static str);

const CONVERT: Baseline = ("qemu-img, files", "convert -f raw data.img copy.img");
const CONVERT_SPARSE: Baseline = ("qemu-img, files", "convert -f raw sparse.img copy.img");
const READ: Baseline = ("dd, reading", "dd if=data.img of=/dev/null bs=1M iflag=direct status=none");
const COPY: Baseline = ("dd", "copy $mib");
const COPY_CHANGES: Baseline = ("dd of 1/16", "copy $(((mib + 15) / 16))");

/// Each row's name, the script that prepares it, its command and its baseline.
const ROWS: [(&str, &str, &str, Baseline); 12] = [
    (
        "`qemu-img convert` into a volume",
        "",
        "convert -n -f raw data.img --target-image-opts $(<data.lun)",
        CONVERT,
    ),
    ("`qemu-img convert` out of a volume", "", "convert --image-opts $(<data.lun) copy.img", CONVERT),
    (
        "`qemu-img convert` into a sparse volume of 16 times the size",
        "",
        "convert -n -f raw sparse.img --target-image-opts $(<sparse.lun)",
        CONVERT_SPARSE,
    ),
    (
        "`qemu-img convert` out of a sparse volume of 16 times the size",
        "",
        "convert --image-opts $(<sparse.lun) copy.img",
        CONVERT_SPARSE,
    ),
    ("scrub", "", "plinth pool scrub tank --wait", READ),
    (
        "`replace-disk`, until the pool is redundant",
        "ssh $standby truncate -s 32G /srv/disk$mib.img",
        "plinth pool replace-disk tank --node $standby --disk /srv/disk$mib.img --yes; wait_until_idle",
        COPY,
    ),
    (
        "full mirror",
        "",
        "plinth mirror create tank/$data --to plinth://$witness/vault --key-file mirror.key --every 1d
         plinth mirror sync tank/$data",
        COPY,
    ),
    (
        "full backup",
        "plinth snapshot create tank/$data@full",
        "plinth backup tank/$data@full full.stream",
        COPY,
    ),
    ("full restore", "", "plinth restore full.stream tank/restored --create", COPY),
    (
        "incremental mirror, 64 KiB in each MiB",
        "qemu-img bench -w -t none -c $mib -s 64k -S 1M --pattern 1 --image-opts $(<data.lun)",
        "plinth mirror sync tank/$data",
        COPY_CHANGES,
    ),
    ("incremental backup", "", "plinth backup tank/$data changes.stream --since full", COPY_CHANGES),
    ("incremental restore", "", "plinth restore changes.stream tank/restored --yes", COPY_CHANGES),
];

pub fn measure(demo: &Demo, mib: u32, report: &mut Report) -> Result<()> {
    let address = demo.status.address;
    let shell = demo.shell(SERVING_NODE).with_definitions(format!(
        "mib={mib} address={address} target={TARGET} initiator={INITIATOR} standby={STANDBY_NODE} witness={WITNESS}{DEFINITIONS}"
    ));

    demo.shell(WITNESS).run(CREATE_VAULT)?;
    shell.run(SETUP)?;

    // Without this, a command would pay for the writeback of the previous one, and for freeing its file.
    let settle = || shell.run("rm -f copy.img; sync -f .");

    for (name, preparation, command, (baseline_name, baseline)) in ROWS {
        shell.run(preparation)?;
        settle()?;
        let cost = shell.measure(command, 1)?;

        settle()?;
        report.add(name, &format!("{mib} MiB"), cost, (baseline_name, shell.measure(baseline, 1)?));
    }

    shell.run(CLEANUP).map(drop)
}
