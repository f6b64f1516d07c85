//! Creates, imports and grows a share's volume group and file system.

use anyhow::{Context as _, Result};
use clvm_api::helper::{
    Activate, ActivationMode, ChangeSingleVolume, Deactivate, SingleVolumeChange, Volumes,
};
use clvm_cli::admin::perform;
use tool::Terminal;

use crate::layout::Layout;

/// A request outlives the command that has sent it, so the repeated command must not overlap with it.
const LOCK_PATH: &str = "/run/plinth/share-format.lock";

/// Changes the volume group, and then runs `action` on the volume while no other node can use it.
fn prepare(
    t: &Terminal<'_>,
    layout: &Layout,
    change: SingleVolumeChange,
    action: impl FnOnce(&str) -> Result<()>,
) -> Result<()> {
    let root = &t.root;
    let _lock =
        runtime::service::lock::acquire(&root.join(LOCK_PATH)).context("a share is still being formatted")?;

    let lvm = layout.lvm();
    let volumes = Volumes { group: lvm.group.clone(), volume: Some(lvm.volume.clone()) };
    perform(root, ChangeSingleVolume { layout: lvm, change })?;
    perform(
        root,
        Activate { volumes: volumes.clone(), mode: ActivationMode::Exclusive, allows_partial: false },
    )?;

    let result = action(&layout.device());
    let deactivated = perform(root, Deactivate { volumes });
    result.and(deactivated.map_err(Into::into))
}

pub fn format(t: &Terminal<'_>, layout: &Layout, lock_table: &str, journals: u32) -> Result<()> {
    prepare(t, layout, SingleVolumeChange::Create, |device| {
        gfs2_cli::admin::create(t, device, lock_table, journals)
    })
}

pub fn import(t: &Terminal<'_>, layout: &Layout, lock_table: &str) -> Result<()> {
    prepare(t, layout, SingleVolumeChange::ImportCopy, |device| {
        gfs2_cli::admin::relabel(t, device, lock_table)
    })
}

pub fn grow(t: &Terminal<'_>, layout: &Layout) -> Result<()> {
    perform(&t.root, ChangeSingleVolume { layout: layout.lvm(), change: SingleVolumeChange::Grow })?;
    gfs2_cli::admin::grow(t, &layout.device())
}
