//! `--help`

use super::command::{COMMON_OPTIONS, LvmCommand};
use super::modes;
use super::table::{Opt, OptionSupport};

/// Formats a command's description, usage and options.
pub fn help(command: &LvmCommand) -> String {
    let mut text = format!("  {} - {}\n\n", command.name, command.description);
    for operands in command.operands.split('|') {
        text.push_str(&format!("  {} {}\n", command.name, operands.replace('/', "|")));
    }

    let common: Vec<&str> = COMMON_OPTIONS.split_whitespace().collect();
    let (common, specific): (Vec<&Opt>, Vec<&Opt>) =
        command.all_options().partition(|opt| common.contains(&opt.key));
    for (title, options) in [("", specific), ("\n  Common options for lvm:\n", common)] {
        text.push_str(title);
        let mut ignored = Vec::new();
        let mut rejected = Vec::new();

        for opt in options {
            match opt.support {
                OptionSupport::Read(_) if !modes::of(command.name).any(|mode| mode.lists(opt.key)) => {
                    rejected.push(opt);
                }
                // The option table describes `--type` for the LV commands, but it has another meaning in lvmconfig.
                OptionSupport::Read(_) if command.name == "lvmconfig" && opt.key == "type" => {
                    text.push_str(&format!("\t{:<44} Same as --typeconfig\n", option_usage(opt)));
                }
                OptionSupport::Read(description) | OptionSupport::Advisory(description) => {
                    text.push_str(&format!("\t{:<44} {description}\n", option_usage(opt)));
                }
                OptionSupport::Ignored(_) => ignored.push(opt),
                OptionSupport::Only(values, _) => {
                    text.push_str(&format!("\t{:<44} Only {} is supported\n", option_usage(opt), values[0]));
                }
                OptionSupport::Unsupported(_) => rejected.push(opt),
            }
        }

        for (title, options) in [("Accepted, but ignored", ignored), ("Not supported", rejected)] {
            if !options.is_empty() {
                let names: Vec<String> = options.into_iter().map(|opt| format!("--{}", opt.name())).collect();
                text.push_str(&format!("\t{title}: {}\n", names.join(" ")));
            }
        }
    }

    text
}

fn option_usage(opt: &Opt) -> String {
    let letter = opt.short_name.map_or("   ".to_owned(), |letter| format!("-{letter}|"));
    format!("[ {letter}--{}{} ]", opt.name(), opt.argument_type.placeholder())
}
