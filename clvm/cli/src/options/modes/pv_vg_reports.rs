//! The modes of the reports, and of the commands for VGs, PVs and settings.

use super::mode::{
    ACTIVATION, CommandMode, IgnoredOptions, NO_BACKUP, NO_WRITE, NOT_ACTIVATED, activates, ignore, mode,
    only,
};
use crate::options::metadata_changes::changes_vg_metadata;
use crate::options::parse::ParsedArgs;

const TABLE: &str = "aligned binary foreign noheadings nosuffix options select separator sort unbuffered";
const REPORT: &str = "nameprefixes rows unquoted";
const DISPLAY: &str = "colon foreign nosuffix select";
const NEW_PV: &str =
    "dataalignment dataalignmentoffset labelsector metadatacopies metadatasize pvmetadatacopies";

const LISTING: IgnoredOptions = ignore(
    "partial readonly shared",
    "listings take no lock, write nothing, and include partial and shared groups",
);
const NO_TABLE: IgnoredOptions =
    ignore("aligned binary noheadings separator unbuffered", "the output is not a table");
const ZEROED: IgnoredOptions =
    only("zero", &["y", "1"], "the first four sectors of a new PV are always zeroed");
const ANY_LABEL: IgnoredOptions =
    only("labelsector", &["1"], "an existing label is found in any of the first four sectors");
const NO_CACHE: IgnoredOptions = ignore("cache-", "every command reads the devices");

fn has_columns(args: &ParsedArgs) -> bool {
    args.has("columns")
}

#[rustfmt::skip]
pub(super) const MODES: &[CommandMode] = &[
    mode("lvs", &[TABLE, REPORT, "all segments"]).ignoring(&[LISTING]),
    mode("pvs", &[TABLE, REPORT, "all segments"]).ignoring(&[LISTING]),
    mode("vgs", &[TABLE, REPORT]).ignoring(&[LISTING, ignore("all", "no group is hidden")]),
    mode("fullreport", &[TABLE, REPORT, "all configreport"]).ignoring(&[LISTING]),
    mode("lvdisplay --columns", &[TABLE, "all columns segments"]).when(has_columns).ignoring(&[LISTING]),
    mode("lvdisplay", &[DISPLAY, "all maps"]).ignoring(&[LISTING, NO_TABLE]),
    mode("pvdisplay --columns", &[TABLE, "all columns"]).when(has_columns).ignoring(&[LISTING]),
    mode("pvdisplay", &[DISPLAY, "maps short"]).ignoring(&[LISTING, NO_TABLE]),
    mode("vgdisplay --columns", &[TABLE, "columns"]).when(has_columns).ignoring(&[LISTING]),
    mode("vgdisplay", &[DISPLAY, "activevolumegroups short"]).ignoring(&[LISTING, NO_TABLE]),
    mode("lvscan", &["all"]).ignoring(&[LISTING]),
    mode("vgscan", &[]).ignoring(&[LISTING, NO_CACHE]),
    mode("pvscan --cache -aay", &["activate cache-"]).when(|args| args.has("cache-") && args.has("activate")),
    mode("pvscan --cache", &["cache-"]).when(|args| args.has("cache-")).ignoring(&[ignore("major minor", "all devices are scanned")]),
    mode("pvscan without --cache", &["exported novolumegroup short uuid-"]),

    mode("pvchange", &["addtag allocatable autobackup deltag metadataignore select uuid-"]).selected_by("all"),
    mode("pvck --repair", &["file repair settings"]).when(|args| args.has("repair")).ignoring(&[ANY_LABEL]).operands(1),
    mode("pvck --dump metadata", &["dump file pvmetadatacopies settings"])
        .when(|args| args.value("dump").is_some_and(|kind| kind.starts_with("metadata"))).ignoring(&[ANY_LABEL]),
    mode("pvck", &["dump"]).ignoring(&[ANY_LABEL]),
    mode("pvcreate --uuid", &[NEW_PV, "bootloaderareasize metadataignore restorefile setphysicalvolumesize uuid"]).when(|args| args.has("uuid"))
        .selected_by("norestorefile").ignoring(&[ZEROED]).operands(1),
    mode("pvcreate without --uuid", &[NEW_PV, "bootloaderareasize metadataignore setphysicalvolumesize"])
        .ignoring(&[ZEROED, ignore("norestorefile", "no restore file is read")]),
    mode("pvmove --abort, or without a PV", &["autobackup"]).when(|args| args.has("abort") || args.operands.is_empty())
        .selected_by("abort"),
    mode("pvmove", &["alloc atomic autobackup name"]),
    mode("pvremove", &[]),
    mode("pvresize", &["setphysicalvolumesize"]),

    mode("vgcfgbackup", &["file foreign select"]).ignoring(&[LISTING]),
    mode("vgcfgrestore --list", &["file list"]).when(|args| args.has("list")).operands(1),
    mode("vgcfgrestore", &["file"]).operands(1),
    mode("vgchange --lockstart", &["select"]).when(|args| args.has("lockstart")).selected_by("lockstart"),
    mode("vgchange --lockstop", &["select"]).when(|args| args.has("lockstop")).selected_by("lockstop"),
    mode("vgchange of properties", &[
        "addtag alloc autobackup clustered deltag detachprofile locktype logicalvolume majoritypvs maxphysicalvolumes metadataprofile \
         physicalextentsize resizeable select setautoactivation systemid uuid- vgmetadatacopies",
    ]).when(changes_vg_metadata).ignoring(&[NOT_ACTIVATED]),
    mode("vgchange --autoactivation", &[ACTIVATION]).when(|args| activates(args) && args.has("autoactivation")).ignoring(&[NO_BACKUP, NO_WRITE]),
    mode("vgchange -ay", &[ACTIVATION]).when(activates).ignoring(&[NO_BACKUP, NO_WRITE]),
    mode("vgchange -an or --refresh", &["activate refresh select"]).ignoring(&[NO_BACKUP, NO_WRITE, NOT_ACTIVATED]),
    mode("vgck", &["select updatemetadata"]),
    mode("vgcreate", &[
        NEW_PV, "addtag alloc autobackup clustered locktype maxlogicalvolumes maxphysicalvolumes metadataprofile physicalextentsize setautoactivation \
         shared systemid vgmetadatacopies",
    ]).ignoring(&[ZEROED]),
    mode("vgexport", &["select"]).selected_by("all"),
    mode("vgextend --restoremissing", &["autobackup restoremissing"]).when(|args| args.has("restoremissing")).ignoring(&[ANY_LABEL]),
    mode("vgextend with new PVs", &[NEW_PV, "autobackup metadataignore"]).ignoring(&[ZEROED]),
    mode("vgimport", &["all select"]),
    mode("vgimportclone", &["basevgname import importdevices"]),
    mode("vgimportdevices", &["all foreign select"]),
    mode("vgmerge", &["autobackup poolmetadataspare"]).ignoring(&[ignore("list", "lvm2 ignores it too")]),
    mode("vgmknodes", &["refresh select"]),
    mode("vgsplit", &["alloc autobackup maxlogicalvolumes maxphysicalvolumes name poolmetadataspare vgmetadatacopies"]),
    mode("vgreduce --removemissing", &["autobackup mirrorsonly removemissing"]).when(|args| args.has("removemissing")).operands(1),
    mode("vgreduce --all", &["all autobackup"]).when(|args| args.has("all")).operands(1),
    mode("vgreduce with named PVs", &["autobackup"]),
    mode("vgremove", &["select"]),
    mode("vgrename", &["autobackup"]),

    mode("lvmconf", &["file"]).selected_by("disable-cluster disable-halvm enable-cluster enable-halvm").operands(0),
    mode("lvmconfig --validate", &["validate"]).when(|args| args.has("validate")),
    mode("lvmconfig", &["file list metadataprofile type typeconfig withspaces"]),
    mode("lvmdevices --adddev", &["adddev deviceidtype"]).when(|args| args.has("adddev")).operands(0),
    mode("lvmdevices --addpvid", &["addpvid deviceidtype"]).when(|args| args.has("addpvid")).operands(0),
    mode("lvmdevices --deldev", &["deldev deviceidtype"]).when(|args| args.has("deldev")).operands(0),
    mode("lvmdevices --delpvid", &["delpvid"]).when(|args| args.has("delpvid")).operands(0),
    mode("lvmdevices --update", &["update"]).when(|args| args.has("update")).operands(0),
    mode("lvmdevices", &["check"]),
];
