//! `pvck --repair`: rebuilds the label, the area headers and the metadata of one PV from a file.
//!
//! The file is a metadata backup, or a text that `pvck --dump` has saved. The repair never writes to the PV's extents. It writes the
//! label last, so an interrupted repair can be repeated.

use std::io;
use std::ops::Range;

use base::shell_command;
use clvm_api::store::{Device, ScanResult, backup, signatures};
use clvm_formats::metadata::area::AreaHeader;
use clvm_formats::metadata::commit::{CommitPhase, CommitTarget, MetadataCommit, text_for};
use clvm_formats::metadata::label::{Area, Label, LabelExtension, METADATA_BYTES_MIN};
use clvm_formats::metadata::scan::FoundPv;
use clvm_formats::metadata::transfer::Transfer;
use clvm_formats::metadata::vg::PhysicalVolume;
use clvm_formats::metadata::{SECTOR_BYTES, VolumeGroup};

use super::dump::FIRST_AREA_AT;
use super::settings::PvckSettings;
use crate::daemon::DaemonState;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// How far after the last extent a second metadata area is searched for.
const SEARCH_BYTES_MAX: u64 = 1 << 30;
/// The size of one read of that search.
const SEARCH_STEP_BYTES: u64 = 1 << 20;

/// Implements `--repair`.
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let settings =
        PvckSettings::of(session, &["pv_uuid", "mda_offset", "mda_size", "mda2_offset", "mda2_size"])?;
    let name = session.args.operands[0].clone();
    let file = session.args.value("file").map(str::to_owned);
    let file = file.ok_or_else(|| {
        CommandError::failed(
            "pvck --repair needs the metadata: add --file with a backup. If another PV has an intact copy, try vgck --updatemetadata VG.",
        )
    })?;

    let (group, creation) = backup::read(file.as_ref())
        .map_err(|e| CommandError::failed(format!("Unable to read volume group from {file}: {e}")))?;
    group.check().map_err(|e| CommandError::failed(format!("{file}: {e}")))?;

    let refuse = |reason: String| CommandError::failed(format!("Cannot repair {name}: {reason}."));
    let _global = session.lock_global()?;
    let (_locks, inventory) = session.lock_and_scan(&[&group.name])?;
    let index = inventory
        .scan
        .device(&name)
        .ok_or_else(|| CommandError::failed(inventory.missing_device_message(&name)))?;

    let device = &*inventory.scan.devices[index];
    let found = clvm_api::store::scanner::scan(device).map_err(|e| refuse(e.to_string()))?.ok();
    session.check_owner(&group)?;

    let repair = PvRepair { device, found: found.as_ref(), group: &group, settings };
    let pv = repair.select_pv()?;
    repair.check_unused(&inventory, index, pv)?;
    super::create::check_not_in_use(&name)?;

    let label = repair.plan_label(pv)?;
    let targets = repair.targets(&label);
    let text =
        same_text_on_disk(&inventory.scan, &group).unwrap_or_else(|| text_for(&group, &creation, &targets));
    let commit = (!targets.is_empty()).then(|| MetadataCommit::new(&text, targets)).transpose();
    let commit = commit.map_err(|e| refuse(e.to_string()))?;

    let current = inventory.scan.group(group.uuid).map(|found| &found.group);
    if let Some(current) = current {
        session.check_owner(current)?;
        if current.seqno > group.seqno {
            session.warn(&format!(
                "WARNING: VG {} is at seqno {}, but {file} has seqno {}. The newest copy that remains on any PV is used.",
                current.name, current.seqno, group.seqno
            ));
        }
    }

    session.print_message(&format!(
        "Repairing PV {} of VG {} with metadata seqno {}.",
        pv.uuid, group.name, group.seqno
    ));

    for Area { offset, bytes } in &label.metadata {
        session.print_message(&format!("Metadata area at offset {offset} size {bytes}."));
    }

    if !session.confirm(&format!("Write new LVM headers and metadata to {name}? [y/n]: ")) {
        return Err(CommandError::failed(format!("Physical volume {name} not repaired.")));
    }

    if !session.is_test() {
        current.map_or(Ok(()), |current| session.archive(current))?;
        if clvm_api::store::scanner::scan(device).map_err(|e| refuse(e.to_string()))?.ok() != found {
            return Err(refuse("another command has changed it".to_owned()));
        }

        write(device, commit, &label).map_err(|e| refuse(e.to_string()))?;
    }

    session.print_message(&format!("Physical volume \"{name}\" repaired."));
    Ok(())
}

/// Returns a text on any PV that describes exactly `group`. Two different texts with one seqno would be reported as a conflict.
fn same_text_on_disk(scan: &ScanResult, group: &VolumeGroup) -> Option<String> {
    let pvs =
        scan.pvs.iter().flatten().filter(|found| group.pvs.iter().any(|pv| pv.uuid == found.label.uuid));
    let mut copies = pvs.flat_map(|found| &found.areas).filter_map(|area| area.protected_text());
    let copy = copies.find(|copy| VolumeGroup::parse(&copy.text).is_ok_and(|(other, _)| other == *group))?;

    Some(copy.text.to_string())
}

fn write(device: &dyn Device, commit: Option<MetadataCommit>, label: &Label) -> io::Result<()> {
    if let Some(mut commit) = commit {
        while commit.phase() != CommitPhase::Done {
            commit.next_step().iter().try_for_each(|write| device.write(write.offset, &write.bytes))?;
            device.flush()?;
        }
    }
    clvm_api::store::pv::update(device, label)
}

/// The inputs of a repair.
struct PvRepair<'a> {
    device: &'a dyn Device,
    /// The PV on the device, if its label is intact.
    found: Option<&'a FoundPv>,
    /// The metadata from the file.
    group: &'a VolumeGroup,
    settings: PvckSettings,
}

impl<'a> PvRepair<'a> {
    fn refusal(&self, reason: impl std::fmt::Display) -> CommandError {
        CommandError::failed(format!("Cannot repair {}: {reason}.", self.device.name()))
    }

    /// Determines which of the VG's PVs is on the device: by the settings, by the label, or else by the device's name.
    fn select_pv(&self) -> CommandResult<&'a PhysicalVolume> {
        let vg = &self.group.name;
        let labeled = self.found.map(|found| found.label.uuid);
        if let Some((wanted, labeled)) =
            self.settings.pv_uuid.zip(labeled).filter(|(one, other)| one != other)
        {
            return Err(self.refusal(format!("its label is intact and has UUID {labeled}, not {wanted}")));
        }

        if let Some(uuid) = self.settings.pv_uuid.or(labeled) {
            let pv = self.group.pvs.iter().find(|pv| pv.uuid == uuid);
            return pv.ok_or_else(|| self.refusal(format!("the metadata of VG {vg} has no PV {uuid}")));
        }

        let mut named = self.group.pvs.iter().filter(|pv| pv.device == self.device.name());
        named.next().filter(|_| named.next().is_none()).ok_or_else(|| {
            self.refusal(format!(
                "the metadata of VG {vg} does not identify this device. Add --settings pv_uuid=UUID"
            ))
        })
    }

    /// Checks that nothing uses the VG, and that the device belongs to nothing else.
    fn check_unused(&self, inventory: &Inventory, index: usize, pv: &PhysicalVolume) -> CommandResult {
        let scan = &inventory.scan;
        let states = &inventory.states;
        let vg = &self.group.name;
        let versions =
            || std::iter::once(self.group).chain(scan.group(self.group.uuid).map(|found| &found.group));
        let has_active_lvs = |group: &VolumeGroup| group.lvs.iter().any(|lv| states.is_active(group, lv));

        let reason = if let DaemonState::Unresponsive(reason) = &states.daemon {
            format!("its volumes may be in use: {reason}")
        } else if versions().any(VolumeGroup::is_shared) {
            format!(
                "VG {vg} is shared, and other nodes may be using it. Use pvcreate --restorefile and vgcfgrestore"
            )
        } else if states.groups().contains(vg) || versions().any(has_active_lvs) {
            format!("VG {vg} has active volumes. Run `{}` first", shell_command!("vgchange -an {}", vg))
        } else if Transfer::of(self.group).is_some() {
            "the file holds an intermediate state of vgsplit or vgmerge. Use an earlier or a later version"
                .to_owned()
        } else if let Some(other) = scan.device_index(pv.uuid).filter(|other| *other != index) {
            format!("PV {} is on {}", pv.uuid, scan.devices[other].name())
        } else if let Some(owner) = scan.owner(pv.uuid).filter(|owner| owner.uuid != self.group.uuid) {
            format!("PV {} now belongs to VG {}", pv.uuid, owner.name)
        } else if self.found.is_none() {
            let all = signatures::find(self.device).map_err(|e| self.refusal(e))?;
            let is_foreign = |found: &&signatures::Signature| {
                found.name != "LVM2_member" && found.offset < self.extents(pv).start
            };
            let Some(found) = all.iter().find(is_foreign) else { return Ok(()) };

            format!(
                "it has a {} signature at offset {}. If this is the right device, remove it with wipefs",
                found.name, found.offset
            )
        } else {
            return Ok(());
        };

        Err(self.refusal(reason))
    }

    /// Returns the bytes that the PV's extents occupy. [`VolumeGroup::check`] has ruled out an overflow.
    fn extents(&self, pv: &PhysicalVolume) -> Range<u64> {
        let start = pv.pe_start * SECTOR_BYTES;
        start..start.saturating_add(u64::from(pv.pe_count) * u64::from(self.group.extent_size) * SECTOR_BYTES)
    }

    /// Lays out the label. What the settings do not specify comes from an intact label, from intact headers, or from the metadata.
    fn plan_label(&self, pv: &PhysicalVolume) -> CommandResult<Label> {
        let extents = self.extents(pv);
        let size = self.device.size_bytes();
        if extents.end > size {
            return Err(self.refusal(format!(
                "the PV's extents end at byte {}, but the device has {size} bytes",
                extents.end
            )));
        }

        let reserved =
            pv.bootloader_start().map_or(extents.start, |sector| sector.min(pv.pe_start) * SECTOR_BYTES);
        let known = match self.found {
            Some(found) => found.label.metadata.clone(),
            None => {
                let first = self.find_area(FIRST_AREA_AT..FIRST_AREA_AT + SECTOR_BYTES)?;
                let first = first
                    .unwrap_or(Area { offset: FIRST_AREA_AT, bytes: reserved.saturating_sub(FIRST_AREA_AT) });
                let second = self.find_area(extents.end..size.min(extents.end + SEARCH_BYTES_MAX))?;

                std::iter::once(first).chain(second).collect()
            }
        };

        let PvckSettings { mda_offset, mda_size, mda2_offset, mda2_size, .. } = self.settings;
        let mut metadata: Vec<Area> = Vec::new();

        for (index, (offset, bytes)) in
            [(mda_offset, mda_size), (mda2_offset, mda2_size)].into_iter().enumerate()
        {
            let area = match (offset, bytes, known.get(index)) {
                (Some(0), Some(0), _) | (None, None, None) => continue,
                (Some(offset), Some(bytes), _) => Area { offset, bytes },
                (_, _, Some(known)) => {
                    Area { offset: offset.unwrap_or(known.offset), bytes: bytes.unwrap_or(known.bytes) }
                }
                _ => {
                    return Err(
                        self.refusal(format!("metadata area {} needs both an offset and a size", index + 1))
                    );
                }
            };

            let free_from = metadata.last().map_or(FIRST_AREA_AT, Area::end);
            let is_free = area.offset >= free_from && (area.end() <= reserved || area.offset >= extents.end);
            if !is_free || area.end() > size || area.bytes < METADATA_BYTES_MIN {
                return Err(self.refusal(format!(
                    "a metadata area of {} bytes at offset {} is invalid: it needs at least {METADATA_BYTES_MIN} bytes within the device, from \
                     byte {free_from} on, and outside bytes {reserved} to {}",
                    area.bytes, area.offset, extents.end
                )));
            }

            metadata.push(area);
        }

        let bootloader = Area { offset: reserved, bytes: extents.start - reserved };
        let bootloader = Vec::from_iter((bootloader.bytes > 0).then_some(bootloader));
        let label = Label {
            sector: self.found.map_or(1, |found| found.label.sector),
            uuid: pv.uuid,
            device_bytes: pv.dev_size.saturating_mul(SECTOR_BYTES),
            data: vec![Area { offset: extents.start, bytes: 0 }],
            metadata,
            extension: Some(LabelExtension { version: 0, flags: 0, bootloader }),
        };

        Ok(label.used(true))
    }

    /// Returns the first area whose header is intact and lies within `range`.
    fn find_area(&self, range: Range<u64>) -> CommandResult<Option<Area>> {
        for start in range.clone().step_by(SEARCH_STEP_BYTES as usize) {
            let mut buffer = vec![0; SEARCH_STEP_BYTES.min(range.end - start) as usize];
            self.device.read(start, &mut buffer).map_err(|e| self.refusal(e))?;

            for (sector, offset) in buffer.as_chunks().0.iter().zip((start..).step_by(SECTOR_BYTES as usize))
            {
                let area = Area { offset, bytes: base::bytes::le64(sector, 32).unwrap_or(0) };
                if AreaHeader::decode(sector, &area).is_ok() {
                    return Ok(Some(area));
                }
            }
        }
        Ok(None)
    }

    /// Returns the areas to write. An intact text is preserved until the new one is committed.
    fn targets(&self, label: &Label) -> Vec<CommitTarget> {
        let target = |area: &Area| {
            let old = self.found.and_then(|found| found.areas.iter().find(|old| old.area == *area));
            let protected_text = old.and_then(|old| old.protected_text()).map(|copy| copy.location);
            CommitTarget { device: 0, area: *area, protected_text }
        };
        label.metadata.iter().map(target).collect()
    }
}
