//! Determines the contents of a report from `-o`, `-O`, `-S` and the default columns in lvm.conf.

use super::fields::{ObjectType, ReportField, all, find};
use super::kind::ReportKind;
use super::select::SelectExpr;
use super::value::FieldValue;
use crate::error::{CommandError, CommandResult};
use crate::session::CommandSession;

/// The special field that shows whether a row matches the selection. A report with this field shows all rows.
const SELECTED_FIELD: ReportField = ReportField {
    name: "selected",
    heading: "Selected",
    width: 0,
    is_right_aligned: true,
    object_type: ObjectType::Vg,
    help: "Whether the row matches --select; with this field, all rows are shown",
    value: |_| FieldValue::Blank,
};

/// The columns, order and selection of a report.
pub struct ReportSpec {
    /// The columns.
    pub fields: Vec<&'static ReportField>,
    /// The columns that are omitted if they are empty.
    pub compact: Vec<&'static ReportField>,
    /// The sort fields, each with whether its order is descending.
    pub order: Vec<(&'static ReportField, bool)>,
    /// The row filter.
    pub select: Option<SelectExpr>,
    /// Whether all rows are shown, with a field that marks the selected ones.
    pub shows_all: bool,
}

/// Reads the options of a report. If they request help, prints it and returns `None`.
///
/// # Errors
/// A field name is unknown.
pub fn parse_report_spec(
    session: &mut CommandSession<'_, '_>,
    kind: ReportKind,
) -> CommandResult<Option<ReportSpec>> {
    let full = if session.command.name == "fullreport" { "_full" } else { "" };
    let verbose = if full.is_empty() && session.args.has("verbose") { "_verbose" } else { full };
    let setting = |subject: &str| session.conf.text(&format!("report/{}_{subject}", kind.name()));
    let defaults = setting(&format!("cols{verbose}"));
    let order = setting(&format!("sort{full}"));
    let options = session.args.values("options");

    let is_help = |name: &str| name == "help" || name == "?";
    if options.iter().any(|option| split(option.trim_start_matches('+')).any(is_help)) {
        session.t.print_stderr(&help());
        return Ok(None);
    }

    let (fields, compact) = columns(&defaults, &options, kind)?;
    let compact = compact.unwrap_or_else(|| {
        let names = session.conf.text("report/compact_output_cols");
        split(&names).filter_map(|name| find(name, kind.field_prefix())).collect()
    });

    let select = match session.args.value("select") {
        Some("help" | "?") => {
            session.t.print_stderr(&format!("{}{}", help(), SELECT_HELP));
            return Ok(None);
        }
        Some(text) => Some(
            SelectExpr::parse(text, kind.field_prefix(), session.local)
                .map_err(|lines| CommandError { code: 5, lines })?,
        ),
        None => None,
    };

    let sort = session.args.values("sort");
    let order = if sort.is_empty() { order } else { sort.join(",") };
    let sort_key = |name: &str| -> CommandResult<(&'static ReportField, bool)> {
        let is_descending = name.starts_with('-');
        let plain = name.trim_start_matches(['+', '-']);
        let found = find(plain, kind.field_prefix());
        found.map(|field| (field, is_descending)).ok_or_else(|| unknown_name_error("sort key", plain))
    };

    let order = split(&order).map(sort_key).collect::<CommandResult<Vec<_>>>()?;
    let shows_all = fields.iter().any(|field| field.name == SELECTED_FIELD.name);
    Ok(Some(ReportSpec { fields, compact, order, select, shows_all }))
}

fn split(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').filter(|name| !name.is_empty())
}

type Fields = Vec<&'static ReportField>;

/// Applies the `-o` options to the default columns, in order. Also returns the fields of `-o#`, if it is given.
fn columns(defaults: &str, options: &[&str], kind: ReportKind) -> CommandResult<(Fields, Option<Fields>)> {
    let named = |list: &str| -> CommandResult<Fields> {
        Ok(split(list).map(|name| fields_named(name, kind)).collect::<CommandResult<Vec<_>>>()?.concat())
    };

    // The first plain list replaces everything before it. Later ones extend it.
    let first_plain = options.iter().position(|option| !option.starts_with(['+', '-', '#']));
    let mut fields = if first_plain.is_none() { named(defaults)? } else { Vec::new() };
    let mut compact: Option<Fields> = None;

    for (index, option) in options.iter().enumerate() {
        if first_plain == Some(index) {
            fields.clear();
        }
        match option.split_at_checked(1) {
            Some(("+", list)) => fields.extend(named(list)?),
            Some(("-", list)) => {
                let removed = named(list)?;
                fields.retain(|field| !removed.iter().any(|removed| removed.name == field.name));
            }
            Some(("#", list)) => compact.get_or_insert_default().extend(named(list)?),
            _ => fields.extend(named(option)?),
        }
    }

    Ok((fields, compact))
}

fn unknown_name_error(subject: &str, name: &str) -> CommandError {
    let message = format!("Unrecognised {subject}: {name}");
    CommandError { code: 5, lines: vec![message, "Use -o help to see all fields.".to_owned()] }
}

fn fields_named(name: &str, kind: ReportKind) -> CommandResult<Vec<&'static ReportField>> {
    if name == SELECTED_FIELD.name {
        return Ok(vec![&SELECTED_FIELD]);
    }

    let object_types =
        [ObjectType::Lv, ObjectType::Pv, ObjectType::Vg, ObjectType::Segment, ObjectType::PvSegment];
    let wanted = if name == "all" { kind.object_type().all() } else { name };
    if let Some(object_type) = object_types.into_iter().find(|object_type| object_type.all() == wanted) {
        return Ok(all().filter(|field| field.object_type == object_type).collect());
    }

    match find(name, kind.field_prefix()) {
        Some(field) => Ok(vec![field]),
        None => Err(unknown_name_error("field", name)),
    }
}

/// Lists all fields with their descriptions.
pub fn help() -> String {
    let mut text = String::new();
    for object_type in
        [ObjectType::Lv, ObjectType::Pv, ObjectType::Vg, ObjectType::Segment, ObjectType::PvSegment]
    {
        let title = object_type.title();
        text.push_str(&format!("  {title}\n  {}\n", "-".repeat(title.len())));
        text.push_str(&format!("    {:<27} - {}\n", object_type.all(), "All fields in this section"));

        for field in all().filter(|field| field.object_type == object_type) {
            let description = if field.help.is_empty() { "Not supported by Plinth" } else { field.help };
            text.push_str(&format!("    {:<27} - {description}\n", field.name));
        }

        text.push_str("   \n");
    }

    text.push_str(&format!(
        "  Special Fields\n  --------------\n    {:<27} - {}\n   \n",
        SELECTED_FIELD.name, SELECTED_FIELD.help
    ));
    text
}

const SELECT_HELP: &str = "  Selection operators
  -------------------
    =  !=            Equal, not equal; for a list, compares with each item
    >  >=  <  <=     Compare sizes (with units), numbers, percentages or times; also after, since, before, until
    =~  !~           Matches, does not match a regular expression
    &&  ,            Logical AND
    ||  #            Logical OR
    !  ( )           Logical NOT; grouping
    [a,b]  {a,b}     A list with exactly these items; a list that contains these items
   
";
