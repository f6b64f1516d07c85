//! Sense data in both formats (SPC-4 4.5).

use std::fmt;

use crate::scsi::big_endian::{be16, be32, be64, u8_at};

/// Sense keys (SPC-4 table 43).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum SenseKey {
    #[default]
    NoSense,
    RecoveredError,
    NotReady,
    MediumError,
    HardwareError,
    IllegalRequest,
    UnitAttention,
    DataProtect,
    BlankCheck,
    VendorSpecific,
    CopyAborted,
    AbortedCommand,
    Reserved,
    VolumeOverflow,
    Miscompare,
    Completed,
}

impl SenseKey {
    const ALL: [SenseKey; 16] = [
        SenseKey::NoSense,
        SenseKey::RecoveredError,
        SenseKey::NotReady,
        SenseKey::MediumError,
        SenseKey::HardwareError,
        SenseKey::IllegalRequest,
        SenseKey::UnitAttention,
        SenseKey::DataProtect,
        SenseKey::BlankCheck,
        SenseKey::VendorSpecific,
        SenseKey::CopyAborted,
        SenseKey::AbortedCommand,
        SenseKey::Reserved,
        SenseKey::VolumeOverflow,
        SenseKey::Miscompare,
        SenseKey::Completed,
    ];
}

/// Parsed sense data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sense {
    /// SENSE KEY.
    pub key: SenseKey,
    /// ADDITIONAL SENSE CODE in the high byte, its QUALIFIER in the low one.
    pub asc: u16,
    /// INFORMATION, if valid. For a medium error, it is the logical block address.
    pub information: Option<u64>,
    /// Whether the error concerns an earlier command that has already completed. The current command was not executed (SPC-4
    /// 4.5.7).
    pub deferred: bool,
}

impl Sense {
    /// Parses sense data. Data that is too short, or has a response code that SPC-4 does not define, gives NO SENSE.
    pub fn parse(b: &[u8]) -> Sense {
        let code = u8_at(b, 0).unwrap_or(0) & 0x7f;
        match code {
            0x70 | 0x71 => parse_fixed_format(b, code == 0x71),
            0x72 | 0x73 => parse_descriptor_format(b, code == 0x73),
            _ => Sense::default(),
        }
    }

    /// Returns the ADDITIONAL SENSE CODE without its qualifier.
    pub fn code(&self) -> u8 {
        (self.asc >> 8) as u8
    }
}

fn key(b: &[u8], at: usize) -> SenseKey {
    SenseKey::ALL[usize::from(u8_at(b, at).unwrap_or(0) & 0x0f)]
}

/// Parses the fixed format (SPC-4 4.5.3).
fn parse_fixed_format(b: &[u8], deferred: bool) -> Sense {
    let valid = b[0] & 0x80 != 0;

    // The ADDITIONAL SENSE LENGTH may be too short to include the code.
    let has_code = u8_at(b, 7).unwrap_or(0) >= 6;
    Sense {
        key: key(b, 2),
        asc: if has_code { be16(b, 12).unwrap_or(0) } else { 0 },
        information: be32(b, 3).filter(|_| valid).map(u64::from),
        deferred,
    }
}

/// Parses the descriptor format (SPC-4 4.5.2).
fn parse_descriptor_format(b: &[u8], deferred: bool) -> Sense {
    let mut sense = Sense { key: key(b, 1), asc: be16(b, 2).unwrap_or(0), information: None, deferred };
    let end = (8 + usize::from(u8_at(b, 7).unwrap_or(0))).min(b.len());
    let mut rest = b.get(8..end).unwrap_or(&[]);
    while let [kind, len, ..] = *rest {
        // The information descriptor, with its VALID bit.
        if kind == 0 && u8_at(rest, 2).is_some_and(|v| v & 0x80 != 0) {
            sense.information = be64(rest, 4);
        }
        rest = rest.get(2 + usize::from(len)..).unwrap_or(&[]);
    }

    sense
}

impl fmt::Display for Sense {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:02x}h/{:02x}h", self.key, self.asc >> 8, self.asc & 0xff)?;
        if let Some(i) = self.information {
            write!(f, " at {i}")?;
        }

        if self.deferred { f.write_str(" (deferred error from an earlier command)") } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_and_descriptor_sense_formats_are_parsed() {
        let fixed = [0xf0, 0, 3, 0, 0, 0x12, 0x34, 10, 0, 0, 0, 0, 0x11, 0x00, 0, 0, 0, 0];
        let want =
            Sense { key: SenseKey::MediumError, asc: 0x1100, information: Some(0x1234), deferred: false };
        assert_eq!(Sense::parse(&fixed), want);

        let descriptor_format = [0x72, 3, 0x11, 0, 0, 0, 0, 12, 0, 10, 0x80, 0, 0, 0, 0, 0, 0, 0, 0x12, 0x34];
        assert_eq!(Sense::parse(&descriptor_format), want);
        assert!(Sense::parse(&[0x73, 3, 0x0c, 0]).deferred);
    }

    #[test]
    fn invalid_sense_lengths_do_not_panic() {
        let b = [0x72, 6, 0x29, 0, 0, 0, 0, 255, 0, 255, 0x80, 0];
        for n in 0..b.len() {
            Sense::parse(&b[..n]);
        }

        assert_eq!(Sense::parse(&b).asc, 0x2900);

        // A descriptor with length 0 must not make the parser loop.
        assert_eq!(Sense::parse(&[0x72, 6, 0x29, 0, 0, 0, 0, 4, 9, 0, 9, 0]).asc, 0x2900);
        assert_eq!(
            Sense::parse(&[0x70, 0, 6, 0, 0, 0, 0, 0]),
            Sense { key: SenseKey::UnitAttention, ..Sense::default() }
        );
        assert_eq!(Sense::parse(&[]), Sense::default());
    }
}
