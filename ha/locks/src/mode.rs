//! The six lock modes, their compatibility, and the effect of a conversion on the value block.

use serde::{Deserialize, Serialize};

/// A lock mode. The numbers are those of the kernel's DLM.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Mode {
    /// Null: registers interest, but grants no access.
    Nl,
    /// Concurrent read.
    Cr,
    /// Concurrent write.
    Cw,
    /// Protected read: shared.
    Pr,
    /// Protected write: others may still read concurrently.
    Pw,
    /// Exclusive.
    Ex,
}

use Mode::*;

/// What happens to the value block when a lock changes its mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueBlockEffect {
    /// The holder receives the resource's value.
    Read,
    /// The holder's value is written to the resource.
    Write,
    /// The value is neither read nor written.
    Nothing,
}

impl Mode {
    /// All modes, weakest first.
    pub const ALL: [Mode; 6] = [Nl, Cr, Cw, Pr, Pw, Ex];

    /// A bitmask of the modes that conflict with this one.
    pub const fn conflicts(self) -> u8 {
        const fn of(modes: &[Mode]) -> u8 {
            let mut bits = 0;
            let mut n = 0;
            while n < modes.len() {
                bits |= 1 << modes[n] as u8;
                n += 1;
            }
            bits
        }
        match self {
            Nl => 0,
            Cr => of(&[Ex]),
            Cw => of(&[Pr, Pw, Ex]),
            Pr => of(&[Cw, Pw, Ex]),
            Pw => of(&[Cw, Pr, Pw, Ex]),
            Ex => of(&[Cr, Cw, Pr, Pw, Ex]),
        }
    }

    /// Whether both modes may be held at the same time.
    pub const fn is_compatible(self, other: Mode) -> bool {
        self.conflicts() & 1 << other as u8 == 0
    }

    /// Whether converting to `to` is a down-conversion, which nothing can block. Neither PR nor CW is below the other.
    pub const fn is_down_conversion(self, to: Mode) -> bool {
        to.conflicts() & !self.conflicts() == 0
    }

    /// The effect on the value block of a change from `held` to `requested`. `held` is `None` for a new lock.
    pub const fn value_block_effect(held: Option<Mode>, requested: Mode) -> ValueBlockEffect {
        match held {
            Some(Ex) => ValueBlockEffect::Write,
            Some(Pw) if !matches!(requested, Ex) => ValueBlockEffect::Write,
            Some(Pr) if matches!(requested, Cw) => ValueBlockEffect::Read,
            Some(held) if (requested as u8) < held as u8 => ValueBlockEffect::Nothing,
            _ => ValueBlockEffect::Read,
        }
    }

    /// Whether a holder of this mode may write the value block.
    pub const fn writes(self) -> bool {
        matches!(self, Pw | Ex)
    }

    /// The mode's name as `dlm_tool lockdump` prints it.
    pub const fn name(self) -> &'static str {
        match self {
            Nl => "NL",
            Cr => "CR",
            Cw => "CW",
            Pr => "PR",
            Pw => "PW",
            Ex => "EX",
        }
    }
}

/// The flags of a request. The numbers are those of the kernel's DLM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Flags(pub u32);

macro_rules! flags {
    ($($(#[doc = $doc:literal])+ $name:ident = $bits:literal;)*) => {
        impl Flags {
            /// No flags.
            pub const NONE: Flags = Flags(0);
            $($(#[doc = $doc])+ pub const $name: Flags = Flags($bits);)*
        }
    };
}

flags! {
    /// If the lock cannot be granted immediately, refuse it with [`crate::LockStatus::WouldBlock`].
    NOQUEUE = 0x1;
    /// Read or write the value block.
    VALBLK = 0x8;
    /// Queue this conversion behind those that are already waiting, even if it could be granted.
    QUECVT = 0x10;
    /// Invalidate the value block when releasing PW or EX.
    IVVALBLK = 0x20;
    /// Resolve a conversion deadlock by dropping this lock's old mode, instead of failing with [`crate::LockStatus::Deadlock`].
    CONVDEADLK = 0x40;
    /// The lock outlives its process, as an orphan.
    PERSISTENT = 0x80;
    /// Ignore this wait in deadlock detection, because the process continues with other work.
    NODLCKWT = 0x100;
    /// Ignore this holder in deadlock detection, because the process releases the lock when it is notified.
    NODLCKBLK = 0x200;
    /// Grant a new NL lock regardless of the queues.
    EXPEDITE = 0x400;
    /// With NOQUEUE, still notify the blocking holders.
    NOQUEUEBAST = 0x800;
    /// Queue the request at the head.
    HEADQUE = 0x1000;
    /// Grant the request as soon as possible, regardless of the queue order.
    NOORDER = 0x2000;
    /// Adopt a lock that its process left behind.
    ORPHAN = 0x4000;
    /// Accept PR if the requested mode cannot be granted immediately.
    ALTPR = 0x8000;
    /// Accept CW if the requested mode cannot be granted immediately.
    ALTCW = 0x1_0000;
    /// Unlock even if the lock has a pending request, and end that request.
    FORCEUNLOCK = 0x2_0000;
}

impl Flags {
    /// Whether all of `flags` are set.
    pub const fn has(self, flags: Flags) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// The union with `flags`.
    pub const fn with(self, flags: Flags) -> Flags {
        Flags(self.0 | flags.0)
    }

    /// These flags without `flags`.
    pub const fn without(self, flags: Flags) -> Flags {
        Flags(self.0 & !flags.0)
    }

    /// The alternate mode that these flags accept instead of `requested`.
    pub(crate) fn alternate_mode(self, requested: Mode) -> Option<Mode> {
        if self.has(Flags::ALTPR) && requested != Pr {
            Some(Pr)
        } else if self.has(Flags::ALTCW) && requested != Cw {
            Some(Cw)
        } else {
            None
        }
    }
}

impl std::ops::BitOr for Flags {
    type Output = Flags;
    fn bitor(self, other: Flags) -> Flags {
        self.with(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mode_compatibility_matches_vms() {
        let table = [
            (Nl, &[Nl, Cr, Cw, Pr, Pw, Ex][..]),
            (Cr, &[Nl, Cr, Cw, Pr, Pw]),
            (Cw, &[Nl, Cr, Cw]),
            (Pr, &[Nl, Cr, Pr]),
            (Pw, &[Nl, Cr]),
            (Ex, &[Nl]),
        ];
        for (mode, with) in table {
            let allowed: Vec<Mode> = Mode::ALL.into_iter().filter(|m| mode.is_compatible(*m)).collect();
            assert_eq!(allowed, with, "{mode:?}");
        }
    }

    #[test]
    fn conversion_between_pr_and_cw_is_not_a_down_conversion() {
        for from in Mode::ALL {
            for to in Mode::ALL {
                let expected = to <= from && (from, to) != (Pr, Cw);
                assert_eq!(from.is_down_conversion(to), expected, "{from:?} to {to:?}");
            }
        }
    }

    #[test]
    fn value_block_rules_match_vms() {
        let row = |held: Option<Mode>| {
            let letter = |requested| match Mode::value_block_effect(held, requested) {
                ValueBlockEffect::Read => 'r',
                ValueBlockEffect::Write => 'w',
                ValueBlockEffect::Nothing => '-',
            };
            Mode::ALL.map(letter).iter().collect::<String>()
        };

        let rows: Vec<String> = [None].into_iter().chain(Mode::ALL.map(Some)).map(row).collect();
        assert_eq!(rows, ["rrrrrr", "rrrrrr", "-rrrrr", "--rrrr", "--rrrr", "wwwwwr", "wwwwww"]);
    }
}
