//! How Plinth handles each setting of lvm.conf. A test checks that every setting is listed here exactly once.
//!
//! Lists have the form `section: name name ...`. A name that ends with `*` is a prefix.

/// How a setting is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SettingSupport {
    Implemented,
    /// Ignored, with the reason why that is safe.
    Ignored(&'static str),
    /// Only the default is implemented. See [`UNSUPPORTED`].
    DefaultOnly,
}

/// Settings that are read by their full name.
const READ_BY_NAME: &str = "
    devices: scan scan_lvs filter global_filter preferred_names pv_min_size md_component_detection multipath_component_detection
        data_alignment default_data_alignment use_devicesfile devicesfile md_component_checks fw_raid_component_detection
        allow_changes_with_duplicate_pvs
    allocation: cling_tag_list physical_extent_size thin_pool_zero thin_pool_discards thin_pool_chunk_size thin_pool_chunk_size_policy
        wipe_signatures_when_zeroing_new_lvs mirror_logs_require_separate_pvs
    log: prefix
    backup: backup backup_dir archive archive_dir retain_min retain_days
    global: test units suffix activation locking_dir locking_type fallback_to_local_locking wait_for_locks metadata_read_only
        system_id_source system_id_file use_lvmlockd event_activation thin_repair_executable thin_repair_options thin_disabled_features
    activation: volume_list read_only_volume_list auto_activation_volume_list auto_set_activation_skip activation_mode monitoring error_when_full
        mirror_region_size raid_region_size polling_interval thin_pool_autoextend_threshold thin_pool_autoextend_percent
        mirror_image_fault_policy mirror_log_fault_policy
    metadata: pvmetadatacopies pvmetadatasize pvmetadataignore vgmetadatacopies stripesize check_pv_device_sizes
    report: output_format compact_output buffered headings separator prefixes quoted columns_as_rows binary_values_as_numeric time_format
        compact_output_cols mark_hidden_devices
    local: system_id extra_system_ids";

/// Settings that are read by a name which is built at run time, or within this module.
const READ_BY_PATTERN: &str = "
    activation: snapshot_autoextend_threshold snapshot_autoextend_percent
    report: lvs_sort lvs_cols lvs_cols_verbose vgs_sort vgs_cols vgs_cols_verbose pvs_sort pvs_cols pvs_cols_verbose
        segs_sort segs_cols segs_cols_verbose pvsegs_sort pvsegs_cols pvsegs_cols_verbose
        vgs_cols_full pvs_cols_full lvs_cols_full pvsegs_cols_full segs_cols_full vgs_sort_full pvs_sort_full lvs_sort_full
        pvsegs_sort_full segs_sort_full
    config: checks profile_dir
    tags: hosttags <tag>/host_list";

/// The settings that are ignored. Each list is preceded by the reason why that is safe.
const IGNORED_SETTINGS: &[(&str, &str)] = &[
    (
        "it only tunes how lvm2 finds or caches devices; every command reads the devices that scan and the filters admit",
        "devices: obtain_device_list_from_udev external_device_info_source hints search_for_devnames cache cache_dir cache_file_prefix
            write_cache_state types sysfs_scan multipath_wwids_file ignore_suspended_devices ignore_lvm_mirrors disable_after_error_count
         global: use_lvmetad lvmetad_update_wait_time use_aio io_memory_size proc",
    ),
    (
        "it only affects performance",
        "devices: md_chunk_alignment data_alignment_detection data_alignment_offset_detection
         allocation: maximise_cling
         global: prioritise_write_locks
         activation: readahead use_linear_target reserved_stack reserved_memory process_priority mlock_filter use_mlockall",
    ),
    ("freed extents keep their old contents, which a discard does not promise to erase either", "devices: issue_discards"),
    ("volumes are always linked below /dev, and devices/scan says where PVs are", "devices: dir"),
    (
        "Plinth always uses the more cautious behavior",
        "devices: require_restorefile_with_uuid
         allocation: use_blkid_wiping
         activation: missing_stripe_filler retry_deactivation
         global: fallback_to_clustered_locking",
    ),
    ("a volume reports the largest block size of its PVs", "devices: allow_mixed_block_sizes"),
    ("new pool metadata gets a zeroed superblock, and the rest is written before it is read", "allocation: zero_metadata thin_pool_crop_metadata"),
    ("-m creates a raid1, which keeps as many copies as a mirror, unless --config has this setting", "global: mirror_segtype_default"),
    (
        "it configures a segment type or lock manager that commands reject",
        "allocation: cache_* vdo_* raid_stripe_all_devices
         global: cache_* vdo_* support_mirrored_mirror_log raid10_segtype_default sparse_segtype_default sanlock_lv_extend lvmlockctl_kill_command
         activation: mirror_device_fault_policy vdo_*
         dmeventd: vdo_*
         local: host_id",
    ),
    (
        "it configures a helper program or library whose work the node daemon does",
        "global: format_libraries segment_libraries library_dir locking_library lvmlockd_lock_retries thin_check_* thin_dump_*
            fsadm_executable use_lvmpolld notify_dbus
         activation: udev_sync udev_rules verify_udev_operations
         dmeventd: mirror_library raid_library snapshot_library thin_library executable",
    ),
    ("lvm2 2.03 ignores it too", "devices: loopfiles global: fallback_to_lvm1 format metadata: dirs disk_areas/*"),
    (
        "it only affects diagnostics",
        "config: abort_on_errors
         log: report_command_log command_* verbose silent syslog file journal overwrite level indent activation activate_file debug_*
         global: abort_on_internal_errors detect_internal_vg_cache_corruption
         activation: checks
         metadata: record_lvs_history lvs_history_retention_time",
    ),

    ("backups and lock files get fixed permissions", "global: umask"),
    (
        "it only affects formatting, or a report that does not exist",
        "shell: history_size
         global: si_unit_consistency lvdisplay_shows_full_device_path
         report: aligned list_item_separator two_word_unknown_device devtypes_*",
    ),
];

/// Settings for which only the default value is implemented. Each entry has the setting's name, the command modes that fail if the
/// setting has any other value, and a hint. The command modes are matched by prefix.
///
/// Only commands whose result the setting would change are refused, so that existing volumes stay usable.
pub(super) const UNSUPPORTED: &[(&str, &[&str], &str)] = &[
    (
        "allocation/thin_pool_metadata_require_separate_pvs",
        &["lvcreate of a thin pool"],
        "pool metadata is placed on a separate PV only if one has free space",
    ),
    (
        "activation/raid_fault_policy",
        &["lvcreate of a raid1"],
        "failed images are replaced only by lvconvert --repair",
    ),
    ("activation/lock_start_list", &["vgchange --lockstart"], "name the groups on the command line"),
    ("activation/auto_lock_start_list", &["vgchange --lockstart"], "name the groups on the command line"),
    ("dmeventd/thin_command", &["lvcreate of a thin pool"], "no command is run when a pool fills up"),
    ("global/etc", &["vgcreate"], "the machine ID is read from /etc"),
];

/// The full names and prefixes in a list.
fn names(list: &str) -> impl Iterator<Item = String> {
    let mut section = "";
    list.split_whitespace().filter_map(move |word| match word.strip_suffix(':') {
        Some(name) => {
            section = name;
            None
        }
        None => Some(format!("{section}/{word}")),
    })
}

fn contains(list: &str, name: &str) -> bool {
    names(list).any(|entry| entry.strip_suffix('*').map_or(entry == name, |prefix| name.starts_with(prefix)))
}

/// Returns one classification for each list that contains the setting.
fn entries(name: &str) -> impl Iterator<Item = SettingSupport> {
    let read = [READ_BY_NAME, READ_BY_PATTERN]
        .into_iter()
        .filter(move |list| contains(list, name))
        .map(|_| SettingSupport::Implemented);

    let ignored = IGNORED_SETTINGS
        .iter()
        .filter(move |(_, list)| contains(list, name))
        .map(|(reason, _)| SettingSupport::Ignored(reason));

    let unsupported =
        UNSUPPORTED.iter().filter(move |(listed, ..)| *listed == name).map(|_| SettingSupport::DefaultOnly);
    read.chain(ignored).chain(unsupported)
}

/// How a setting is handled. `None` if lvm2 does not know it.
pub(super) fn support(name: &str) -> Option<SettingSupport> {
    entries(name).next()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn every_setting_is_classified_exactly_once() {
        for (section, keys) in crate::store::conf::all() {
            for (key, _) in keys {
                assert_eq!(entries(&format!("{section}/{key}")).count(), 1, "{section}/{key}");
            }
        }
    }

    fn read_sources(dir: &Path, text: &mut String) {
        for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            let is_excluded = path.file_stem().is_some_and(|name| name == "tests" || name == "conf");
            if path.is_dir() && !is_excluded {
                read_sources(&path, text);
            } else if path.extension().is_some_and(|extension| extension == "rs") && !is_excluded {
                text.push_str(&std::fs::read_to_string(path).unwrap());
            }
        }
    }

    #[test]
    fn every_implemented_setting_has_a_reader() {
        let mut text = String::new();
        read_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), &mut text);

        let unread: Vec<String> =
            names(READ_BY_NAME).filter(|name| !text.contains(&format!("\"{name}\""))).collect();
        assert!(unread.is_empty(), "{unread:?}");
    }
}
