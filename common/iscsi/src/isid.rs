//! Initiator session ids (RFC 7143 11.12.5).

use base::Entropy;

/// The 6-byte ISID: a type in its two highest bits, a naming authority, and a qualifier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Isid(pub [u8; 6]);

impl Isid {
    /// An ISID of the random type. `qualifier` distinguishes the sessions of one initiator.
    pub fn random(entropy: &mut dyn Entropy, qualifier: u16) -> Isid {
        let mut isid = [0; 6];
        entropy.fill(&mut isid[1..4]);
        isid[0] = 0x80;
        isid[4..].copy_from_slice(&qualifier.to_be_bytes());
        Isid(isid)
    }
}

/// Twelve hexadecimal digits, as persistent reservations report it (SPC-4 7.6.4.6).
impl std::fmt::Display for Isid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_isid_has_its_type_and_qualifier() {
        let isid = Isid::random(&mut base::random::SeededRandom::new(3), 0x0102);
        assert_eq!((isid.0[0], &isid.0[4..]), (0x80, &[1, 2][..]));
        assert_ne!(isid.0[1..4], [0, 0, 0]);
        assert_eq!(Isid([0, 0x02, 0x3d, 1, 2, 0xff]).to_string(), "00023d0102ff");
    }
}
