//! Formats a VG as metadata text.

use super::flags::FlagField;
use super::segment::{Raid, Segment, SegmentArea, SegmentKind, ThinMessage, ThinPool};
use super::{CreationInfo, Flags, LogicalVolume, PhysicalVolume, VolumeGroup};
use crate::text::{TextFormat, TextPrinter};

/// The approximate size of one LV's text.
const LV_BYTES: usize = 400;

impl VolumeGroup {
    /// Formats the metadata as lvm2 would.
    pub fn print(&self, made: &CreationInfo, form: TextFormat) -> String {
        let bytes = (self.pvs.len() + self.lvs.len() + 4) * LV_BYTES;
        let mut out = TextPrinter::new(form, if form == TextFormat::Disk { bytes } else { 2 * bytes });
        if form == TextFormat::Disk {
            self.write(&mut out);
            made.write(&mut out);
        } else {
            made.write(&mut out);
            self.write(&mut out);
        }
        out.finish()
    }

    fn write<'u>(&'u self, out: &mut TextPrinter<'u>) {
        out.begin(&self.name, &self.unknown);
        out.uuid("id", self.uuid);
        out.number("seqno", self.seqno);
        if let Some(format) = &self.format {
            out.text("format", format);
            out.remark(|_| "informational".to_owned());
        }
        flags(out, &self.flags, self.is_guarded());
        tags(out, &self.tags);
        let texts =
            [("system_id", &self.system_id), ("lock_type", &self.lock_type), ("lock_args", &self.lock_args)];
        texts.into_iter().for_each(|(key, text)| optional(out, key, text));
        out.number("extent_size", self.extent_size);
        out.push_size_comment(self.extent_size.into());
        out.number("max_lv", self.max_lv);
        out.number("max_pv", self.max_pv);
        if let Some(policy) = self.allocation {
            out.space();
            out.text("allocation_policy", policy.name());
        }
        optional(out, "profile", &self.profile);
        out.number("metadata_copies", self.metadata_copies);
        out.space();
        out.begin("physical_volumes", &[]);
        for (number, pv) in self.pvs.iter().enumerate() {
            pv.write(out, number, self.extent_size);
        }
        out.end();
        if self.lvs.is_empty() {
            out.gap();
        } else {
            out.space();
            out.begin("logical_volumes", &[]);
            let visible = self.visible();
            for turn in [true, false] {
                let lvs = self.lvs.iter().zip(&visible).filter(|(_, is_visible)| **is_visible == turn);
                lvs.for_each(|(lv, _)| lv.write(out, self.extent_size, self.is_guarded()));
            }
            out.end();
        }
        // lvm2's history of removed LVs comes after this blank line.
        if !self.unknown.iter().any(|unknown| unknown.entry.key == "historical_logical_volumes") {
            out.space();
        }
        out.end();
    }
}

fn flags(out: &mut TextPrinter<'_>, flags: &Flags, is_guarded: bool) {
    out.texts("status", flags.words(FlagField::Status, is_guarded));
    out.texts("flags", flags.words(FlagField::Flags, is_guarded));
}

fn tags(out: &mut TextPrinter<'_>, tags: &[String]) {
    if !tags.is_empty() {
        out.texts("tags", tags.iter().map(String::as_str));
    }
}

fn optional(out: &mut TextPrinter<'_>, key: &str, text: &Option<String>) {
    text.iter().for_each(|text| out.text(key, text));
}

fn optional_number(out: &mut TextPrinter<'_>, key: &str, number: Option<impl Into<i128>>) {
    number.into_iter().for_each(|number| out.number(key, number));
}

impl PhysicalVolume {
    fn write<'u>(&'u self, out: &mut TextPrinter<'u>, number: usize, extent_size: u32) {
        out.space();
        out.begin(&format!("pv{number}"), &self.unknown);
        out.uuid("id", self.uuid);
        out.text("device", &self.device);
        out.remark(|_| "Hint only".to_owned());
        out.space();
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
        out.end();
    }
}

impl LogicalVolume {
    fn write<'u>(&'u self, out: &mut TextPrinter<'u>, extent_size: u32, is_guarded: bool) {
        out.space();
        out.begin(&self.name, &self.unknown);
        out.uuid("id", self.uuid);
        flags(out, &self.flags, is_guarded);
        tags(out, &self.tags);
        if let Some((time, host)) = &self.created {
            out.number("creation_time", *time);
            out.remark(|local| local.short(*time));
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
                out.remark(|_| "None".to_owned());
            }
        }
        optional_number(out, "major", self.major);
        optional_number(out, "minor", self.minor);
        out.number("segment_count", self.segments.len() as u64);
        out.space();
        for (number, segment) in self.segments.iter().enumerate() {
            segment.write(out, number + 1, extent_size);
        }
        out.end();
    }
}

impl Segment {
    fn write<'u>(&'u self, out: &mut TextPrinter<'u>, number: usize, extent_size: u32) {
        let sectors = |extents: u32| u64::from(extents) * u64::from(extent_size);
        match number {
            1 => out.begin("segment1", &self.unknown),
            _ => out.begin(&format!("segment{number}"), &self.unknown),
        }
        out.number("start_extent", self.start_extent);
        out.number("extent_count", self.extent_count);
        out.push_size_comment(sectors(self.extent_count));
        out.space();
        if let Some(count) = self.reshape_count {
            out.number("reshape_count", count);
            out.push_size_comment(sectors(count));
        }
        match &self.type_flags {
            Some(flags) => out.text("type", &format!("{}+{flags}", self.type_name())),
            None => out.text("type", self.type_name()),
        }
        tags(out, &self.tags);
        match &self.kind {
            SegmentKind::Striped(striped) => {
                out.number("stripe_count", striped.stripes.len() as u64);
                if striped.stripes.len() == 1 {
                    out.remark(|_| "linear".to_owned());
                } else {
                    out.number("stripe_size", striped.stripe_size);
                    out.push_size_comment(striped.stripe_size.into());
                }
                out.lines("stripes", &striped.stripes, part);
            }
            SegmentKind::Mirror(mirror) => {
                out.number("mirror_count", mirror.images.len() as u64);
                if let Some(count) = mirror.extents_moved {
                    out.number("extents_moved", count);
                    out.push_size_comment(sectors(count));
                }
                optional(out, "mirror_log", &mirror.log);
                optional_number(out, "region_size", mirror.region_size);
                out.lines("mirrors", &mirror.images, part);
            }
            SegmentKind::Raid(raid) => raid.write(out),
            SegmentKind::Snapshot(snapshot) => {
                out.number("chunk_size", snapshot.chunk_size);
                out.text("origin", &snapshot.origin);
                out.text(if snapshot.is_merging { "merging_store" } else { "cow_store" }, &snapshot.store);
            }
            SegmentKind::ThinPool(pool) => pool.write(out),
            SegmentKind::Thin(thin) => {
                out.text("thin_pool", &thin.pool);
                out.number("transaction_id", thin.transaction_id);
                out.number("device_id", thin.device_id);
                optional(out, "external_origin", &thin.external_origin);
                optional(out, "origin", &thin.origin);
                optional(out, "merge", &thin.merge);
            }
            SegmentKind::Other(_) => {}
        }
        out.end();
    }
}

fn part(out: &mut TextPrinter<'_>, part: &SegmentArea) {
    let extent = match part {
        SegmentArea::Pv { pv, extent } => {
            out.push("\"pv");
            out.push_number(*pv as i128);
            out.push("\"");
            extent
        }
        SegmentArea::Lv { name, extent } => {
            out.push_text(name);
            extent
        }
    };
    out.push(", ");
    out.push_number((*extent).into());
}

impl Raid {
    fn write(&self, out: &mut TextPrinter<'_>) {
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
}

impl ThinPool {
    fn write(&self, out: &mut TextPrinter<'_>) {
        out.text("metadata", &self.metadata);
        out.text("pool", &self.data);
        out.number("transaction_id", self.transaction_id);
        out.number("chunk_size", self.chunk_size);
        out.push_size_comment(self.chunk_size.into());
        out.text("discards", self.discards.name());
        if self.zero_new_blocks {
            out.number("zero_new_blocks", 1);
        }
        optional_number(out, "crop_metadata", self.crop_metadata.map(i32::from));
        for (number, message) in self.messages.iter().enumerate() {
            if number == 0 {
                out.space();
            }
            out.begin(&format!("message{}", number + 1), &[]);
            match message {
                ThinMessage::Create(name) => out.text("create", name),
                ThinMessage::Delete(device) => out.number("delete", *device),
            }
            out.end();
        }
    }
}
