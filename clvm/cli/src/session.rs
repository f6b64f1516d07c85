//! The context of a running command: its options, settings and streams.

use std::collections::HashMap;
use std::io::{self, BufRead, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clvm_api::store::conf::ProfileKind;
use clvm_api::store::identity::AttachedDevices;
use clvm_api::store::scanner::{self, ScanRules, ScanWarning};
use clvm_api::store::{Device, LvmConf, ScanResult};
use clvm_formats::metadata::scan::FoundPv;
use clvm_formats::metadata::text::LocalTime;
use clvm_formats::metadata::vg::{Allocation, CreationInfo, Flags, PhysicalVolume};
use clvm_formats::metadata::{SECTOR_BYTES, Uuid, VolumeGroup};
use clvm_formats::volume::mirror::MirrorParts;
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::{ChangeContext, VgChangeError};
use tool::Terminal;

use crate::daemon;
use crate::error::{CommandError, CommandResult};
use crate::escaping;
use crate::options::{LvmCommand, ParsedArgs};
use crate::units::Units;

/// The lvm2 version that is emulated. Programs check it to detect features.
pub const LVM2_VERSION: &str = "2.03.17(2) (2022-11-10)";
/// The device name of a missing PV.
const UNKNOWN_DEVICE: &str = "[unknown]";
/// The maximum length of an answer to a prompt.
const ANSWER_BYTES_MAX: u64 = 256;

/// A function that opens a host's files and kernel block devices.
pub type OpenDeviceFn = dyn Fn(&Path) -> io::Result<Arc<dyn Device>>;

/// A VG, or some of its LVs or PVs, that a command selected before it locked the VG.
pub enum SelectedObjects {
    /// A VG, by name.
    Group(String),
    /// The names of a VG and of its selected LVs.
    Lvs(String, Vec<String>),
    /// The name of a VG, and the UUID of one of its PVs.
    Pv(String, Uuid),
}

/// The context of a running command.
pub struct CommandSession<'s, 't> {
    /// Streams and environment.
    pub t: &'s mut Terminal<'t>,
    pub command: &'static LvmCommand,
    /// Options and operands.
    pub args: ParsedArgs,
    /// The settings from lvm.conf.
    pub conf: LvmConf,
    pub units: Units,
    /// The host's time zone.
    pub local: LocalTime,
    /// The prefix of each output line.
    pub prefix: String,
    /// The command line as it was typed.
    pub command_line: String,
    /// Notices to print before any other output.
    pending_notices: Vec<&'static str>,
    /// The UUID of the VG to change, in case several VGs have the same name.
    pub target_vg_uuid: Option<Uuid>,
    /// The objects that `--select` or a tag selected before the lock was taken. The selection is checked again once the VG is locked.
    pub selected: Option<SelectedObjects>,
    /// The names of foreign VGs, each with the error to report if the user names it.
    pub foreign_vgs: Vec<(String, CommandError)>,
    /// Warnings to print after the current VG has been processed.
    deferred_warnings: Vec<String>,
    /// The UUIDs of the VGs whose missing PVs have been reported.
    warned_missing_pvs: Vec<String>,
    /// The last known device names of missing PVs.
    last_known_devices: HashMap<Uuid, String>,
    /// The function that opens files and kernel devices.
    pub open: &'s OpenDeviceFn,
    /// The rules that decided which devices counted as PVs in the last scan.
    pub rules: ScanRules,
    /// The attachments at the time of the last scan.
    pub attached: AttachedDevices,
    /// The lockspaces of shared VGs that this command removed or renamed. The node leaves them after the command has released its
    /// locks.
    pub stale_lockspaces: Vec<String>,
    /// The command is moving PVs between VGs, so its commits may involve a transfer marker.
    pub is_transferring: bool,
    /// How long the daemon may take to report the active volumes.
    pub status_timeout: Duration,
}

impl<'s, 't> CommandSession<'s, 't> {
    /// Creates the context of a command, and reads the settings.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn new(
        command: &'static LvmCommand,
        parsed: ParsedArgs,
        args: &[String],
        t: &'s mut Terminal<'t>,
        open: &'s OpenDeviceFn,
    ) -> CommandResult<CommandSession<'s, 't>> {
        let dir = t.variable("LVM_SYSTEM_DIR").filter(|dir| !dir.is_empty()).map(str::to_owned);
        let overrides = parsed.values("config");
        let conf = LvmConf::read(&t.root, dir.as_deref().map(Path::new), &overrides).map_err(|error| {
            let usage = format!("Run `{} --help' for more information.", command.name);
            let summary = if overrides.is_empty() {
                "Failed to load config."
            } else {
                "Failed to set overridden configuration entries."
            };

            CommandError { code: 3, lines: vec![error.to_string(), summary.to_owned(), usage] }
        })?;

        let conf = with_profiles(conf, &parsed, t.variable("LVM_COMMAND_PROFILE"))?;
        let configured_units = conf.text("global/units");
        let units = Units::parse(parsed.value("units").unwrap_or(&configured_units));
        let Some(mut units) = units else {
            let usage = format!("Run `{} --help' for more information.", command.name);
            return Err(CommandError {
                code: 3,
                lines: vec!["Invalid units specification".to_owned(), usage],
            });
        };

        units.has_suffix = conf.is_on("global/suffix") && !parsed.has("nosuffix");
        let now = tool::time::now();
        let prefix = conf.text("log/prefix");
        let mut pending_notices = Vec::new();

        if parsed.has("test") || conf.is_on("global/test") {
            pending_notices
                .push("TEST MODE: Metadata will NOT be updated and volumes will not be (de)activated.");
        }

        if parsed.yes_no_value("driverloaded") == Some(false) && !parsed.has("readonly") {
            pending_notices
                .push("WARNING: Activation disabled. No device-mapper interaction will be attempted.");
        }

        let status_timeout = daemon::status_timeout(t);
        Ok(CommandSession {
            t,
            command,
            args: parsed,
            conf,
            units,
            local: local_time_zone(now, &tool::time::iso(now)),
            prefix,
            command_line: args.join(" "),
            pending_notices,
            target_vg_uuid: None,
            selected: None,
            foreign_vgs: Vec::new(),
            deferred_warnings: Vec::new(),
            warned_missing_pvs: Vec::new(),
            last_known_devices: HashMap::new(),
            open,
            rules: ScanRules::default(),
            attached: AttachedDevices::default(),
            stale_lockspaces: Vec::new(),
            is_transferring: false,
            status_timeout,
        })
    }

    /// Prints the notices that precede all other output.
    pub fn print_initial_notices(&mut self) {
        for message in std::mem::take(&mut self.pending_notices) {
            self.t.print_stderr(&format!("{}{message}\n", self.prefix));
        }
    }

    /// Queues a warning for [`CommandSession::print_deferred_warnings`], unless it is already queued.
    pub fn defer_warning(&mut self, message: &str) {
        if !self.deferred_warnings.iter().any(|known| known == message) {
            self.deferred_warnings.push(message.to_owned());
        }
    }

    pub fn print_deferred_warnings(&mut self) {
        self.print_initial_notices();
        for message in std::mem::take(&mut self.deferred_warnings).iter() {
            self.warn(message);
        }
    }

    /// Prints a message, with the prefix on each line. `-qq` suppresses it.
    pub fn print_message(&mut self, message: &str) {
        self.print_initial_notices();
        if self.args.count("quiet") < 2 {
            self.t.print(&escaping::prefixed(&self.prefix, message));
        }
    }

    /// Prints a message on standard error, even with `-qq`.
    pub fn warn(&mut self, message: &str) {
        self.print_initial_notices();
        self.t.print_stderr(&escaping::prefixed(&self.prefix, message));
    }

    /// Prints a failure's messages, and returns the failure without them.
    pub fn print_failure(&mut self, error: CommandError) -> CommandError {
        let CommandError { code, lines } = error;
        for line in lines {
            self.warn(&line);
        }

        CommandError::already_reported(code)
    }

    pub fn usage_error(&self, message: impl Into<String>) -> CommandError {
        let usage = format!("Run `{} --help' for more information.", self.command.name);
        CommandError { code: 3, lines: vec![message.into(), usage] }
    }

    /// Creates the error for an invalid option argument.
    pub fn bad_argument(&mut self, option: &str, text: &str, reason: Option<&str>) -> CommandError {
        self.pending_notices.clear();
        let lines = [
            format!("Invalid argument for --{option}: {text}"),
            "Error during parsing of command line.".to_owned(),
        ];

        CommandError { code: 3, lines: reason.map(str::to_owned).into_iter().chain(lines).collect() }
    }

    /// Reports that the arguments match no form of the command.
    pub fn syntax_error(&mut self) -> CommandError {
        self.pending_notices.clear();
        let name = self.command.name;
        self.warn(&format!(
            "No command with matching syntax recognised.  Run '{name} --help' for more information."
        ));

        if self.command.has_single_form() {
            self.warn("Correct command syntax is:");
            let operands = self.command.operands.replace('/', "|");
            self.t.print(&format!("{}{name} {operands}\n\n", self.prefix));
        }

        CommandError::already_reported(3)
    }

    /// Prompts for `y` or `n`. `--yes` answers yes, and `-qq` answers no.
    pub fn confirm(&mut self, prompt: &str) -> bool {
        self.print_initial_notices();
        if self.args.has("yes") || self.args.count("quiet") > 1 {
            return self.args.has("yes");
        }

        self.t.print_stderr(&escaping::line(prompt));
        let mut line = String::new();
        let read = Read::take(&mut *self.t.input, ANSWER_BYTES_MAX).read_line(&mut line);
        if !matches!(read, Ok(1..)) {
            self.t.print_stderr("[n]\n");
        }

        line.trim().eq_ignore_ascii_case("y") || line.trim().eq_ignore_ascii_case("yes")
    }

    /// Returns the allocation policy from `--alloc` or `--contiguous`.
    pub fn allocation_policy(&self) -> Option<Allocation> {
        let contiguous = self.args.yes_no_value("contiguous");
        let contiguous = contiguous
            .map(|is_contiguous| if is_contiguous { Allocation::Contiguous } else { Allocation::Inherit });
        self.args.value("alloc").and_then(|name| name.parse().ok()).or(contiguous)
    }

    /// Returns where new extents may be allocated, according to the PV operands.
    ///
    /// # Errors
    /// An operand names no PV of the VG.
    pub fn pv_selection(&self, group: &VolumeGroup, pvs: &[&str]) -> CommandResult<PvSelection> {
        Ok(PvSelection::parse(group, pvs)?.with_sites(&self.conf.list("allocation/cling_tag_list")))
    }

    /// Whether the command runs in test mode, in which nothing is changed.
    pub fn is_test(&self) -> bool {
        self.args.has("test") || self.conf.is_on("global/test")
    }

    /// Reads the labels and metadata on `devices`. A missing PV gets no device name, because another disk may have its old name
    /// now.
    pub fn scan_devices(&mut self, devices: Vec<Arc<dyn Device>>) -> ScanResult {
        let mut scan = scanner::scan_with_rules(devices, scanner::DEVICE_SCAN_TIMEOUT, &self.rules);
        self.close_attached(&scan);

        let present: Vec<Uuid> = scan.pvs.iter().flatten().map(|found| found.label.uuid).collect();
        let has_no_metadata = |found: &&FoundPv| !found.areas.iter().any(crate::inventory::is_in_use);
        let without_metadata: Vec<Uuid> =
            scan.pvs.iter().flatten().filter(has_no_metadata).map(|found| found.label.uuid).collect();

        for found in &mut scan.assembled.groups {
            // As in lvm2, a PV that reappears is a full member again if it holds no extents or no metadata. The exception is a part
            // of a mirror, for which the flag is the only sign that it may be out of date.
            let group = &mut found.group;
            let has_returned =
                |pv: &PhysicalVolume| pv.flags.has(&Flags::MISSING) && present.contains(&pv.uuid);
            if group.pvs.iter().any(has_returned) {
                let space = clvm_formats::volume::extent_map::ExtentMap::of(group);
                let mirrors = group.lvs.iter().filter(|lv| MirrorParts::of(group, lv).is_some());
                let mirror_pvs: Vec<Uuid> =
                    mirrors.flat_map(|lv| clvm_formats::volume::mapping::pvs(group, &lv.name)).collect();
                let is_current = |pv: &PhysicalVolume| {
                    without_metadata.contains(&pv.uuid) && !mirror_pvs.contains(&pv.uuid)
                };

                let unused = group.pvs.iter_mut().enumerate().filter(|(index, pv)| {
                    has_returned(pv) && (space.used_count(*index) == 0 || is_current(pv))
                });
                for (_, pv) in unused {
                    pv.flags.set(&Flags::MISSING, false);
                }
            }
        }

        let pvs = scan.assembled.groups.iter_mut().flat_map(|found| &mut found.group.pvs);
        for pv in pvs.filter(|pv| pv.flags.has(&Flags::MISSING) && !present.contains(&pv.uuid)) {
            self.last_known_devices
                .insert(pv.uuid, std::mem::replace(&mut pv.device, UNKNOWN_DEVICE.to_owned()));
        }
        scan
    }

    /// Closes the attachments that were read. A hung attachment stays open, because closing it could block.
    fn close_attached(&self, scan: &ScanResult) {
        let is_hung = |name: &str| {
            scan.warnings
                .iter()
                .any(|warning| matches!(warning, ScanWarning::TimedOut(timed_out, _) if timed_out == name))
        };
        for device in &scan.devices {
            if device.identity().is_some_and(|id| self.attached.presents(id).is_some())
                && !is_hung(device.name())
            {
                device.close();
            }
        }
    }

    /// Restores the last known device name of each missing PV before a VG is written. A name is not restored if another PV of the VG
    /// now has it.
    pub fn restore_missing_pv_names(&self, group: &mut VolumeGroup) {
        for index in 0..group.pvs.len() {
            let name = self
                .last_known_devices
                .get(&group.pvs[index].uuid)
                .filter(|_| group.pvs[index].device == UNKNOWN_DEVICE);
            if let Some(name) = name.filter(|name| group.pvs.iter().all(|other| other.device != **name)) {
                group.pvs[index].device.clone_from(name);
            }
        }
    }

    /// Warns about devices that are smaller than their PVs.
    pub fn warn_undersized_devices(&mut self, scan: &ScanResult) {
        for found in scan.assembled.groups.iter() {
            self.warn_undersized_pvs(scan, &found.group);
        }
    }

    /// Warns about the devices of one VG that are smaller than their PVs, unless lvm.conf disables the check.
    pub fn warn_undersized_pvs(&mut self, scan: &ScanResult, group: &VolumeGroup) {
        if !self.conf.is_on("metadata/check_pv_device_sizes") {
            return;
        }
        for pv in &group.pvs {
            let Some(device) = scan.device_index(pv.uuid).and_then(|index| scan.devices.get(index)) else {
                continue;
            };

            let sectors = device.size_bytes() / SECTOR_BYTES;
            if sectors < pv.dev_size {
                self.warn(&format!(
                    "WARNING: Device {} has size of {sectors} sectors which is smaller than corresponding PV size of {} sectors. Was device resized?",
                    device.name(),
                    pv.dev_size
                ));
            }
        }
    }

    /// Warns about a VG's missing PVs, once per VG.
    pub fn warn_missing_pvs(&mut self, group: &VolumeGroup) {
        if self.warned_missing_pvs.contains(&group.uuid.to_string()) {
            return;
        }

        self.warned_missing_pvs.push(group.uuid.to_string());
        let flagged = group.pvs.iter().filter(|pv| pv.flags.has(&Flags::MISSING));
        let (missing, returned): (Vec<_>, Vec<_>) = flagged.partition(|pv| pv.device == UNKNOWN_DEVICE);
        for pv in returned {
            let name = &group.name;
            let device = &pv.device;
            self.warn(&format!("WARNING: VG {name} was changed while PV {device} was missing. If its data is intact, run: {}", base::shell_command!("vgextend --restoremissing {} {}", name, device)));
        }

        for pv in missing.iter() {
            self.warn(&format!("WARNING: Couldn't find device with uuid {}.", pv.uuid));
        }

        for pv in missing {
            self.warn(&format!("WARNING: VG {} is missing PV {}.", group.name, self.describe_missing_pv(pv)));
        }
    }

    /// Returns a missing PV's UUID and last known device.
    pub fn describe_missing_pv(&self, pv: &PhysicalVolume) -> String {
        let last = self.last_known_devices.get(&pv.uuid).unwrap_or(&pv.device);

        format!("{} (last written to {})", pv.uuid, escaping::line(last))
    }

    /// Returns the creator information for metadata that is written now.
    pub fn creation_info(&self) -> CreationInfo {
        let system = rustix::system::uname();
        let text = |text: &std::ffi::CStr| text.to_string_lossy().into_owned();
        let parts =
            [system.sysname(), system.nodename(), system.release(), system.version(), system.machine()];

        let info = CreationInfo {
            by: format!("Plinth {}", env!("CARGO_PKG_VERSION")),
            description: format!("Write from {}.", self.command_line),
            host: text(system.nodename()),
            system: parts.map(text).join(" "),
            ..CreationInfo::default()
        };

        info.at(tool::time::now(), self.local)
    }

    /// Plans a change to a VG, and prints the planner's notices.
    ///
    /// # Errors
    /// The change is refused.
    pub fn plan<T>(
        &mut self,
        change: impl FnOnce(&mut ChangeContext<'_>) -> Result<T, VgChangeError>,
    ) -> CommandResult<T> {
        let mut random = reactor::SystemEntropy;
        let host = self.creation_info().host;
        let mut context = ChangeContext::new(&mut random, tool::time::now(), &host);
        let next = change(&mut context);
        let notices = std::mem::take(&mut context.notices);

        for notice in notices.iter() {
            self.print_message(notice);
        }
        Ok(next?)
    }
}

/// Applies the profiles that the options name. `default_profile` is the command profile from the environment.
fn with_profiles(conf: LvmConf, args: &ParsedArgs, default_profile: Option<&str>) -> CommandResult<LvmConf> {
    let command_profile = args.value("commandprofile").or(default_profile.filter(|name| !name.is_empty()));
    let profiles =
        [(ProfileKind::Metadata, args.value("metadataprofile")), (ProfileKind::Command, command_profile)];

    let apply = |conf: LvmConf, (kind, name): (ProfileKind, Option<&str>)| match name {
        Some(name) => conf.with_profile(kind, name),
        None => Ok(conf),
    };

    Ok(profiles.into_iter().try_fold(conf, apply)?)
}

/// Derives the host's UTC offset from a timestamp and its local representation.
fn local_time_zone(now: u64, shown: &str) -> LocalTime {
    let offsets = (-56..=56).map(|quarters| LocalTime { offset_seconds: quarters * 900 });
    offsets.into_iter().find(|local| local.short(now).starts_with(shown)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utc_offset_is_derived_from_wall_clock_time() {
        let now = 1_797_863_855;
        for offset_seconds in [0, 3600, -12600] {
            let local_time = LocalTime { offset_seconds };
            let shown = local_time.short(now);
            assert_eq!(local_time_zone(now, &shown[..19]), local_time);
        }
    }
}
