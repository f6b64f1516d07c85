//! The table of all options of all commands.

use OptionSupport::*;

use super::argument_type::ArgumentType::{self, *};

/// How an option is handled. There is no default, so that no option is ignored by accident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OptionSupport {
    /// The option is implemented, and the string is its help text. The option is accepted only in the [modes](super::modes) that list
    /// it, and a test checks that those modes read it.
    Read(&'static str),
    /// The option is implemented, and the string is its help text. The option affects only prompts, output or waiting, so every mode
    /// accepts it.
    Advisory(&'static str),
    /// The option is accepted and ignored. The string explains why ignoring it is safe.
    Ignored(&'static str),
    /// The option is accepted only with the listed values, which request what the command does anyway. The string explains the
    /// restriction.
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
    /// The long name. If two options share a name, a trailing `-` marks the second one, which takes no argument.
    pub key: &'static str,
    /// The short name.
    pub short_name: Option<char>,
    /// The type of the argument.
    pub argument_type: ArgumentType,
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
    ($($key:literal $letter:literal $argument_type:expr, $support:expr;)*) => {
        /// All options, sorted by name.
        pub const OPTIONS: &[Opt] = &[$(Opt {
            key: $key,
            short_name: if $letter == ' ' { None } else { Some($letter) },
            argument_type: $argument_type,
            support: $support,
        }),*];
    };
}

options! {
    "abort" ' ' NoArgument, Read("Abort a move; extents that have not been moved stay on the source PV");
    "activate" 'a' Activation, Read("Activate (y), deactivate (n) or autoactivate (ay) LVs");
    "activationmode" ' ' OneOf(&["complete", "degraded", "partial"]), Read("Whether LVs with missing PVs are activated: complete, degraded or partial");
    "activevolumegroups" 'A' NoArgument, Read("Show only VGs with active LVs");
    "adddev" ' ' Text, Read("Add a device to the devices file");
    "addpvid" ' ' Text, Read("Add the device with this PV UUID to the devices file");
    "addtag" ' ' Tag, Read("Add a tag; may be repeated");
    "aligned" ' ' NoArgument, Read("Align the columns, even with --separator");
    "all" 'a' NoArgument, Read("Include all objects, even those that are normally omitted");
    "alloc" ' ' Policy, Read("Allocation policy: contiguous, cling, cling_by_tags, normal, anywhere or inherit");
    "allocatable" 'x' YesNo, Read("Whether new extents may be allocated on the PV");
    "atomic" ' ' NoArgument, Read("Move all extents or none: after --abort, all of them stay on the source PV");
    "atversion" ' ' Text, Unsupported("settings cannot be filtered this way; name the sections that you want");
    "autoactivation" ' ' Text, Only(&["event"], "the only kind of autoactivation");
    "autobackup" 'A' YesNo, Read("Whether to back up the metadata after the change");
    "available" ' ' Activation, Read("The same as --activate");
    "background" 'b' NoArgument, Advisory("Return immediately; the node daemon continues the operation");
    "basevgname" 'n' Text, Read("Name of the imported VG; a number is appended if the name is taken");
    "binary" ' ' NoArgument, Read("Show yes/no fields as 1 and 0");
    "blockdevice" 'b' NoArgument, Ignored("lvm2 ignores it too");
    "bootloaderareasize" ' ' Size('m'), Read("Space to reserve for a bootloader before the first extent");
    "cache" 'H' NoArgument, NO_CACHE;
    "cachedevice" ' ' Text, NO_CACHE;
    "cachemetadataformat" ' ' Text, NO_CACHE;
    "cachemode" ' ' Text, NO_CACHE;
    "cachepolicy" ' ' Text, NO_CACHE;
    "cachepool" ' ' Text, NO_CACHE;
    "cachesettings" ' ' Text, NO_CACHE;
    "cachesize" ' ' Size('m'), NO_CACHE;
    "cachevol" ' ' Text, NO_CACHE;
    "cache-" ' ' NoArgument, Read("Scan for PVs that have appeared or disappeared");
    "check" ' ' NoArgument, Read("Report outdated entries in the devices file");
    "checkcomplete" ' ' NoArgument, Unsupported("use pvscan --cache -aay to activate complete groups");
    "chunksize" 'c' Size('k'), Read("Chunk size of a snapshot or thin pool");
    "clustered" 'c' YesNo, Read("Whether the VG is shared by the nodes of a cluster");
    "colon" 'c' NoArgument, Read("Print one colon-separated line for each object");
    "columns" 'C' NoArgument, Read("Print columns, like the report commands");
    "commandprofile" ' ' Text, Read("Profile with settings for this command");
    "compression" ' ' YesNo, Only(&["n", "0"], "VDO volumes need lvm2");
    "config" ' ' Text, Read("Settings that override lvm.conf");
    "configreport" ' ' OneOf(&["vg", "pv", "lv", "pvseg", "seg"]), Read("Subreport to which the following -o, -O and -S apply");
    "contiguous" 'C' YesNo, Read("Whether to allocate contiguous extents");
    "corelog" ' ' NoArgument, Read("Keep the log of a mirror in memory, as with --mirrorlog core");
    "dataalignment" ' ' Size('k'), Read("Align the first extent to a multiple of this size");
    "dataalignmentoffset" ' ' Size('k'), Read("Shift the first extent by this additional offset");
    "debug" 'd' NoArgument, Ignored("it only adds diagnostics");
    "deduplication" ' ' YesNo, Only(&["n", "0"], "VDO volumes need lvm2");
    "deldev" ' ' Text, Read("Remove a device from the devices file");
    "delpvid" ' ' Text, Read("Remove the device with this PV UUID from the devices file");
    "deltag" ' ' Tag, Read("Remove a tag; may be repeated");
    "detachprofile" ' ' NoArgument, Read("Detach the metadata profile");
    "deviceidtype" ' ' Text, Read("Kind of device identifier, such as sys_wwid or devname");
    "devices" ' ' Text, Read("Scan only these devices; may be repeated or a comma-separated list");
    "devicesfile" ' ' Text, Read("Use this devices file");
    "disable-cluster" ' ' NoArgument, Read("Set locking_type 1: clustered VGs are activated only by commands");
    "disable-halvm" ' ' NoArgument, Read("Set locking_type 1");
    "discards" ' ' Text, Read("How a thin pool handles discards: passdown, nopassdown or ignore");
    "driverloaded" ' ' YesNo, Read("With n, do not query the activation state or activate any LV");
    "dump" ' ' Text, Read("Data to dump: headers, metadata, metadata_all, metadata_area or metadata_search");
    "enable-cluster" ' ' NoArgument, Read("Set locking_type 3: clustered VGs are activated at boot");
    "enable-halvm" ' ' NoArgument, Read("Set locking_type 1, for VGs that fail over by tags or system IDs");
    "errorwhenfull" ' ' YesNo, Read("Whether writes fail immediately when the thin pool is full");
    "exported" 'e' NoArgument, Read("Show only the PVs of exported VGs");
    "extents" 'l' Extents, Read("Size in extents, or as a percentage of VG, FREE, PVS, LV or ORIGIN");
    "file" 'f' Text, Read("File to use instead of the default");
    "force" 'f' NoArgument, Advisory("Override safety checks; give it twice to override more");
    "foreign" ' ' NoArgument, Read("Include VGs that belong to other hosts");
    "fs" ' ' OneOf(&["checksize", "ignore", "resize", "resize_fsadm"]), Read("How to treat the file system: checksize (default), resize or ignore");
    "fsmode" ' ' OneOf(&["manage", "nochange", "offline"]), Read("Whether the file system may be mounted to resize it: manage, nochange or offline");
    "help" 'h' NoArgument, Read("Print help");
    "history" 'H' NoArgument, Ignored("removed volumes are not recorded; see vgcfgrestore --list");
    "ignoreactivationskip" 'K' NoArgument, Read("Also activate LVs that have the activation skip flag");
    "ignoreadvanced" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "ignorelocal" ' ' NoArgument, Unsupported("settings cannot be filtered this way; name the sections that you want");
    "ignorelockingfailure" ' ' NoArgument, Ignored("a locking failure is still reported, and nothing is changed");
    "ignoremonitoring" ' ' NoArgument, Ignored("there is no dmeventd; activation/monitoring controls automatic extension");
    "ignoreskippedcluster" ' ' NoArgument, Ignored("lvm2 ignores it too");
    "ignoreunsupported" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "import" 'i' NoArgument, Read("Also import the VG if it is exported");
    "importdevices" ' ' NoArgument, Read("Add the devices to the devices file");
    "interval" 'i' Number, Advisory("Interval between progress reports, in seconds");
    "journal" ' ' Text, Ignored("it only adds diagnostics");
    "labelsector" ' ' Number, Read("Sector that holds the label of a new PV: 0 to 3");
    "list" 'l' NoArgument, Read("List the available metadata backups, or the names of all settings");
    "listlvs" ' ' NoArgument, Unsupported("use pvscan --cache -aay to activate complete groups");
    "listvg" ' ' NoArgument, Unsupported("use pvscan --cache -aay to activate complete groups");
    "lockinglib" ' ' Text, Ignored("cluster locking is part of the node daemon");
    "lockinglibdir" ' ' Text, Ignored("cluster locking is part of the node daemon");
    "lockopt" ' ' Text, Ignored("locks are always taken and waited for");
    "lockstart" ' ' NoArgument, Read("Start the lockspace of a shared VG");
    "lockstop" ' ' NoArgument, Read("Stop the lockspace of a shared VG");
    "locktype" ' ' Text, Read("Lock type of the VG: none or dlm");
    "logicalvolume" 'l' Number, Read("Maximum number of LVs in the VG; 0 for no limit");
    "logonly" ' ' NoArgument, Unsupported("there is no command log report");
    "longhelp" ' ' NoArgument, Read("Print help");
    "major" 'j' Number, Read("Major device number; with -My it is replaced by 0");
    "majoritypvs" ' ' NoArgument, Read("Change the VG only if more than half of its PVs are present");
    "maps" 'm' NoArgument, Read("Also show the mapping of extents");
    "maxlogicalvolumes" 'l' Number, Read("Maximum number of LVs in the VG; 0 for no limit");
    "maxphysicalvolumes" 'p' Number, Read("Maximum number of PVs in the VG; 0 for no limit");
    "maxrecoveryrate" ' ' Size('k'), Read("Maximum resync rate of RAID images, in KiB/s; 0 for no limit");
    "merge" ' ' NoArgument, Read("Merge a snapshot into its origin");
    "mergedconfig" ' ' NoArgument, Ignored("settings are always shown merged");
    "mergemirrors" ' ' NoArgument, Unsupported("an image that was split off cannot be merged back; add a new one with lvconvert -m+1");
    "mergesnapshot" ' ' NoArgument, Read("Merge a snapshot into its origin");
    "mergethin" ' ' NoArgument, Read("Replace the origin with its thin snapshot");
    "metadatacopies" ' ' Text, Read("Number of metadata areas on each PV");
    "metadataignore" ' ' YesNo, Read("Whether the PV's metadata areas are ignored");
    "metadataprofile" ' ' Text, Read("Profile with settings for the VG or LV");
    "metadatasize" ' ' Size('m'), Read("Minimum size of each metadata area");
    "metadatatype" 'M' Text, Only(&["lvm2", "2"], "the only metadata format is lvm2");
    "minor" ' ' Number, Read("Persistent minor device number of the LV");
    "minrecoveryrate" ' ' Size('k'), Read("Minimum resync rate of RAID images during application I/O, in KiB/s");
    "mirrorlog" ' ' OneOf(&["core", "disk", "mirrored"]), Read("Where a volume of type mirror keeps its log: core or disk");
    "mirrors" 'm' SignedNumber, Read("Number of images in addition to the first");
    "mirrorservice" ' ' NoArgument, Ignored("cluster locking is part of the node daemon");
    "mirrorsonly" ' ' NoArgument, Read("With --removemissing, remove missing images, but no volumes");
    "mknodes" ' ' NoArgument, Ignored("the node daemon manages device links without udev");
    "monitor" ' ' YesNo, Ignored("there is no dmeventd; activation/monitoring controls automatic extension");
    "name" 'n' Text, Read("Name of the LV; the default for a new LV is lvol and a number");
    "nameprefixes" ' ' NoArgument, Read("Print fields as NAME='value', for use in shell scripts");
    "nofsck" 'n' NoArgument, Read("With --resizefs, do not check the file system first");
    "noheadings" ' ' NoArgument, Read("Omit the column headings");
    "nohints" ' ' NoArgument, Ignored("there is no hints file");
    "nohistory" ' ' NoArgument, Ignored("removed volumes are never recorded");
    "nolocking" ' ' NoArgument, Advisory("Read without taking locks");
    "norestorefile" ' ' NoArgument, Read("Allow --uuid without --restorefile");
    "nosuffix" ' ' NoArgument, Read("Omit the unit suffix from sizes");
    "nosync" ' ' NoArgument, Read("Skip the initial sync, and assume that the images are identical");
    "notifydbus" ' ' NoArgument, Ignored("there is no D-Bus service");
    "noudevsync" ' ' NoArgument, Ignored("the node daemon manages device links without udev");
    "novolumegroup" 'n' NoArgument, Read("Show only PVs that are not in a VG");
    "options" 'o' Text, Read("Fields to show; +FIELD adds one, -FIELD removes one, help lists all");
    "originname" ' ' Text, Read("Name of the read-only volume that keeps the current data");
    "partial" 'P' NoArgument, Read("Proceed even if PVs are missing");
    "permission" 'p' Permission, Read("Access permission: rw or r");
    "persistent" 'M' YesNo, Read("Whether the LV has a persistent device number");
    "physicalextentsize" 's' Size('m'), Read("Size of a physical extent");
    "poll" ' ' YesNo, Ignored("the node daemon always continues moves and merges");
    "poolmetadata" ' ' Text, Read("LV to use for the thin pool's metadata");
    "poolmetadatasize" ' ' SignedSize, Read("Size of the thin pool's metadata volume");
    "poolmetadataspare" ' ' YesNo, Read("Whether to create a spare volume for repairing pool metadata");
    "profile" ' ' Text, Read("Same as --metadataprofile in commands that attach one, and as --commandprofile in others");
    "pvmetadatacopies" ' ' Text, Read("Number of metadata areas on each PV: 0, 1 or 2");
    "quiet" 'q' NoArgument, Advisory("Print less; give it twice to answer no to all prompts");
    "raidintegrity" ' ' YesNo, Only(&["n", "0"], NO_INTEGRITY);
    "raidintegrityblocksize" ' ' Number, Unsupported(NO_INTEGRITY);
    "raidintegritymode" ' ' Text, Unsupported(NO_INTEGRITY);
    "readahead" 'r' Text, Read("Read-ahead to store for lvm2: auto, none, or a number of sectors");
    "readonly" ' ' NoArgument, Read("Read without taking locks, and change nothing");
    "rebuild" ' ' Text, Unsupported("use lvconvert --replace or lvchange --syncaction repair");
    "refresh" ' ' NoArgument, Read("Reload active LVs from the on-disk metadata");
    "regionsize" 'R' Size('m'), Read("Size of a resync region of a RAID volume or a mirror");
    "removemissing" ' ' NoArgument, Read("Remove missing PVs from the VG; LVs on them are removed only with --force");
    "repair" ' ' NoArgument, Read("Repair as much as possible");
    "repairtype" ' ' Text, Unsupported("use vgck --updatemetadata or vgcfgrestore");
    "replace" ' ' Text, Read("Replace the RAID images on this PV; may be repeated");
    "reportformat" ' ' OneOf(&["basic", "json", "json_std"]), Advisory("Output format: basic, json or json_std");
    "resizeable" 'x' YesNo, Read("Whether PVs may be added to and removed from the VG");
    "resizefs" 'r' NoArgument, Read("Resize the file system together with the LV");
    "restorefile" ' ' Text, Read("Metadata backup that contains the PV given by --uuid");
    "restoremissing" ' ' NoArgument, Read("Restore a missing PV that has returned with its data intact");
    "resync" ' ' NoArgument, Read("Resync all images from the first one");
    "rows" ' ' NoArgument, Read("Print columns as rows");
    "segments" ' ' NoArgument, Read("Print one line for each segment");
    "select" 'S' Text, Read("Select objects that match a condition, such as lv_size>1g; help shows the syntax");
    "separator" ' ' Text, Read("Column separator");
    "services" ' ' NoArgument, Ignored("cluster locking is part of the node daemon");
    "setactivationskip" 'k' YesNo, Read("Whether activation skips the LV by default");
    "setautoactivation" ' ' YesNo, Read("Whether the LV or VG is activated at boot");
    "setphysicalvolumesize" ' ' Size('m'), Read("Size of the PV, overriding the size of the device");
    "settings" ' ' Text, Read("What to dump or repair: mda_num, mda_offset, mda_size, mda2_offset, mda2_size, seqno, pv_uuid");
    "shared" ' ' NoArgument, Read("Share the VG among several hosts, which coordinate through locks");
    "short" 's' NoArgument, Read("Use the short output format");
    "showdeprecated" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "showunsupported" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "sinceversion" ' ' Text, Unsupported("settings cannot be filtered this way; name the sections that you want");
    "size" 'L' SignedSize, Read("Size of the LV; with + or -, the amount to add or remove");
    "snapshot" 's' NoArgument, Read("Create a snapshot of an LV");
    "sort" 'O' Text, Read("Fields to sort by; -FIELD reverses the order");
    "splitcache" ' ' NoArgument, NO_CACHE;
    "splitmirrors" ' ' Number, Read("Number of images to split off as a new LV: 1");
    "splitsnapshot" ' ' NoArgument, Unsupported("a snapshot cannot be detached from its origin");
    "startpoll" ' ' NoArgument, Unsupported("the node daemon resumes conversions when the volume is activated");
    "startstopservices" ' ' NoArgument, Ignored("cluster locking is part of the node daemon");
    "stripes" 'i' Number, Read("Number of stripes, each on a separate PV");
    "stripesize" 'I' Size('k'), Read("Amount of data written to one stripe before moving to the next");
    "swapmetadata" ' ' NoArgument, Read("Exchange the thin pool's metadata LV with the LV given by --poolmetadata");
    "syncaction" ' ' OneOf(&["check", "repair"]), Read("Compare the images of a RAID volume (check), and also correct them (repair)");
    "sysinit" ' ' NoArgument, Ignored("a locking failure is still reported, and nothing is changed");
    "systemid" ' ' Text, Read("System ID of the only host that may use the VG");
    "test" 't' NoArgument, Read("Run in test mode, without making changes");
    "thin" 'T' NoArgument, Read("Create a thin pool or a thin volume");
    "thinpool" ' ' Text, Read("Name of the thin pool");
    "trackchanges" ' ' NoArgument, Unsupported("use --splitmirrors with --name, or a snapshot");
    "type" ' ' Text, Read("Segment type: linear, striped, raid1, raid10, snapshot, thin-pool, thin, zero or error");
    "typeconfig" ' ' Text, Read("Settings to show: current, full, default, diff or list");
    "udevoutput" ' ' NoArgument, Unsupported("use pvscan --cache -aay to activate complete groups");
    "unbuffered" ' ' NoArgument, Read("Print each line immediately");
    "uncache" ' ' NoArgument, NO_CACHE;
    "unconfigured" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "units" ' ' Units, Read("Units for sizes: r, h, b, s, k, m, g, t, p or e; uppercase for powers of 1000");
    "unquoted" ' ' NoArgument, Read("Do not quote values");
    "update" ' ' NoArgument, Read("Correct outdated entries in the devices file");
    "updatemetadata" ' ' NoArgument, Read("Rewrite stale or corrupt copies of the metadata");
    "usepolicies" ' ' NoArgument, Read("Extend or repair according to the policies in lvm.conf");
    "uuid" 'u' Text, Read("UUID to use instead of a random one");
    "uuid-" 'u' NoArgument, Read("Show UUIDs, or generate a new one");
    "validate" ' ' NoArgument, Read("Report settings that are invalid or have no effect in Plinth");
    "vdo" ' ' NoArgument, NO_VDO;
    "vdopool" ' ' Text, NO_VDO;
    "vdosettings" ' ' Text, NO_VDO;
    "verbose" 'v' NoArgument, Advisory("Print more details");
    "version" ' ' NoArgument, Read("Print the emulated lvm2 version");
    "vgmetadatacopies" ' ' Copies, Read("Number of metadata areas to use in the VG");
    "vgonline" ' ' NoArgument, Unsupported("use pvscan --cache -aay to activate complete groups");
    "virtualsize" 'V' Size('m'), Read("Virtual size of a thin volume");
    "wipesignatures" 'W' YesNo, Read("Whether to wipe file system signatures");
    "withcomments" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "withgeneralpreamble" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "withlocalpreamble" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "withspaces" ' ' NoArgument, Read("Print spaces around =");
    "withsummary" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "withversions" ' ' NoArgument, Ignored("it only changes comments and the length of the listing");
    "writebehind" ' ' Number, Unsupported("all images of a RAID volume are treated alike");
    "writemostly" ' ' Text, Unsupported("all images of a RAID volume are treated alike");
    "yes" 'y' NoArgument, Advisory("Answer yes to all prompts");
    "zero" 'Z' YesNo, Read("Whether to zero the start of the volume");
}
