//! Every option of every command: one line each.

use super::Takes::{self, *};

/// An option.
#[derive(Clone, Copy, Debug)]
pub struct Opt {
    /// The long name; one that ends with `-` is the same option without an argument, for other commands.
    pub key: &'static str,
    /// The short one.
    pub letter: Option<char>,
    /// Its argument.
    pub takes: Takes,
    /// What it does; empty: it is accepted, and there is nothing here that it could change.
    pub about: &'static str,
}

impl Opt {
    /// As it is typed.
    pub fn name(&self) -> &'static str {
        self.key.trim_end_matches('-')
    }
}

macro_rules! options {
    ($($key:literal $letter:literal $takes:expr, $about:literal;)*) => {
        /// See the module. Sorted.
        pub const OPTIONS: &[Opt] = &[$(Opt {
            key: $key,
            letter: if $letter == ' ' { None } else { Some($letter) },
            takes: $takes,
            about: $about,
        }),*];
    };
}

options! {
    "abort" ' ' Nothing, "ends a move: what was not moved stays";
    "activate" 'a' Activation, "y, n or ay: makes devices of LVs, or takes them away";
    "activationmode" ' ' Text, "complete, degraded or partial: what may be missing";
    "activevolumegroups" 'A' Nothing, "only groups with active LVs";
    "adddev" ' ' Text, "";
    "addpvid" ' ' Text, "";
    "addtag" ' ' Tag, "adds a tag; may be repeated";
    "aligned" ' ' Nothing, "columns of one width, also with a separator";
    "all" 'a' Nothing, "all there are, also what is usually left out";
    "alloc" ' ' Policy, "contiguous, cling, cling_by_tags, normal, anywhere or inherit: where extents go";
    "allocatable" 'x' YesNo, "whether new extents may go there";
    "atomic" ' ' Nothing, "";
    "atversion" ' ' Text, "";
    "autoactivation" ' ' Text, "";
    "autobackup" 'A' YesNo, "whether there is a backup after the change";
    "background" 'b' Nothing, "returns at once; the node daemon goes on";
    "binary" ' ' Nothing, "1 and 0 in the place of words";
    "blockdevice" 'b' Nothing, "";
    "bootloaderareasize" ' ' Size('m'), "room before the extents for a bootloader";
    "cache" 'H' Nothing, "";
    "cachedevice" ' ' Text, "";
    "cachemetadataformat" ' ' Text, "";
    "cachemode" ' ' Text, "";
    "cachepolicy" ' ' Text, "";
    "cachepool" ' ' Text, "";
    "cachesettings" ' ' Text, "";
    "cachesize" ' ' Size('m'), "";
    "cachevol" ' ' Text, "";
    "cache-" ' ' Nothing, "tells the node daemon of PVs that came or went";
    "check" ' ' Nothing, "";
    "checkcomplete" ' ' Nothing, "";
    "chunksize" 'c' Size('k'), "what a snapshot or a pool copies at a time";
    "clustered" 'c' YesNo, "whether the nodes of a cluster share the group";
    "colon" 'c' Nothing, "one line each, with colons";
    "columns" 'C' Nothing, "as a report";
    "commandprofile" ' ' Text, "";
    "compression" ' ' YesNo, "";
    "config" ' ' Text, "settings that count before those of lvm.conf";
    "configreport" ' ' Text, "";
    "contiguous" 'C' YesNo, "whether extents follow each other";
    "dataalignment" ' ' Size('k'), "extents begin at a multiple of this";
    "dataalignmentoffset" ' ' Size('k'), "and so much behind it";
    "debug" 'd' Nothing, "";
    "deduplication" ' ' YesNo, "";
    "deldev" ' ' Text, "";
    "delpvid" ' ' Text, "";
    "deltag" ' ' Tag, "takes a tag away; may be repeated";
    "detachprofile" ' ' Nothing, "no profile any more";
    "deviceidtype" ' ' Text, "";
    "devices" ' ' Text, "looks at these devices alone; may be repeated, or a list";
    "devicesfile" ' ' Text, "";
    "disable-cluster" ' ' Nothing, "locking_type 1: clustered groups are activated by commands alone";
    "disable-halvm" ' ' Nothing, "locking_type 1";
    "discards" ' ' Text, "passdown, nopassdown or ignore: what a pool does with them";
    "driverloaded" ' ' YesNo, "n: does not ask what is active, and activates nothing";
    "dump" ' ' Text, "headers, metadata, metadata_all or metadata_search: what is on the device";
    "enable-cluster" ' ' Nothing, "locking_type 3: clustered groups are activated after a start of the machine";
    "enable-halvm" ' ' Nothing, "locking_type 1: for groups that fail over by tags or system IDs";
    "errorwhenfull" ' ' YesNo, "whether writes fail at once when a pool is full";
    "exported" 'e' Nothing, "only those of exported groups";
    "extents" 'l' Extents, "size in extents, or in percent of VG, FREE, PVS, LV or ORIGIN";
    "file" 'f' Text, "a file, in the place of the usual one";
    "force" 'f' Nothing, "also where that is dangerous; twice for more";
    "foreign" ' ' Nothing, "also groups of other machines";
    "fs" ' ' Text, "ignore: the file system is somebody else's matter";
    "fsmode" ' ' Text, "";
    "help" 'h' Nothing, "prints this";
    "history" 'H' Nothing, "";
    "ignoreactivationskip" 'K' Nothing, "also LVs that are usually skipped";
    "ignoreadvanced" ' ' Nothing, "";
    "ignorelocal" ' ' Nothing, "";
    "ignorelockingfailure" ' ' Nothing, "";
    "ignoremonitoring" ' ' Nothing, "";
    "ignoreunsupported" ' ' Nothing, "";
    "interval" 'i' Number, "says how far it is every so many seconds";
    "journal" ' ' Text, "";
    "labelsector" ' ' Number, "";
    "list" 'l' Nothing, "shows the copies that there are";
    "listlvs" ' ' Nothing, "";
    "listvg" ' ' Nothing, "";
    "lockinglib" ' ' Text, "";
    "lockinglibdir" ' ' Text, "";
    "lockopt" ' ' Text, "";
    "lockstart" ' ' Nothing, "begins to use the group's locks";
    "lockstop" ' ' Nothing, "ends that";
    "locktype" ' ' Text, "none or dlm: who locks the group";
    "logicalvolume" 'l' Number, "LVs that the group may have; 0: any number";
    "logonly" ' ' Nothing, "";
    "longhelp" ' ' Nothing, "prints this";
    "major" 'j' Number, "";
    "majoritypvs" ' ' Nothing, "only where more than half of the PVs are there";
    "maps" 'm' Nothing, "also where the extents are";
    "maxlogicalvolumes" 'l' Number, "LVs that the group may have; 0: any number";
    "maxphysicalvolumes" 'p' Number, "PVs that the group may have; 0: any number";
    "maxrecoveryrate" ' ' Size('k'), "KiB a second: a raid's images get no more; 0: no limit";
    "merge" ' ' Nothing, "the origin becomes what the snapshot is";
    "mergedconfig" ' ' Nothing, "";
    "mergemirrors" ' ' Nothing, "";
    "mergesnapshot" ' ' Nothing, "the origin becomes what the snapshot is";
    "mergethin" ' ' Nothing, "";
    "metadatacopies" ' ' Text, "metadata areas on each PV";
    "metadataignore" ' ' YesNo, "whether the PV's metadata areas are out of use";
    "metadataprofile" ' ' Text, "";
    "metadatasize" ' ' Size('m'), "of each metadata area, at least";
    "metadatatype" 'M' Text, "";
    "minor" ' ' Number, "the device number that the LV always has";
    "minrecoveryrate" ' ' Size('k'), "KiB a second: they get that much also beside users";
    "mirrorlog" ' ' Text, "";
    "mirrors" 'm' SignedNumber, "copies beside the first one";
    "mirrorservice" ' ' Nothing, "";
    "mirrorsonly" ' ' Nothing, "";
    "mknodes" ' ' Nothing, "";
    "monitor" ' ' YesNo, "";
    "name" 'n' Text, "its name; lvol and a number where none is given";
    "nameprefixes" ' ' Nothing, "NAME='value', for shells";
    "nofsck" 'n' Nothing, "with --resizefs: the file system is not checked before";
    "noheadings" ' ' Nothing, "no headings";
    "nohints" ' ' Nothing, "";
    "nohistory" ' ' Nothing, "";
    "nolocking" ' ' Nothing, "reads without a lock";
    "norestorefile" ' ' Nothing, "a UUID without the text that it comes from";
    "nosuffix" ' ' Nothing, "sizes without their unit";
    "nosync" ' ' Nothing, "images are taken for the same, without copying";
    "notifydbus" ' ' Nothing, "";
    "noudevsync" ' ' Nothing, "";
    "novolumegroup" 'n' Nothing, "only PVs without a group";
    "options" 'o' Text, "fields; +FIELD adds one, -FIELD takes one away, help shows all";
    "originname" ' ' Text, "";
    "partial" 'P' Nothing, "also where PVs are missing";
    "permission" 'p' Permission, "rw or r";
    "persistent" 'M' YesNo, "whether the LV always has the same device number";
    "physicalextentsize" 's' Size('m'), "size of an extent";
    "poll" ' ' YesNo, "";
    "poolmetadata" ' ' Text, "";
    "poolmetadatasize" ' ' SignedSize, "room for a pool's mappings";
    "poolmetadataspare" ' ' YesNo, "";
    "profile" ' ' Text, "";
    "pvmetadatacopies" ' ' Text, "0, 1 or 2 metadata areas on each PV";
    "quiet" 'q' Nothing, "says less; twice: answers no to all questions";
    "raidintegrity" ' ' YesNo, "";
    "raidintegrityblocksize" ' ' Number, "";
    "raidintegritymode" ' ' Text, "";
    "readahead" 'r' Text, "auto, none, or sectors that are read in advance";
    "readonly" ' ' Nothing, "reads without a lock, and changes nothing";
    "rebuild" ' ' Text, "";
    "refresh" ' ' Nothing, "has active LVs be as the metadata say";
    "regionsize" 'R' Size('m'), "what a raid copies at a time";
    "removemissing" ' ' Nothing, "takes out PVs that are away; LVs that lie there stay, without --force";
    "repair" ' ' Nothing, "puts right what can be";
    "repairtype" ' ' Text, "";
    "replace" ' ' Text, "";
    "reportformat" ' ' Text, "basic, json or json_std";
    "resizeable" 'x' YesNo, "whether PVs may join and leave";
    "resizefs" 'r' Nothing, "the file system, too";
    "restorefile" ' ' Text, "the backup that a UUID comes from";
    "restoremissing" ' ' Nothing, "a PV that was away is back, with all its data";
    "resync" ' ' Nothing, "copies all images from the first one";
    "rows" ' ' Nothing, "columns as rows";
    "segments" ' ' Nothing, "a line for each segment";
    "select" 'S' Text, "only those of which this is true, as in lv_size>1g; help shows more";
    "separator" ' ' Text, "stands between columns";
    "services" ' ' Nothing, "";
    "setactivationskip" 'k' YesNo, "whether the LV is usually skipped";
    "setautoactivation" ' ' YesNo, "whether it is activated at boot";
    "setphysicalvolumesize" ' ' Size('m'), "uses so much of the device";
    "settings" ' ' Text, "";
    "shared" ' ' Nothing, "the group is for several machines that lock it";
    "short" 's' Nothing, "short lines";
    "showdeprecated" ' ' Nothing, "";
    "showunsupported" ' ' Nothing, "";
    "sinceversion" ' ' Text, "";
    "size" 'L' SignedSize, "its size; + and - change it by so much";
    "snapshot" 's' Nothing, "a snapshot of an LV";
    "sort" 'O' Text, "fields that decide on the order; -FIELD turns it round";
    "splitcache" ' ' Nothing, "";
    "splitmirrors" ' ' Number, "";
    "splitsnapshot" ' ' Nothing, "";
    "startpoll" ' ' Nothing, "";
    "startstopservices" ' ' Nothing, "";
    "stripes" 'i' Number, "stripes, each on a PV of its own";
    "stripesize" 'I' Size('k'), "what goes to a stripe before the next one has its turn";
    "swapmetadata" ' ' Nothing, "";
    "syncaction" ' ' Text, "";
    "sysinit" ' ' Nothing, "";
    "systemid" ' ' Text, "the one machine that may use the group";
    "test" 't' Nothing, "does everything but the change";
    "thin" 'T' Nothing, "a thin pool, or a volume of one";
    "thinpool" ' ' Text, "the pool";
    "trackchanges" ' ' Nothing, "";
    "type" ' ' Text, "linear, striped, raid1, snapshot, thin-pool, thin, zero or error";
    "typeconfig" ' ' Text, "";
    "udevoutput" ' ' Nothing, "";
    "unbuffered" ' ' Nothing, "prints each line at once";
    "uncache" ' ' Nothing, "";
    "unconfigured" ' ' Nothing, "";
    "units" ' ' Units, "r, h, b, s, k, m, g, t, p, e: units of sizes; capitals for powers of 1000";
    "unquoted" ' ' Nothing, "values without quotes";
    "update" ' ' Nothing, "";
    "updatemetadata" ' ' Nothing, "writes the text again where it is stale or damaged";
    "usepolicies" ' ' Nothing, "extends what is fuller than lvm.conf allows";
    "uuid" 'u' Text, "its UUID, in the place of a new one";
    "uuid-" 'u' Nothing, "UUIDs: shows them, or makes a new one";
    "validate" ' ' Nothing, "says what is wrong with the settings, or has no meaning here";
    "vdo" ' ' Nothing, "";
    "vdopool" ' ' Text, "";
    "vdosettings" ' ' Text, "";
    "verbose" 'v' Nothing, "says more";
    "version" ' ' Nothing, "the version of lvm2 that this is like";
    "vgmetadatacopies" ' ' Text, "metadata areas in use";
    "vgonline" ' ' Nothing, "";
    "virtualsize" 'V' Size('m'), "size that users of a thin volume see";
    "wipesignatures" 'W' YesNo, "whether signatures of file systems are wiped";
    "withcomments" ' ' Nothing, "";
    "withgeneralpreamble" ' ' Nothing, "";
    "withlocalpreamble" ' ' Nothing, "";
    "withspaces" ' ' Nothing, "blanks around =";
    "withsummary" ' ' Nothing, "";
    "withversions" ' ' Nothing, "";
    "writebehind" ' ' Number, "";
    "writemostly" ' ' Text, "";
    "yes" 'y' Nothing, "answers yes to all questions";
    "zero" 'Z' YesNo, "whether the first bytes are zeroed";
}
