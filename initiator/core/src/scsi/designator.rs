//! Recognizes designators that identify a LUN uniquely without an IEEE company ID.
//!
//! Plinth's target has no company ID, so it uses a hash of the LUN's SCSI ID as the NAA name. The SCSI ID is either unique to the
//! installation, or set by the administrator to the same value on all paths to one disk. However, the administrator may also have kept
//! tgt's default SCSI ID, which every host derives from the target ID and LUN. Different disks then have the same NAA name.

use sha2::{Digest, Sha256};

/// Returns the NAA name that Plinth's target derives from `id`.
fn naa_of(id: &[u8]) -> [u8; 16] {
    let mut hash = Sha256::new();
    for part in [b"naa".as_slice(), id] {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }

    let mut naa = [0; 16];
    for (to, from) in naa.iter_mut().zip(hash.finalize()) {
        *to = from;
    }

    (naa[0], naa[1], naa[2]) = (0x60, 0, 0);
    naa[3] &= 0x0f;
    naa
}

/// Whether `naa` is derived from the LUN's T10 designator, and that designator is not a mere counter.
pub(crate) fn is_name_derived(naa: &[u8], t10: &[u8]) -> bool {
    // The vendor comes first (SPC-4 7.8.6.4).
    let Some(id) = t10.get(8..).filter(|id| !id.is_empty()) else { return false };
    naa == naa_of(id) && !is_counter(&String::from_utf8_lossy(id))
}

/// Whether a name is a counter that every host assigns in sequence: a plain number, or a number as written by tgt (`IET
/// 00010001`, `beaf11`) or qemu (`QM00001`).
pub fn is_counter(name: &str) -> bool {
    const DIGITS_MAX: usize = 15;

    let name = name.trim();
    let (number, radix) = match name.strip_prefix("IET") {
        Some(number) => (number.trim_start(), 16),
        None => (["beaf", "QM"].iter().find_map(|p| name.strip_prefix(p)).unwrap_or(name), 10),
    };

    number.len() <= DIGITS_MAX && number.chars().all(|c| c.is_digit(radix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn naa_derived_from_scsi_id_matches_plinth_target() {
        let hex = |naa: [u8; 16]| base::hex::encode(&naa);
        assert_eq!(hex(naa_of(b"SAMEID1")), "60000000a9b9730f897e093482c6815d");

        let is_derived =
            |id: &str| is_name_derived(&naa_of(id.as_bytes()), format!("IET     {id}").as_bytes());
        assert!(is_derived("SAMEID1") && is_derived("IET     0123456789abcdef"));
        assert!(!is_derived("IET     00010001") && !is_derived("") && !is_derived("12"));
        assert!(!is_name_derived(&naa_of(b"SAMEID1"), b"IET     SAMEID2"));
    }

    #[test]
    fn default_serial_numbers_are_not_treated_as_unique() {
        for name in ["", "1", "0000", "beaf11", "beaf1234", "QM00001", "IET     0001000a"] {
            assert!(is_counter(name), "{name}");
        }
        for name in ["SAME1", "cafe", "shared-disk", "9876543210987654", "IET     89abcdef01234567"] {
            assert!(!is_counter(name), "{name}");
        }
    }
}
