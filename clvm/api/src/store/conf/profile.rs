//! Profiles: named sets of settings in `config/profile_dir`. See lvm.conf(5).
//!
//! A profile overrides lvm.conf, and `--config` overrides a profile.

use std::fmt;

use clvm_formats::metadata::{LogicalVolume, VolumeGroup};

use super::{ConfError, LvmConf};

/// The prefixes of the settings that a command profile may contain.
const COMMAND_SETTINGS: [&str; 7] = [
    "report/",
    "log/report_command_log",
    "log/command_log_",
    "global/units",
    "global/si_unit_consistency",
    "global/suffix",
    "global/lvdisplay_shows_full_device_path",
];
/// The prefixes of the settings that a metadata profile may contain.
const METADATA_SETTINGS: [&str; 7] = [
    "allocation/cache_",
    "allocation/vdo_",
    "allocation/thin_pool_zero",
    "allocation/thin_pool_discards",
    "allocation/thin_pool_chunk_size",
    "activation/thin_pool_autoextend_",
    "activation/vdo_pool_autoextend_",
];

/// What a profile applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProfileKind {
    /// One command, whose output it formats.
    Command,
    /// The VG or LV to which it is attached.
    Metadata,
}

impl ProfileKind {
    /// Returns the kind of profile that may contain a setting.
    pub fn of_setting(name: &str) -> Option<ProfileKind> {
        let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let kinds = [(ProfileKind::Command, COMMAND_SETTINGS), (ProfileKind::Metadata, METADATA_SETTINGS)];
        kinds
            .into_iter()
            .find(|(_, prefixes)| is_in(prefixes) && super::is_known_setting(name))
            .map(|(kind, _)| kind)
    }
}

impl fmt::Display for ProfileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProfileKind::Command => "command profile",
            ProfileKind::Metadata => "metadata profile",
        })
    }
}

/// Why a profile cannot be applied. The messages are lvm2's.
#[derive(Debug, thiserror::Error)]
#[error("{}\nFailed to apply {kind} {name}.", problems.join("\n"))]
pub struct ProfileError {
    kind: ProfileKind,
    name: String,
    problems: Vec<String>,
}

impl LvmConf {
    /// Returns these settings with a profile applied.
    ///
    /// # Errors
    /// The profile does not exist, cannot be parsed, or has settings that this kind of profile may not contain.
    pub fn with_profile(&self, kind: ProfileKind, name: &str) -> Result<LvmConf, ProfileError> {
        let error = |problems| ProfileError { kind, name: name.to_owned(), problems };

        // The name may come from a disk, and becomes part of a path.
        clvm_formats::metadata::vg::check_name(name).map_err(|e| error(vec![e.to_string()]))?;
        let mut profile = LvmConf { dir: self.path("config/profile_dir"), ..LvmConf::default() };
        let file = format!("{name}.profile");
        let path = profile.dir.join(&file);
        let exists = std::fs::metadata(&path).map_err(|source| ConfError::Io { path, source });

        exists.and_then(|_| profile.add_file(&file)).map_err(|e| error(vec![e.to_string()]))?;
        let problem = |(setting, _): &(String, _)| match ProfileKind::of_setting(setting) {
            Some(allowed) if allowed == kind => None,
            Some(allowed) => Some(format!(
                "Configuration option \"{setting}\" is customizable by {allowed} only, not {kind}."
            )),
            None => Some(format!("Configuration option \"{setting}\" is not customizable by a profile.")),
        };

        let mut problems: Vec<String> = profile.values.iter().filter_map(problem).collect();
        if !problems.is_empty() {
            problems.retain(|_| self.is_on("config/checks"));
            problems.push(format!("Ignoring invalid {kind} {name}."));
            return Err(error(problems));
        }

        let mut conf = self.clone();
        for section in profile.sections.iter() {
            conf.add_section(section);
        }

        for (setting, item) in
            profile.values.into_iter().filter(|(setting, _)| !self.overridden.contains(setting))
        {
            conf.values.retain(|(other, _)| *other != setting);
            conf.values.push((setting, item));
        }
        Ok(conf)
    }

    /// Returns the settings for an LV: its own metadata profile applies, or else the VG's.
    ///
    /// # Errors
    /// See [`LvmConf::with_profile`].
    pub fn for_volume(
        &self,
        group: &VolumeGroup,
        lv: Option<&LogicalVolume>,
    ) -> Result<LvmConf, ProfileError> {
        match lv.and_then(|lv| lv.profile.as_ref()).or(group.profile.as_ref()) {
            Some(name) => self.with_profile(ProfileKind::Metadata, name),
            None => Ok(self.clone()),
        }
    }
}
