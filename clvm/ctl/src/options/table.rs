//! The table of all options of all commands.

use super::argument_type::ArgumentType::{self, *};
use OptionSupport::*;

/// How an option is handled. There is no default: every option needs a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionSupport {
    /// Implemented, with its help text. It is accepted only in the [modes](super::modes) that list it, and a test checks that they read it.
    Read(&'static str),
    /// Implemented, with its help text. It only affects prompts, output or waiting, so modes without any of these accept it too.
    Advisory(&'static str),
    /// Accepted and ignored, with the reason why that is safe.
    Harmless(&'static str),
    /// Accepted only with values that request the existing behavior, with the reason.
    Only(&'static [&'static str], &'static str),
    /// Rejected, with a hint for the user.
    Unsupported(&'static str),
}

const NO_CACHE: OptionSupport = Unsupported("cache and writecache volumes need lvm2");
const NO_VDO: OptionSupport = Unsupported("VDO volumes need lvm2");
const NO_INTEGRITY: &str = "integrity volumes need lvm2";

/// An entry in the option table.
#[derive(Clone, Copy, Debug)]
pub struct Opt {
    /// The long name. A trailing `-` marks the variant that other commands accept without an argument.
    pub key: &'static str,
    /// The short name.
    pub letter: Option<char>,
    /// The type of the argument.
    pub takes: ArgumentType,
    /// Whether the option is implemented.
    pub support: OptionSupport,
}

impl Opt {
    /// Returns the long name as the user types it.
    pub fn name(&self) -> &'static str {
        self.key.trim_end_matches('-')
    }
}

macro_rules! options {
    ($($key:literal $letter:literal $takes:expr, $support:expr;)*) => {
        /// All options, sorted by name.
        pub const OPTIONS: &[Opt] = &[$(Opt {
            key: $key,
            letter: if $letter == ' ' { None } else { Some($letter) },
            takes: $takes,
            support: $support,
        }),*];
    };
}

options! {
    "abort" ' ' Nothing, Read("ends a move: what was not moved stays");
    "activate" 'a' Activation, Read("y, n or ay: makes devices of LVs, or takes them away");
    "activationmode" ' ' OneOf(&["complete", "degraded", "partial"]), Read("complete, degraded or partial: what may be missing");
    "activevolumegroups" 'A' Nothing, Read("only groups with active LVs");
    "adddev" ' ' Text, Unsupported("edit the devices file with lvm2 or an editor");
    "addpvid" ' ' Text, Unsupported("edit the devices file with lvm2 or an editor");
    "addtag" ' ' Tag, Read("adds a tag; may be repeated");
    "aligned" ' ' Nothing, Read("columns of one width, also with a separator");
    "all" 'a' Nothing, Read("all there are, also what is usually left out");
    "alloc" ' ' Policy, Read("contiguous, cling, cling_by_tags, normal, anywhere or inherit: where extents go");
    "allocatable" 'x' YesNo, Read("whether new extents may go there");
    "atomic" ' ' Nothing, Unsupported("after --abort, extents that were already moved stay on their destination");
    "atversion" ' ' Text, Unsupported("settings cannot be filtered this way; name the sections that you want");
    "autoactivation" ' ' Text, Only(&["event"], "the only kind of autoactivation");
    "autobackup" 'A' YesNo, Read("whether there is a backup after the change");
    "background" 'b' Nothing, Advisory("returns at once; the node daemon goes on");
    "binary" ' ' Nothing, Read("1 and 0 in the place of words");
    "blockdevice" 'b' Nothing, Harmless("lvm2 ignores it too");
    "bootloaderareasize" ' ' Size('m'), Read("room before the extents for a bootloader");
    "cache" 'H' Nothing, NO_CACHE;
    "cachedevice" ' ' Text, NO_CACHE;
    "cachemetadataformat" ' ' Text, NO_CACHE;
    "cachemode" ' ' Text, NO_CACHE;
    "cachepolicy" ' ' Text, NO_CACHE;
    "cachepool" ' ' Text, NO_CACHE;
    "cachesettings" ' ' Text, NO_CACHE;
    "cachesize" ' ' Size('m'), NO_CACHE;
    "cachevol" ' ' Text, NO_CACHE;
    "cache-" ' ' Nothing, Read("tells the node daemon of PVs that came or went");
    "check" ' ' Nothing, Unsupported("edit the devices file with lvm2 or an editor");
    "checkcomplete" ' ' Nothing, Unsupported("use pvscan --cache -aay to activate complete groups");
    "chunksize" 'c' Size('k'), Read("what a snapshot or a pool copies at a time");
    "clustered" 'c' YesNo, Read("whether the nodes of a cluster share the group");
    "colon" 'c' Nothing, Read("one line each, with colons");
    "columns" 'C' Nothing, Read("as a report");
    "commandprofile" ' ' Text, Unsupported("profiles are not read; put the settings into lvm.conf or --config");
    "compression" ' ' YesNo, NO_VDO;
    "config" ' ' Text, Read("settings that count before those of lvm.conf");
    "configreport" ' ' Text, Unsupported("there is no command log report");
    "contiguous" 'C' YesNo, Read("whether extents follow each other");
    "dataalignment" ' ' Size('k'), Read("extents begin at a multiple of this");
    "dataalignmentoffset" ' ' Size('k'), Read("and so much behind it");
    "debug" 'd' Nothing, Harmless("it only adds diagnostics");
    "deduplication" ' ' YesNo, NO_VDO;
    "deldev" ' ' Text, Unsupported("edit the devices file with lvm2 or an editor");
    "delpvid" ' ' Text, Unsupported("edit the devices file with lvm2 or an editor");
    "deltag" ' ' Tag, Read("takes a tag away; may be repeated");
    "detachprofile" ' ' Nothing, Read("no profile any more");
    "deviceidtype" ' ' Text, Unsupported("edit the devices file with lvm2 or an editor");
    "devices" ' ' Text, Read("looks at these devices alone; may be repeated, or a list");
    "devicesfile" ' ' Text, Read("use this devices file");
    "disable-cluster" ' ' Nothing, Read("locking_type 1: clustered groups are activated by commands alone");
    "disable-halvm" ' ' Nothing, Read("locking_type 1");
    "discards" ' ' Text, Read("passdown, nopassdown or ignore: what a pool does with them");
    "driverloaded" ' ' YesNo, Read("n: does not ask what is active, and activates nothing");
    "dump" ' ' Text, Read("headers, metadata, metadata_all or metadata_search: what is on the device");
    "enable-cluster" ' ' Nothing, Read("locking_type 3: clustered groups are activated after a start of the machine");
    "enable-halvm" ' ' Nothing, Read("locking_type 1: for groups that fail over by tags or system IDs");
    "errorwhenfull" ' ' YesNo, Read("whether writes fail at once when a pool is full");
    "exported" 'e' Nothing, Read("only those of exported groups");
    "extents" 'l' Extents, Read("size in extents, or in percent of VG, FREE, PVS, LV or ORIGIN");
    "file" 'f' Text, Read("a file, in the place of the usual one");
    "force" 'f' Nothing, Advisory("also where that is dangerous; twice for more");
    "foreign" ' ' Nothing, Read("also groups of other machines");
    "fs" ' ' OneOf(&["checksize", "ignore", "resize", "resize_fsadm"]), Read("checksize (default), resize or ignore: how to treat the file system");
    "fsmode" ' ' OneOf(&["manage", "nochange", "offline"]), Read("manage, nochange or offline: whether the file system may be mounted to resize it");
    "help" 'h' Nothing, Read("prints this");
    "history" 'H' Nothing, Unsupported("removed volumes are not recorded; see vgcfgrestore --list");
    "ignoreactivationskip" 'K' Nothing, Read("also LVs that are usually skipped");
    "ignoreadvanced" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "ignorelocal" ' ' Nothing, Unsupported("settings cannot be filtered this way; name the sections that you want");
    "ignorelockingfailure" ' ' Nothing, Harmless("a locking failure is still reported, and nothing is changed");
    "ignoremonitoring" ' ' Nothing, Harmless("there is no dmeventd; activation/monitoring controls automatic extension");
    "ignoreunsupported" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "interval" 'i' Number, Advisory("says how far it is every so many seconds");
    "journal" ' ' Text, Harmless("it only adds diagnostics");
    "labelsector" ' ' Number, Only(&["1"], "labels are written to sector 1");
    "list" 'l' Nothing, Read("shows the copies that there are");
    "listlvs" ' ' Nothing, Unsupported("use pvscan --cache -aay to activate complete groups");
    "listvg" ' ' Nothing, Unsupported("use pvscan --cache -aay to activate complete groups");
    "lockinglib" ' ' Text, Harmless("cluster locking is part of the node daemon");
    "lockinglibdir" ' ' Text, Harmless("cluster locking is part of the node daemon");
    "lockopt" ' ' Text, Harmless("locks are always taken and waited for");
    "lockstart" ' ' Nothing, Read("begins to use the group's locks");
    "lockstop" ' ' Nothing, Read("ends that");
    "locktype" ' ' Text, Read("none or dlm: who locks the group");
    "logicalvolume" 'l' Number, Read("LVs that the group may have; 0: any number");
    "logonly" ' ' Nothing, Unsupported("there is no command log report");
    "longhelp" ' ' Nothing, Read("prints this");
    "major" 'j' Number, Read("major number; with -My it is replaced by 0");
    "majoritypvs" ' ' Nothing, Read("only where more than half of the PVs are there");
    "maps" 'm' Nothing, Read("also where the extents are");
    "maxlogicalvolumes" 'l' Number, Read("LVs that the group may have; 0: any number");
    "maxphysicalvolumes" 'p' Number, Read("PVs that the group may have; 0: any number");
    "maxrecoveryrate" ' ' Size('k'), Read("KiB a second: a raid's images get no more; 0: no limit");
    "merge" ' ' Nothing, Read("the origin becomes what the snapshot is");
    "mergedconfig" ' ' Nothing, Harmless("settings are always shown merged");
    "mergemirrors" ' ' Nothing, Unsupported("images cannot be split off; use a snapshot");
    "mergesnapshot" ' ' Nothing, Read("the origin becomes what the snapshot is");
    "mergethin" ' ' Nothing, Read("replace the origin with its thin snapshot");
    "metadatacopies" ' ' Text, Read("metadata areas on each PV");
    "metadataignore" ' ' YesNo, Read("whether the PV's metadata areas are out of use");
    "metadataprofile" ' ' Text, Unsupported("profiles are not read; put the settings into lvm.conf or --config");
    "metadatasize" ' ' Size('m'), Read("of each metadata area, at least");
    "metadatatype" 'M' Text, Only(&["lvm2", "2"], "the only metadata format is lvm2");
    "minor" ' ' Number, Read("the device number that the LV always has");
    "minrecoveryrate" ' ' Size('k'), Read("KiB a second: they get that much also beside users");
    "mirrorlog" ' ' OneOf(&["core", "disk", "mirrored"]), Harmless("each raid1 image has its own persistent log");
    "mirrors" 'm' SignedNumber, Read("copies beside the first one");
    "mirrorservice" ' ' Nothing, Harmless("cluster locking is part of the node daemon");
    "mirrorsonly" ' ' Nothing, Read("with --removemissing: drop lost images, but remove no volume");
    "mknodes" ' ' Nothing, Harmless("the node daemon manages device links without udev");
    "monitor" ' ' YesNo, Harmless("there is no dmeventd; activation/monitoring controls automatic extension");
    "name" 'n' Text, Read("its name; lvol and a number where none is given");
    "nameprefixes" ' ' Nothing, Read("NAME='value', for shells");
    "nofsck" 'n' Nothing, Read("with --resizefs: the file system is not checked before");
    "noheadings" ' ' Nothing, Read("no headings");
    "nohints" ' ' Nothing, Harmless("there is no hints file");
    "nohistory" ' ' Nothing, Harmless("removed volumes are never recorded");
    "nolocking" ' ' Nothing, Advisory("reads without a lock");
    "norestorefile" ' ' Nothing, Read("a UUID without the text that it comes from");
    "nosuffix" ' ' Nothing, Read("sizes without their unit");
    "nosync" ' ' Nothing, Read("images are taken for the same, without copying");
    "notifydbus" ' ' Nothing, Harmless("there is no D-Bus service");
    "noudevsync" ' ' Nothing, Harmless("the node daemon manages device links without udev");
    "novolumegroup" 'n' Nothing, Read("only PVs without a group");
    "options" 'o' Text, Read("fields; +FIELD adds one, -FIELD takes one away, help shows all");
    "originname" ' ' Text, Unsupported("existing volumes cannot be converted to thin volumes or pools; use lvcreate -T");
    "partial" 'P' Nothing, Read("also where PVs are missing");
    "permission" 'p' Permission, Read("rw or r");
    "persistent" 'M' YesNo, Read("whether the LV always has the same device number");
    "physicalextentsize" 's' Size('m'), Read("size of an extent");
    "poll" ' ' YesNo, Harmless("the node daemon always continues moves and merges");
    "poolmetadata" ' ' Text, Unsupported("existing volumes cannot be converted to thin volumes or pools; use lvcreate -T");
    "poolmetadatasize" ' ' SignedSize, Read("room for a pool's mappings");
    "poolmetadataspare" ' ' YesNo, Read("whether to create a spare volume for repairs of pool metadata");
    "profile" ' ' Text, Unsupported("profiles are not read; put the settings into lvm.conf or --config");
    "pvmetadatacopies" ' ' Text, Read("0, 1 or 2 metadata areas on each PV");
    "quiet" 'q' Nothing, Advisory("says less; twice: answers no to all questions");
    "raidintegrity" ' ' YesNo, Only(&["n", "0"], NO_INTEGRITY);
    "raidintegrityblocksize" ' ' Number, Unsupported(NO_INTEGRITY);
    "raidintegritymode" ' ' Text, Unsupported(NO_INTEGRITY);
    "readahead" 'r' Text, Read("auto, none, or sectors that are read in advance");
    "readonly" ' ' Nothing, Read("reads without a lock, and changes nothing");
    "rebuild" ' ' Text, Unsupported("a raid is neither scrubbed nor rebuilt by image; see lvchange --resync");
    "refresh" ' ' Nothing, Read("has active LVs be as the metadata say");
    "regionsize" 'R' Size('m'), Read("what a raid copies at a time");
    "removemissing" ' ' Nothing, Read("takes out PVs that are away; LVs that lie there stay, without --force");
    "repair" ' ' Nothing, Read("puts right what can be");
    "repairtype" ' ' Text, Unsupported("use vgck --updatemetadata or vgcfgrestore");
    "replace" ' ' Text, Unsupported("add an image with lvconvert -m+1, then remove the old one with lvconvert -m-1 LV PV");
    "reportformat" ' ' OneOf(&["basic", "json", "json_std"]), Advisory("basic, json or json_std");
    "resizeable" 'x' YesNo, Read("whether PVs may join and leave");
    "resizefs" 'r' Nothing, Read("the file system, too");
    "restorefile" ' ' Text, Read("the backup that a UUID comes from");
    "restoremissing" ' ' Nothing, Read("a PV that was away is back, with all its data");
    "resync" ' ' Nothing, Read("copies all images from the first one");
    "rows" ' ' Nothing, Read("columns as rows");
    "segments" ' ' Nothing, Read("a line for each segment");
    "select" 'S' Text, Read("only those of which this is true, as in lv_size>1g; help shows more");
    "separator" ' ' Text, Read("stands between columns");
    "services" ' ' Nothing, Harmless("cluster locking is part of the node daemon");
    "setactivationskip" 'k' YesNo, Read("whether the LV is usually skipped");
    "setautoactivation" ' ' YesNo, Read("whether it is activated at boot");
    "setphysicalvolumesize" ' ' Size('m'), Read("uses so much of the device");
    "settings" ' ' Text, Unsupported("use vgck --updatemetadata or vgcfgrestore");
    "shared" ' ' Nothing, Read("the group is for several machines that lock it");
    "short" 's' Nothing, Read("short lines");
    "showdeprecated" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "showunsupported" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "sinceversion" ' ' Text, Unsupported("settings cannot be filtered this way; name the sections that you want");
    "size" 'L' SignedSize, Read("its size; + and - change it by so much");
    "snapshot" 's' Nothing, Read("a snapshot of an LV");
    "sort" 'O' Text, Read("fields that decide on the order; -FIELD turns it round");
    "splitcache" ' ' Nothing, NO_CACHE;
    "splitmirrors" ' ' Number, Unsupported("images cannot be split off; use a snapshot");
    "splitsnapshot" ' ' Nothing, Unsupported("a snapshot cannot be detached from its origin");
    "startpoll" ' ' Nothing, Unsupported("the node daemon resumes conversions when the volume is activated");
    "startstopservices" ' ' Nothing, Harmless("cluster locking is part of the node daemon");
    "stripes" 'i' Number, Read("stripes, each on a PV of its own");
    "stripesize" 'I' Size('k'), Read("what goes to a stripe before the next one has its turn");
    "swapmetadata" ' ' Nothing, Unsupported("existing volumes cannot be converted to thin volumes or pools; use lvcreate -T");
    "syncaction" ' ' Text, Unsupported("a raid is neither scrubbed nor rebuilt by image; see lvchange --resync");
    "sysinit" ' ' Nothing, Harmless("a locking failure is still reported, and nothing is changed");
    "systemid" ' ' Text, Read("the one machine that may use the group");
    "test" 't' Nothing, Read("does everything but the change");
    "thin" 'T' Nothing, Read("a thin pool, or a volume of one");
    "thinpool" ' ' Text, Read("the pool");
    "trackchanges" ' ' Nothing, Unsupported("images cannot be split off; use a snapshot");
    "type" ' ' Text, Read("linear, striped, raid1, snapshot, thin-pool, thin, zero or error");
    "typeconfig" ' ' Text, Read("current, full, default, diff or list");
    "udevoutput" ' ' Nothing, Unsupported("use pvscan --cache -aay to activate complete groups");
    "unbuffered" ' ' Nothing, Read("prints each line at once");
    "uncache" ' ' Nothing, NO_CACHE;
    "unconfigured" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "units" ' ' Units, Read("r, h, b, s, k, m, g, t, p, e: units of sizes; capitals for powers of 1000");
    "unquoted" ' ' Nothing, Read("values without quotes");
    "update" ' ' Nothing, Unsupported("edit the devices file with lvm2 or an editor");
    "updatemetadata" ' ' Nothing, Read("writes the text again where it is stale or damaged");
    "usepolicies" ' ' Nothing, Read("extend or repair as lvm.conf specifies");
    "uuid" 'u' Text, Read("its UUID, in the place of a new one");
    "uuid-" 'u' Nothing, Read("UUIDs: shows them, or makes a new one");
    "validate" ' ' Nothing, Read("says what is wrong with the settings, or has no meaning here");
    "vdo" ' ' Nothing, NO_VDO;
    "vdopool" ' ' Text, NO_VDO;
    "vdosettings" ' ' Text, NO_VDO;
    "verbose" 'v' Nothing, Advisory("says more");
    "version" ' ' Nothing, Read("the version of lvm2 that this is like");
    "vgmetadatacopies" ' ' Copies, Read("metadata areas in use");
    "vgonline" ' ' Nothing, Unsupported("use pvscan --cache -aay to activate complete groups");
    "virtualsize" 'V' Size('m'), Read("size that users of a thin volume see");
    "wipesignatures" 'W' YesNo, Read("whether signatures of file systems are wiped");
    "withcomments" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "withgeneralpreamble" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "withlocalpreamble" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "withspaces" ' ' Nothing, Read("blanks around =");
    "withsummary" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "withversions" ' ' Nothing, Harmless("it only changes comments and the length of the listing");
    "writebehind" ' ' Number, Unsupported("all images of a raid are treated alike");
    "writemostly" ' ' Text, Unsupported("all images of a raid are treated alike");
    "yes" 'y' Nothing, Advisory("answers yes to all questions");
    "zero" 'Z' YesNo, Read("whether the first bytes are zeroed");
}
