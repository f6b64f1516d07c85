//! dm-raid segments other than raid0.

use super::fields::{ReadContext, SegmentFields};
use super::role::LvRole;
use crate::metadata::text::{Item, TextPrinter};
use crate::metadata::vg::section_fields::{ReadResult, SectionFields, optional_number};

/// The fields of a raid segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Raid {
    /// `raid1`, `raid5_ls` and so on.
    pub level: String,
    /// The number of data copies of a raid10.
    pub data_copies: Option<u32>,
    /// The region size of the write-intent bitmap, in sectors.
    pub region_size: Option<u32>,
    /// The stripe size in sectors.
    pub stripe_size: Option<u32>,
    /// The number of writes that may be outstanding on a write-mostly leg.
    pub writebehind: Option<u32>,
    /// The minimum resync rate in KiB/s.
    pub min_recovery_rate: Option<u32>,
    /// The maximum resync rate in KiB/s.
    pub max_recovery_rate: Option<u32>,
    /// The data offset of a reshape, in sectors.
    pub data_offset: Option<u32>,
    /// The legs, in order.
    pub legs: Vec<RaidLeg>,
}

/// The names of the two sub-LVs of a raid leg.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaidLeg {
    /// `_rmeta_`: the state and the bitmap.
    pub metadata: Option<String>,
    /// `_rimage_`: the data.
    pub image: String,
}

impl Raid {
    /// Returns the number of stripes: half of the legs of a raid10, and 1 for a raid1.
    pub fn stripes(&self) -> usize {
        if self.level == "raid10" { (self.legs.len() / 2).max(1) } else { 1 }
    }

    /// Returns the sets of legs that hold the same data, one set for each stripe.
    pub fn mirror_sets(&self) -> impl Iterator<Item = &[RaidLeg]> {
        self.legs.chunks((self.legs.len() / self.stripes()).max(1))
    }

    /// Whether this is a raid1, or a raid10 that consists of mirrored pairs and has never been reshaped.
    pub fn has_supported_layout(&self) -> bool {
        let has_pairs =
            self.legs.len().is_multiple_of(2) && self.data_copies.is_none_or(|copies| copies == 2);
        let is_striped = self.stripe_size.is_some_and(u32::is_power_of_two) && self.data_offset.is_none();
        self.level == "raid1" || self.level == "raid10" && has_pairs && is_striped
    }
}

impl SegmentFields for Raid {
    fn type_name(&self) -> &str {
        &self.level
    }

    fn read_field<'t>(
        &mut self,
        fields: &SectionFields<'_, 't>,
        key: &str,
        item: Item<'t>,
        context: &mut ReadContext<'_>,
    ) -> ReadResult<Option<Item<'t>>> {
        let number = match key {
            "data_copies" => &mut self.data_copies,
            "region_size" => &mut self.region_size,
            "stripe_size" => &mut self.stripe_size,
            "writebehind" => &mut self.writebehind,
            "min_recovery_rate" => &mut self.min_recovery_rate,
            "max_recovery_rate" => &mut self.max_recovery_rate,
            "data_offset" => &mut self.data_offset,
            "device_count" => {
                context.declared_areas = Some(fields.number(key, &item)?);
                return Ok(None);
            }
            "raids" => {
                let mut names = fields.texts(key, item)?.into_iter();
                while let Some(name) = names.next() {
                    let (metadata, image) = if name.contains("_rmeta_") {
                        let image = names.next().ok_or_else(|| {
                            fields.error(format_args!("{name} is not followed by an image in the raids list"))
                        })?;
                        (Some(name.into_owned()), image)
                    } else {
                        (None, name)
                    };
                    self.legs.push(RaidLeg { metadata, image: image.into_owned() });
                }

                context.found_areas = self.legs.len();
                return Ok(None);
            }
            _ => return Ok(Some(item)),
        };

        *number = Some(fields.number(key, &item)?);
        Ok(None)
    }

    fn missing_field(&self) -> Option<&'static str> {
        self.legs.is_empty().then_some("raids")
    }

    fn write(&self, out: &mut TextPrinter<'_>, _: u32) {
        out.number("device_count", self.legs.len() as u64);
        for (key, number) in [
            ("data_copies", self.data_copies),
            ("region_size", self.region_size),
            ("stripe_size", self.stripe_size),
            ("writebehind", self.writebehind),
            ("min_recovery_rate", self.min_recovery_rate),
            ("max_recovery_rate", self.max_recovery_rate),
            ("data_offset", self.data_offset),
        ] {
            optional_number(out, key, number);
        }

        out.lines("raids", &self.legs, |out, leg| {
            if let Some(metadata) = &leg.metadata {
                out.push_text(metadata);
                out.push(", ");
            }
            out.push_text(&leg.image);
        });
    }

    fn references<'s>(&'s self, visit: &mut dyn FnMut(&'s str, LvRole)) {
        for leg in &self.legs {
            for name in leg.metadata.iter() {
                visit(name, LvRole::Metadata { is_raid: true });
            }
            visit(&leg.image, LvRole::RaidImage);
        }
    }

    fn names_mut(&mut self, visit: &mut dyn FnMut(&mut String)) {
        for leg in &mut self.legs {
            leg.metadata.iter_mut().for_each(&mut *visit);
            visit(&mut leg.image);
        }
    }
}
