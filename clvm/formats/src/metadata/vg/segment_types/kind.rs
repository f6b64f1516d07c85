//! The enum of all segment types that have their own fields.

use super::fields::SegmentFields;
use super::{mirror, raid, snapshot, striped, thin, thin_pool};

macro_rules! segment_kinds {
    ($($(#[$doc:meta])* $variant:ident($fields:ty),)+) => {
        /// The type of a [`Segment`](crate::metadata::vg::Segment), with its type-specific fields.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum SegmentKind {
            $($(#[$doc])* $variant($fields),)+
        }

        impl SegmentKind {
            pub(in crate::metadata::vg) fn fields(&self) -> &dyn SegmentFields {
                match self {
                    $(SegmentKind::$variant(fields) => fields,)+
                }
            }

            pub(in crate::metadata::vg) fn fields_mut(&mut self) -> &mut dyn SegmentFields {
                match self {
                    $(SegmentKind::$variant(fields) => fields,)+
                }
            }
        }
    };
}

segment_kinds! {
    /// Linear or striped.
    Striped(striped::Striped),
    /// A mirror without per-image metadata. It is also used for moving extents.
    Mirror(mirror::Mirror),
    /// A dm-raid type other than raid0.
    Raid(raid::Raid),
    /// Links a snapshot's store to its origin. The LV with this segment is never active.
    Snapshot(snapshot::Snapshot),
    /// A thin pool.
    ThinPool(thin_pool::ThinPool),
    /// A thin volume.
    Thin(thin::Thin),
    /// Any other type. Only its name is known, and its fields are in [`Segment::unknown`](crate::metadata::vg::Segment::unknown).
    Other(String),
}
