//! The flags of VGs, PVs and LVs.

/// A set of flags of a VG, a PV or an LV.
///
/// Some flags are stored in the `status` field, and the others in the `flags` field. lvm2 refuses a VG with an unknown flag in
/// `status`, but tolerates unknown flags in `flags`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    bits: u32,
    /// Unrecognized flags, each with its field.
    unknown: Vec<(FlagField, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagField {
    Status,
    Flags,
}

macro_rules! flags {
    ($($field:ident $name:ident $about:literal)*) => {
        #[expect(non_camel_case_types, clippy::upper_case_acronyms)]
        #[derive(Clone, Copy)]
        enum Bit { $($name),* }

        /// The known flags, in the order in which lvm2 writes them.
        const TABLE: &[(FlagField, &str, u32)] = &[$((FlagField::$field, stringify!($name), 1 << Bit::$name as u32)),*];

        impl Flags {
            $(
                #[doc = $about]
                pub const $name: Flags = Flags { bits: 1 << Bit::$name as u32, unknown: Vec::new() };
            )*
        }
    };
}

flags! {
    Status ALLOCATABLE "PV: new extents may be allocated on it."
    Status EXPORTED "VG, PV: cannot be used until it is imported."
    Status RESIZEABLE "VG: PVs may be added and removed."
    Status READ "VG, LV: may be read."
    Status WRITE "VG, LV: may be written."
    Flags WRITE_LOCKED "VG, LV: as [`Flags::WRITE`], in the texts of groups that have a `lock_type` or a `system_id`."
    Status FIXED_MINOR "LV: has a persistent device number."
    Status VISIBLE "LV: visible to users, not a sub-LV."
    Status PVMOVE "LV: holds extents that are being moved from one PV to another."
    Status LOCKED "LV: locked against other changes while a move is in progress."
    Status NOTSYNCED "LV: a mirror that was created without an initial sync."
    Status REBUILD "LV: a raid image that must be rebuilt."
    Status WRITEMOSTLY "LV: a raid image that is read only if no other image is available."
    Flags ACTIVATION_SKIP "LV: activated only if the skip flag is explicitly overridden."
    Flags NOAUTOACTIVATE "VG, LV: not activated at boot."
    Status CLUSTERED "VG: clvmd locks it."
    Status SHARED "VG: shared with other hosts."
    Flags ERROR_WHEN_FULL "LV: a full thin pool fails writes immediately."
    Flags CACHE_VOL "LV: the cache of another LV."
    Flags MISSING "PV: was missing when the VG was changed."
}

impl Flags {
    /// Whether all of `flags` are set.
    pub fn has(&self, flags: &Flags) -> bool {
        self.bits & flags.bits == flags.bits
    }

    /// Sets or clears all of `flags`.
    pub fn set(&mut self, flags: &Flags, is_set: bool) {
        self.bits = if is_set { self.bits | flags.bits } else { self.bits & !flags.bits };
    }

    /// Returns this set with `flags` added.
    #[must_use]
    pub fn with(mut self, flags: &Flags) -> Flags {
        self.set(flags, true);
        self
    }

    /// Adds a flag that was read from one of the two fields. [`Flags::WRITE_LOCKED`] is read as [`Flags::WRITE`].
    pub(super) fn add(&mut self, field: FlagField, word: &str) {
        if word == "WRITE_LOCKED" {
            return self.set(&Flags::WRITE, true);
        }
        match TABLE.iter().find(|(_, name, _)| *name == word) {
            Some((_, _, bit)) => self.bits |= bit,
            None => self.unknown.push((field, word.to_owned())),
        }
    }

    /// Returns the flag names for one of the two fields. If `is_guarded` is set, `WRITE` becomes `WRITE_LOCKED`. Tools that do not
    /// know about locks or system IDs then treat the VG and its LVs as read-only.
    pub(super) fn names(&self, field: FlagField, is_guarded: bool) -> impl Iterator<Item = &str> {
        let is_write_locked = is_guarded && self.has(&Flags::WRITE);
        let bits = if is_write_locked {
            self.bits & !Flags::WRITE.bits | Flags::WRITE_LOCKED.bits
        } else {
            self.bits
        };

        // The table is indexed by bit number.
        let rests = std::iter::successors(Some(bits), |bits| Some(bits & bits.wrapping_sub(1)));
        let known = rests
            .map_while(|bits| TABLE.get(bits.trailing_zeros() as usize))
            .filter(move |(of, ..)| *of == field);
        let others = self.unknown.iter().filter(move |(of, _)| *of == field);

        known.map(|(_, name, _)| *name).chain(others.map(|(_, word)| word.as_str()))
    }
}
