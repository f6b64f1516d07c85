//! `pvs`, `vgs`, `lvs` and other tabular reports.

pub mod fields;
pub mod print;
pub mod row;
pub mod select;
pub mod value;

pub mod build_rows;
mod columns;

use fields::{ObjectType, ReportField};
use print::{ReportFormat, ReportPrinter};
use row::ReportRow;
use select::SelectExpr;
use value::{FieldValue, ValueStyle};

use crate::inventory::VgView;
use crate::session::{CommandError, CommandResult, CommandSession};

use columns::wanted;

/// A kind of report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportKind {
    /// `vgs`
    Vgs,
    /// `lvs`
    Lvs,
    /// `lvs --segments`
    Segs,
    /// `pvs`
    Pvs,
    /// `pvs --segments`
    Pvsegs,
}

impl ReportKind {
    /// Returns the report's name in lvm.conf settings.
    fn name(self) -> &'static str {
        match self {
            ReportKind::Vgs => "vgs",
            ReportKind::Lvs => "lvs",
            ReportKind::Segs => "segs",
            ReportKind::Pvs => "pvs",
            ReportKind::Pvsegs => "pvsegs",
        }
    }

    /// Returns the report's key in JSON output.
    fn key(self) -> &'static str {
        match self {
            ReportKind::Vgs => "vg",
            ReportKind::Lvs => "lv",
            ReportKind::Segs => "seg",
            ReportKind::Pvs => "pv",
            ReportKind::Pvsegs => "pvseg",
        }
    }

    /// Returns the prefix that may be omitted from field names.
    pub fn usual(self) -> &'static str {
        match self {
            ReportKind::Vgs => "vg_",
            ReportKind::Lvs | ReportKind::Segs => "lv_",
            ReportKind::Pvs | ReportKind::Pvsegs => "pv_",
        }
    }

    fn about(self) -> ObjectType {
        match self {
            ReportKind::Vgs => ObjectType::Vg,
            ReportKind::Lvs => ObjectType::Lv,
            ReportKind::Segs => ObjectType::Segment,
            ReportKind::Pvs => ObjectType::Pv,
            ReportKind::Pvsegs => ObjectType::PvSegment,
        }
    }
}

/// `vgs`
pub fn vgs(session: &mut CommandSession<'_, '_>) -> CommandResult {
    run(session, ReportKind::Vgs)
}

/// `lvs`
pub fn lvs(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let kind = if session.given.has("segments") { ReportKind::Segs } else { ReportKind::Lvs };
    run(session, kind)
}

/// `pvs`
pub fn pvs(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let kind = if session.given.has("segments") { ReportKind::Pvsegs } else { ReportKind::Pvs };
    run(session, kind)
}

/// Prints a report on the objects that the operands name.
pub fn run(session: &mut CommandSession<'_, '_>, kind: ReportKind) -> CommandResult {
    let Some(wish) = wanted(session, kind)? else { return Ok(()) };
    let world = session.look()?;
    let views: Vec<VgView<'_>> = session.views(&world);
    let selected = wish.select.iter().flat_map(SelectExpr::fields);
    let about = about(kind, wish.fields.iter().copied().chain(selected))?;
    let rows = build_rows::rows(session, &world, &views, kind, about);
    wish.select.iter().try_for_each(|select| select.check(&rows.lines))?;
    let text = table(session, &wish, kind, rows.lines);
    session.t.print(&text);
    rows.done
}

/// The columns, order and selection of a report.
pub struct ReportSpec {
    /// The columns.
    pub fields: Vec<&'static ReportField>,
    /// The sort fields, each with whether its order is descending.
    pub order: Vec<(&'static ReportField, bool)>,
    /// The row filter.
    pub select: Option<SelectExpr>,
    /// Whether all rows are shown, with a field that marks the selected ones.
    pub shows_all: bool,
}

/// Returns the object type of each row: the most specific type that any field needs.
fn about(kind: ReportKind, fields: impl Iterator<Item = &'static ReportField>) -> CommandResult<ObjectType> {
    let (name, mut abouts) = (kind.key(), fields.map(|field| field.about).collect::<Vec<ObjectType>>());
    abouts.push(kind.about());
    let has = |about: ObjectType| abouts.contains(&about);
    let (is_pv, is_lv) =
        (has(ObjectType::Pv) || has(ObjectType::PvSegment), has(ObjectType::Lv) || has(ObjectType::Segment));
    match kind {
        _ if !is_pv && has(ObjectType::Segment) => Ok(ObjectType::Segment),
        _ if !is_pv && is_lv => Ok(ObjectType::Lv),
        ReportKind::Pvs | ReportKind::Pvsegs if is_lv || has(ObjectType::PvSegment) => {
            Ok(ObjectType::PvSegment)
        }
        _ if is_pv && is_lv => {
            let words = format!("Can't report LV and PV fields at the same time in report type \"{name}\".");
            Err(CommandError::failed(words))
        }
        _ if has(ObjectType::PvSegment) => Ok(ObjectType::PvSegment),
        _ if is_pv => Ok(ObjectType::Pv),
        _ => Ok(ObjectType::Vg),
    }
}

/// Filters, sorts and formats the rows according to the options.
fn table(
    session: &CommandSession<'_, '_>,
    wish: &ReportSpec,
    kind: ReportKind,
    lines: Vec<ReportRow<'_>>,
) -> String {
    let given = &session.given;
    let is_on = |name: &str, setting: &str| given.has(name) || session.conf.is_on(setting);
    let mut lines = lines;
    let is_selected = |row: &ReportRow<'_>| wish.select.as_ref().is_none_or(|select| select.holds(row));
    lines.retain(|row| wish.shows_all || is_selected(row));
    let keys = |row: &ReportRow<'_>| {
        wish.order.iter().map(|(field, _)| (field.value)(row)).collect::<Vec<FieldValue>>()
    };
    let mut sorted: Vec<(Vec<FieldValue>, Vec<FieldValue>)> = lines
        .iter()
        .map(|row| {
            let value = |field: &&'static ReportField| match field.name {
                "selected" => FieldValue::Number(i64::from(is_selected(row))),
                _ => (field.value)(row),
            };
            (keys(row), wish.fields.iter().map(value).collect())
        })
        .collect();
    let is_buffered = !given.has("unbuffered") && session.conf.is_on("report/buffered");
    let order = if is_buffered { &wish.order[..] } else { &[] };
    sorted.sort_by(|(one, _), (other, _)| {
        let orders = one.iter().zip(other).zip(order);
        let mut orders = orders.map(
            |((one, other), (_, is_turned))| {
                if *is_turned { other.order(one) } else { one.order(other) }
            },
        );
        orders.find(|order| order.is_ne()).unwrap_or(std::cmp::Ordering::Equal)
    });
    let mut lines: Vec<Vec<FieldValue>> = sorted.into_iter().map(|(_, line)| line).collect();
    let (style, mut fields) = (session.style(), wish.fields.clone());
    if session.conf.is_on("report/compact_output") {
        compact(&mut fields, &mut lines, &style);
    }
    let set = session.conf.text("report/separator");
    let separator = given.value("separator").or(Some(set.as_str()).filter(|set| *set != " "));
    let format =
        given.value("reportformat").map_or_else(|| session.conf.text("report/output_format"), str::to_owned);
    let form = match format.as_str() {
        "json" | "json_std" => ReportFormat::Json { is_plain: format == "json_std", kind: kind.key() },
        _ => ReportFormat::Basic,
    };
    let printer = ReportPrinter {
        fields: &fields,
        style: &style,
        form,
        has_headings: !given.has("noheadings") && session.conf.is_on("report/headings"),
        separator,
        is_aligned: given.has("aligned"),
        has_prefixes: is_on("nameprefixes", "report/prefixes"),
        is_quoted: !given.has("unquoted") && session.conf.is_on("report/quoted"),
        is_turned: is_on("rows", "report/columns_as_rows"),
        is_buffered,
        prefix: &session.prefix,
    };
    printer.print(&lines)
}

/// Implements `report/compact_output`, which omits empty columns.
fn compact(fields: &mut Vec<&'static ReportField>, lines: &mut [Vec<FieldValue>], style: &ValueStyle) {
    let is_empty = |at: usize| lines.iter().all(|line| line[at].show(style).is_empty());
    let empty: Vec<bool> = (0..fields.len()).map(is_empty).collect();
    let mut at = 0..;
    fields.retain(|_| !at.next().is_some_and(|at| empty[at]));
    for line in lines {
        let mut at = 0..;
        line.retain(|_| !at.next().is_some_and(|at| empty[at]));
    }
}

/// Applies `--select` to rows of one kind, for commands other than reports.
pub fn chosen<'v>(
    session: &CommandSession<'_, '_>,
    kind: ReportKind,
    rows: Vec<ReportRow<'v>>,
) -> CommandResult<Vec<ReportRow<'v>>> {
    let Some(text) = session.given.value("select") else { return Ok(rows) };
    if text.trim().is_empty() {
        return Err(session.usage("The selection is empty, and would match everything."));
    }
    let select = SelectExpr::parse(text, kind.usual(), session.local)
        .map_err(|lines| CommandError { code: 5, lines })?;
    let about = about(kind, select.fields().into_iter())?;
    let mut matching = Vec::new();
    for row in rows {
        // As in a report, an object matches if one of its volumes, PVs or segments does.
        let parts = build_rows::expand(row, kind, about);
        select.check(&parts)?;
        matching.extend(parts.iter().any(|part| select.holds(part)).then_some(row));
    }
    Ok(matching)
}

impl CommandSession<'_, '_> {
    /// Returns the formatting options for values.
    pub fn style(&self) -> ValueStyle {
        ValueStyle {
            units: self.units,
            is_binary: self.given.has("binary") || self.conf.is_on("report/binary_values_as_numeric"),
            local: self.local,
            time_format: self.conf.text("report/time_format"),
        }
    }
}
