//! Decides which devices a command scans, and under which names.
//!
//! A command reads the node daemon's devices through the daemon, not through their attachments. Logical volumes are scanned only if
//! `devices/scan_lvs` is set. A command never keeps an attachment open, because it would then count as a user of the volume.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use attach::Attachment;
use base::{Root, shell_command};
use clvm_api::store::discovery::{self, PvCandidate, UnderlyingDevices};
use clvm_api::store::filter::DeviceFilter;
use clvm_api::store::identity::{AttachedAs, AttachedDevices};
use clvm_api::store::scanner::ScanWarning;
use clvm_api::store::{Device, DiskIdentity, ScanResult};
use clvm_engine::api::{self, ActiveVolume};
use remote::api::AddRemote;
use replicator_api::guard::ReplicaDisks;

use crate::daemon::{self, DaemonDevice, DaemonState};
use crate::error::{CommandError, CommandResult};
use crate::inventory::{ActivationStates, Inventory};
use crate::options::ParsedArgs;
use crate::session::CommandSession;

/// Why a logical volume is not scanned by default.
const LV_SKIP_REASON: &str = "device is an LV; set devices/scan_lvs = 1 in lvm.conf to use it as a PV";

/// The devices to scan, and the names of the skipped devices with the reason for each.
#[derive(Default)]
struct DeviceSelection {
    devices: Vec<Arc<dyn Device>>,
    skipped: Vec<(String, String)>,
}

/// The index of a command's first operand that may name a PV.
fn first_pv_operand(command: &str, args: &ParsedArgs) -> Option<usize> {
    match command {
        "lvconvert" if args.has_any(&["thinpool"]) => Some(0),
        "vgsplit" => Some(2),
        "vgcreate" | "vgextend" | "vgreduce" | "lvextend" | "lvresize" | "lvconvert" => Some(1),
        "lvcreate" | "vgimportclone" => Some(0),
        _ => command.starts_with("pv").then_some(0),
    }
}

fn attached_devices(attachments: &[Attachment]) -> AttachedDevices {
    AttachedDevices::new(
        attachments.iter().map(|attachment| (attachment.name.clone(), attachment.path.clone())),
    )
}

/// Returns the active volumes that are scanned through the daemon if `devices/scan_lvs` is set.
///
/// A volume is scanned as a block device instead if other nodes may use it too, or if a VG already has its attachment open.
fn volume_devices(
    root: &Root,
    active: &[ActiveVolume],
    attached: &AttachedDevices,
) -> Vec<api::CandidateDevice> {
    let open: BTreeMap<String, String> = tool::query::<api::ListOpenPvs>(root).unwrap_or_default();
    let open: Vec<AttachedAs<'_>> = open
        .values()
        .filter(|name| !active.iter().any(|lv| device_name(lv) == **name))
        .filter_map(|name| attached.presents(DiskIdentity::of(name)?))
        .collect();

    let device = |lv: &ActiveVolume| {
        let (size_bytes, block_bytes) = lv.device_bytes.filter(|_| !lv.is_shared)?;
        let name = device_name(lv);
        (!open.contains(&AttachedAs::Whole(&name))).then(|| api::CandidateDevice {
            name: name.clone(),
            size_bytes,
            block_bytes,
            skip_reason: None,
            is_underlying: false,
        })
    };

    active.iter().filter_map(device).collect()
}

fn device_name(lv: &ActiveVolume) -> String {
    format!("/dev/{}/{}", lv.group, lv.name)
}

/// Whether `name` is one of the [`volume_devices`].
fn is_scanned_in_daemon(root: &Root, name: &str, attached: &AttachedDevices) -> bool {
    let active = tool::query::<api::ListVolumes>(root).unwrap_or_default();
    volume_devices(root, &active, attached).iter().any(|device| device.name == name)
}

impl CommandSession<'_, '_> {
    /// Returns the index of the scanned device that an option's argument names, even if it names an attachment of that device.
    pub fn find_device(&self, inventory: &Inventory, name: &str) -> Option<usize> {
        inventory.scan.device(name).or_else(|| match self.attached.presents(DiskIdentity::of(name)?)? {
            AttachedAs::Whole(name) => inventory.scan.device(name),
            AttachedAs::Partition(_) => None,
        })
    }

    /// Replaces each operand that is a path to a disk with the name under which the disk is scanned. Extent ranges are kept.
    ///
    /// # Errors
    /// The settings are invalid.
    pub fn canonicalize_disk_names(&mut self) -> CommandResult {
        daemon::canonicalize_disk_names(&self.t.root, &mut self.args.operands);
        let Some(first) = first_pv_operand(self.command.name, &self.args) else { return Ok(()) };
        let is_path = |operand: &str| ["/", "./", "../"].iter().any(|start| operand.starts_with(start));
        if !self.args.operands.iter().skip(first).any(|operand| is_path(operand)) {
            return Ok(());
        }

        let attached = attached_devices(&attach::orphaned_attachments(&self.t.root)?);
        let candidates = discovery::list_candidates(&self.conf, &[], &UnderlyingDevices::default())?;
        let filters = DeviceFilter::of(&self.conf)?;
        let mut registered: Option<Vec<api::CandidateDevice>> = None;
        let root = self.t.root.clone();

        let mut scanned_name = |path: &str| {
            let identity = DiskIdentity::of(path)?;
            let candidate =
                || candidates.iter().find(|candidate| candidate.identity == identity)?.path.to_str();

            let Some(AttachedAs::Whole(name)) = attached.presents(identity) else {
                return candidate().map(str::to_owned);
            };

            // The scan that follows reports an unresponsive daemon.
            let registered =
                registered.get_or_insert_with(|| tool::query::<api::ListDevices>(&root).unwrap_or_default());
            match registered.iter().any(|device| device.name == name) {
                true if filters.iter().all(|filter| filter.accepts(&[name])) => Some(name.to_owned()),
                // Keep the path of a logical volume, because the operand may name an origin or a pool rather than a PV.
                false if self.command.name == "lvcreate" && path == name => None,
                false if !self.conf.is_on("devices/scan_lvs") => None,
                false if is_scanned_in_daemon(&root, name, &attached) => Some(name.to_owned()),
                _ => candidate().map(str::to_owned),
            }
        };

        for operand in self.args.operands.iter_mut().skip(first).filter(|operand| is_path(operand)) {
            // Names in /dev/disk/by-path contain colons too, so use the longest prefix that exists as a path.
            let mut ends =
                std::iter::once(operand.len()).chain(operand.rmatch_indices(':').map(|(index, _)| index));
            if let Some(end) = ends.find(|end| DiskIdentity::of(&operand[..*end]).is_some())
                && let Some(name) = scanned_name(&operand[..end])
            {
                operand.replace_range(..end, &name);
            }
        }

        Ok(())
    }

    /// Scans the devices, and asks the node daemon which volumes are active.
    ///
    /// # Errors
    /// The settings are invalid, or the command needs the activation state and the daemon does not respond.
    pub fn scan_inventory(&mut self) -> CommandResult<Inventory> {
        self.print_initial_notices();
        let queries_daemon = self.args.yes_no_value("driverloaded") != Some(false);
        if queries_daemon
            && !self.is_test()
            && ["pvcreate", "vgcreate", "vgextend"].contains(&self.command.name)
        {
            // Add each remote disk that will become a PV to the node's devices.
            for name in self.args.operands.iter().filter(|name| remote::is_name(name)) {
                tool::request::<AddRemote>(&self.t.root, name, daemon::CHANGE_TIMEOUT)?;
            }
        }

        let (daemon, active, registered) = if queries_daemon {
            DaemonState::find(&self.t.root, self.status_timeout)?
        } else {
            (DaemonState::NotQueried, Vec::new(), Vec::new())
        };

        if let DaemonState::Unresponsive(reason) = &daemon {
            if crate::inaccessible_vgs::is_deactivation_only(self) {
                return Err(daemon::deactivation_error(reason));
            }
            self.warn(&format!("WARNING: Cannot determine which volumes are active: {reason}."));
        }

        let attachments = attach::orphaned_attachments(&self.t.root)?;
        self.attached = attached_devices(&attachments);
        self.rules = self.scan_rules()?;

        let DeviceSelection { devices, mut skipped } = self.select_devices(&daemon, &active, &registered)?;
        let mut scan = self.scan_devices(devices.clone());
        if !scan.duplicates.is_empty() && !active.is_empty() {
            // If the query fails, the duplicates stay unresolved, so more operations are refused.
            let open: BTreeMap<String, String> =
                tool::query::<api::ListOpenPvs>(&self.t.root).unwrap_or_default();
            self.rules.in_use =
                open.into_iter().filter_map(|(pv, name)| Some((pv.parse().ok()?, name))).collect();
            scan = self.scan_devices(devices);
        }

        // Use lvm2's order: the VG that was found last comes first.
        scan.assembled.groups.reverse();
        for warning in &scan.warnings {
            self.warn(&crate::escaping::line(&format!("WARNING: {warning}")));
            if let ScanWarning::TimedOut(name, _) = warning
                && let Some(index) = scan.device(name)
            {
                scan.devices[index].abandon();
            }
        }

        for duplicate in &scan.duplicates {
            let reason = if duplicate.is_in_use { "device is used by LV" } else { "device was seen first" };
            self.warn(&format!(
                "WARNING: PV {} prefers device {} because {reason}.",
                duplicate.label.uuid, duplicate.chosen
            ));
        }

        let reason = |name: &str| {
            format!(
                "device is not in devices file; add it with `{}`",
                shell_command!("lvmdevices --adddev {}", name)
            )
        };
        skipped.extend(scan.unlisted.iter().map(|name| (name.clone(), reason(name))));
        self.warn_undersized_devices(&scan);

        let orphaned = if daemon.is_running() { Vec::new() } else { attachments };
        Ok(Inventory { scan, states: ActivationStates::of(daemon, active, orphaned), skipped })
    }

    fn select_devices(
        &mut self,
        daemon: &DaemonState,
        active: &[ActiveVolume],
        registered: &[api::CandidateDevice],
    ) -> CommandResult<DeviceSelection> {
        let mut requested_devices: Vec<String> =
            self.args.values("devices").iter().flat_map(|list| list.split(',')).map(str::to_owned).collect();
        daemon::canonicalize_disk_names(&self.t.root, &mut requested_devices);

        let filters = DeviceFilter::of(&self.conf)?;
        let volumes: HashSet<String> = active.iter().map(device_name).collect();
        let scans_volumes = self.conf.is_on("devices/scan_lvs");
        let mut selection = DeviceSelection::default();

        let own_volumes = if scans_volumes && !active.is_empty() {
            volume_devices(&self.t.root, active, &self.attached)
        } else {
            Vec::new()
        };

        if !scans_volumes {
            selection.skipped.extend(volumes.iter().map(|name| (name.clone(), LV_SKIP_REASON.to_owned())));
        }

        let replica_disks = ReplicaDisks::load(&self.t.root);
        let mut through_daemon: HashSet<&str> = HashSet::new();
        for device in registered.iter().chain(&own_volumes) {
            let is_selected = requested_devices.is_empty() || requested_devices.contains(&device.name);
            let is_admitted = is_selected && filters.iter().all(|filter| filter.accepts(&[&device.name]));

            if let Some(reason) = &device.skip_reason {
                selection.skipped.push((device.name.clone(), reason.clone()));
            } else if let Err(error) = replica_disks.check_provided(|name| name == device.name) {
                selection.skipped.push((device.name.clone(), error.to_string()));
            } else if is_admitted && (scans_volumes || !volumes.contains(&device.name)) {
                through_daemon.insert(&device.name);
                selection
                    .devices
                    .push(Arc::new(DaemonDevice { device: device.clone(), root: self.t.root.clone() }));
            }
        }

        // An automatic block device must not bypass the filter for its device's name, and another daemon's volumes are not ours.
        let root = self.t.root.clone();
        let automatic = std::cell::LazyCell::new(|| attach::AutomaticAttachments::load(&root));
        let is_hidden = |path: &std::path::Path, attached_as: Option<AttachedAs<'_>>| match attached_as {
            Some(AttachedAs::Whole(name) | AttachedAs::Partition(name)) => {
                !filters.iter().all(|filter| filter.accepts(&[name])) && automatic.may_contain(name)
            }
            None => attach::is_volume_device(path),
        };

        let underlying = daemon::underlying_devices(daemon, registered, &self.t.root)?;
        for PvCandidate { path, names, identity } in
            discovery::list_candidates(&self.conf, &requested_devices, &underlying)?
        {
            let attached_as = self.attached.presents(identity);
            let is_read_through_daemon =
                matches!(attached_as, Some(AttachedAs::Whole(name)) if through_daemon.contains(name));
            if is_read_through_daemon || names.iter().any(|name| through_daemon.contains(name.as_str())) {
                continue;
            }
            if is_hidden(&path, attached_as) {
                continue;
            }

            let skip_reason = attached_as.and_then(
                |(AttachedAs::Whole(name) | AttachedAs::Partition(name))| match daemon {
                    DaemonState::Absent | DaemonState::Unresponsive(_) => {
                        Some("its I/O is blocked until the node daemon responds".to_owned())
                    }
                    _ if volumes.contains(name) && !scans_volumes => Some(LV_SKIP_REASON.to_owned()),
                    _ => registered.iter().find(|device| device.name == name)?.skip_reason.clone(),
                },
            );

            let backs_replica =
                || replica_disks.check(&path.to_string_lossy()).err().map(|error| error.to_string());
            if let Some(reason) = skip_reason.or_else(backs_replica) {
                selection.skipped.push((path.to_string_lossy().into_owned(), reason));
                continue;
            }

            match (self.open)(&path) {
                Ok(device) => selection.devices.push(device),
                // Skip a drive with no medium inserted.
                Err(e) if e.raw_os_error() == Some(rustix::io::Errno::NOMEDIUM.raw_os_error()) => {}
                Err(e) => self.warn(&format!("{}: open failed: {e}", path.display())),
            }
        }

        Ok(selection)
    }

    /// Refuses a VG that has a PV on two disks, unless lvm.conf allows duplicate PVs. `action` names the operation in the error
    /// message. With `accepts_in_use`, a duplicate PV that active volumes already use is not an error.
    ///
    /// # Errors
    /// The VG has such a PV. The message names the disks and says what to do.
    pub fn check_duplicates(
        &self,
        scan: &ScanResult,
        group: &clvm_formats::metadata::VolumeGroup,
        action: &str,
        accepts_in_use: bool,
    ) -> CommandResult {
        // A command may pass the VG that it plans, which can list the PVs that it takes from another VG.
        if let Some(found) = scan.group(group.uuid) {
            scan.check_pvs_uncontested(&found.group).map_err(|e| CommandError::failed(e.to_string()))?;
        }

        let duplicates =
            scan.duplicates_of(group).filter(|duplicate| !(accepts_in_use && duplicate.is_in_use));
        let advice: Vec<String> = duplicates.map(clvm_api::store::scanner::DuplicatePv::advice).collect();
        if advice.is_empty() || self.conf.is_on("devices/allow_changes_with_duplicate_pvs") {
            return Ok(());
        }

        let refusal = format!("Cannot {action} VG {} while PVs appear on duplicate devices.", group.name);
        Err(CommandError { code: 5, lines: std::iter::once(refusal).chain(advice).collect() })
    }
}
