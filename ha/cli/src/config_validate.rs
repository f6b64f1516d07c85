//! Checks a cluster.conf for errors and for fencing settings that can never work. Used by `plinth cluster check`, by RHCS's
//! `ccs_config_validate`, and by `ccs_tool update` before it distributes a file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use base::SharedSort;
use ha_cluster::node::Timing;
use ha_conf::{ClusterConf, Diagnostic, ParsedConf};
use ha_engine::cluster::check_agents;
use serde_json::json;
use tool::getopt::OptionSpec;
use tool::{ExitError, ParsedArgs, Terminal};

use crate::conf_file::{CONFIG_PATH, read};

/// The exit code of `plinth cluster check` for a valid file with warnings.
const EXIT_WARNINGS: i32 = 3;

/// Parses `text` and checks it against this host's fence agents. If it is invalid, returns all of its problems.
pub fn validate_conf_text(text: &str) -> Result<ParsedConf, Vec<Diagnostic>> {
    let ParsedConf { conf, mut notes, mut warnings } = ha_conf::read(text)?;
    let agents = check_agents(text);
    notes.extend(agents.notes);
    notes.shared_sort();
    warnings.extend(agents.warnings);
    warnings.shared_sort();

    Ok(ParsedConf { conf, notes, warnings })
}

/// Prints the notes and warnings for the file at `path`, in file order.
pub fn print_diagnostics(parsed: &ParsedConf, path: &Path, t: &mut Terminal<'_>) {
    let mut all: Vec<&Diagnostic> = parsed.notes.iter().chain(&parsed.warnings).collect();
    all.shared_sort();
    for problem in all.iter() {
        t.print_stderr(&format!("{}: {problem}\n", path.display()));
    }
}

/// Runs `plinth cluster check` and returns its exit code.
pub fn run(file: Option<PathBuf>, as_json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
    let path = file.unwrap_or_else(|| t.root.join(CONFIG_PATH));
    let text = read(&path)?;
    let validated = validate_conf_text(&text);
    let code = match &validated {
        Err(_) => 1,
        Ok(e) if e.warnings.is_empty() => 0,
        Ok(_) => EXIT_WARNINGS,
    };

    if as_json {
        let all = match &validated {
            Err(problems) => json!({ "problems": problems, "notes": [], "warnings": [] }),
            Ok(e) => json!({ "problems": [], "notes": e.notes, "warnings": e.warnings }),
        };
        return Ok(t.json(&all).map(|()| code)?);
    }

    match validated {
        Err(problems) => {
            for problem in problems.iter() {
                t.print_stderr(&format!("{}: {problem}\n", path.display()));
            }
        }
        Ok(validated) => {
            print_diagnostics(&validated, &path, t);
            t.print(&summary(&path, &validated.conf));
        }
    }

    Ok(code)
}

fn summary(path: &Path, conf: &ClusterConf) -> String {
    let seconds = |time: Duration| format!("{} s", time.as_secs_f64());
    let nodes = conf.nodes.len();
    let token_timeout = Timing::of(conf).timers.deadtime;
    let s = if nodes == 1 { "" } else { "s" };

    format!(
        "{}: cluster {}, version {}, {nodes} node{s}; a node that is silent for {} (token) is declared dead and fenced\n",
        path.display(),
        conf.name,
        conf.version,
        seconds(token_timeout)
    )
}

const USAGE: &str = "Usage:

ccs_config_validate [options]

Options:
  -h               Print this help, then exit
  -V               Print program version information, then exit
  -v               Produce verbose output
  -q               Be very quiet

Validating XML configuraton files:
  -f configfile    Validate an alternate config file
  -l configfile    Same as -f
  -R version       Ensure that the config is newer than the specified version
";
/// xmllint's exit code for an invalid file.
const EXIT_INVALID: i32 = 3;
/// The exit code for an invalid command line or an unreadable file.
const EXIT_UNUSABLE: i32 = 255;
/// The exit code if the version is not newer than the one given with `-R`.
const EXIT_OLD_VERSION: i32 = 254;

/// Runs `ccs_config_validate` and returns its exit code.
pub fn validate(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args.get(1).is_some_and(|argument| argument == "--help") {
        t.print(USAGE);
        return 0;
    }

    let Some(parsed) = ParsedArgs::read(args, &OptionSpec::short("t:hVnC:f:l:rR:ovqu"), t) else {
        t.print_stderr(USAGE);
        return EXIT_UNUSABLE;
    };

    if parsed.has('h') || parsed.has('V') {
        let version = format!("ccs_config_validate (plinth {})\n", env!("CARGO_PKG_VERSION"));
        t.print(if parsed.has('h') { USAGE } else { &version });
        return 0;
    }

    let quiet = parsed.has('q');
    let path =
        parsed.option('f').or(parsed.option('l')).map_or_else(|| t.root.join(CONFIG_PATH), PathBuf::from);
    let text = match read(&path) {
        Ok(text) => text,
        Err(error) => {
            t.print_stderr(&format!("{error}\nUnable to get the configuration\n"));
            return EXIT_UNUSABLE;
        }
    };

    match validate_conf_text(&text) {
        Err(problems) => {
            for problem in problems.iter() {
                t.print_stderr(&format!("{}: {problem}\n", path.display()));
            }

            t.print("Configuration fails to validate\n");
            EXIT_INVALID
        }
        Ok(validated) => {
            let running_version = parsed.option('R').and_then(|v| v.parse::<u64>().ok()).unwrap_or(0);
            if running_version > 0 && validated.conf.version <= running_version {
                t.print_stderr("Error: Configuration version is older than running config!\n");
                return EXIT_OLD_VERSION;
            }

            if !quiet {
                print_diagnostics(&validated, &path, t);
                t.print("Configuration validates\n");
            }
            0
        }
    }
}
