//! `pvs`, `vgs`, `lvs` and other tabular reports.

pub mod fields;
pub mod print;
pub mod row;
pub mod select;
pub mod value;

pub mod rows;
mod wish;

use fields::{About, Field};
use print::{Form, Printer};
use row::Row;
use select::Select;
use value::{Style, Value};

use crate::session::{Done, Fail, Session};
use crate::world::View;

use wish::wanted;

/// A kind of report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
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

impl Kind {
    /// Returns the report's name in lvm.conf settings.
    fn name(self) -> &'static str {
        match self {
            Kind::Vgs => "vgs",
            Kind::Lvs => "lvs",
            Kind::Segs => "segs",
            Kind::Pvs => "pvs",
            Kind::Pvsegs => "pvsegs",
        }
    }

    /// Returns the report's key in JSON output.
    fn key(self) -> &'static str {
        match self {
            Kind::Vgs => "vg",
            Kind::Lvs => "lv",
            Kind::Segs => "seg",
            Kind::Pvs => "pv",
            Kind::Pvsegs => "pvseg",
        }
    }

    /// Returns the prefix that may be omitted from field names.
    pub fn usual(self) -> &'static str {
        match self {
            Kind::Vgs => "vg_",
            Kind::Lvs | Kind::Segs => "lv_",
            Kind::Pvs | Kind::Pvsegs => "pv_",
        }
    }

    fn about(self) -> About {
        match self {
            Kind::Vgs => About::Vg,
            Kind::Lvs => About::Lv,
            Kind::Segs => About::Segment,
            Kind::Pvs => About::Pv,
            Kind::Pvsegs => About::PvSegment,
        }
    }
}

/// `vgs`
pub fn vgs(session: &mut Session<'_, '_>) -> Done {
    run(session, Kind::Vgs)
}

/// `lvs`
pub fn lvs(session: &mut Session<'_, '_>) -> Done {
    let kind = if session.given.has("segments") { Kind::Segs } else { Kind::Lvs };
    run(session, kind)
}

/// `pvs`
pub fn pvs(session: &mut Session<'_, '_>) -> Done {
    let kind = if session.given.has("segments") { Kind::Pvsegs } else { Kind::Pvs };
    run(session, kind)
}

/// Prints a report on the objects that the operands name.
pub fn run(session: &mut Session<'_, '_>, kind: Kind) -> Done {
    let Some(wish) = wanted(session, kind)? else { return Ok(()) };
    let world = session.look()?;
    let views: Vec<View<'_>> = session.views(&world);
    let selected = wish.select.iter().flat_map(Select::fields);
    let about = about(kind, wish.fields.iter().copied().chain(selected))?;
    let rows = rows::rows(session, &world, &views, kind, about);
    wish.select.iter().try_for_each(|select| select.check(&rows.lines))?;
    let text = table(session, &wish, kind, rows.lines);
    session.t.print(&text);
    rows.done
}

/// The columns, order and selection of a report.
pub struct Wish {
    /// The columns.
    pub fields: Vec<&'static Field>,
    /// The sort fields, each with whether its order is descending.
    pub order: Vec<(&'static Field, bool)>,
    /// The row filter.
    pub select: Option<Select>,
    /// Whether all rows are shown, with a field that marks the selected ones.
    pub shows_all: bool,
}

/// Returns the object type of each row: the most specific type that any field needs.
fn about(kind: Kind, fields: impl Iterator<Item = &'static Field>) -> Done<About> {
    let (name, mut abouts) = (kind.key(), fields.map(|field| field.about).collect::<Vec<About>>());
    abouts.push(kind.about());
    let has = |about: About| abouts.contains(&about);
    let (is_pv, is_lv) = (has(About::Pv) || has(About::PvSegment), has(About::Lv) || has(About::Segment));
    match kind {
        _ if !is_pv && has(About::Segment) => Ok(About::Segment),
        _ if !is_pv && is_lv => Ok(About::Lv),
        Kind::Pvs | Kind::Pvsegs if is_lv || has(About::PvSegment) => Ok(About::PvSegment),
        _ if is_pv && is_lv => {
            let words = format!("Can't report LV and PV fields at the same time in report type \"{name}\".");
            Err(Fail::failed(words))
        }
        _ if has(About::PvSegment) => Ok(About::PvSegment),
        _ if is_pv => Ok(About::Pv),
        _ => Ok(About::Vg),
    }
}

/// Filters, sorts and formats the rows according to the options.
fn table(session: &Session<'_, '_>, wish: &Wish, kind: Kind, lines: Vec<Row<'_>>) -> String {
    let given = &session.given;
    let is_on = |name: &str, setting: &str| given.has(name) || session.conf.is_on(setting);
    let mut lines = lines;
    let is_selected = |row: &Row<'_>| wish.select.as_ref().is_none_or(|select| select.holds(row));
    lines.retain(|row| wish.shows_all || is_selected(row));
    let keys = |row: &Row<'_>| wish.order.iter().map(|(field, _)| (field.value)(row)).collect::<Vec<Value>>();
    let mut sorted: Vec<(Vec<Value>, Vec<Value>)> = lines
        .iter()
        .map(|row| {
            let value = |field: &&'static Field| match field.name {
                "selected" => Value::Number(i64::from(is_selected(row))),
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
    let mut lines: Vec<Vec<Value>> = sorted.into_iter().map(|(_, line)| line).collect();
    let (style, mut fields) = (session.style(), wish.fields.clone());
    if session.conf.is_on("report/compact_output") {
        compact(&mut fields, &mut lines, &style);
    }
    let set = session.conf.text("report/separator");
    let separator = given.value("separator").or(Some(set.as_str()).filter(|set| *set != " "));
    let format =
        given.value("reportformat").map_or_else(|| session.conf.text("report/output_format"), str::to_owned);
    let form = match format.as_str() {
        "json" | "json_std" => Form::Json { is_plain: format == "json_std", kind: kind.key() },
        _ => Form::Basic,
    };
    let printer = Printer {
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
fn compact(fields: &mut Vec<&'static Field>, lines: &mut [Vec<Value>], style: &Style) {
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
pub fn chosen<'v>(session: &Session<'_, '_>, kind: Kind, rows: Vec<Row<'v>>) -> Done<Vec<Row<'v>>> {
    let Some(text) = session.given.value("select") else { return Ok(rows) };
    if text.trim().is_empty() {
        return Err(session.usage("The selection is empty, and would match everything."));
    }
    let select = Select::parse(text, kind.usual(), session.local).map_err(|lines| Fail { code: 5, lines })?;
    let about = about(kind, select.fields().into_iter())?;
    let mut matching = Vec::new();
    for row in rows {
        // As in a report, an object matches if one of its volumes, PVs or segments does.
        let parts = rows::expand(row, kind, about);
        select.check(&parts)?;
        matching.extend(parts.iter().any(|part| select.holds(part)).then_some(row));
    }
    Ok(matching)
}

impl Session<'_, '_> {
    /// Returns the formatting options for values.
    pub fn style(&self) -> Style {
        Style {
            units: self.units,
            is_binary: self.given.has("binary") || self.conf.is_on("report/binary_values_as_numeric"),
            local: self.local,
            time_format: self.conf.text("report/time_format"),
        }
    }
}
