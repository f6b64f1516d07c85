//! The table of all commands.

use crate::error::CommandResult;
use crate::options::LvmCommand;
use crate::session::CommandSession;
use crate::{host_commands, lv, pv, report, validate, vg};

macro_rules! with_report_options {
    ($($more:literal)?) => {
        concat!(
            "all options sort aligned binary configreport foreign ignorelockingfailure logonly nameprefixes noheadings nosuffix partial ",
            "readonly reportformat rows separator shared unbuffered unquoted ",
            $($more)?
        )
    };
}
macro_rules! with_display_options {
    ($more:literal) => {
        concat!(
            "colon columns options sort aligned binary configreport foreign ignorelockingfailure logonly noheadings nosuffix partial ",
            "readonly separator shared unbuffered ",
            $more
        )
    };
}
/// The options that configure a new PV.
macro_rules! with_label_options {
    ($more:literal) => {
        concat!(
            "force metadatatype zero dataalignment dataalignmentoffset labelsector pvmetadatacopies metadatacopies metadatasize ",
            "reportformat ",
            $more
        )
    };
}

const RESIZE_OPTIONS: &str = "size extents fs fsmode resizefs stripes stripesize poolmetadatasize usepolicies autobackup force mirrors nofsck alloc nosync \
                      noudevsync reportformat type";

macro_rules! commands {
    ($($name:literal, $description:literal, $operands:literal $min_operands:literal, $options:expr, $run:path;)*) => {
        /// All commands, sorted by name.
        pub const COMMANDS: &[LvmCommand] = &[$(LvmCommand {
            name: $name,
            description: $description,
            operands: $operands,
            min_operands: $min_operands,
            options: $options,
        }),*];

        /// Checks the options against the modes of the session's command, then runs it.
        pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
            validate::check_command_line(session)?;
            match session.command.name {
                $($name => $run(session),)*
                _ => Err(session.syntax_error()),
            }
        }
    };
}

commands! {
    "fullreport", "Report all information about each volume group", "[VG ...]" 0, with_report_options!(), report::full::run;
    "lvchange", "Change attributes of logical volumes, activate or deactivate them", "VG/LV/Tag ..." 0,
        "contiguous permission readahead setactivationskip zero persistent addtag deltag alloc compression deduplication detachprofile \
         metadataprofile setautoactivation errorwhenfull discards cachemode cachepolicy cachesettings minrecoveryrate maxrecoveryrate \
         vdosettings writebehind writemostly activate available poll monitor resync syncaction rebuild partial ignoreactivationskip activationmode \
         ignorelockingfailure sysinit readonly refresh minor major autobackup force ignoremonitoring noudevsync reportformat",
        lv::change::run;
    "lvconvert", "Change the layout of logical volumes, repair them, or merge snapshots",
        "-m Number LV [PV...]|--splitmirrors 1 -n LV_new LV [PV...]|--replace PV LV [PV...]|--repair LV [PV...]|\
         --type thin-pool LV [PV...]|--swapmetadata --poolmetadata LV Pool|-s Origin LV|--merge LV ..." 0,
        "type stripesize regionsize interval stripes mirrors mirrorlog corelog splitmirrors name trackchanges mergemirrors thinpool thin readahead \
         chunksize zero originname poolmetadata poolmetadatasize poolmetadataspare metadataprofile cachepool cache cachemetadataformat \
         cachemode cachepolicy cachesettings cachevol cachedevice cachesize discards errorwhenfull virtualsize compression deduplication \
         vdosettings vdopool splitcache uncache swapmetadata mergethin mergesnapshot merge splitsnapshot snapshot repair usepolicies \
         replace startpoll raidintegrity raidintegritymode raidintegrityblocksize background force alloc noudevsync reportformat",
        lv::convert::run;
    "lvcreate", "Create a logical volume", "-L Size VG [PV...]|-s -L Size LV|-T -L Size VG/Pool|-V Size --thinpool Pool VG" 0,
        "type size extents stripes stripesize mirrors regionsize mirrorlog corelog minrecoveryrate maxrecoveryrate raidintegrity \
         raidintegritymode raidintegrityblocksize snapshot chunksize virtualsize thin thinpool discards errorwhenfull poolmetadatasize \
         poolmetadataspare cache cachemode cachepolicy cachesettings cachemetadataformat cachepool name vdo vdopool compression \
         deduplication vdosettings cachevol cachedevice cachesize activate available autobackup contiguous persistent major setactivationskip \
         ignoreactivationskip permission readahead wipesignatures zero addtag alloc setautoactivation ignoremonitoring metadataprofile \
         minor monitor nosync noudevsync reportformat",
        lv::create::run;
    "lvdisplay", "Show details of logical volumes", "[VG/LV/Tag ...]" 0, with_display_options!("all history maps segments"), lv::display::run;
    "lvextend", "Increase the size of a logical volume", "-L [+]Size LV [PV...]" 0, RESIZE_OPTIONS, lv::resize::extend;
    "lvmconf", "Set the locking type in lvm.conf", "--enable-cluster|--disable-cluster" 0,
        "enable-cluster disable-cluster enable-halvm disable-halvm file lockinglib lockinglibdir services mirrorservice startstopservices", host_commands::lvmconf::run;
    "lvmconfig", "Show the LVM configuration", "[section/name ...]" 0,
        "file list atversion typeconfig type ignoreadvanced ignoreunsupported ignorelocal mergedconfig metadataprofile sinceversion \
         showdeprecated showunsupported validate withsummary withcomments withgeneralpreamble withlocalpreamble withspaces unconfigured \
         withversions",
        host_commands::lvmconfig::run;
    "lvmdevices", "List, check or edit the devices file", "" 0, "check update adddev deviceidtype deldev addpvid delpvid",
        host_commands::lvmdevices::run;
    "lvreduce", "Reduce the size of a logical volume", "-L/--size [-]Size[m/UNIT] LV" 1, RESIZE_OPTIONS, lv::resize::reduce;
    "lvremove", "Remove logical volumes", "VG/LV/Tag/Select ..." 1, "autobackup force nohistory noudevsync reportformat", lv::remove::run;
    "lvrename", "Rename a logical volume", "VG LV LV_new|LV LV_new" 2, "autobackup noudevsync reportformat", lv::rename;
    "lvresize", "Resize a logical volume", "-L [+/-]Size LV [PV...]" 0, RESIZE_OPTIONS, lv::resize::resize;
    "lvs", "Report information about logical volumes", "[VG/LV/Tag ...]" 0, with_report_options!("history segments"), report::lvs;
    "lvscan", "List logical volumes", "" 0, "all blockdevice ignorelockingfailure partial readonly reportformat", lv::scan;
    "pvchange", "Change attributes of physical volumes", "PV/Tag ..." 0,
        "all allocatable uuid- addtag deltag metadataignore autobackup force reportformat", pv::change::run;
    "pvck", "Check and dump the metadata of physical volumes", "PV ...|--dump String PV" 1,
        "dump file settings pvmetadatacopies repairtype repair labelsector", pv::check::run;
    "pvcreate", "Initialize devices as physical volumes", "PV ..." 1,
        with_label_options!("uuid bootloaderareasize metadataignore norestorefile setphysicalvolumesize restorefile"), pv::create::run;
    "pvdisplay", "Show details of physical volumes", "[PV/Tag ...]" 0, with_display_options!("all maps short"), pv::display::run;
    "pvmove", "Move extents to other physical volumes while they are in use", "PV[:Extents] [PV...]|--abort" 0,
        "autobackup name alloc atomic noudevsync reportformat background interval abort", pv::pvmove::run;
    "pvremove", "Remove the LVM label from physical volumes", "PV ..." 1, "force reportformat", pv::create::remove;
    "pvresize", "Resize physical volumes to match their devices", "PV ..." 1, "setphysicalvolumesize reportformat", pv::resize;
    "pvs", "Report information about physical volumes", "[PV/Tag ...]" 0, with_report_options!("segments"), report::pvs;
    "pvscan", "List physical volumes", "[PV ...]" 0,
        "exported novolumegroup short uuid- ignorelockingfailure reportformat cache- major minor noudevsync autoactivation activate \
         background checkcomplete vgonline udevoutput listlvs listvg",
        pv::scan::run;
    "vgcfgbackup", "Back up volume group metadata to files", "[VG ...]" 0,
        "file foreign ignorelockingfailure partial readonly reportformat", vg::backup::backup;
    "vgcfgrestore", "Restore volume group metadata from a backup", "VG|--list VG|--list --file File" 0, "file list metadatatype force", vg::backup::restore;
    "vgchange", "Change attributes of volume groups, activate or deactivate their volumes", "[VG/Tag ...]" 0,
        "logicalvolume maxphysicalvolumes uuid- physicalextentsize resizeable addtag deltag alloc metadatacopies pvmetadatacopies vgmetadatacopies \
         detachprofile metadataprofile setautoactivation autobackup force poll ignoremonitoring noudevsync reportformat monitor sysinit \
         ignorelockingfailure activate available ignoreactivationskip partial activationmode readonly autoactivation refresh systemid lockstart \
         lockstop locktype clustered majoritypvs",
        vg::change::run;
    "vgck", "Check the consistency of volume groups", "[VG ...]" 0, "force reportformat updatemetadata", vg::check;
    "vgcreate", "Create a volume group", "VG_new PV ..." 2,
        with_label_options!(
            "autobackup clustered maxlogicalvolumes maxphysicalvolumes physicalextentsize addtag alloc metadataprofile vgmetadatacopies \
             shared systemid locktype setautoactivation"
        ),
        vg::create::run;
    "vgdisplay", "Show details of volume groups", "[VG/Tag ...]" 0, with_display_options!("activevolumegroups short"), vg::display::run;
    "vgexport", "Export volume groups so that another host can import them", "VG ..." 0, "all reportformat", vg::export;
    "vgextend", "Add physical volumes to a volume group", "VG PV ..." 2,
        with_label_options!("autobackup metadataignore restoremissing"), vg::create::extend;
    "vgimport", "Import exported volume groups", "VG ..." 0, "all force reportformat", vg::import;
    "vgimportclone", "Import a volume group from cloned physical volumes", "PV ..." 1, "basevgname import importdevices",
        vg::import_clone::run;
    "vgimportdevices", "Add the devices of volume groups to the devices file", "VG/Tag/Select ...|--all" 0, "all foreign reportformat",
        host_commands::lvmdevices::import;
    "vgmerge", "Merge volume groups into the first one", "VG VG ..." 2, "autobackup list poolmetadataspare", vg::transfer::merge;
    "vgmknodes", "Recreate the device nodes of active logical volumes", "[VG/LV/Tag ...]" 0, "ignorelockingfailure refresh reportformat",
        lv::make_nodes;
    "vgreduce", "Remove physical volumes from a volume group", "VG PV ...|-a VG|--removemissing VG" 1,
        "all removemissing mirrorsonly autobackup force reportformat", vg::reduce::run;
    "vgremove", "Remove volume groups", "VG/Tag ..." 1, "force noudevsync reportformat", vg::reduce::remove;
    "vgrename", "Rename a volume group", "VG VG_new|VG_UUID VG_new" 2, "autobackup force reportformat", vg::rename;
    "vgs", "Report information about volume groups", "[VG/Tag ...]" 0, with_report_options!(), report::vgs;
    "vgscan", "List volume groups", "" 0, "cache- ignorelockingfailure mknodes notifydbus partial reportformat", vg::scan;
    "vgsplit", "Move physical volumes into a new or existing volume group", "VG VG PV ...|--name LV VG VG" 2,
        "alloc autobackup maxlogicalvolumes maxphysicalvolumes metadatatype name poolmetadataspare vgmetadatacopies", vg::transfer::split;
}

/// Looks up a command by name.
pub fn find(name: &str) -> Option<&'static LvmCommand> {
    COMMANDS.iter().find(|command| command.name == name)
}
