//! Calls to Pacemaker's command-line tools.

use std::process::Command;

use replicator_engine::local::agent::score::PromotionScore;
use tool::Terminal;

/// The tools' directory, unless HA_SBIN_DIR is set.
const DEFAULT_SBIN_DIR: &str = "/usr/sbin";

fn program(t: &Terminal<'_>, name: &str) -> Command {
    let dir = t.variable("HA_SBIN_DIR").unwrap_or(DEFAULT_SBIN_DIR);
    let mut command = Command::new(format!("{dir}/{name}"));
    command.envs(&t.variables);
    command
}

/// Sets this node's promotion score.
pub(super) fn set_score(t: &mut Terminal<'_>, score: PromotionScore) {
    let value;
    let arguments: &[&str] = match score {
        PromotionScore::Unchanged => return,
        PromotionScore::None => &["-l", "reboot", "-D"],
        PromotionScore::Is(number) => {
            value = number.to_string();
            &["-Q", "-l", "reboot", "-v", &value]
        }
    };

    match program(t, "crm_master").args(arguments).output() {
        Ok(finished) if finished.status.success() => {}
        Ok(finished) => {
            let output = String::from_utf8_lossy(&finished.stderr).into_owned();
            t.print_stderr(&format!(
                "crm_master {}: {}: {}\n",
                arguments.join(" "),
                finished.status,
                output.trim()
            ));
        }
        Err(e) => {
            t.print_stderr(&format!(
                "cannot run crm_master: {e}; this node's promotion score was not updated\n"
            ));
        }
    }
}

/// Whether Pacemaker knows of another node on which the resource is promoted.
pub(super) fn has_other_promoted_node(t: &mut Terminal<'_>, local_name: &str) -> bool {
    let Some(instance) = t.variable("OCF_RESOURCE_INSTANCE") else { return false };
    let output = program(t, "crm_resource").args(["--resource", instance, "--locate"]).output();
    let output = match output {
        Ok(finished) => {
            if !finished.status.success() {
                let reason = String::from_utf8_lossy(&finished.stderr);
                t.print_stderr(&format!("crm_resource --locate: {}: {}\n", finished.status, reason.trim()));
            }
            String::from_utf8_lossy(&finished.stdout).into_owned()
        }
        Err(e) => {
            t.print_stderr(&format!(
                "cannot run crm_resource: {e}; assuming that no other node is promoted\n"
            ));
            return false;
        }
    };

    output.lines().filter_map(|line| line.split_once("is running on: ")).any(|(_, node)| {
        let mut words = node.split_whitespace();
        let name = words.next().unwrap_or_default();
        !name.eq_ignore_ascii_case(local_name) && matches!(words.next(), Some("Master" | "Promoted"))
    })
}
