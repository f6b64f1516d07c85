//! Checks the option and mode tables: a command must read every option that it accepts.

use super::*;
use crate::commands::{COMMANDS, find};
use crate::options::modes::{self, CommandMode};
use crate::options::{ArgumentType, OPTIONS, OptionSupport, READS, read};

/// A command line for each mode, by the mode's name. `vg` uses the disks 0 to 3, and disk 5 is blank.
const SAMPLES: &str = "
lvchange --resync = lvchange -t -y --resync vg/raid
lvchange --syncaction = lvchange -t --syncaction check vg/raid
lvchange of properties with activation = lvchange -ay --addtag a vg/skipped vg/raid vg/pool
lvchange of properties = lvchange -t --addtag a vg/skipped vg/raid vg/pool
lvchange -ay = lvchange -ay vg
lvchange -an or --refresh = lvchange -t -an vg
lvconvert --merge = lvconvert -t --merge vg/snap
lvconvert --snapshot = lvconvert -t -y -s vg/plain vg/skipped
lvconvert --repair = lvconvert -t -y --repair vg/raid
lvconvert --replace = lvconvert -t --replace %2 vg/raid
lvconvert to a mirror = lvconvert -t --type mirror vg/plain
lvcreate of a mirror = lvcreate -t -l2 -i2 --type mirror vg
lvconvert --splitmirrors = lvconvert -t -y --splitmirrors 1 -n copy vg/raid
lvconvert --swapmetadata = lvconvert -t -y --swapmetadata --poolmetadata vg/plain vg/pool
lvconvert to a thin volume = lvconvert -t -y -T --thinpool vg/plain vg/skipped
lvconvert to a thin pool = lvconvert -t -y --stripes 2 --thinpool vg/plain
lvconvert between linear and raid1 = lvconvert -t -y -m1 vg/plain
lvcreate of a linear or striped volume = lvcreate -t -l2 -i2 vg
lvcreate of a raid1 = lvcreate -t -l1 -m1 vg
lvcreate of a raid10 = lvcreate -t -l2 -i2 -m1 vg
lvcreate of a snapshot = lvcreate -t -l1 -s vg/plain
lvcreate of a thin snapshot = lvcreate -t -s vg/thin
lvcreate of a thin pool with a thin volume = lvcreate -t -l2 -i2 -V4m -T vg/new
lvcreate of a thin pool = lvcreate -t -l2 -i2 -T vg/new
lvcreate of a thin volume = lvcreate -t -V4m vg/pool
lvcreate of a zero or error volume = lvcreate -t -l1 --type zero vg
lvcreate of an unsupported type = lvcreate -t -l1 --type raid5 vg
lvextend --usepolicies = lvextend -t --usepolicies --config activation/snapshot_autoextend_threshold=50 vg/snap
lvextend = lvextend -t -l+1 vg/plain
lvreduce = lvreduce -t -l-1 vg/plain
lvresize --usepolicies = lvresize -t --usepolicies --config activation/snapshot_autoextend_threshold=50 vg/snap
lvresize = lvresize -t -l+1 vg/plain
lvremove = lvremove -t -f vg/plain
lvrename = lvrename -t vg plain new
lvs = lvs
pvs = pvs
vgs = vgs
fullreport = fullreport
lvdisplay --columns = lvdisplay -C
lvdisplay = lvdisplay
pvdisplay --columns = pvdisplay -C
pvdisplay = pvdisplay
vgdisplay --columns = vgdisplay -C
vgdisplay = vgdisplay
lvscan = lvscan
vgscan = vgscan
pvscan --cache -aay = pvscan -t --cache -aay
pvscan --cache = pvscan --cache
pvscan without --cache = pvscan
pvchange = pvchange -t --addtag a %0
pvck --repair = pvck -t --repair %0
pvck --dump metadata = pvck --dump metadata %0
pvck = pvck %0
pvcreate --uuid = pvcreate -t --norestorefile -u aqCc6F-buGg-B8Au-0jfW-jA8N-d0UJ-CEsHjP %5
pvcreate without --uuid = pvcreate -t %5
pvmove --abort, or without a PV = pvmove --abort
pvmove = pvmove -t -b %0
pvremove = pvremove -t -ff -y %0
pvresize = pvresize -t %0
vgcfgbackup = vgcfgbackup vg
vgcfgrestore --list = vgcfgrestore --list vg
vgcfgrestore = vgcfgrestore -t -y --force vg
vgchange --lockstart = vgchange --lockstart vg
vgchange --lockstop = vgchange --lockstop vg
vgchange of properties = vgchange -t --addtag a vg
vgchange --autoactivation = vgchange -aay --autoactivation event vg
vgchange -ay = vgchange -ay vg
vgchange -an or --refresh = vgchange -t -an vg
vgck = vgck -t vg
vgcreate = vgcreate -t new %5
vgexport = vgexport -t idle
vgextend --restoremissing = vgextend -t --restoremissing idle %7
vgextend with new PVs = vgextend -t vg %5
vgimport = vgimport -t -a
vgimportclone = vgimportclone -t %4
vgimportdevices = vgimportdevices -t vg
vgmerge = vgmerge -t vg spare
vgmknodes = vgmknodes -t
vgsplit = vgsplit -t vg new %3
vgreduce --removemissing = vgreduce -t --removemissing --force idle
vgreduce --all = vgreduce -t -a vg
vgreduce with named PVs = vgreduce -t vg %3
vgremove = vgremove -t -f vg
vgrename = vgrename -t vg new
lvmconf = lvmconf -t --enable-cluster
lvmconfig --validate = lvmconfig --validate
lvmconfig = lvmconfig
lvmdevices --adddev = lvmdevices --adddev %0
lvmdevices --addpvid = lvmdevices --addpvid aqCc6F-buGg-B8Au-0jfW-jA8N-d0UJ-CEsHjP
lvmdevices --deldev = lvmdevices --deldev %0
lvmdevices --delpvid = lvmdevices --delpvid aqCc6F-buGg-B8Au-0jfW-jA8N-d0UJ-CEsHjP
lvmdevices --update = lvmdevices --update
lvmdevices = lvmdevices
";

/// Options that are read only in a state that the samples do not set up: a real file system, a PV that has returned, a degraded
/// RAID, a known PV UUID, or an actual move. Each entry holds a prefix of the mode's name, and the option.
const NEEDS_STATE: [(&str, &str); 12] = [
    ("lvmdevices --addpvid", "deviceidtype"),
    ("vgmerge", "poolmetadataspare"),
    ("vgsplit", "poolmetadataspare"),
    ("lvextend", "fsmode"),
    ("lvextend", "nofsck"),
    ("lvreduce", "fsmode"),
    ("lvreduce", "nofsck"),
    ("lvresize", "fsmode"),
    ("lvresize", "nofsck"),
    ("lvconvert --repair", "autobackup"),
    ("vgextend --restoremissing", "autobackup"),
    ("pvmove", "autobackup"),
];

/// Returns `line` with the option `key` and a suitable argument appended.
fn with_option(line: &str, key: &str, file: &str) -> String {
    let opt = OPTIONS.iter().find(|opt| opt.key == key).unwrap();
    let value = match (key, opt.argument_type) {
        ("minor" | "major", _) => "5 -My --minor 5",
        ("select", _) => "vg_name=vg",
        ("file", _) => file,
        ("readahead", _) => "128",
        ("discards", _) => "ignore",
        ("options" | "sort", _) => "vg_name",
        ("dump", _) => "headers",
        ("metadatacopies" | "pvmetadatacopies", _) => "1",
        ("type", _) if line.starts_with("lvconvert") => "raid1",
        ("type" | "typeconfig", _) if line.starts_with("lvmconfig") => "full",
        ("type", _) => "striped",
        ("activate", _) => "n",
        (_, ArgumentType::NoArgument) => "",
        (_, ArgumentType::YesNo) => "n",
        (_, ArgumentType::Number | ArgumentType::SignedNumber | ArgumentType::Copies) => "1",
        (_, ArgumentType::Size('k')) => "64",
        (_, ArgumentType::Size(_) | ArgumentType::SignedSize) => "4",
        (_, ArgumentType::Policy) => "normal",
        (_, ArgumentType::Permission) => "r",
        (_, ArgumentType::OneOf(choices)) => choices[0],
        _ => "name",
    };

    format!("{line} --{} {value}", opt.name())
}

/// Returns the mode that a command line selects, and its parsed options.
fn parse(host: &TestHost, line: &str) -> (&'static CommandMode, crate::options::ParsedArgs) {
    let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
    let mut parsed = None;
    let (_, _, err) = Terminal::capture(host.test_dir.root(), "", |t| {
        parsed = read(find(&args[0]).unwrap(), &args, t);
        0
    });

    let parsed = parsed.unwrap_or_else(|| panic!("{line}: {err}"));
    (modes::select(&args[0], &parsed).unwrap(), parsed)
}

fn host_with_every_kind_of_volume() -> (TestHost, ControlServer) {
    let host = TestHost::new(9);
    for line in [
        "vgcreate -s 1m vg %0 %1 %2 %3",
        "lvcreate -an -l4 -n plain vg %0",
        "lvcreate -an -l8 -n origin vg %1",
        "lvcreate -an -l1 -s -n snap vg/origin %1",
        "lvcreate -an -l1 -ky -n skipped vg %1",
        "lvcreate -an -l1 -m1 -n raid vg %1 %2",
        "lvcreate -an -l4 -V4m -T vg/pool -n thin %1",
        "vgcreate --systemid other foreign %4",
        "vgcreate idle %6 %7",
        "vgcreate -s 1m spare %8",
    ] {
        let (code, _, err) = host.run_with_input(line, "");
        assert_eq!(code, 0, "{line}: {err}");
    }

    std::fs::remove_file(host.disk(7)).unwrap();
    let active = |name: &str| ActiveVolume {
        sync: Some(10_000),
        current_images: Some(vec![0, 1]),
        data: Some(9_000),
        ..host.active("vg", name)
    };

    let server = host.daemon(vec![active("raid"), active("snap")]);
    (host, server)
}

#[test]
fn every_accepted_option_is_read() {
    let (host, _server) = host_with_every_kind_of_volume();
    let file = host.test_dir.path("file").to_string_lossy().into_owned();
    let mut unread = Vec::new();

    // Modes that activate volumes change the state, so they come last.
    let mut all: Vec<&CommandMode> = COMMANDS.iter().flat_map(|command| modes::of(command.name)).collect();
    all.sort_by_key(|mode| mode.reads("activationmode"));

    for mode in all {
        let sample = SAMPLES.lines().find_map(|line| line.strip_prefix(mode.name)?.strip_prefix(" = "));
        let sample = sample.unwrap_or_else(|| panic!("{} has no sample", mode.name));
        let (selected, parsed) = parse(&host, sample);
        assert_eq!(selected.name, mode.name, "{sample}");

        for key in mode.read.iter().flat_map(|list| list.split_whitespace()) {
            let line = match key {
                _ if NEEDS_STATE
                    .iter()
                    .any(|(name, option)| mode.name.starts_with(name) && *option == key) =>
                {
                    continue;
                }
                _ if parsed.has(key) => sample.to_owned(),
                "virtualsize" if sample.contains(" -s ") => sample.replace("vg/plain", "-V4 vg"),
                "virtualsize" => sample.replace(" -l", " -V"),
                // Use test mode, because later samples need the flag unchanged.
                "setactivationskip" => with_option(&format!("{sample} -t"), key, &file),
                "size" => sample.replace(" -l", " -L"),
                _ => with_option(sample, key, &file),
            };

            READS.take();
            let (_, _, err) = host.run_with_input(&line, "");

            if !READS.take().contains(key) {
                unread.push(format!("{}: --{key} in `{line}`: {err}", mode.name));
            }
        }
    }

    assert!(unread.is_empty(), "accepted but never read:\n{}", unread.join("\n"));
}

#[test]
fn modes_list_only_implemented_options_of_their_command() {
    for command in COMMANDS {
        assert!(modes::of(command.name).next().is_some(), "{} has no mode", command.name);
        for mode in modes::of(command.name) {
            for key in mode.read.iter().flat_map(|list| list.split_whitespace()) {
                let support = command.all_options().find(|opt| opt.key == key).map(|opt| opt.support);
                assert!(
                    matches!(support, Some(OptionSupport::Read(_))),
                    "{}: --{key} is {support:?}",
                    mode.name
                );
            }
        }
    }
}

#[test]
fn command_lines_of_ansible_ganeti_and_the_resource_agents_are_accepted() {
    let (host, _server) = host_with_every_kind_of_volume();

    // Settings from the lvm.conf that packages install, and settings that administrators commonly change.
    let conf = host.test_dir.text("/etc/lvm/lvm.conf");
    let common = "devices { issue_discards = 1 obtain_device_list_from_udev = 1 } global { use_lvmetad = 1 mirror_segtype_default = \"mirror\" }
                  activation { raid_fault_policy = \"warn\" udev_sync = 0 } dmeventd { } log { syslog = 1 }";
    host.test_dir.write_file("/etc/lvm/lvm.conf", format!("{conf}{common}"));

    for line in [
        "lvcreate -L4m -nnew -i1 vg %0",
        "lvcreate --yes -Wn -L4m -nnew -i2 vg %0 %1",
        "lvcreate --yes -n new -V 4m -T vg/pool",
        "lvcreate --yes -L 4m -s -n new vg/plain",
        "lvcreate -n new vg -L 4m -m 1 --nosync --mirrorlog mirrored -R 2",
        "lvextend --alloc contiguous -L +4096k vg/plain",
        "lvreduce --force -L 2m vg/plain",
        "lvs --noheadings --separator=| --units=k --nosuffix --unbuffered -ovg_name,lv_name,lv_attr,lv_kernel_major,stripes",
        "pvcreate -f -Zy -M2 %5",
        "vgchange -aly --monitor y --partial vg",
        "vgchange -aey --activationmode degraded vg",
        "vgchange -aay --sysinit --ignorelockingfailure --poll n --noudevsync",
        "vgchange -aln --partial vg",
        "vgchange --monitor n",
        "lvchange --autobackup n --available n vg/plain",
        "vgs --noheadings --ignoreskippedcluster",
        "vgchange --lockstart --lockopt auto",
        "vgreduce --removemissing --mirrorsonly --force vg",
        "vgreduce --force vg %3",
        "lvconvert --repair --use-policies vg/raid",
    ] {
        let (code, _, err) = host.run_with_input(&format!("{line} --test"), "");
        assert_eq!(code, 0, "{line}: {err}");
    }
}

#[test]
fn ineffective_options_succeed_with_a_warning() {
    let host = TestHost::with_vg(1, &[]);
    let _server = host.daemon(Vec::new());

    for (line, warning) in [
        ("lvcreate -an -l1 -r 128 -n data vg", "--readahead is only stored"),
        ("lvchange -r none vg/data", "--readahead is only stored"),
        ("lvchange --poll n vg/data", "Ignoring --poll n"),
        ("vgchange --poll n vg", "Ignoring --poll n"),
    ] {
        let (code, _, err) = host.run_with_input(line, "");
        assert!(code == 0 && err.contains(warning), "{line}: {code}: {err}");
    }

    host.run_ok("lvchange -r auto vg/data");
    host.run_ok("vgchange --poll y vg");
}

#[test]
fn harmless_options_are_accepted() {
    let host = TestHost::with_vg(
        2,
        &["lvcreate -an -L4m -L4096k -R2m --nosync --compression n -Cy --alloc contiguous -n data vg"],
    );
    assert_eq!(host.report("lvs --history --units k -o lv_size"), "4.00");
    host.assert_refused("lvextend -r --fs resize -l+1 vg/missing", "missing");
    host.assert_refused("lvextend -r --fs ignore -l+1 vg/data", "cannot be used together");

    host.succeeds("lvconvert -y -m1 -R1m -I64 vg/data");
    assert_eq!(host.report("lvs -o region_size vg/data"), "1.00");
    host.assert_refused("lvconvert -y -m1 -R2m vg/data", "region size");
}

#[test]
fn only_plinth_autoactivates_a_group_created_beside_lvm2() {
    let host = TestHost::new(1);
    host.test_dir.write_file("/run/udev/control", "");
    host.test_dir.write_file("/lib/udev/rules.d/69-lvm.rules", "");
    host.succeeds("vgcreate vg %0");
    host.succeeds("lvcreate -an -l1 -n data vg");
    assert_eq!(host.report("vgs --binary -o vg_autoactivation,vg_tags"), "0 plinth_autoactivate");

    // Without a daemon, the command fails only if it tries to activate the volume.
    host.assert_refused("vgchange -aay vg", "Cannot activate vg/data");
    host.succeeds("vgchange --setautoactivation n vg");
    host.succeeds("vgchange -aay vg");
}
