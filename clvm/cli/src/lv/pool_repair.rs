//! `lvconvert --repair` of a thin pool.
//!
//! As in lvm2, `thin_repair` rebuilds the metadata into the spare LV, which then replaces the metadata LV. The old metadata is never
//! written, and stays available as a visible LV. An inactive LV has no block device, so `thin_repair` works on temporary copies.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clvm_api::store::inactive_lv::InactiveLv;
use clvm_api::store::{Device, LvmConf};
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::VgChangeError;
use clvm_formats::volume::convert::{images, is_placeholder};
use clvm_formats::volume::pool_convert::{adopt_spare, fit_spare, thin_pool};
use clvm_formats::volume::remove::SPARE_LV_NAME;

use super::layout_options::with_policy;
use crate::error::{CommandError, CommandResult};
use crate::inventory::Inventory;
use crate::session::CommandSession;

/// The size of each read and write of a copy.
const COPY_BYTES: usize = 1 << 20;
/// The magic number at offset 32 of a pool's superblock.
const SUPERBLOCK_MAGIC: u64 = 27_022_010;

/// Why the metadata could not be rebuilt.
#[derive(Debug, thiserror::Error)]
enum RepairError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("cannot run {0}: {1}; install thin-provisioning-tools, or set global/thin_repair_executable")]
    Start(String, io::Error),
    #[error("thin_repair failed ({0}): {1}")]
    Failed(std::process::ExitStatus, String),
    #[error("thin_repair found no metadata to recover")]
    NoSuperblock,
    #[error("another node changed the metadata during the repair")]
    Changed,
    #[error(
        "the images of {0} differ after byte {1}; swap it out with lvconvert --swapmetadata, activate it, and run thin_repair"
    )]
    ImagesDiffer(String, u64),
}

/// A private directory, which is removed on drop.
struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // A leftover directory only takes space.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Repairs a pool's metadata. The caller holds the VG's lock.
///
/// # Errors
/// The pool is active, or the metadata cannot be rebuilt. The pool is then unchanged.
pub fn run(
    session: &mut CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    name: &str,
) -> CommandResult {
    if session.args.has("usepolicies") {
        return Err(session.usage_error("--usepolicies does not apply to the repair of a thin pool."));
    }

    super::pool::check_inactive(inventory, group, name, "repair")?;
    let pvs: Vec<&str> = session.args.operands[1..].iter().map(String::as_str).collect();
    let choice = session.pv_selection(group, &pvs)?;
    let prepared = with_policy(session, group, |group, context| fit_spare(group, &choice, context))?;
    let (next, backup) = adopt_spare(&prepared, name)?;
    let next = super::pool::with_spare(session, &next, &choice);

    session.check_change(inventory, Some(group), Some(&next))?;
    if session.is_test() {
        return Ok(());
    }

    // The spare must be allocated on disk before anything is written to it.
    if prepared != *group {
        session.commit(inventory, Some(group), Some(&prepared))?;
    }

    let inventory = session.scan_inventory()?;
    let path = format!("{}/{name}", group.name);
    let group = session.find_vg(&inventory, &group.name)?;
    if group.lvs != prepared.lvs {
        return Err(CommandError::failed(format!(
            "VG {} was changed during the repair. Run the command again.",
            group.name
        )));
    }

    let pool = thin_pool(group, name).ok_or_else(|| VgChangeError::NoPool(path.clone()))?;
    let transaction_id = rebuild(session, &inventory, group, &pool.metadata).map_err(|e| {
        CommandError::failed(format!(
            "Repair of thin metadata volume of thin pool {path} failed: {e}. Manual repair required!"
        ))
    })?;

    if transaction_id != pool.transaction_id
        && (pool.messages.is_empty() || transaction_id.checked_add(1) != Some(pool.transaction_id))
    {
        session.warn(&format!("WARNING: Transaction id {} from pool \"{path}\" does not match repaired transaction id {transaction_id}.", pool.transaction_id));
    }

    session.commit(&inventory, Some(group), Some(&next))?;
    session.warn(&format!("WARNING: LV {}/{backup} holds a backup of the unrepaired metadata. Use lvremove when no longer required.", group.name));
    Ok(())
}

/// Rebuilds the metadata of the LV `metadata` into the spare LV. Returns the transaction ID of the result.
fn rebuild(
    session: &CommandSession<'_, '_>,
    inventory: &Inventory,
    group: &VolumeGroup,
    metadata: &str,
) -> Result<u64, RepairError> {
    let old = open_metadata(inventory, group, metadata)?;
    let spare = InactiveLv::new(&inventory.scan, group, SPARE_LV_NAME)?;
    let parent = session.t.root.join("/var/tmp");
    fs::create_dir_all(&parent)?;

    let path = parent.join(format!("plinth-thin-repair-{}", Uuid::random(&mut reactor::SystemEntropy)));
    DirBuilder::new().mode(0o700).create(&path)?;

    let dir = ScratchDir(path);
    let input = dir.0.join("damaged");
    let output = dir.0.join("repaired");
    File::create(&input)?.set_len(old.size_bytes())?;
    File::create(&output)?.set_len(spare.size_bytes())?;

    let before = superblock(&old)?;
    copy(&old, &*clvm_api::store::open(&input)?)?;
    run_thin_repair(&session.conf, &input, &output)?;

    let repaired = clvm_api::store::open(&output)?;
    let head = superblock(&*repaired)?;

    // A pool would take metadata that starts with zeroes for new, and reuse all data blocks.
    if base::bytes::le64(&head, 32) != Some(SUPERBLOCK_MAGIC) {
        return Err(RepairError::NoSuperblock);
    }

    copy(&*repaired, &spare)?;
    if superblock(&old)? != before {
        return Err(RepairError::Changed);
    }

    base::bytes::le64(&head, 48).ok_or(RepairError::NoSuperblock)
}

/// Opens a pool's metadata LV. For a raid1, opens one image. Only an active raid knows which images are current, so all must be
/// identical.
fn open_metadata<'i>(
    inventory: &'i Inventory,
    group: &VolumeGroup,
    name: &str,
) -> Result<InactiveLv<'i>, RepairError> {
    let open = |name: &str| InactiveLv::new(&inventory.scan, group, name);
    if group.lv(name).and_then(|lv| lv.segments.first()).is_none_or(|segment| segment.type_name() != "raid1")
    {
        return Ok(open(name)?);
    }

    let mut images =
        images(group, name).into_iter().filter(|image| !group.lv(image).is_some_and(is_placeholder));
    let first = open(images.next().unwrap_or(name))?;
    let mut expected = vec![0; COPY_BYTES];
    let mut actual = vec![0; COPY_BYTES];

    for image in images {
        let other = open(image)?;
        for offset in (0..first.size_bytes()).step_by(COPY_BYTES) {
            let len = (first.size_bytes() - offset).min(COPY_BYTES as u64) as usize;
            first.read(offset, &mut expected[..len])?;
            other.read(offset, &mut actual[..len])?;

            if expected[..len] != actual[..len] {
                return Err(RepairError::ImagesDiffer(name.to_owned(), offset));
            }
        }
    }

    Ok(first)
}

fn superblock(device: &dyn Device) -> io::Result<[u8; 512]> {
    let mut sector = [0; 512];
    device.read(0, &mut sector).map(|()| sector)
}

fn copy(from: &dyn Device, to: &dyn Device) -> io::Result<()> {
    let mut buffer = vec![0; COPY_BYTES];
    for offset in (0..from.size_bytes()).step_by(COPY_BYTES) {
        let piece = &mut buffer[..(from.size_bytes() - offset).min(COPY_BYTES as u64) as usize];
        from.read(offset, piece)?;
        to.write(offset, piece)?;
    }
    to.flush()
}

fn run_thin_repair(conf: &LvmConf, input: &Path, output: &Path) -> Result<(), RepairError> {
    let program = conf.text("global/thin_repair_executable");
    let options = conf.list("global/thin_repair_options").into_iter().filter(|option| !option.is_empty());
    let result = Command::new(&program)
        .args(options)
        .arg("-i")
        .arg(input)
        .arg("-o")
        .arg(output)
        .stdin(Stdio::null())
        .output();

    let result = result.map_err(|e| RepairError::Start(program, e))?;
    if result.status.success() {
        Ok(())
    } else {
        Err(RepairError::Failed(result.status, String::from_utf8_lossy(&result.stderr).trim().to_owned()))
    }
}
