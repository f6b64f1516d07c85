//! Checks which options each mode and operation allows and requires, with tgt's checks in tgt's order.

use target_config::mgmt::{Mode, Op, device_type};

use super::options::{EXTENDED, EarlyExit, JSON, ROOT, TgtadmOptions};

/// Validates the options, and returns the mode and operation.
pub(super) fn check(options: &mut TgtadmOptions) -> Result<(Mode, Op), EarlyExit> {
    let (op, name) = options.op.clone().ok_or_else(|| EarlyExit::error("specify the operation type"))?;

    let Some(mode) = options.mode else { return Err(EarlyExit::error("specify the mode")) };
    match mode {
        Mode::System => system(options, op, &name)?,
        Mode::Target => target(options, op, &name)?,
        Mode::Account => account(options, op, &name)?,
        Mode::Device => validate_logical_unit(options, op, &name)?,
        Mode::Portal => portal(options, op, &name)?,
        Mode::Lld => driver(options, op)?,
        Mode::Connection if op == Op::Delete => allow_only(options, "connection", "LmotscCF")?,
        // These requests change nothing.
        Mode::Session | Mode::Connection | Mode::Plinth => {}
    }

    Ok((mode, op))
}

/// The first option that is not in `allowed`. Plinth's own options always pass here; their combinations are checked later.
fn first_disallowed_option(options: &TgtadmOptions, allowed: &str) -> Option<char> {
    let known = |c: char| allowed.contains(c) || matches!(c, 'd' | JSON | EXTENDED | ROOT);
    options.given.iter().copied().find(|c| !known(*c))
}

fn allow_only(options: &TgtadmOptions, mode: &str, allowed: &str) -> Result<(), EarlyExit> {
    match first_disallowed_option(options, allowed) {
        Some(c) => Err(EarlyExit::error(format!("{mode} mode: option '-{c}' is not allowed/supported"))),
        None => Ok(()),
    }
}

/// Like [`allow_only`], with the different wording that tgt uses in two places.
fn allow_only_alt_message(options: &TgtadmOptions, mode: &str, allowed: &str) -> Result<(), EarlyExit> {
    match first_disallowed_option(options, allowed) {
        Some(c) => Err(EarlyExit::error(format!("option '-{c}' not supported in {mode} mode"))),
        None => Ok(()),
    }
}

fn unsupported(op: &str, mode: &str) -> EarlyExit {
    EarlyExit::error(format!("operation {op} not supported in {mode} mode"))
}

fn need_name_and_value(options: &TgtadmOptions) -> Result<(), EarlyExit> {
    if options.payload_arg('n').is_none() || options.payload_arg('v').is_none() {
        return Err(EarlyExit::error("update operation requires 'name' and 'value' options"));
    }
    Ok(())
}

fn system(options: &TgtadmOptions, op: Op, name: &str) -> Result<(), EarlyExit> {
    match op {
        Op::Update => {
            allow_only(options, "system", "LmonvC")?;
            need_name_and_value(options)
        }
        Op::Delete => allow_only(options, "system", "LmoCF"),
        Op::Show | Op::Stats => Ok(()),
        _ => Err(unsupported(name, "system")),
    }
}

fn target(options: &TgtadmOptions, op: Op, name: &str) -> Result<(), EarlyExit> {
    if options.tid == 0 && op != Op::Show {
        return Err(EarlyExit::error("'tid' cannot be 0"));
    }
    if options.tid < 0 && op != Op::Show {
        return Err(EarlyExit::error("'tid' option is necessary"));
    }

    let mode = "target";
    match op {
        Op::New => {
            allow_only(options, mode, "LmotTC")?;
            if options.payload_arg('T').is_none() {
                return Err(EarlyExit::error("creating new target requires a name, use --targetname"));
            }

            Ok(())
        }
        Op::Delete => allow_only(options, mode, "LmotCF"),
        Op::Show | Op::Stats => allow_only(options, mode, "LmotC"),
        Op::Bind | Op::Unbind => {
            allow_only(options, mode, "LmotIQBHC")?;
            if options.payload_arg('I').is_none()
                && options.payload_arg('Q').is_none()
                && options.host_no == 0
            {
                let text = format!("{name} operation requires initiator-address, initiator-nameor bus");
                return Err(EarlyExit::error(text));
            }

            let has_rule = options.payload_arg('I').or(options.payload_arg('Q')).is_some();
            allow_only(options, mode, if has_rule { "LmotIQC" } else { "LmotBHC" })
        }
        Op::Update => {
            allow_only(options, mode, "LmotnvC")?;
            need_name_and_value(options)
        }
        _ => Err(unsupported(name, mode)),
    }
}

fn account(options: &TgtadmOptions, op: Op, name: &str) -> Result<(), EarlyExit> {
    let mode = "account";
    match op {
        Op::New => {
            allow_only(options, mode, "LmoupfC")?;
            if options.payload_arg('u').is_none() || options.payload_arg('p').is_none() {
                return Err(EarlyExit::error("'user' and 'password' options are required"));
            }

            Ok(())
        }
        Op::Show => allow_only(options, mode, "LmoC"),
        Op::Delete => allow_only(options, mode, "LmouC"),
        Op::Bind | Op::Unbind => {
            allow_only(options, mode, "LmotuOC")?;
            if options.payload_arg('u').is_none() {
                return Err(EarlyExit::error("'user' option is necessary"));
            }

            Ok(())
        }
        _ => Err(unsupported(name, mode)),
    }
}

fn validate_logical_unit(options: &TgtadmOptions, op: Op, name: &str) -> Result<(), EarlyExit> {
    let mode = "logicalunit";
    if options.tid == 0 {
        return Err(EarlyExit::error("'tid' must not be 0"));
    }
    if options.tid < 0 {
        return Err(EarlyExit::error("'tid' option is necessary"));
    }
    if options.lun == u64::MAX {
        return Err(EarlyExit::error("'lun' option is necessary"));
    }

    match op {
        Op::New => {
            allow_only(options, mode, "LmofytlbEYCS")?;
            let medium_later =
                matches!(options.device_type, device_type::CD | device_type::TAPE | device_type::DISK);
            if options.payload_arg('b').is_none() && !medium_later {
                return Err(EarlyExit::error("'backing-store' option is necessary"));
            }

            Ok(())
        }
        Op::Delete | Op::Stats => allow_only(options, mode, "LmotlC"),
        Op::Update => allow_only_alt_message(options, mode, "LmofytlPC"),
        _ => Err(unsupported(name, mode)),
    }
}

fn portal(options: &TgtadmOptions, op: Op, name: &str) -> Result<(), EarlyExit> {
    match op {
        Op::New | Op::Delete => {
            allow_only(options, "portal", "LmoCP")?;
            if options.portal_params.is_none() {
                return Err(EarlyExit::error("you must specify --param portal=<portal>"));
            }

            Ok(())
        }
        Op::Show => allow_only_alt_message(options, "portal", "LmoC"),
        _ => Err(unsupported(name, "portal")),
    }
}

fn driver(options: &TgtadmOptions, op: Op) -> Result<(), EarlyExit> {
    match op {
        Op::Start | Op::Stop | Op::Show => allow_only(options, "lld", "LmoC"),
        _ => Err(EarlyExit::error(format!("option {} not supported in lld mode", op.to_wire()))),
    }
}
