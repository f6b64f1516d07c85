//! Formats reports: aligned, with separators, as shell variables, or as JSON.

use base::text::escape_unprintable;
use serde_json::Value as Json;

use super::fields::ReportField;
use super::value::{FieldValue, ValueStyle};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportFormat {
    /// Plain text, for people and most programs.
    Basic,
    /// JSON. With `json`, all values are strings. With `json_std`, numbers and lists have their native types.
    Json {
        /// Whether the format is `json_std`.
        is_std: bool,
        /// The object type of the rows, such as `lv`.
        kind: &'static str,
    },
}

/// Formats the rows of a report.
pub struct ReportPrinter<'p> {
    /// The columns.
    pub fields: &'p [&'static ReportField],
    /// The formatting options for values.
    pub style: &'p ValueStyle,
    pub format: ReportFormat,
    /// `--noheadings` was not given.
    pub has_headings: bool,
    /// `--separator`. Without it, columns are aligned.
    pub separator: Option<&'p str>,
    /// `--aligned`
    pub is_aligned: bool,
    /// `--nameprefixes`
    pub has_prefixes: bool,
    /// `--unquoted` was not given.
    pub is_quoted: bool,
    /// `--rows`
    pub is_transposed: bool,
    /// `--unbuffered` was not given. In unbuffered output, each row has its own column widths, and the headings use those of the
    /// first row.
    pub is_buffered: bool,
    /// The prefix of each line.
    pub prefix: &'p str,
}

impl ReportPrinter<'_> {
    /// Formats the rows. In JSON, the result is a section for [`json_document`].
    pub fn print(&self, lines: &[Vec<FieldValue>]) -> String {
        if let ReportFormat::Json { is_std, kind } = self.format {
            return self.json(lines, is_std, kind);
        }
        if lines.is_empty() {
            return String::new();
        }

        let mut cells: Vec<Vec<String>> = lines
            .iter()
            .map(|line| line.iter().zip(self.fields).map(|(value, field)| self.cell(value, field)).collect())
            .collect();

        if self.has_headings {
            cells.insert(0, self.fields.iter().map(|field| field.heading.to_owned()).collect());
        }

        if self.is_transposed {
            let transposed = (0..self.fields.len())
                .map(|column| cells.iter().map(|line| line[column].clone()).collect::<Vec<_>>());
            return transposed.map(|line| self.join_cells(&line)).collect();
        }

        if self.has_prefixes || (self.separator.is_some() && !self.is_aligned) {
            return cells.iter().map(|line| self.join_cells(line)).collect();
        }

        let values = cells.split_off(usize::from(self.has_headings));
        let table_widths = self.widths(&values);
        let heading_widths = if self.is_buffered { table_widths.clone() } else { self.widths(&values[..1]) };

        let headings = cells.iter().map(|line| {
            let truncated =
                line.iter().zip(&heading_widths).map(|(cell, width)| format!("{cell:<width$.width$}"));
            self.join_cells(&truncated.collect::<Vec<_>>())
        });

        let lines = values.iter().map(|line| {
            let row_widths =
                if self.is_buffered { None } else { Some(self.widths(std::slice::from_ref(line))) };
            let columns = line.iter().zip(row_widths.as_ref().unwrap_or(&table_widths)).zip(self.fields);
            let columns = columns.map(|((cell, width), field)| {
                if field.is_right_aligned { format!("{cell:>width$}") } else { format!("{cell:<width$}") }
            });

            self.join_cells(&columns.collect::<Vec<_>>())
        });

        headings.chain(lines).collect()
    }

    /// Returns the column widths that these rows need.
    fn widths(&self, lines: &[Vec<String>]) -> Vec<usize> {
        let column_width = |(column, field): (usize, &&ReportField)| {
            let widest = lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
            widest.max(if field.width > 0 { field.width } else { field.heading.len() })
        };
        self.fields.iter().enumerate().map(column_width).collect()
    }

    fn join_cells(&self, cells: &[String]) -> String {
        format!("{}{}\n", self.prefix, cells.join(self.separator.unwrap_or(" ")))
    }

    fn cell(&self, value: &FieldValue, field: &ReportField) -> String {
        let shown = escape_unprintable(&value.show(self.style)).into_owned();
        if !self.has_prefixes {
            return shown;
        }

        // Scripts pass this format to `eval`.
        let (quote, shown) = if self.is_quoted { ("'", shown.replace('\'', r"'\''")) } else { ("", shown) };
        format!("LVM2_{}={quote}{}{quote}", field.name.to_ascii_uppercase(), shown.trim_end())
    }

    fn json(&self, lines: &[Vec<FieldValue>], is_std: bool, kind: &str) -> String {
        let line = |line: &Vec<FieldValue>| {
            let pair = |(value, field): (&FieldValue, &&'static ReportField)| {
                let value = if is_std {
                    self.json_std_value(value, field)
                } else {
                    Json::from(value.show(self.style))
                };
                format!("\"{}\":{}", field.name, crate::escaping::json(&value))
            };
            format!(
                "                  {{{}}}",
                line.iter().zip(self.fields).map(pair).collect::<Vec<_>>().join(", ")
            )
        };

        let lines = lines.iter().map(line).collect::<Vec<_>>().join(",\n");
        let lines = if lines.is_empty() { lines } else { format!("{lines}\n") };
        format!("              \"{kind}\": [\n{lines}              ]")
    }

    /// Converts a value for `json_std`.
    fn json_std_value(&self, value: &FieldValue, field: &ReportField) -> Json {
        match value {
            // Released versions report this field as a string, and JSON types must not change.
            _ if field.name == "raid_mismatch_count" => Json::from(value.show(self.style)),
            FieldValue::Blank if field.is_right_aligned => Json::Null,
            FieldValue::Number(number) => Json::from(*number),
            FieldValue::List(items, _) => Json::from(items.clone()),
            FieldValue::Size(_) | FieldValue::Percent(_) | FieldValue::YesNo(_, _) => {
                let shown = value.show(self.style);
                match serde_json::from_str::<Json>(&shown) {
                    Ok(number) if number.is_number() => number,
                    _ => Json::from(shown),
                }
            }
            _ => Json::from(value.show(self.style)),
        }
    }
}

/// Wraps reports in a JSON document. Each report consists of sections from [`ReportPrinter::print`].
pub fn json_document(reports: &[Vec<String>]) -> String {
    let report = |sections: &Vec<String>| {
        format!("          {{\n{}\n          }}\n", sections.join("\n              ,\n"))
    };
    let reports: Vec<String> = reports.iter().map(report).collect();

    format!("  {{\n      \"report\": [\n{}      ]\n  }}\n", reports.join("          ,\n"))
}
