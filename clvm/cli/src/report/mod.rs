//! `pvs`, `vgs`, `lvs` and other tabular reports.

pub mod fields;
pub mod filter;
pub mod full;
pub mod kind;
pub mod print;
pub mod select;
pub mod value;

pub mod build_rows;
mod columns;
pub mod expand;

use base::SharedSort;
pub use filter::{confirm_selection, select_rows};
pub use kind::ReportKind;

use self::columns::{ReportSpec, parse_report_spec};
use self::fields::ReportField;
use self::kind::row_object_type;
use self::print::{ReportFormat, ReportPrinter};
use self::select::SelectExpr;
use self::value::{FieldValue, ValueStyle};
use crate::error::CommandResult;
use crate::inventory::VgView;
use crate::report_row::ReportRow;
use crate::session::CommandSession;

/// `vgs`
pub fn vgs(session: &mut CommandSession<'_, '_>) -> CommandResult {
    run(session, ReportKind::Vgs)
}

/// `lvs`
pub fn lvs(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let kind = if session.args.has("segments") { ReportKind::Segs } else { ReportKind::Lvs };
    run(session, kind)
}

/// `pvs`
pub fn pvs(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let kind = if session.args.has("segments") { ReportKind::Pvsegs } else { ReportKind::Pvs };
    run(session, kind)
}

/// Prints a report on the objects that the operands name.
pub fn run(session: &mut CommandSession<'_, '_>, kind: ReportKind) -> CommandResult {
    let Some(spec) = parse_report_spec(session, kind)? else { return Ok(()) };
    let inventory = session.scan_inventory()?;
    let views: Vec<VgView<'_>> = session.visible_vgs(&inventory);
    let selected = spec.select.iter().flat_map(SelectExpr::fields);
    let object_type = row_object_type(kind, spec.fields.iter().copied().chain(selected))?;
    let report = build_rows::build(session, &inventory, &views, kind, object_type);

    spec.select.iter().try_for_each(|select| select.check(&report.rows))?;
    let text = format_table(session, &spec, kind, report.rows);
    let text =
        if output_format(session).starts_with("json") { print::json_document(&[vec![text]]) } else { text };

    session.t.print(&text);
    report.result
}

/// Returns `basic`, `json` or `json_std`.
fn output_format(session: &CommandSession<'_, '_>) -> String {
    let format = session
        .args
        .value("reportformat")
        .map_or_else(|| session.conf.text("report/output_format"), str::to_owned);
    if ["json", "json_std"].contains(&format.as_str()) { format } else { "basic".to_owned() }
}

/// Filters, sorts and formats the rows according to the options.
fn format_table(
    session: &CommandSession<'_, '_>,
    spec: &ReportSpec,
    kind: ReportKind,
    rows: Vec<ReportRow<'_>>,
) -> String {
    let args = &session.args;
    let is_on = |name: &str, setting: &str| args.has(name) || session.conf.is_on(setting);
    let mut rows = rows;
    let is_selected = |row: &ReportRow<'_>| spec.select.as_ref().is_none_or(|select| select.matches(row));

    rows.retain(|row| spec.shows_all || is_selected(row));
    let keys = |row: &ReportRow<'_>| {
        spec.order.iter().map(|(field, _)| (field.value)(row)).collect::<Vec<FieldValue>>()
    };

    let mut sorted: Vec<(Vec<FieldValue>, Vec<FieldValue>)> = rows
        .iter()
        .map(|row| {
            let value = |field: &&'static ReportField| match field.name {
                "selected" => FieldValue::Number(i64::from(is_selected(row))),
                _ => (field.value)(row),
            };
            (keys(row), spec.fields.iter().map(value).collect())
        })
        .collect();

    let is_buffered = !args.has("unbuffered") && session.conf.is_on("report/buffered");
    let order = if is_buffered { &spec.order[..] } else { &[] };
    sorted.shared_sort_by(|(one, _), (other, _)| {
        let orders = one.iter().zip(other).zip(order);
        let mut orders = orders.map(
            |((one, other), (_, is_descending))| {
                if *is_descending { other.order(one) } else { one.order(other) }
            },
        );

        orders.find(|order| order.is_ne()).unwrap_or(std::cmp::Ordering::Equal)
    });

    let mut rows: Vec<Vec<FieldValue>> = sorted.into_iter().map(|(_, row_values)| row_values).collect();
    let style = session.style();
    let mut fields = spec.fields.clone();
    let compact = if session.conf.is_on("report/compact_output") { &spec.fields } else { &spec.compact };

    remove_empty_columns(&mut fields, &mut rows, compact, &style);
    let configured = session.conf.text("report/separator");
    let separator =
        args.value("separator").or(Some(configured.as_str()).filter(|configured| *configured != " "));
    let format = output_format(session);
    let report_format = match format.as_str() {
        "json" | "json_std" => ReportFormat::Json { is_std: format == "json_std", kind: kind.key() },
        _ => ReportFormat::Basic,
    };

    let printer = ReportPrinter {
        fields: &fields,
        style: &style,
        format: report_format,
        has_headings: !args.has("noheadings") && session.conf.is_on("report/headings"),
        separator,
        is_aligned: args.has("aligned"),
        has_prefixes: is_on("nameprefixes", "report/prefixes"),
        is_quoted: !args.has("unquoted") && session.conf.is_on("report/quoted"),
        is_transposed: is_on("rows", "report/columns_as_rows"),
        is_buffered,
        prefix: &session.prefix,
    };

    printer.print(&rows)
}

/// Omits the empty columns among `compact`.
fn remove_empty_columns(
    fields: &mut Vec<&'static ReportField>,
    rows: &mut [Vec<FieldValue>],
    compact: &[&ReportField],
    style: &ValueStyle,
) {
    let is_empty = |column: usize| {
        compact.iter().any(|field| field.name == fields[column].name)
            && rows.iter().all(|row_values| row_values[column].show(style).is_empty())
    };

    let empty: Vec<bool> = (0..fields.len()).map(is_empty).collect();
    let mut column = 0..;
    fields.retain(|_| !column.next().is_some_and(|column| empty[column]));

    for row_values in rows {
        let mut column = 0..;
        row_values.retain(|_| !column.next().is_some_and(|column| empty[column]));
    }
}

impl CommandSession<'_, '_> {
    /// Returns the formatting options for values.
    pub fn style(&self) -> ValueStyle {
        ValueStyle {
            units: self.units,
            is_binary: self.args.has("binary") || self.conf.is_on("report/binary_values_as_numeric"),
            marks_hidden: self.conf.is_on("report/mark_hidden_devices"),
            local: self.local,
            time_format: self.conf.text("report/time_format"),
        }
    }
}
