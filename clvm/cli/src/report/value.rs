//! Field values, and how they are formatted, sorted and selected.

use std::cmp::Ordering;

use clvm_formats::metadata::text::LocalTime;

use crate::units::Units;

/// The value of a field in one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldValue {
    /// The value is unknown or does not apply.
    Blank,
    /// A string.
    Text(String),
    /// An LV name: the form to display, in brackets if the LV is hidden, and the plain name.
    LvName(String, String),
    /// A number.
    Number(i64),
    /// A word that is displayed instead of a number.
    NamedNumber(&'static str, i64),
    /// A size in sectors.
    Size(u64),
    /// Hundredths of a percent.
    Percent(u32),
    /// Seconds since the Unix epoch.
    Time(u64),
    /// A yes/no value, displayed as the word if true and as blank if false. `None` means unknown.
    YesNo(Option<bool>, &'static str),
    /// A list of words, and their separator.
    List(Vec<String>, char),
}

/// The formatting options for values.
#[derive(Clone, Debug)]
pub struct ValueStyle {
    /// The units of sizes.
    pub units: Units,
    /// `--binary`
    pub is_binary: bool,
    /// `report/mark_hidden_devices`
    pub marks_hidden: bool,
    /// The time zone.
    pub local: LocalTime,
    /// `report/time_format`
    pub time_format: String,
}

/// Formats a time according to `report/time_format`. Only the strftime conversions that are useful there are supported.
fn format_time(seconds: u64, style: &ValueStyle) -> String {
    // Examples: 2026-12-21 14:39:25 +0000, and Mon Dec 21 14:39:25 2026
    let short = style.local.short(seconds);
    let long = style.local.long(seconds);
    let mut text = String::new();
    let mut letters = style.time_format.chars();
    while let Some(letter) = letters.next() {
        if letter != '%' {
            text.push(letter);
            continue;
        }

        let part = |text: &str, from: usize, to: usize| text.get(from..to).unwrap_or_default().to_owned();
        text.push_str(&match letters.next() {
            Some('Y') => part(&short, 0, 4),
            Some('y') => part(&short, 2, 4),
            Some('m') => part(&short, 5, 7),
            Some('d') => part(&short, 8, 10),
            Some('F') => part(&short, 0, 10),
            Some('H') => part(&short, 11, 13),
            Some('M') => part(&short, 14, 16),
            Some('S') => part(&short, 17, 19),
            Some('T') => part(&short, 11, 19),
            Some('R') => part(&short, 11, 16),
            Some('z') => part(&short, 20, 25),
            Some('s') => seconds.to_string(),
            Some('a') => part(&long, 0, 3),
            Some('b' | 'h') => part(&long, 4, 7),
            Some('e') => part(&long, 8, 10),
            Some('c') => long.clone(),
            Some('%') => "%".to_owned(),
            Some(other) => format!("%{other}"),
            None => "%".to_owned(),
        });
    }

    text
}

impl FieldValue {
    /// Creates a text value, or a blank for `None`.
    pub fn text(text: Option<impl ToString>) -> FieldValue {
        text.map_or(FieldValue::Blank, |text| FieldValue::Text(text.to_string()))
    }

    /// Creates a number, or a blank for `None`.
    pub fn number(number: Option<impl Into<i64>>) -> FieldValue {
        number.map_or(FieldValue::Blank, |number| FieldValue::Number(number.into()))
    }

    /// Creates a size, or a blank for `None`.
    pub fn size(sectors: Option<impl Into<u64>>) -> FieldValue {
        sectors.map_or(FieldValue::Blank, |sectors| FieldValue::Size(sectors.into()))
    }

    /// Creates an alphabetically sorted list, for example of tags.
    pub fn sorted(mut items: Vec<String>) -> FieldValue {
        items.sort_unstable();
        FieldValue::List(items, ',')
    }

    /// Formats the value for a report.
    pub fn show(&self, style: &ValueStyle) -> String {
        match self {
            FieldValue::Blank => String::new(),
            FieldValue::LvName(_, plain) if !style.marks_hidden => plain.clone(),
            FieldValue::Text(text) | FieldValue::LvName(text, _) => text.clone(),
            FieldValue::Number(number) => number.to_string(),
            FieldValue::NamedNumber(word, _) => (*word).to_owned(),
            FieldValue::Size(sectors) => style.units.short(*sectors),
            FieldValue::Percent(hundredths) => format!("{}.{:02}", hundredths / 100, hundredths % 100),
            FieldValue::Time(seconds) => format_time(*seconds, style),
            FieldValue::YesNo(is_set, word) => match (is_set, style.is_binary) {
                (Some(true), false) => (*word).to_owned(),
                (Some(false), false) => String::new(),
                (Some(is_set), true) => u8::from(*is_set).to_string(),
                (None, false) => "unknown".to_owned(),
                (None, true) => "-1".to_owned(),
            },
            FieldValue::List(items, separator) => items.join(&separator.to_string()),
        }
    }

    /// Returns the value as a number, if it is numeric.
    pub fn as_number(&self) -> Option<f64> {
        match self {
            FieldValue::Number(number) | FieldValue::NamedNumber(_, number) => Some(*number as f64),
            FieldValue::Size(sectors) => Some(*sectors as f64 * 512.0),
            FieldValue::Percent(hundredths) => Some(f64::from(*hundredths) / 100.0),
            FieldValue::Time(seconds) => Some(*seconds as f64),
            _ => None,
        }
    }

    /// Returns the value as text for sorting and selection.
    pub fn key(&self) -> String {
        match self {
            FieldValue::Text(text) | FieldValue::LvName(_, text) => text.clone(),
            FieldValue::YesNo(Some(true), word) | FieldValue::NamedNumber(word, _) => (*word).to_owned(),
            FieldValue::YesNo(None, _) => "unknown".to_owned(),
            FieldValue::Number(number) => number.to_string(),
            FieldValue::List(items, separator) => items.join(&separator.to_string()),
            _ => String::new(),
        }
    }

    /// Compares two values for sorting.
    pub fn order(&self, other: &FieldValue) -> Ordering {
        match (self.as_number(), other.as_number()) {
            (Some(one), Some(other)) => one.total_cmp(&other),
            (None, None) => self.key().cmp(&other.key()),
            // Blanks sort first.
            (None, Some(_)) => Ordering::Less,
            (Some(_), None) => Ordering::Greater,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_follow_configured_format() {
        let shown = |format: &str| {
            let units = Units::default_units();
            let local = LocalTime::default();
            FieldValue::Time(1_797_863_855).show(&ValueStyle {
                marks_hidden: true,
                units,
                is_binary: false,
                local,
                time_format: format.to_owned(),
            })
        };

        assert_eq!(shown("%Y-%m-%d %T %z"), "2026-12-21 14:37:35 +0000");
        assert_eq!(shown("%s"), "1797863855");
        assert_eq!(shown("%a %e. %b %y, %R%%"), "Mon 21. Dec 26, 14:37%");
    }
}
