//! `lvmconfig`

use clvm_api::store::conf::{ProfileKind, all, default};
use clvm_formats::metadata::text::{Item, Value};

use crate::error::{CommandError, CommandResult};
use crate::session::CommandSession;

/// `lvmconfig`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let names = session.args.operands.clone();
    if session.args.has("validate") {
        return validate(session);
    }

    let kind =
        session.args.value("type").or(session.args.value("typeconfig")).unwrap_or("current").to_owned();
    let kind = if session.args.has("list") { "list".to_owned() } else { kind };
    let text = match kind.as_str() {
        "current" | "diff" | "full" | "default" if !names.is_empty() => {
            return print_named_settings(session, &names, &kind);
        }
        "current" | "diff" => format_current(session, kind == "diff"),
        "full" | "default" => format_all(session, kind == "full"),
        "list" => {
            let list_section = |(section, keys): (&str, &'static [(&str, &str)])| {
                keys.iter().map(|(key, _)| format!("{section}/{key}\n")).collect::<String>()
            };
            all().map(list_section).collect()
        }
        "profilable" => format_profilable(session, &[ProfileKind::Command, ProfileKind::Metadata]),
        "profilable-command" => format_profilable(session, &[ProfileKind::Command]),
        "profilable-metadata" => format_profilable(session, &[ProfileKind::Metadata]),
        "missing" | "new" => {
            return Err(CommandError::failed(format!(
                "--type {kind} is not supported. Use current, diff, full, default or list."
            )));
        }
        other => return Err(session.usage_error(format!("Unrecognised type of configuration: {other}"))),
    };

    write_output(session, &text)
}

/// Prints the listing, or writes it to `--file`.
fn write_output(session: &mut CommandSession<'_, '_>, text: &str) -> CommandResult {
    match session.args.value("file") {
        Some(file) => std::fs::write(file, text)
            .map_err(|e| CommandError::failed(format!("Failed to write {file}: {e}"))),
        None => {
            session.t.print(text);
            Ok(())
        }
    }
}

fn validate(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let ineffective: Vec<String> =
        session.conf.ineffective_settings().into_iter().map(str::to_owned).collect();
    let unknown: Vec<String> = session.conf.unknown().into_iter().map(str::to_owned).collect();

    if !ineffective.is_empty() {
        session.print_message(&format!("Settings that have no effect in Plinth: {}", ineffective.join(", ")));
    }

    let unsupported = session.conf.unsupported();
    for (name, _, hint) in &unsupported {
        session.warn(&format!("Configuration setting \"{name}\" is not supported with this value: {hint}."));
    }

    for name in &unknown {
        let reason =
            if name.contains('/') { "It is not an lvm2 setting." } else { "It's not part of any section." };
        session.warn(&format!("Configuration setting \"{name}\" invalid. {reason}"));
    }

    if unknown.is_empty() && unsupported.is_empty() {
        session.print_message("LVM configuration valid.");
        return Ok(());
    }

    Err(CommandError::failed("LVM configuration invalid."))
}

fn format_value(value: &Value<'_>) -> String {
    match value {
        Value::Int(number) => number.to_string(),
        Value::Float(number) => number.to_string(),
        Value::Text(text) => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
    }
}

/// Formats a setting as `name=value`.
fn format_setting(name: &str, item: &Item<'_>, has_spaces: bool) -> String {
    let equals = if has_spaces { " = " } else { "=" };
    let values = match item {
        Item::Value(value) => format_value(value),
        Item::List { values, .. } if values.len() == 1 && !has_spaces => format_value(&values[0]),
        Item::List { values, .. } => {
            let all: Vec<String> = values.iter().map(format_value).collect();
            if has_spaces { format!("[ {} ]", all.join(", ")) } else { format!("[{}]", all.join(",")) }
        }
        Item::Section(_) => String::new(),
    };

    format!("{name}{equals}{values}")
}

/// Prints the named settings or sections.
fn print_named_settings(session: &mut CommandSession<'_, '_>, names: &[String], kind: &str) -> CommandResult {
    let has_spaces = session.args.has("withspaces");
    let mut text = String::new();
    let mut result = Ok(());

    for name in names {
        let configured =
            session.conf.set().iter().find(|(other, _)| other == name).map(|(_, item)| item.clone());
        let found = match kind {
            "default" => default(name),
            "full" => configured.or_else(|| default(name)),
            _ => configured,
        };

        let key = name.rsplit('/').next().unwrap_or(name);
        if let Some(item) = found {
            let shown = format_setting(key, &item, has_spaces);
            text.push_str(&format!("{shown}\n"));
        } else if session.conf.sections().contains(name) {
            text.push_str(&format_section(session, name, kind == "diff"));
        } else {
            result =
                Err(session
                    .print_failure(CommandError::failed(format!("Configuration node {name} not found"))));
        }
    }

    write_output(session, &text).and(result)
}

fn format_section(session: &CommandSession<'_, '_>, name: &str, is_diff: bool) -> String {
    let has_spaces = session.args.has("withspaces");
    let prefix = format!("{name}/");
    let mut text = format!("{name} {{\n");

    for (setting, item) in session.conf.set() {
        let Some(key) = setting.strip_prefix(&prefix).filter(|key| !key.contains('/')) else { continue };
        if !is_diff || default(setting).as_ref() != Some(item) {
            text.push_str(&format!("\t{}\n", format_setting(key, item, has_spaces)));
        }
    }
    text + "}\n"
}

/// Formats the settings from the configuration files.
fn format_current(session: &CommandSession<'_, '_>, is_diff: bool) -> String {
    // Use lvm2's order: the first section, and then the others in reverse.
    let names = session.conf.sections().iter();
    let names = names.clone().take(1).chain(names.skip(1).rev());
    let sections = names.map(|name| format_section(session, name, is_diff));

    // In a diff, omit sections that contain only default values.
    sections.filter(|text| !is_diff || text.lines().count() > 2).collect()
}

/// Formats every setting that has a value.
fn format_all(session: &CommandSession<'_, '_>, is_full: bool) -> String {
    let has_spaces = session.args.has("withspaces");
    let mut text = String::new();

    for (section, keys) in all() {
        text.push_str(&format!("{section} {{\n"));
        for (key, _) in keys {
            let name = format!("{section}/{key}");
            let item = if is_full { session.conf.get(&name) } else { default(&name) };
            if let Some(item) = item {
                let comment_prefix = if is_full { "" } else { "# " };
                text.push_str(&format!("\t{comment_prefix}{}\n", format_setting(key, &item, has_spaces)));
            }
        }

        text.push_str("}\n");
    }

    text
}

/// Formats the defaults of the settings that these kinds of profile may contain.
fn format_profilable(session: &CommandSession<'_, '_>, kinds: &[ProfileKind]) -> String {
    let mut text = String::new();
    for (section, keys) in all() {
        let line = |(key, _): &(&str, &str)| {
            let name = format!("{section}/{key}");
            let item = default(&name)
                .filter(|_| ProfileKind::of_setting(&name).is_some_and(|kind| kinds.contains(&kind)))?;
            Some(format!("\t{}\n", format_setting(key, &item, session.args.has("withspaces"))))
        };

        let lines: String = keys.iter().filter_map(line).collect();
        if !lines.is_empty() {
            text.push_str(&format!("{section} {{\n{lines}}}\n"));
        }
    }

    text
}
