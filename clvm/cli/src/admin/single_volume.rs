//! Clustered groups that have one disk, and one volume that fills it. Each function resumes an interrupted call.

use clvm_api::helper::{GroupSummary, SingleVolume, SingleVolumeChange};
use tool::Terminal;

use super::queries::{inspect_group, list_groups};
use super::session::Rules;
use crate::error::{CommandError, CommandResult};

pub fn change(t: &mut Terminal<'_>, layout: &SingleVolume, change: &SingleVolumeChange) -> CommandResult {
    let existing = list_groups(t)?.into_iter().find(|group| group.name == layout.group);
    let has_tag = |tag: &String| existing.as_ref().is_some_and(|group| group.tags.contains(tag));
    let is_local = existing.as_ref().is_some_and(|group| group.locking.is_none());

    match change {
        SingleVolumeChange::Create if has_tag(&layout.tag) => create_volume(t, layout),
        SingleVolumeChange::Grow if has_tag(&layout.tag) => grow(t, layout),
        SingleVolumeChange::ImportCopy if has_tag(&layout.tag) => Ok(()),
        SingleVolumeChange::Create if existing.is_none() => {
            // Without `yes`, this refuses a disk that has a signature.
            let rules = Rules::of("vgcreate").with("clustered", "y").with("addtag", &layout.tag);
            rules.on(&layout.group).on(&layout.disk).apply(t)?;
            create_volume(t, layout)
        }
        SingleVolumeChange::ImportCopy
            if existing.is_none() || is_local && is_copy(existing.as_ref(), layout) =>
        {
            import_copy(t, layout)
        }
        _ if existing.is_none() => {
            Err(CommandError::failed(format!("Volume group {} not found.", layout.group)))
        }
        _ => Err(CommandError::failed(format!("Another volume group is already called {}.", layout.group))),
    }
}

/// Whether the group has the tag of another such group, as it does after an interrupted import.
fn is_copy(group: Option<&GroupSummary>, layout: &SingleVolume) -> bool {
    let kind = |tag: &str| tag.split_once('=').map(|(kind, _)| kind.to_owned());

    group.is_some_and(|group| {
        group.tags.iter().any(|tag| kind(tag).is_some() && kind(tag) == kind(&layout.tag))
    })
}

fn create_volume(t: &mut Terminal<'_>, layout: &SingleVolume) -> CommandResult {
    if inspect_group(t, &layout.group)?.volumes.iter().any(|volume| volume.name == layout.volume) {
        return Ok(());
    }

    Rules::of("lvcreate")
        .with("name", &layout.volume)
        .with("extents", "100%FREE")
        .with("activate", "n")
        .with("zero", "n")
        .with("setautoactivation", "n")
        .on(&layout.group)
        .apply(t)
}

fn grow(t: &mut Terminal<'_>, layout: &SingleVolume) -> CommandResult {
    Rules::of("pvresize").on(&layout.disk).apply(t)?;
    if inspect_group(t, &layout.group)?.free_bytes == 0 {
        return Ok(());
    }

    let volume = format!("{}/{}", layout.group, layout.volume);
    Rules::of("lvextend").with("extents", "+100%FREE").on(&volume).apply(t)
}

fn import_copy(t: &mut Terminal<'_>, layout: &SingleVolume) -> CommandResult {
    // `yes` confirms that the disk is a copy which no other node uses.
    Rules::of("vgimportclone")
        .flag("yes", true)
        .with("basevgname", &layout.group)
        .on(&layout.disk)
        .apply(t)?;

    // The tag comes last, because it marks the import as complete.
    Rules::of("vgchange").with("clustered", "y").with("addtag", &layout.tag).on(&layout.group).apply(t)
}
