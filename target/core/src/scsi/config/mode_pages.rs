//! Mode pages (SPC-4 7.5, SBC-3 6.5): their values, and which bits may change.
//!
//! Three bits reflect the LUN's state: WCE, SWP and D_SENSE. All others are fixed, or configured manually (tgt's `mode_page`).

use crate::scsi::config::{ConfigError, LuChange, ModePage};
use crate::scsi::{LuConfig, LuKind};

/// PAGE CODE and SUBPAGE CODE.
pub(crate) type PageId = (u8, u8);

pub(crate) const CACHING: PageId = (0x08, 0x00);
pub(crate) const CONTROL: PageId = (0x0a, 0x00);

const WCE: u8 = 0x04;
const D_SENSE: u8 = 0x04;
const SWP: u8 = 0x08;

/// Read-write error recovery: no reallocation and no retries.
const ERROR_RECOVERY: [u8; 10] = [0; 10];
const DISCONNECT_RECONNECT: [u8; 14] = [0; 14];
/// No prefetch limits, no cache segments.
const CACHING_VALUES: [u8; 18] = [0, 0, 0xff, 0xff, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0];
/// TST 0: one task set for all nexuses. QUEUE ALGORITHM MODIFIER 1: unrestricted reordering. TAS 1: commands that another nexus
/// aborts get a status.
const CONTROL_VALUES: [u8; 10] = [0, 0x10, 0, 0x40, 0, 0, 0xff, 0xff, 0, 0];
/// Control extension: no timestamp, no implicit priorities, and the maximum sense data length (252 bytes).
const CONTROL_EXTENSION: [u8; 28] = {
    let mut v = [0; 28];
    v[2] = 252;
    v
};
/// Informational exceptions: DEXCPT is set, because there are no exceptions to report.
const EXCEPTIONS: [u8; 10] = [0x08, 0, 0, 0, 0, 0, 0, 0, 0, 0];

const DISK_PAGES: &[(PageId, &[u8])] = &[
    ((0x01, 0x00), &ERROR_RECOVERY),
    ((0x02, 0x00), &DISCONNECT_RECONNECT),
    (CACHING, &CACHING_VALUES),
    (CONTROL, &CONTROL_VALUES),
    ((0x0a, 0x01), &CONTROL_EXTENSION),
    ((0x1c, 0x00), &EXCEPTIONS),
];
const CONTROLLER_PAGES: &[(PageId, &[u8])] = &[
    ((0x02, 0x00), &DISCONNECT_RECONNECT),
    (CONTROL, &CONTROL_VALUES),
    ((0x0a, 0x01), &CONTROL_EXTENSION),
    ((0x1c, 0x00), &EXCEPTIONS),
];

fn built_in(kind: LuKind) -> &'static [(PageId, &'static [u8])] {
    match kind {
        LuKind::Disk => DISK_PAGES,
        LuKind::Controller => CONTROLLER_PAGES,
    }
}

/// Which values of the pages to return (SPC-4 6.11.1, PC field).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PageControl {
    Current,
    Changeable,
    Default,
}

/// The configurations that a LUN's pages reflect.
#[derive(Clone, Copy)]
pub(crate) struct ModeValues<'a> {
    pub(crate) config: &'a LuConfig,
    /// The configuration before any MODE SELECT.
    pub(crate) defaults: &'a LuConfig,
}

/// All pages of the LUN, in ascending order.
pub(crate) fn list(lun: ModeValues<'_>) -> Vec<PageId> {
    let mut ids: Vec<PageId> = built_in(lun.config.kind).iter().map(|p| p.0).collect();
    ids.extend(lun.config.mode_pages.iter().map(|p| (p.page, p.subpage)));
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// The parameters of a page, without its header.
pub(crate) fn parameters(lun: ModeValues<'_>, id: PageId, values: PageControl) -> Option<Vec<u8>> {
    let custom = lun.config.mode_pages.iter().find(|p| (p.page, p.subpage) == id);
    let mut data = match custom {
        Some(page) => page.data.clone(),
        None => built_in(lun.config.kind).iter().find(|p| p.0 == id)?.1.to_vec(),
    };

    let c = if values == PageControl::Default { lun.defaults } else { lun.config };
    if values == PageControl::Changeable {
        data.fill(0);
    }

    let on = |flag: bool| values == PageControl::Changeable || flag;
    let mut put = |at: usize, mask: u8, flag: bool| {
        if let Some(byte) = data.get_mut(at) {
            *byte = (*byte & !mask) | if flag { mask } else { 0 };
        }
    };

    match id {
        CACHING => put(0, WCE, on(c.write_cache)),
        CONTROL => {
            put(0, D_SENSE, on(c.descriptor_sense));
            put(2, SWP, on(c.swp));
        }
        _ => {}
    }

    Some(data)
}

/// A page with its header (SPC-4 7.5.7).
pub(crate) fn page(lun: ModeValues<'_>, id: PageId, values: PageControl) -> Option<Vec<u8>> {
    let data = parameters(lun, id, values)?;
    let mut out = if id.1 == 0 {
        vec![id.0, data.len() as u8]
    } else {
        let [a, b] = (data.len() as u16).to_be_bytes();
        vec![0x40 | id.0, id.1, a, b]
    };

    out.extend_from_slice(&data);
    Some(out)
}

/// Why a page's parameters were rejected: a wrong length, or the byte and bit that must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ModePageError {
    Length,
    Bit(usize, u8),
}

/// Validates a page's new parameters, and adds their effect to `into`.
pub(crate) fn change(
    lun: ModeValues<'_>,
    id: PageId,
    new: &[u8],
    into: &mut LuChange,
) -> Result<(), ModePageError> {
    let (current, mask) =
        match (parameters(lun, id, PageControl::Current), parameters(lun, id, PageControl::Changeable)) {
            (Some(current), Some(mask)) if current.len() == new.len() => (current, mask),
            _ => return Err(ModePageError::Length),
        };

    for (at, ((new, old), mask)) in new.iter().zip(&current).zip(&mask).enumerate() {
        let forbidden = (new ^ old) & !mask;
        if forbidden != 0 {
            return Err(ModePageError::Bit(at, forbidden.ilog2() as u8));
        }
    }

    let bit = |at: usize, mask: u8| new.get(at).map(|b| b & mask != 0);
    match id {
        CACHING => into.write_cache = bit(0, WCE),
        CONTROL => {
            into.descriptor_sense = bit(0, D_SENSE);
            into.swp = bit(2, SWP);
        }
        _ => {}
    }

    Ok(())
}

/// Maximum number of manually configured pages.
pub(crate) const CUSTOM_PAGES_MAX: usize = 32;

/// Validates a manually configured page.
pub(crate) fn check(p: &ModePage) -> Result<(), ConfigError> {
    let page = p.page;
    let subpage = p.subpage;
    let refuse = |reason| Err(ConfigError::ModePage { page, subpage, reason });

    if page == 0 || page >= 0x3f || subpage == 0xff {
        return refuse("the page code must be 1 to 62 and the subpage code 0 to 254");
    }
    if p.data.len() > 255 {
        return refuse("the page must not exceed 255 bytes");
    }

    match DISK_PAGES.iter().find(|b| b.0 == (page, subpage)) {
        Some((_, b)) if b.len() != p.data.len() => {
            refuse("the length differs from the standard length of this page")
        }
        _ => Ok(()),
    }
}

/// Adopts WCE, SWP and D_SENSE if a manually configured page contains them.
pub(crate) fn adopt(config: &mut LuConfig, p: &ModePage) {
    let bit = |at: usize, mask: u8| p.data.get(at).is_some_and(|b| b & mask != 0);
    match (p.page, p.subpage) {
        CACHING => config.write_cache = bit(0, WCE),
        CONTROL => {
            config.descriptor_sense = bit(0, D_SENSE);
            config.swp = bit(2, SWP);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_code_and_standard_length_are_checked() {
        let is_valid = |page, len| check(&ModePage { page, subpage: 0, data: vec![0; len] }).is_ok();

        assert!(is_valid(0x1c, 10));
        assert!(!is_valid(0, 0) && !is_valid(63, 0) && !is_valid(8, 1));
    }
}
