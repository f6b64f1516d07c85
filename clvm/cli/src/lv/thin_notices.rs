//! The messages that lvm2 prints about thin pools when device-mapper is available.

use clvm_formats::metadata::VolumeGroup;
use clvm_formats::metadata::vg::SegmentKind;

use crate::inventory::VgView;
use crate::session::CommandSession;
use crate::units::Units;

/// The maximum number of chunks in a pool: the maximum size of a metadata volume, divided by 64 bytes per chunk mapping.
const CHUNKS_MAX: u64 = 255 * ((1 << 14) - 64) * 4096 / 64;

/// Prints the maximum size of a pool with this chunk size.
pub fn print_max_pool_size(session: &mut CommandSession<'_, '_>, group: &VolumeGroup, pool: &str) {
    if let Some(SegmentKind::ThinPool(pool)) = first_segment_kind(group, pool) {
        let units = Units::default_units();
        let chunk = u64::from(pool.chunk_size);
        let (chunk, max_size) = (units.long(chunk), units.long(chunk * CHUNKS_MAX));
        session.print_message(&format!(
            "Thin pool volume with chunk size {chunk} can address at most {max_size} of data."
        ));
    }
}

/// Warns about over-provisioning if `lv` is a thin volume or a pool.
pub fn warn_overprovisioned(session: &mut CommandSession<'_, '_>, group: &VolumeGroup, lv: &str) {
    let pool_name = match first_segment_kind(group, lv) {
        Some(SegmentKind::Thin(thin)) => thin.pool.as_str(),
        Some(SegmentKind::ThinPool(_)) => lv,
        _ => return,
    };

    let extent = u64::from(group.extent_size);
    let sectors = |lv: &clvm_formats::metadata::LogicalVolume| u64::from(lv.extents()) * extent;

    // The total size of the selected pools, and the total virtual size of their volumes.
    let sums = |is_selected: &dyn Fn(&str) -> bool| {
        let mut sums = (0, 0);
        for lv in &group.lvs {
            match lv.kind() {
                Some(SegmentKind::ThinPool(_)) if is_selected(&lv.name) => sums.0 += sectors(lv),
                Some(SegmentKind::Thin(thin)) if is_selected(&thin.pool) => sums.1 += sectors(lv),
                _ => {}
            }
        }

        sums
    };

    let (pool_size, virtual_size) = sums(&|pool| pool == pool_name);
    if virtual_size <= pool_size {
        return;
    }

    let (pool_size, virtual_size) = sums(&|_| true);
    if virtual_size <= pool_size {
        return;
    }

    // The daemon also falls back to lvm.conf if the profile is unusable.
    let conf = session.conf.for_volume(group, group.lv(pool_name)).unwrap_or_else(|_| session.conf.clone());
    let percent = |name: &str, default: u64| conf.text(name).parse().unwrap_or(default);
    let has_no_threshold = percent("activation/thin_pool_autoextend_threshold", 100) > 99;
    let has_no_increment = percent("activation/thin_pool_autoextend_percent", 20) == 0;
    let view = VgView::of(group);
    let total = view.sectors(view.extents());

    let free = view.sectors(view.free());
    let (other_limit, size) = if total < virtual_size {
        (" and the size of whole volume group", total)
    } else if free < virtual_size {
        (if free == 0 { "" } else { " and the amount of free space in volume group" }, free)
    } else if has_no_threshold || has_no_increment {
        ("", pool_size)
    } else {
        return;
    };

    let units = Units::default_units();
    let size = if size == 0 { "no free space in volume group".to_owned() } else { units.long(size) };
    let is_pool = |lv: &&clvm_formats::metadata::LogicalVolume| {
        matches!(first_segment_kind(group, &lv.name), Some(SegmentKind::ThinPool(_)))
    };
    let pools = if group.lvs.iter().filter(is_pool).count() > 1 {
        "pools".to_owned()
    } else {
        format!("pool {}/{pool_name}", group.name)
    };

    session.warn(&format!(
        "WARNING: Sum of all thin volume sizes ({}) exceeds the size of thin {pools}{other_limit} ({size}).",
        units.long(virtual_size)
    ));

    if has_no_threshold || has_no_increment {
        session.print_message(
            "WARNING: You have not turned on protection against thin pools running out of space.",
        );
    }

    if has_no_threshold {
        session.print_message(
            "WARNING: Set activation/thin_pool_autoextend_threshold below 100 to trigger automatic extension of thin pools before they get \
             full.",
        );
    }

    if has_no_increment {
        session.print_message(
            "WARNING: Set activation/thin_pool_autoextend_percent above 0 to specify by how much to extend thin pools reaching the threshold.",
        );
    }
}

fn first_segment_kind<'g>(group: &'g VolumeGroup, lv: &str) -> Option<&'g SegmentKind> {
    group.lv(lv)?.kind()
}
