//! `iscsi-iname`, which generates an initiator name.

use initiator_engine::local::iname::{PREFIX, new_name};
use tool::getopt::{LongOption, OptionSpec, ParsedOption, parse};

use crate::adm::Terminal;

/// The maximum length of a prefix. A name has at most 223 bytes, including the colon and twelve digits that follow the prefix.
const PREFIX_BYTES_MAX: usize = 210;

const GRAMMAR: OptionSpec = OptionSpec {
    short: "p:gh",
    long: &[
        LongOption::flag("help", 'h'),
        LongOption::value("prefix", 'p'),
        LongOption::flag("generate-iname-prefix", 'g'),
    ],
    exact_only: &[],
};

/// Runs `iscsi-iname` and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let parsed = parse(args, &GRAMMAR);
    let mut prefix = PREFIX.to_owned();
    let mut line_prefix = "";

    for item in parsed.items {
        match item {
            ParsedOption::Option('p', Some(text)) if text.len() <= PREFIX_BYTES_MAX => prefix = text,
            ParsedOption::Option('p', _) => return usage_error(t, "error: prefix too long\n"),
            ParsedOption::Option('g', _) => line_prefix = "InitiatorName=",
            ParsedOption::Option(..) => {
                usage(t);
                return 0;
            }
            ParsedOption::Invalid(message) => return usage_error(t, &format!("{message}\n")),
        }
    }

    if !parsed.operands.is_empty() {
        return usage_error(t, "unknown argument(s)\n");
    }

    match new_name(&prefix) {
        Ok(name) => {
            t.print(&format!("{line_prefix}{name}\n"));
            0
        }
        Err(e) => {
            t.print_stderr(&format!("iscsi-iname: cannot get random bytes: {e}\n"));
            1
        }
    }
}

fn usage_error(t: &mut Terminal<'_>, text: &str) -> i32 {
    t.print_stderr(text);
    usage(t);
    1
}

fn usage(t: &mut Terminal<'_>) {
    t.print_stderr(&format!(
        "Usage: iscsi-iname [OPTIONS]\nWhere OPTIONS are from:\n    \
         -p/--prefix <prefix>          -- set IQN prefix [{PREFIX}]\n    \
         -g/--generate-iname-prefix    -- generate the InitiatorName= prefix\n\
         where <prefix> has max length of {PREFIX_BYTES_MAX}\n"
    ));
}
