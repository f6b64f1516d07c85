//! Field values, and how they are formatted, sorted and selected.

use std::cmp::Ordering;

use clvm_metadata::text::LocalTime;

use crate::units::Units;

/// The value of a field in one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// The value is unknown or does not apply.
    Blank,
    /// A string.
    Text(String),
    /// An LV name: the form to display, in brackets if the LV is hidden, and the plain name.
    Named(String, String),
    /// A number.
    Number(i64),
    /// A word that is displayed instead of a number.
    Word(&'static str, i64),
    /// A size in sectors.
    Size(u64),
    /// Hundredths of a percent.
    Percent(u32),
    /// Seconds since the Unix epoch.
    Time(u64),
    /// A yes/no value, displayed as the word if true and as blank if false. `None` means unknown.
    Is(Option<bool>, &'static str),
    /// A list of words, and their separator.
    List(Vec<String>, char),
}

/// The formatting options for values.
#[derive(Clone, Debug)]
pub struct Style {
    /// The units of sizes.
    pub units: Units,
    /// `--binary`
    pub is_binary: bool,
    /// The time zone.
    pub local: LocalTime,
    /// `report/time_format`
    pub time_format: String,
}

/// Formats a time according to `report/time_format`. Only the strftime conversions that are useful there are supported.
fn time(seconds: u64, style: &Style) -> String {
    // Examples: 2026-12-21 14:39:25 +0000, and Mon Dec 21 14:39:25 2026
    let (short, long) = (style.local.short(seconds), style.local.long(seconds));
    let (mut text, mut letters) = (String::new(), style.time_format.chars());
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

impl Value {
    /// Creates a text value, or a blank for `None`.
    pub fn text(text: Option<impl ToString>) -> Value {
        text.map_or(Value::Blank, |text| Value::Text(text.to_string()))
    }

    /// Creates a number, or a blank for `None`.
    pub fn number(number: Option<impl Into<i64>>) -> Value {
        number.map_or(Value::Blank, |number| Value::Number(number.into()))
    }

    /// Creates a size, or a blank for `None`.
    pub fn size(sectors: Option<impl Into<u64>>) -> Value {
        sectors.map_or(Value::Blank, |sectors| Value::Size(sectors.into()))
    }

    /// Creates an alphabetically sorted list, for example of tags.
    pub fn sorted(mut words: Vec<String>) -> Value {
        words.sort_unstable();
        Value::List(words, ',')
    }

    /// Formats the value for a report.
    pub fn show(&self, style: &Style) -> String {
        match self {
            Value::Blank => String::new(),
            Value::Text(text) | Value::Named(text, _) => text.clone(),
            Value::Number(number) => number.to_string(),
            Value::Word(word, _) => (*word).to_owned(),
            Value::Size(sectors) => style.units.short(*sectors),
            Value::Percent(hundredths) => format!("{}.{:02}", hundredths / 100, hundredths % 100),
            Value::Time(seconds) => time(*seconds, style),
            Value::Is(is_so, word) => match (is_so, style.is_binary) {
                (Some(true), false) => (*word).to_owned(),
                (Some(false), false) => String::new(),
                (Some(is_so), true) => u8::from(*is_so).to_string(),
                (None, false) => "unknown".to_owned(),
                (None, true) => "-1".to_owned(),
            },
            Value::List(words, between) => words.join(&between.to_string()),
        }
    }

    /// Returns the value as a number, if it is numeric.
    pub fn as_number(&self) -> Option<f64> {
        match self {
            Value::Number(number) | Value::Word(_, number) => Some(*number as f64),
            Value::Size(sectors) => Some(*sectors as f64 * 512.0),
            Value::Percent(hundredths) => Some(f64::from(*hundredths) / 100.0),
            Value::Time(seconds) => Some(*seconds as f64),
            _ => None,
        }
    }

    /// Returns the value as text for sorting and selection.
    pub fn key(&self) -> String {
        match self {
            Value::Text(text) | Value::Named(_, text) => text.clone(),
            Value::Is(Some(true), word) | Value::Word(word, _) => (*word).to_owned(),
            Value::Is(None, _) => "unknown".to_owned(),
            Value::Number(number) => number.to_string(),
            Value::List(words, between) => words.join(&between.to_string()),
            _ => String::new(),
        }
    }

    /// Compares two values for sorting.
    pub fn order(&self, other: &Value) -> Ordering {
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
    fn times_in_each_form() {
        let shown = |format: &str| {
            let (units, local) = (Units::usual(), LocalTime::default());
            Value::Time(1_797_863_855).show(&Style {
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
