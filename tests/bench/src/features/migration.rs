//! Imports, exports, moves, disk removals and encryption on a single host, whose disks are files. Each row is the median of three runs.

use anyhow::Result;

use super::demo::{Demo, INITIATOR, WITNESS};
use super::report::Report;

const RUNS: u32 = 3;

const DEFINITIONS: &str = r#"
cd /srv
options() { echo driver=iscsi,transport=tcp,portal=127.0.0.1,target=$1,lun=$2,initiator-name=$initiator; }
field() { plinth volume show $1/data --json | grep -m 1 -oP "\"$2\": \"?\K[^\",]+"; }
convert() { qemu-img convert -t none -T none "$@"; }
load() { qemu-img bench -t none -d 32 --pattern 1 --image-opts $(<$1.lun) "${@:2}"; }
copy() { dd if=data.img of=copy$RANDOM.img bs=1M iflag=direct oflag=direct conv=fsync status=none; }"#;

const SETUP: &str = "
head -c ${mib}M /dev/urandom >data.img; sync data.img
tgtadm --op new --mode target --tid 77 -T iqn.2001-04.com.example:plain
tgtadm --op bind --mode target --tid 77 -I ALL
for n in 1 2 3; do
    truncate -s ${mib}M plain$n.img
    tgtadm --op new --mode logicalunit --tid 77 --lun $n -b /srv/plain$n.img --bsoflags direct
    options iqn.2001-04.com.example:plain $n >plain$n.lun
done
truncate -s 32G open.img safe.img second.img
plinth pool create open --disk /srv/open.img
plinth pool create safe --disk /srv/safe.img --encrypt
plinth host create demo --initiator $initiator --no-chap
for pool in open safe; do
    plinth pool scrub $pool --wait
    plinth volume import $pool/data --from data.img
    plinth volume map $pool/data --host demo
    options $(field $pool target) $(field $pool lun) >$pool.lun
done";

const CLEANUP: &str = r#"
tgtadm --op delete --mode target --tid 77 --force
for pool in open safe; do
    plinth volume unmap $pool/data --host demo --yes
    for name in $(plinth volume list $pool --json | grep -oP '"name": "\K[^"]+'); do plinth volume delete $pool/$name --purge --yes; done
    plinth pool delete $pool --yes
done
rm {data,plain?,open,safe,second}.img {plain?,open,safe}.lun"#;

/// Each row's name and command, and those of its baseline. Each run of a baseline has a LUN of its own.
const COPIES: [[&str; 4]; 5] = [
    [
        "`volume import`",
        "plinth volume import open/v$n --from data.img",
        "qemu-img, plain LUN",
        "convert -n -f raw data.img --target-image-opts $(<plain$n.lun)",
    ],
    [
        "`volume export`",
        "plinth volume export open/data --to copy$n.img",
        "qemu-img, plain LUN",
        "convert --image-opts $(<plain$n.lun) copy$n.img; sync copy$n.img",
    ],
    [
        "`volume import --live`, until the source is free",
        "plinth volume import open/live$n --from data.img --live; until [[ $(plinth volume imports --json) == '[]' ]]; do sleep 0.02; done",
        "dd",
        "copy",
    ],
    ["`volume move` to an encrypted pool", "plinth volume move open/v$n --to safe", "dd", "copy"],
    [
        "`volume export`, encrypted",
        "plinth volume export safe/data --to copy$n.img",
        "unencrypted",
        "plinth volume export open/data --to copy$n.img",
    ],
];

/// Each row's name, and the options of `qemu-img bench`.
const LOADS: [(&str, &str); 4] = [
    ("encrypted 4 KiB reads", "-s 4k -S 68k -c $((64 * mib))"),
    ("encrypted 4 KiB overwrites", "-w -s 4k -S 68k -c $((64 * mib))"),
    ("encrypted 1 MiB reads", "-s 1M -c $((2 * mib))"),
    ("encrypted 1 MiB overwrites", "-w -s 1M -c $((2 * mib))"),
];

pub fn measure(demo: &Demo, mib: u32, report: &mut Report) -> Result<()> {
    let shell = demo.shell(WITNESS).with_definitions(format!("mib={mib} initiator={INITIATOR}{DEFINITIONS}"));
    let size = format!("{mib} MiB");
    let measure = |command: &str, runs| {
        shell.run("rm -f copy*.img; sync -f .").and_then(|_| shell.measure(command, runs))
    };
    shell.run(SETUP)?;

    for (name, options) in LOADS {
        let [safe, open] = ["safe", "open"].map(|pool| measure(&format!("load {pool} {options}"), RUNS));
        report.add(name, &size, safe?, ("unencrypted", open?));
    }
    for [name, command, baseline_name, baseline] in COPIES {
        report.add(name, &size, measure(command, RUNS)?, (baseline_name, measure(baseline, RUNS)?));
    }

    // The pool has four volumes by now.
    shell.run("plinth pool add-disk open --disk /srv/second.img; plinth pool scrub open --wait")?;
    let removal = measure("plinth pool remove-disk open --disk /srv/open.img --yes", 1)?;
    report.add(
        "`remove-disk` with four volumes, and its erasure",
        &size,
        removal,
        ("dd", measure("copy; copy; copy; copy", 1)?),
    );

    shell.run("rm -f copy*.img").and_then(|_| shell.run(CLEANUP)).map(drop)
}
