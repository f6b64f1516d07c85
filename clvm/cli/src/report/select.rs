//! `--select`: conditions on fields.
//!
//! ```text
//!   or     = and { ( "||" | "#" ) and }
//!   and    = term { ( "&&" | "," ) term }
//!   term   = "!" term | "(" or ")" | field operator value
//!   value  = word | 'text' | "text" | "[" words "]" | "{" words "}"
//! ```
//!
//! `[a,b]` matches a list with exactly these items, and `{a,b}` matches a list that contains them all. With `||` instead of `,`,
//! any one item is enough.

use std::ops::RangeInclusive;

use clvm_formats::metadata::text::LocalTime;
use regex_lite::Regex;
use time::util::days_in_year;
use time::{Date, Month};

use super::fields::{ReportField, find};
use super::value::FieldValue;
use crate::error::{CommandError, CommandResult};
use crate::options;
use crate::report_row::ReportRow;

/// The maximum nesting depth of conditions.
const DEPTH_MAX: usize = 64;
const OPERATORS: [(&str, Operator); 12] = [
    ("=~", Operator::MatchesRegex(true)),
    ("!~", Operator::MatchesRegex(false)),
    ("!=", Operator::Equals(false)),
    (">=", Operator::GreaterOrEqual),
    ("<=", Operator::LessOrEqual),
    ("=", Operator::Equals(true)),
    (">", Operator::Greater),
    ("<", Operator::Less),
    ("since", Operator::GreaterOrEqual),
    ("after", Operator::Greater),
    ("until", Operator::LessOrEqual),
    ("before", Operator::Less),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    /// `=` if true, and `!=` if false.
    Equals(bool),
    /// `=~` if true, and `!~` if false.
    MatchesRegex(bool),
    Greater,
    Less,
    GreaterOrEqual,
    LessOrEqual,
}

/// The value that a field is compared with.
enum SelectOperand {
    /// A value, and the time zone in case it is a time.
    Text(String, LocalTime),
    Regex(Regex),
    /// The items, whether all of them must be present, and whether other items are allowed.
    List(Vec<String>, bool, bool),
}

/// A parsed selection expression.
pub enum SelectExpr {
    /// All conditions are true.
    All(Vec<SelectExpr>),
    /// At least one condition is true.
    Any(Vec<SelectExpr>),
    /// The condition is false.
    Not(Box<SelectExpr>),
    /// A comparison of one field with a value.
    #[expect(private_interfaces, reason = "only this module inspects the operator and operand")]
    Field(&'static ReportField, Operator, SelectOperand),
}

struct SelectParser<'t> {
    text: &'t str,
    rest: &'t str,
    field_prefix: &'t str,
    local: LocalTime,
    depth: usize,
}

/// A parse result. The error holds the lines for standard error.
type SelectResult<T> = Result<T, Vec<String>>;

impl SelectExpr {
    /// Parses a selection. `default_prefix` is the prefix that may be omitted from field names.
    ///
    /// # Errors
    /// The selection is invalid. The messages are lvm2's.
    pub fn parse(text: &str, default_prefix: &str, local: LocalTime) -> SelectResult<SelectExpr> {
        let mut parser = SelectParser { text, rest: text, field_prefix: default_prefix, local, depth: 0 };
        if text.trim().is_empty() {
            return Ok(SelectExpr::All(Vec::new()));
        }

        let select = parser.parse_or()?;
        if parser.rest.trim_start().is_empty() {
            return Ok(select);
        }

        let rest = parser.rest.trim_start();
        Err(vec!["Expecting logical operator".to_owned(), syntax_error_at(rest), HELP.to_owned()])
    }

    /// Returns the fields that the selection refers to.
    pub fn fields(&self) -> Vec<&'static ReportField> {
        match self {
            SelectExpr::All(parts) | SelectExpr::Any(parts) => {
                parts.iter().flat_map(SelectExpr::fields).collect()
            }
            SelectExpr::Not(part) => part.fields(),
            SelectExpr::Field(field, ..) => vec![*field],
        }
    }

    /// Rejects comparisons that do not fit the type of their field. Negated with `!=` or `!`, such a comparison would match every row.
    ///
    /// # Errors
    /// The selection contains such a comparison.
    pub fn check(&self, rows: &[ReportRow<'_>]) -> CommandResult {
        match self {
            SelectExpr::All(parts) | SelectExpr::Any(parts) => {
                parts.iter().try_for_each(|part| part.check(rows))
            }
            SelectExpr::Not(part) => part.check(rows),
            SelectExpr::Field(field, operator, operand) => {
                let Some(problem) =
                    rows.iter().find_map(|row| type_mismatch(field, &(field.value)(row), *operator, operand))
                else {
                    return Ok(());
                };
                Err(CommandError {
                    code: 5,
                    lines: vec![format!("{problem} for selection field {}.", field.name), HELP.to_owned()],
                })
            }
        }
    }

    pub fn matches(&self, row: &ReportRow<'_>) -> bool {
        match self {
            SelectExpr::All(parts) => parts.iter().all(|part| part.matches(row)),
            SelectExpr::Any(parts) => parts.iter().any(|part| part.matches(row)),
            SelectExpr::Not(part) => !part.matches(row),
            SelectExpr::Field(field, operator, operand) => match ((field.value)(row), operand) {
                // An unknown number neither equals another number nor differs from it.
                (FieldValue::Blank, SelectOperand::Text(text, _))
                    if field.is_right_aligned && text.starts_with(|c: char| c.is_ascii_digit()) =>
                {
                    false
                }
                (value, _) => compare(&value, *operator, operand),
            },
        }
    }
}

const HELP: &str = "Use 'help' for selection to get more help.";

fn syntax_error_at(rest: &str) -> String {
    format!("Selection syntax error at '{rest}'.")
}

impl<'t> SelectParser<'t> {
    fn accept_token(&mut self, tokens: &[&str]) -> bool {
        let rest = self.rest.trim_start();
        let token = tokens.iter().find(|token| rest.starts_with(**token));
        if let Some(token) = token {
            self.rest = &rest[token.len()..];
        }

        token.is_some()
    }

    fn syntax_error<T>(&self, message: impl Into<String>) -> SelectResult<T> {
        Err(vec![message.into(), syntax_error_at(self.text), HELP.to_owned()])
    }

    fn parse_or(&mut self) -> SelectResult<SelectExpr> {
        let mut parts = vec![self.parse_and()?];
        while self.accept_token(&["||", "#"]) {
            parts.push(self.parse_and()?);
        }

        Ok(if parts.len() == 1 { parts.remove(0) } else { SelectExpr::Any(parts) })
    }

    fn parse_and(&mut self) -> SelectResult<SelectExpr> {
        let mut parts = vec![self.parse_term()?];
        while self.accept_token(&["&&", ","]) {
            parts.push(self.parse_term()?);
        }

        Ok(if parts.len() == 1 { parts.remove(0) } else { SelectExpr::All(parts) })
    }

    fn parse_term(&mut self) -> SelectResult<SelectExpr> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return self.syntax_error("Selection conditions are nested too deeply.");
        }

        let select = if self.accept_token(&["!"]) {
            SelectExpr::Not(Box::new(self.parse_term()?))
        } else if self.accept_token(&["("]) {
            let inside = self.parse_or()?;
            if !self.accept_token(&[")"]) {
                return self.syntax_error("Syntax error: right parenthesis not found");
            }

            inside
        } else {
            self.parse_condition()?
        };

        self.depth -= 1;
        Ok(select)
    }

    fn parse_condition(&mut self) -> SelectResult<SelectExpr> {
        let rest = self.rest.trim_start();
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let end = rest.find(|c| !is_name_char(c)).unwrap_or(rest.len());
        let (name, rest) = rest.split_at(end);
        let Some(field) = find(name, self.field_prefix) else {
            return self.syntax_error(format!("Unrecognised selection field: {name}"));
        };

        if field.help.is_empty() {
            return self.syntax_error(format!(
                "Selection field {} is not supported: Plinth does not know its value.",
                field.name
            ));
        }

        let rest = rest.trim_start();
        let Some((symbol, operator)) = OPERATORS.into_iter().find(|(symbol, _)| rest.starts_with(symbol))
        else {
            return self.syntax_error(format!("Unrecognised comparison operator: {rest}"));
        };

        self.rest = rest[symbol.len()..].trim_start();
        let operand = if let Operator::MatchesRegex(_) = operator {
            let text = self.parse_pattern(field)?;
            if text.is_empty() {
                return self.syntax_error(format!(
                    "Regular expression expected for selection field {}.",
                    field.name
                ));
            }

            match Regex::new(&text) {
                Ok(regex) => SelectOperand::Regex(regex),
                Err(e) => return self.syntax_error(format!("Invalid regular expression {text:?}: {e}")),
            }
        } else if let Some(end) = self.rest.chars().next().and_then(|c| match c {
            '[' => Some("]"),
            '{' => Some("}"),
            _ => None,
        }) {
            self.parse_list(field, end)?
        } else {
            let word = self.parse_value_token(field)?;
            match canonical_value(field, &word) {
                Some(word) => SelectOperand::Text(word.to_owned(), self.local),
                None => {
                    return self
                        .syntax_error(format!("Unknown value {word:?} for selection field {}.", field.name));
                }
            }
        };

        Ok(SelectExpr::Field(field, operator, operand))
    }

    fn parse_list(&mut self, field: &ReportField, end: &str) -> SelectResult<SelectOperand> {
        self.rest = &self.rest[1..];
        let mut items = Vec::new();
        let mut requires_all = true;

        while !self.accept_token(&[end]) {
            if !items.is_empty() {
                let is_any = self.accept_token(&["||", "#"]);
                if !is_any && !self.accept_token(&["&&", ","]) {
                    return self.syntax_error(format!(
                        "Failed to parse string list value for selection field {}.",
                        field.name
                    ));
                }

                if items.len() > 1 && requires_all == is_any {
                    return self.syntax_error(
                        "Only one type of logical operator allowed in selection list at a time.",
                    );
                }

                requires_all &= !is_any;
            }
            items.push(self.parse_value_token(field)?);
        }

        let may_have_others = end == "}" && !items.is_empty();
        Ok(SelectOperand::List(items, requires_all, may_have_others))
    }

    /// Reads a regular expression. An unquoted expression may contain balanced parentheses and `|`, but ends at `||`.
    fn parse_pattern(&mut self, field: &ReportField) -> SelectResult<String> {
        let rest = self.rest.trim_start();
        if rest.starts_with(['"', '\'']) {
            return self.parse_value_token(field);
        }

        let mut open = 0;
        let is_end = |(at, c): &(usize, char)| {
            match c {
                '(' => open += 1,
                ')' if open == 0 => return true,
                ')' => open -= 1,
                _ => {}
            }
            c.is_whitespace() || *c == ',' || rest[*at..].starts_with("&&") || rest[*at..].starts_with("||")
        };

        let end = rest.char_indices().find(is_end).map_or(rest.len(), |(at, _)| at);
        self.rest = &rest[end..];
        Ok(rest[..end].to_owned())
    }

    /// Reads a quoted or unquoted value.
    fn parse_value_token(&mut self, field: &ReportField) -> SelectResult<String> {
        let rest = self.rest.trim_start();
        if let Some(quote) = rest.chars().next().filter(|c| *c == '"' || *c == '\'') {
            let Some(end) = rest[1..].find(quote) else {
                return self.syntax_error(format!(
                    "Missing end quote.\nFailed to parse string value for selection field {}.",
                    field.name
                ));
            };

            self.rest = &rest[end + 2..];
            return Ok(rest[1..=end].to_owned());
        }

        let end = rest.find(|c: char| c.is_whitespace() || "&|,#)]}".contains(c)).unwrap_or(rest.len());
        if end == 0 {
            let kind = if field.is_right_aligned { "numeric" } else { "string" };
            return self
                .syntax_error(format!("Failed to parse {kind} value for selection field {}.", field.name));
        }

        self.rest = &rest[end..];
        Ok(rest[..end].to_owned())
    }
}

/// The values of enumerated text fields, each followed by lvm2's synonyms.
const ENUMERATIONS: &[(&[&str], &[&[&str]])] = &[
    (
        &["vg_permissions", "lv_permissions"],
        &[
            &["writeable", "rw", "read-write"],
            &["read-only", "r", "ro"],
            &["read-only-override", "R", "r-override", "ro-override"],
            &["unknown"],
        ],
    ),
    (
        &["lv_when_full"],
        &[
            &["error", "error when full", "error if no space"],
            &["queue", "queue when full", "queue if no space"],
            &["", "undefined"],
        ],
    ),
    (&["seg_monitor"], &[&["", "undefined"]]),
    (&["lv_active"], &[&["active", "1", "yes"], &["", "0", "no"], &["unknown", "-1", "undefined", "undef"]]),
];

/// Converts a synonym to the value that the field shows. Returns `None` if the field never has that value. Such a value must be
/// rejected, because `!=` would match every row.
fn canonical_value<'w>(field: &ReportField, word: &'w str) -> Option<&'w str> {
    match ENUMERATIONS.iter().find(|(fields, _)| fields.contains(&field.name)) {
        Some((_, values)) => {
            values.iter().find(|synonyms| synonyms.contains(&word)).map(|synonyms| synonyms[0])
        }
        None if word == "undefined" && BLANK_IF_UNDEFINED.contains(&field.name) => Some(""),
        None => Some(word),
    }
}

/// The text fields in which `undefined` selects the blank value.
const BLANK_IF_UNDEFINED: [&str; 2] = ["kernel_discards", "lv_health_status"];

/// The words that denote an unknown value.
const UNDEFINED_WORDS: [&str; 4] = ["unknown", "undefined", "undef", "-1"];

/// Returns the reason why `value` cannot be compared with `operand` by `operator`, or `None` if it can.
fn type_mismatch(
    field: &ReportField,
    value: &FieldValue,
    operator: Operator,
    operand: &SelectOperand,
) -> Option<&'static str> {
    let is_equality = matches!(operator, Operator::Equals(_));
    let is_reserved = |text: &str| {
        is_equality
            && match text {
                "auto" | "none" => field.name.ends_with("read_ahead"),
                "unmanaged" => field.name == "vg_mda_copies",
                _ => {
                    !matches!(value, FieldValue::Size(_))
                        && (text.is_empty() || UNDEFINED_WORDS.contains(&text))
                }
            }
    };

    match (value, operand) {
        (FieldValue::Blank, _) => None,
        (FieldValue::Size(_) | FieldValue::Percent(_) | FieldValue::Time(_), SelectOperand::Regex(_)) => {
            Some("Regular expressions are not supported")
        }
        (_, SelectOperand::Regex(_)) => None,
        (_, SelectOperand::Text(text, local)) if value.as_number().is_some() => {
            (range_of(value, text, *local).is_none() && !is_reserved(text))
                .then_some("Failed to parse numeric or time value")
        }
        _ if !is_equality => Some("Only =, !=, =~ and !~ can be used"),
        (FieldValue::YesNo(_, word), SelectOperand::Text(text, _)) => {
            let is_known = [*word, "yes", "1", "no", "0", ""].contains(&text.as_str())
                || UNDEFINED_WORDS.contains(&text.as_str());
            (!is_known).then_some("Failed to parse yes/no value")
        }
        (FieldValue::List(..), _)
        | (FieldValue::Text(_) | FieldValue::LvName(..), SelectOperand::Text(..)) => None,
        // Reports show hidden volumes as `[name]`. lvm2 accepts that spelling, and it matches nothing.
        (FieldValue::Text(_) | FieldValue::LvName(..), SelectOperand::List(items, _, false))
            if items.len() == 1 && operator == Operator::Equals(true) =>
        {
            None
        }
        _ => Some("A list cannot be used"),
    }
}

fn compare(value: &FieldValue, operator: Operator, operand: &SelectOperand) -> bool {
    let (text, local) = match operand {
        SelectOperand::Regex(regex) => {
            let is_regex_match = match value {
                FieldValue::List(items, _) => items.iter().any(|item| regex.is_match(item)),
                _ => regex.is_match(&value.key()),
            };
            return is_regex_match == (operator == Operator::MatchesRegex(true));
        }
        SelectOperand::List(items, requires_all, may_have_others) => {
            let FieldValue::List(present, _) = value else { return operator == Operator::Equals(false) };
            let found = items.iter().filter(|item| present.contains(item)).count();
            let is_match = if *requires_all {
                found == items.len() && (*may_have_others || present.len() == items.len())
            } else {
                found > 0
            };

            return is_match == (operator == Operator::Equals(true));
        }
        SelectOperand::Text(text, local) => (text, *local),
    };

    if let Some(number) = value.as_number() {
        let Some(range) = range_of(value, text, local) else { return operator == Operator::Equals(false) };
        return match operator {
            Operator::Equals(is_match) => range.contains(&number) == is_match,
            // -1 stands for an undefined number, which is neither less nor greater than another.
            _ if number < 0.0 => false,
            Operator::Greater => number > *range.end(),
            Operator::Less => number < *range.start(),
            Operator::GreaterOrEqual => number >= *range.start(),
            Operator::LessOrEqual => number <= *range.end(),
            Operator::MatchesRegex(_) => false,
        };
    }

    let is_equal = match value {
        FieldValue::YesNo(Some(true), word) => [*word, "yes", "1"].contains(&text.as_str()),
        FieldValue::YesNo(Some(false), _) => ["no", "0", ""].contains(&text.as_str()),
        FieldValue::YesNo(None, _) => UNDEFINED_WORDS.contains(&text.as_str()),
        FieldValue::List(items, _) if !text.is_empty() => items.contains(text),
        _ => value.key() == *text,
    };

    match operator {
        Operator::Equals(is_match) => is_equal == is_match,
        _ => false,
    }
}

/// Parses `text` as the same type as `value`, and returns the range of numbers that it denotes. The range holds a single number,
/// except for a partial time such as `2026-12`.
fn range_of(value: &FieldValue, text: &str, local: LocalTime) -> Option<RangeInclusive<f64>> {
    let size = || {
        options::size(text, 'm')
            .ok()
            .filter(|(sign, _)| *sign != options::ValueSign::Minus)
            .map(|(_, sectors)| sectors as f64 * 512.0)
    };

    let number = || text.trim_end_matches('%').parse().ok().filter(|number: &f64| number.is_finite());
    let exact = match value {
        FieldValue::Time(_) => return period(text, local).map(|(first, last)| first as f64..=last as f64),
        FieldValue::Size(_) => size(),
        FieldValue::NamedNumber(word, number) if *word == text => Some(*number as f64),
        FieldValue::NamedNumber(..) => number().or_else(size),
        FieldValue::Number(_) if UNDEFINED_WORDS.contains(&text) => Some(-1.0),
        _ => number(),
    };

    exact.map(|number| number..=number)
}

/// Parses a time such as `2026-12-21 14:39:27 +0100`, a prefix of one such as `2026-12`, or seconds since 1970. Returns the first
/// and last second of that period.
fn period(text: &str, local: LocalTime) -> Option<(i64, i64)> {
    if let Ok(seconds) = text.trim_start_matches('@').parse::<i64>()
        && seconds > 9999
    {
        return Some((seconds, seconds));
    }

    let (text, offset) = match text.rsplit_once(' ').filter(|(_, zone)| zone.starts_with(['+', '-'])) {
        Some((time, zone)) => {
            let digits = zone.replace(':', "");
            let zone = i64::from(digits.parse::<i16>().ok()?) * if digits.len() <= 3 { 100 } else { 1 };
            (time, zone / 100 * 3600 + zone % 100 * 60)
        }
        None => (text, i64::from(local.offset_seconds)),
    };

    let parts: Vec<i64> =
        text.split(['-', ' ', ':', 'T']).map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let limits = [1970..=9999, 1..=12, 1..=31, 0..=23, 0..=59, 0..=60];
    if parts.len() > limits.len() || !parts.iter().zip(&limits).all(|(part, limit)| limit.contains(part)) {
        return None;
    }

    let part = |at: usize, default| parts.get(at).copied().unwrap_or(default);
    let year = i32::try_from(part(0, 1970)).ok()?;
    let month = Month::try_from(u8::try_from(part(1, 1)).ok()?).ok()?;

    // Count from the first of the month, so that February 30 and second 60 are valid, as with mktime(3).
    let month_start = Date::from_calendar_date(year, month, 1).ok()?.midnight().as_utc().unix_timestamp();
    let first =
        month_start + (((part(2, 1) - 1) * 24 + part(3, 0)) * 60 + part(4, 0)) * 60 + part(5, 0) - offset;

    let days = |count: u16| i64::from(count) * 86_400;
    let lengths = [days(days_in_year(year)), days(month.length(year).into()), days(1), 3600, 60, 1];
    Some((first, first + lengths[parts.len() - 1] - 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value_matches(value: &FieldValue, condition: &str) -> bool {
        match SelectExpr::parse(&format!("lv_name{condition}"), "lv_", LocalTime::default()).unwrap() {
            SelectExpr::Field(_, operator, operand) => compare(value, operator, &operand),
            _ => panic!("{condition}"),
        }
    }

    #[test]
    fn values_are_compared_by_field_type() {
        let size = FieldValue::Size(16384);
        assert!(["=8", "=8m", ">=8388608b", "<1g", "!=9"].iter().all(|c| value_matches(&size, c)));
        assert!([">8", "=x", "<8m"].iter().all(|c| !value_matches(&size, c)));

        let tags = FieldValue::sorted(vec!["b".into(), "a".into()]);
        assert!(
            ["=a", "={a}", "=[a,b]", "={a||c}", "=~^b", "!=c", "!={c}"]
                .iter()
                .all(|c| value_matches(&tags, c))
        );
        assert!(["=c", "=[a]", "={a,c}"].iter().all(|c| !value_matches(&tags, c)));

        let skip = FieldValue::YesNo(Some(true), "skip activation");
        assert!(["=1", "=yes", "='skip activation'", "!=0"].iter().all(|c| value_matches(&skip, c)));
        assert!(
            value_matches(&FieldValue::YesNo(None, ""), "=unknown")
                && value_matches(&FieldValue::Blank, "=\"\"")
        );

        let time = FieldValue::Time(1_797_863_967);
        assert!(
            [" since '2026-12-21 14:39:27'", " before 2027", "=1797863967"]
                .iter()
                .all(|c| value_matches(&time, c))
        );
    }

    #[test]
    fn times_are_local_and_incomplete_times_are_periods() {
        let utc = LocalTime::default();
        let berlin = LocalTime { offset_seconds: 3600 };
        let second = Some((1_797_863_967, 1_797_863_967));
        assert_eq!(period("2026-12-21 15:39:27", berlin), second);
        assert_eq!(period("2026-12-21 09:09:27 -05:30", berlin), second);
        assert_eq!(period("2026-12", utc).unwrap().1 + 1, period("2027", utc).unwrap().0);
        assert_eq!(period("2028-02", utc).unwrap().1 + 1, period("2028-03-01", utc).unwrap().0);
        assert_eq!(period("2027-02-30", utc), period("2027-03-02", utc));
        assert_eq!(period("9999", utc).unwrap().1, 253_402_300_799);
        assert_eq!([period("2026-13-01", utc), period("yesterday", utc)], [None, None]);

        let time = FieldValue::Time(1_797_863_967);
        assert!(
            value_matches(&time, "=2026-12-21")
                && value_matches(&time, " until 2026-12-21")
                && !value_matches(&time, " after 2026-12-21")
        );
    }

    #[test]
    fn conditions_combine_and_syntax_errors_are_reported() {
        let select =
            SelectExpr::parse("!(lv_name=a || lv_name=b), lv_size>1", "lv_", LocalTime::default()).unwrap();
        assert_eq!(select.fields().len(), 3);
        assert!(matches!(select, SelectExpr::All(parts) if matches!(&parts[0], SelectExpr::Not(_))));

        for (text, expected) in [
            ("zork=1", "Unrecognised selection field: zork"),
            ("lv_name", "Unrecognised comparison operator: "),
            ("lv_name=a b", "Expecting logical operator"),
            ("lv_size>", "Failed to parse numeric value for selection field lv_size."),
            ("(lv_name=a", "Syntax error"),
        ] {
            let errors = SelectExpr::parse(text, "lv_", LocalTime::default()).err().unwrap();
            assert!(errors[0].starts_with(expected), "{errors:?}");
        }

        assert!(SelectExpr::parse(&"!".repeat(1000), "lv_", LocalTime::default()).is_err());
    }
}
