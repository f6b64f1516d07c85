//! What is wrong with a cluster.conf, and what can never fence by it: `plinth cluster check`, RHCS's `ccs_config_validate`, and
//! what `ccs_tool update` says before it gives a file to the cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ha_conf::{ClusterConf, Problem};
use ha_engine::check_agents;
use ha_node::Timing;
use serde_json::json;
use tool::getopt::Grammar;
use tool::{Given, Stop, Terminal};

use crate::ccs_tool::{CONFIG, read};
use crate::cluster::DEGRADED;

/// A file that is in order.
pub struct Examined {
    /// What it says.
    pub conf: ClusterConf,
    /// What has no effect, or another one.
    pub notes: Vec<Problem>,
    /// What can never fence.
    pub warnings: Vec<Problem>,
}

/// Reads `text`, and asks the fence agents of this machine about it; all of its problems, where there are any.
pub fn examine(text: &str) -> Result<Examined, Vec<Problem>> {
    let ha_conf::Reading { conf, notes, mut warnings } = ha_conf::read(text)?;
    warnings.extend(check_agents(text));
    warnings.sort();
    Ok(Examined { conf, notes, warnings })
}

impl Examined {
    /// Says what is to be known of the file at `path`, in its order.
    pub fn tell(&self, path: &Path, t: &mut Terminal<'_>) {
        let mut all: Vec<&Problem> = self.notes.iter().chain(&self.warnings).collect();
        all.sort();
        all.iter().for_each(|problem| t.complain(&format!("{}: {problem}\n", path.display())));
    }
}

/// `plinth cluster check`; the exit code.
pub fn run(file: Option<PathBuf>, as_json: bool, t: &mut Terminal<'_>) -> Result<i32, Stop> {
    let path = file.unwrap_or_else(|| t.root.join(CONFIG));
    let text = read(&path)?;
    let examined = examine(&text);
    let code = match &examined {
        Err(_) => 1,
        Ok(e) if e.warnings.is_empty() => 0,
        Ok(_) => DEGRADED,
    };
    if as_json {
        let all = match &examined {
            Err(problems) => json!({ "problems": problems, "notes": [], "warnings": [] }),
            Ok(e) => json!({ "problems": [], "notes": e.notes, "warnings": e.warnings }),
        };
        return Ok(t.json(&all).map(|()| code)?);
    }
    match examined {
        Err(problems) => {
            problems.iter().for_each(|problem| t.complain(&format!("{}: {problem}\n", path.display())));
        }
        Ok(examined) => {
            examined.tell(&path, t);
            t.print(&summary(&path, &examined.conf));
        }
    }
    Ok(code)
}

fn summary(path: &Path, conf: &ClusterConf) -> String {
    let seconds = |time: Duration| format!("{} s", time.as_secs_f64());
    let (nodes, silence) = (conf.nodes.len(), Timing::of(conf).timers.deadtime);
    let s = if nodes == 1 { "" } else { "s" };
    format!(
        "{}: cluster {}, version {}, {nodes} node{s}; one that is silent for {} (token) is lost, and fenced\n",
        path.display(),
        conf.name,
        conf.version,
        seconds(silence)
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
  -l configfile    The same
  -R version       Ensure that the config is newer than the specified version
";
/// xmllint's exit code for a file that is not in order.
const INVALID: i32 = 3;
/// The exit codes for an unusable command line or file, and for a version that is not newer.
const UNUSABLE: i32 = 255;
const OLD: i32 = 254;

/// `ccs_config_validate`; the exit code.
pub fn validate(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args.get(1).is_some_and(|argument| argument == "--help") {
        t.print(USAGE);
        return 0;
    }
    let Some(given) = Given::read(args, &Grammar::short("t:hVnC:f:l:rR:ovqu"), t) else {
        t.complain(USAGE);
        return UNUSABLE;
    };
    if given.has('h') || given.has('V') {
        let version = format!("ccs_config_validate (plinth {})\n", env!("CARGO_PKG_VERSION"));
        t.print(if given.has('h') { USAGE } else { &version });
        return 0;
    }
    let quiet = given.has('q');
    let path = given.option('f').or(given.option('l')).map_or_else(|| t.root.join(CONFIG), PathBuf::from);
    let text = match read(&path) {
        Ok(text) => text,
        Err(why) => {
            t.complain(&format!("{why}\nUnable to get the configuration\n"));
            return UNUSABLE;
        }
    };
    match examine(&text) {
        Err(problems) => {
            problems.iter().for_each(|problem| t.complain(&format!("{}: {problem}\n", path.display())));
            t.print("Configuration fails to validate\n");
            INVALID
        }
        Ok(examined) => {
            let old = given.option('R').and_then(|v| v.parse::<u64>().ok()).unwrap_or(0);
            if old > 0 && examined.conf.version <= old {
                t.complain("Error: Configuration version is older than running config!\n");
                return OLD;
            }
            if !quiet {
                examined.tell(&path, t);
                t.print("Configuration validates\n");
            }
            0
        }
    }
}
