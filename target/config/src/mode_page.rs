//! Mode pages set by the administrator, and the write cache setting, which is a bit in the caching page.

use std::fmt;

use super::error::MgmtError;
use super::lun_spec::ModePage;
use super::strtol::strtol;

/// Maximum size of a mode page.
const BYTES_MAX: usize = 1024;
const PAGE_MAX: u8 = 0x3f;
const CACHING_PAGE: u8 = 8;
/// tgt's caching page: write cache on, multiplication factor off, no prefetch limits.
const CACHING: [u8; 18] = [0x14, 0, 0xff, 0xff, 0, 0, 0xff, 0xff, 0xff, 0xff, 0x80, 0x14, 0, 0, 0, 0, 0, 0];
/// Write cache enable, in the first byte of the caching page.
const WCE: u8 = 0x04;

impl ModePage {
    /// Parses `page:subpage:length:byte:byte...`. Omitted bytes are 0.
    pub(super) fn parse(text: &str) -> Result<ModePage, MgmtError> {
        let invalid = |reason: &str| MgmtError::invalid(format!("mode_page={text}: {reason}"));
        let mut numbers = text.split(':').map(strtol);
        let mut next = |max: i64, range_error: &str| {
            let n = numbers.next().ok_or_else(|| invalid("expected page:subpage:length:bytes"))?;
            (0..=max).contains(&n).then_some(n).ok_or_else(|| invalid(range_error))
        };

        let page = next(i64::from(PAGE_MAX), "the page code must be less than 0x40")? as u8;
        let subpage = next(0xff, "the subpage code must be from 0 to 255")? as u8;
        let length = next(BYTES_MAX as i64, "the page is too long")? as usize;
        let mut data = Vec::with_capacity(length);

        for n in numbers {
            data.push(u8::try_from(n).map_err(|_| invalid("each byte must be from 0 to 255"))?);
        }

        if data.len() > length {
            return Err(invalid("more bytes than the specified length"));
        }

        data.resize(length, 0);
        Ok(ModePage { page, subpage, data })
    }

    /// Whether the page is within the limits that [`Self::parse`] enforces.
    pub(super) fn is_within_limits(&self) -> bool {
        self.page <= PAGE_MAX && self.data.len() <= BYTES_MAX
    }

    /// The page and subpage codes. A later page with the same codes replaces this one.
    pub fn code(&self) -> (u8, u8) {
        (self.page, self.subpage)
    }

    /// Returns the caching page from `given`, or the default caching page, with its write cache bit set from the boolean text `on`.
    pub(super) fn write_cache(on: &str, given: &[ModePage]) -> Result<ModePage, MgmtError> {
        let on = base::parse_bool(on).ok_or_else(|| MgmtError::invalid("write-cache must be on or off"))?;
        Ok(Self::with_write_cache(on, given))
    }

    /// The caching page of `given`, or else the default one, with the write cache on or off.
    pub(super) fn with_write_cache(on: bool, given: &[ModePage]) -> ModePage {
        let mut page =
            given.iter().find(|p| p.code() == (CACHING_PAGE, 0)).cloned().unwrap_or_else(Self::caching);
        if let Some(first) = page.data.first_mut() {
            *first = if on { *first | WCE } else { *first & !WCE };
        }
        page
    }

    /// The default caching page.
    fn caching() -> ModePage {
        ModePage { page: CACHING_PAGE, subpage: 0, data: CACHING.to_vec() }
    }

    /// Returns the page to set in order to undo this one. `given` holds the pages that were set before. `None` if the only way to undo
    /// the change is to recreate the LUN.
    pub fn before(&self, given: &[ModePage]) -> Option<ModePage> {
        let old = given.iter().find(|p| p.code() == self.code()).cloned();
        old.or_else(|| Some(Self::caching()).filter(|page| page.code() == self.code()))
    }
}

/// Formats the page in the syntax of [`ModePage::parse`].
impl fmt::Display for ModePage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}", self.page, self.subpage, self.data.len())?;
        self.data.iter().try_for_each(|byte| write!(f, ":{byte:#x}"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn mode_pages_are_parsed_and_formatted() {
        let page = ModePage::parse("8:0:3:0x10:1").unwrap();
        assert_eq!(page, ModePage { page: 8, subpage: 0, data: vec![0x10, 1, 0] });
        assert_eq!(page.to_string(), "8:0:3:0x10:0x1:0x0");

        for invalid in ["8:0", "8:0:1:1:1", "8:0:1:256", "64:0:0", "8:0:70000"] {
            assert!(ModePage::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn write_cache_setting_maps_to_caching_page_bit() {
        assert_eq!(ModePage::write_cache("off", &[]).unwrap().data.first(), Some(&0x10));
        assert_eq!(ModePage::write_cache("on", &[]).unwrap().data, CACHING);

        let given = ModePage { page: 8, subpage: 0, data: vec![0x05] };
        let off = ModePage::write_cache("no", std::slice::from_ref(&given)).unwrap();
        assert_eq!(off.data, [0x01]);
        assert_eq!(off.before(std::slice::from_ref(&given)), Some(given));
        assert_eq!(off.before(&[]), Some(ModePage::caching()));
        assert_eq!(ModePage { page: 1, subpage: 0, data: vec![] }.before(&[]), None);
        assert!(ModePage::write_cache("zork", &[]).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_text_round_trips_or_is_rejected(text in ".{0,80}") {
            if let Ok(page) = ModePage::parse(&text) {
                prop_assert_eq!(ModePage::parse(&page.to_string()), Ok(page));
            }
        }
    }
}
