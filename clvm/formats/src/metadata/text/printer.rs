//! Formats metadata text exactly as lvm2 does.

use std::fmt::Write;

use time::UtcDateTime;

use super::{COMMENT, Entry, Item, LinePosition, Section, UnknownEntry, Value};

/// The tab stop at which comments start, if the line is short enough.
const COMMENT_TAB: usize = 6;
/// The maximum indentation level. Sections that are nested more deeply are not indented any further.
const INDENT_MAX: usize = 5;

/// The destination of a text, which determines its formatting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextFormat {
    /// The ring buffer of a metadata area.
    Disk,
    /// A file under /etc/lvm, with indentation and explanatory comments.
    Backup(LocalTime),
}

/// The host's time zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalTime {
    /// Seconds east of UTC.
    pub offset_seconds: i32,
}

/// Appends two-digit numbers separated by `separator`. This must be fast, because a backup has a date for each LV.
fn push_pairs(out: &mut String, separator: char, numbers: &[u8]) {
    for (at, number) in numbers.iter().enumerate() {
        out.extend((at > 0).then_some(separator));
        out.extend([number / 10 % 10, number % 10].map(|digit| char::from(b'0' + digit)));
    }
}

fn push_time(out: &mut String, time: UtcDateTime) {
    push_pairs(out, ':', &[time.hour(), time.minute(), time.second()]);
}

impl LocalTime {
    /// Returns the date and time that a clock in this zone shows, or the end of the year 9999 if that is earlier.
    fn wall_clock(self, seconds: u64) -> UtcDateTime {
        let utc = seconds.min(UtcDateTime::MAX.unix_timestamp().cast_unsigned()).cast_signed();
        UtcDateTime::from_unix_timestamp(utc + i64::from(self.offset_seconds)).unwrap_or(UtcDateTime::MAX)
    }

    /// Formats a time like `date`: `Mon Dec 21 14:37:35 2026`.
    pub fn long(self, seconds: u64) -> String {
        let local = self.wall_clock(seconds);
        let mut out = format!("{:.3} {:.3} {:2} ", local.weekday(), local.month(), local.day());

        push_time(&mut out, local);
        format!("{out} {}", local.year())
    }

    /// Formats a time with its UTC offset: `2026-12-21 14:37:35 +0000`.
    pub fn short(self, seconds: u64) -> String {
        let local = self.wall_clock(seconds);
        let (year, month, day) = local.to_calendar_date();
        let mut out = String::with_capacity(32);
        let minutes = self.offset_seconds.unsigned_abs() / 60;
        let written = write!(out, "{year}-");

        debug_assert!(written.is_ok(), "writing to a String cannot fail");
        push_pairs(&mut out, '-', &[month.into(), day]);
        out.push(' ');
        push_time(&mut out, local);
        out.push_str(if self.offset_seconds < 0 { " -" } else { " +" });

        for number in [minutes / 60 % 100, minutes % 60] {
            push_pairs(&mut out, ' ', &[number as u8]);
        }
        out
    }
}

/// Formats a size in sectors like lvm2's comments: at most six digits, in the largest unit that gives a value above one.
fn format_size_comment(sectors: u64) -> String {
    let units = ["Kilobytes", "Megabytes", "Gigabytes", "Terabytes", "Petabytes", "Exabytes"];
    let mut size = sectors as f64 / 2.0;
    let mut unit = 0;
    while size > 1024.0 && unit + 1 < units.len() {
        size /= 1024.0;
        unit += 1;
    }

    if size.fract() == 0.0 {
        // Most sizes are whole numbers, which print ten times as fast.
        return format!("{} {}", size as u64, units[unit]);
    }

    let before = (size as u64).to_string().len();
    let mut digits = format!("{size:.*}", 6usize.saturating_sub(before));
    if digits.contains('.') {
        digits.truncate(digits.trim_end_matches('0').trim_end_matches('.').len());
    }

    format!("{digits} {}", units[unit])
}

/// A section that is being written.
struct OpenSection<'u> {
    entries_written: usize,
    unknown: &'u [UnknownEntry],
}

/// Writes entries in the order given, and reinserts unrecognized entries at their original positions.
pub(crate) struct TextPrinter<'u> {
    out: String,
    format: TextFormat,
    open: Vec<OpenSection<'u>>,
    has_blank_line: bool,
}

impl<'u> TextPrinter<'u> {
    pub fn new(format: TextFormat, bytes: usize) -> TextPrinter<'u> {
        TextPrinter { out: String::with_capacity(bytes), format, open: Vec::new(), has_blank_line: false }
    }

    pub fn finish(self) -> String {
        self.out
    }

    /// Puts a blank line before the next entry.
    pub fn blank_line_before_next(&mut self) {
        self.has_blank_line = true;
    }

    /// Writes a blank line in place of an omitted section. The line is left out if it would change the recorded position of the
    /// next unrecognized entry when the text is parsed again.
    pub fn blank_line(&mut self) {
        let next = self.open.last().and_then(|open| open.unknown.first());
        if next.is_none_or(|unknown| unknown.entry.position == LinePosition::AfterBlankLine) {
            self.out.push('\n');
        }
    }

    fn indent(&mut self) {
        if self.format != TextFormat::Disk {
            for _ in 0..self.open.len().min(INDENT_MAX) {
                self.out.push('\t');
            }
        }
    }

    /// Writes everything up to and including the key of a known entry, starting with any unrecognized entries that precede it.
    #[inline(always)]
    fn begin_entry(&mut self, key: &str) {
        let has_blank_line = std::mem::take(&mut self.has_blank_line);
        while let Some(open) = self.open.last_mut()
            && let Some((unknown, others)) = open.unknown.split_first()
            && unknown.at <= open.entries_written
        {
            open.unknown = others;
            open.entries_written += 1;
            self.entry(&unknown.entry);
        }

        if let Some(open) = self.open.last_mut() {
            open.entries_written += 1;
        }

        if has_blank_line {
            self.out.push('\n');
        }

        self.indent();
        self.out.push_str(key);
    }

    pub fn begin_section(&mut self, key: &str, unknown: &'u [UnknownEntry]) {
        self.begin_entry(key);
        self.out.push_str(" {\n");
        self.open.push(OpenSection { entries_written: 0, unknown });
    }

    pub fn end_section(&mut self) {
        let has_blank_line = std::mem::take(&mut self.has_blank_line);
        let remaining = self.open.last_mut().map_or(&[][..], |open| std::mem::take(&mut open.unknown));
        for unknown in remaining.iter() {
            self.entry(&unknown.entry);
        }

        if has_blank_line {
            self.out.push('\n');
        }

        self.open.pop();
        self.indent();
        self.out.push_str("}\n");
    }

    #[inline(always)]
    pub fn number(&mut self, key: &str, number: impl Into<i128>) {
        self.begin_entry(key);
        self.out.push_str(" = ");
        self.push_number(number.into());
        self.out.push('\n');
    }

    #[inline(always)]
    pub fn text(&mut self, key: &str, text: &str) {
        self.begin_entry(key);
        self.out.push_str(" = ");
        self.push_text(text);
        self.out.push('\n');
    }

    /// Writes a UUID field without allocating an intermediate string.
    pub fn uuid(&mut self, key: &str, uuid: crate::metadata::Uuid) {
        self.begin_entry(key);
        self.out.push_str(" = \"");
        uuid.push_to(&mut self.out);
        self.out.push_str("\"\n");
    }

    /// Writes a list of strings on one line.
    pub fn texts<'s>(&mut self, key: &str, texts: impl Iterator<Item = &'s str>) {
        self.begin_entry(key);
        self.out.push_str(" = [");

        for (i, text) in texts.enumerate() {
            self.out.push_str(if i > 0 { ", " } else { "" });
            self.push_text(text);
        }

        self.out.push_str("]\n");
    }

    /// Writes a list with one line for each of `lines`.
    pub fn lines<T>(&mut self, key: &str, lines: &[T], mut write: impl FnMut(&mut Self, &T)) {
        self.blank_line_before_next();
        self.begin_entry(key);
        self.out.push_str(" = [\n");
        self.open.push(OpenSection { entries_written: 0, unknown: &[] });

        for (i, line) in lines.iter().enumerate() {
            self.indent();
            write(self, line);
            self.out.push_str(if i + 1 < lines.len() { ",\n" } else { "\n" });
        }

        self.open.pop();
        self.indent();
        self.out.push_str("]\n");
    }

    /// Appends a comment to the last line. The on-disk form has no such comments.
    pub fn trailing_comment(&mut self, comment: impl FnOnce(LocalTime) -> String) {
        let TextFormat::Backup(local) = self.format else { return };
        let line = self.out.trim_end_matches('\n').len();
        self.out.truncate(line);

        let start = self.out.rfind('\n').map_or(0, |at| at + 1);
        let tabs = self.out[start..].bytes().take_while(|&b| b == b'\t').count();
        let mut column = (line - start - tabs + 8 * tabs) / 8 + 1;

        loop {
            self.out.push('\t');
            column += 1;

            if column >= COMMENT_TAB {
                break;
            }
        }

        self.out.push_str("# ");
        self.out.push_str(&comment(local));
        self.out.push('\n');
    }

    /// Appends a comment that shows a size.
    pub fn push_size_comment(&mut self, sectors: u64) {
        self.trailing_comment(|_| format_size_comment(sectors));
    }

    /// Writes a line, or the rest of one, that is the same on disk and in a backup file.
    pub fn line(&mut self, line: std::fmt::Arguments<'_>) {
        let written = writeln!(self.out, "{line}");
        debug_assert!(written.is_ok(), "writing to a String cannot fail");
    }

    pub fn push_number(&mut self, number: i128) {
        // Convert to `u64`: all numbers in a text are below 2^64, and a 128-bit division takes ten times as long.
        let mut digits = [0; 20];
        let mut at = 20;
        let mut rest = number.unsigned_abs() as u64;

        loop {
            at -= 1;
            digits[at] = b'0' + (rest % 10) as u8;
            rest /= 10;

            if rest == 0 {
                break;
            }
        }

        if number < 0 {
            self.out.push('-');
        }

        // Masking to seven bits shows the compiler that each character is one byte.
        for digit in digits[at..].iter() {
            self.out.push(char::from(digit & 0x7f));
        }
    }

    pub fn push_text(&mut self, text: &str) {
        self.out.push('"');
        if text.bytes().fold(false, |any, byte| any | (byte == b'"') | (byte == b'\\')) {
            for character in text.chars() {
                if character == '"' || character == '\\' {
                    self.out.push('\\');
                }
                self.out.push(character);
            }
        } else {
            self.out.push_str(text);
        }

        self.out.push('"');
    }

    pub fn push(&mut self, text: &str) {
        self.out.push_str(text);
    }

    /// Writes a tree: a whole text, or the contents of a section.
    pub fn section(&mut self, section: &Section<'_>) {
        for entry in section.entries.iter() {
            self.entry(entry);
        }
        if section.has_blank_line {
            self.out.push('\n');
        }
    }

    fn entry(&mut self, entry: &Entry<'_>) {
        match entry.position {
            LinePosition::Same if self.out.ends_with('\n') => {
                self.out.pop();
                self.out.push('\t');
            }
            LinePosition::AfterBlankLine => self.out.push('\n'),
            LinePosition::Same | LinePosition::Next => {}
        }

        if entry.position != LinePosition::Same {
            self.indent();
            self.out.push_str(if entry.is_compact_syntax && self.format == TextFormat::Disk {
                "\t"
            } else {
                ""
            });
        }

        if entry.key == COMMENT {
            self.out.push_str(COMMENT);
            if let Item::Value(Value::Text(comment)) = &entry.item {
                self.out.push_str(comment);
            }

            return self.out.push('\n');
        }

        self.push_key(&entry.key);
        let equals = if entry.is_compact_syntax { "=" } else { " = " };

        match &entry.item {
            Item::Section(section) => {
                self.out.push_str(" {\n");
                self.open.push(OpenSection { entries_written: 0, unknown: &[] });
                self.section(section);
                self.open.pop();
                self.indent();
                self.out.push('}');
            }
            Item::Value(value) => {
                self.out.push_str(equals);
                self.value(value);
            }
            Item::List { values, per_line } => {
                self.out.push_str(equals);
                self.list(values, usize::from(*per_line));
            }
        }

        self.out.push('\n');

        // These times occur in the history of removed LVs.
        if let ("creation_time" | "removal_time", &Item::Value(Value::Int(time))) = (&*entry.key, &entry.item)
        {
            self.trailing_comment(|local| local.short(time.cast_unsigned()));
        }
    }

    fn list(&mut self, values: &[Value<'_>], per_line: usize) {
        self.out.push('[');
        for (i, value) in values.iter().enumerate() {
            let is_first = per_line > 0 && i % per_line == 0;
            self.out.push_str(match (i, is_first) {
                (0, true) => "\n",
                (0, false) => "",
                (_, true) => ",\n",
                (_, false) => ", ",
            });

            if is_first {
                self.indent();
                self.out.push_str(if self.format == TextFormat::Disk { "" } else { "\t" });
            }

            self.value(value);
        }

        if per_line > 0 && !values.is_empty() {
            self.out.push('\n');
            self.indent();
        }

        self.out.push(']');
    }

    fn push_key(&mut self, key: &str) {
        let is_bare = key.bytes().all(|b| b.is_ascii_graphic() && !b"#={}\"'".contains(&b));
        if is_bare && !key.is_empty() { self.out.push_str(key) } else { self.push_text(key) }
    }

    fn value(&mut self, value: &Value<'_>) {
        match value {
            Value::Int(number) => self.push_number((*number).into()),
            Value::Float(number) => self.out.push_str(number),
            Value::Text(text) => self.push_text(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_sizes_are_formatted_for_display() {
        let utc = LocalTime::default();
        assert_eq!(utc.long(1_797_863_855), "Mon Dec 21 14:37:35 2026");
        assert_eq!(utc.short(1_797_863_835), "2026-12-21 14:37:15 +0000");
        assert_eq!(utc.long(0), "Thu Jan  1 00:00:00 1970");
        assert_eq!(utc.short(951_782_400), "2000-02-29 00:00:00 +0000");
        assert_eq!(LocalTime { offset_seconds: -12600 }.short(951_782_400), "2000-02-28 20:30:00 -0330");
        assert!(!utc.long(u64::MAX).is_empty());

        for (sectors, comment) in [
            (0, "0 Kilobytes"),
            (1, "0.5 Kilobytes"),
            (2048, "1024 Kilobytes"),
            (2050, "1.00098 Megabytes"),
            (32768, "16 Megabytes"),
            (2_093_056, "1022 Megabytes"),
            (7_331_840, "3.49609 Gigabytes"),
        ] {
            assert_eq!(format_size_comment(sectors), comment);
        }
    }
}
