//! Formats a VG as metadata text.

use super::flags::FlagField;
use super::section_fields::{optional, optional_number};
use super::segment::Segment;
use super::{CreationInfo, Flags, LogicalVolume, PhysicalVolume, VolumeGroup};
use crate::metadata::text::{TextFormat, TextPrinter};

/// The approximate size of one LV's text.
const LV_BYTES: usize = 400;

impl VolumeGroup {
    /// Formats the metadata as lvm2 would.
    pub fn print(&self, creation_info: &CreationInfo, format: TextFormat) -> String {
        let bytes = (self.pvs.len() + self.lvs.len() + 4) * LV_BYTES;
        let mut out = TextPrinter::new(format, if format == TextFormat::Disk { bytes } else { 2 * bytes });

        if format == TextFormat::Disk {
            self.write(&mut out);
            creation_info.write(&mut out);
        } else {
            creation_info.write(&mut out);
            self.write(&mut out);
        }

        out.finish()
    }

    fn write<'u>(&'u self, out: &mut TextPrinter<'u>) {
        out.begin_section(&self.name, &self.unknown);
        out.uuid("id", self.uuid);
        out.number("seqno", self.seqno);

        if let Some(format) = &self.format {
            out.text("format", format);
            out.trailing_comment(|_| "informational".to_owned());
        }

        flags(out, &self.flags, self.is_access_restricted());
        tags(out, &self.tags);

        let texts =
            [("system_id", &self.system_id), ("lock_type", &self.lock_type), ("lock_args", &self.lock_args)];
        for (key, text) in texts {
            optional(out, key, text);
        }

        out.number("extent_size", self.extent_size);
        out.push_size_comment(self.extent_size.into());
        out.number("max_lv", self.max_lv);
        out.number("max_pv", self.max_pv);

        if let Some(policy) = self.allocation {
            out.blank_line_before_next();
            out.text("allocation_policy", policy.name());
        }

        optional(out, "profile", &self.profile);
        out.number("metadata_copies", self.metadata_copies);
        out.blank_line_before_next();
        out.begin_section("physical_volumes", &[]);

        for (number, pv) in self.pvs.iter().enumerate() {
            pv.write(out, number, self.extent_size);
        }

        out.end_section();
        if self.lvs.is_empty() {
            out.blank_line();
        } else {
            out.blank_line_before_next();
            out.begin_section("logical_volumes", &[]);

            let visible = self.visible();
            for visibility in [true, false] {
                let lvs = self.lvs.iter().zip(&visible).filter(|(_, is_visible)| **is_visible == visibility);
                for (lv, _) in lvs {
                    lv.write(out, self.extent_size, self.is_access_restricted());
                }
            }

            out.end_section();
        }

        // lvm2's history of removed LVs comes after this blank line.
        if !self.unknown.iter().any(|unknown| unknown.entry.key == "historical_logical_volumes") {
            out.blank_line_before_next();
        }

        out.end_section();
    }
}

fn flags(out: &mut TextPrinter<'_>, flags: &Flags, is_guarded: bool) {
    out.texts("status", flags.names(FlagField::Status, is_guarded));
    out.texts("flags", flags.names(FlagField::Flags, is_guarded));
}

fn tags(out: &mut TextPrinter<'_>, tags: &[String]) {
    if !tags.is_empty() {
        out.texts("tags", tags.iter().map(String::as_str));
    }
}

impl PhysicalVolume {
    fn write<'u>(&'u self, out: &mut TextPrinter<'u>, number: usize, extent_size: u32) {
        out.blank_line_before_next();
        out.begin_section(&format!("pv{number}"), &self.unknown);
        out.uuid("id", self.uuid);
        out.text("device", &self.device);
        out.trailing_comment(|_| "Hint only".to_owned());
        out.blank_line_before_next();

        if let Some((kind, name)) = &self.device_id {
            out.text("device_id_type", kind);
            out.text("device_id", name);
        }

        flags(out, &self.flags, false);
        tags(out, &self.tags);
        out.number("dev_size", self.dev_size);
        out.push_size_comment(self.dev_size);
        out.number("pe_start", self.pe_start);
        out.number("pe_count", self.pe_count);
        out.push_size_comment(u64::from(self.pe_count) * u64::from(extent_size));
        out.end_section();
    }
}

impl LogicalVolume {
    fn write<'u>(&'u self, out: &mut TextPrinter<'u>, extent_size: u32, is_guarded: bool) {
        out.blank_line_before_next();
        out.begin_section(&self.name, &self.unknown);
        out.uuid("id", self.uuid);
        flags(out, &self.flags, is_guarded);
        tags(out, &self.tags);

        if let Some((time, host)) = &self.created {
            out.number("creation_time", *time);
            out.trailing_comment(|local| local.short(*time));
            out.text("creation_host", host);
        }

        optional(out, "lock_args", &self.lock_args);
        if let Some(policy) = self.allocation {
            out.text("allocation_policy", policy.name());
        }

        optional(out, "profile", &self.profile);
        if let Some(sectors) = self.read_ahead {
            out.number("read_ahead", sectors);
            if sectors == -1 {
                out.trailing_comment(|_| "None".to_owned());
            }
        }

        optional_number(out, "major", self.major);
        optional_number(out, "minor", self.minor);
        out.number("segment_count", self.segments.len() as u64);
        out.blank_line_before_next();

        for (number, segment) in self.segments.iter().enumerate() {
            segment.write(out, number + 1, extent_size);
        }

        out.end_section();
    }
}

impl Segment {
    fn write<'u>(&'u self, out: &mut TextPrinter<'u>, number: usize, extent_size: u32) {
        let sectors = |extents: u32| u64::from(extents) * u64::from(extent_size);
        match number {
            1 => out.begin_section("segment1", &self.unknown),
            _ => out.begin_section(&format!("segment{number}"), &self.unknown),
        }

        out.number("start_extent", self.start_extent);
        out.number("extent_count", self.extent_count);
        out.push_size_comment(sectors(self.extent_count));
        out.blank_line_before_next();

        if let Some(count) = self.reshape_count {
            out.number("reshape_count", count);
            out.push_size_comment(sectors(count));
        }

        match &self.type_flags {
            Some(flags) => out.text("type", &format!("{}+{flags}", self.type_name())),
            None => out.text("type", self.type_name()),
        }

        tags(out, &self.tags);
        self.kind.fields().write(out, extent_size);
        out.end_section();
    }
}
