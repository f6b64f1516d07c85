//! The pcs commands that are not implemented, each with its replacement.

/// Each command's words and advice. `|` separates words that share the same advice.
const UNSUPPORTED_COMMANDS: &[(&str, &str)] = &[
    (
        "cluster reload|corosync",
        "there is no corosync.conf; edit cluster.conf, and apply it with `pcs cluster sync`",
    ),
    ("host deauth", NO_PCSD_HINT),
    ("pcsd|client", NO_PCSD_HINT),
    (
        "quorum config|update|expected-votes|unblock",
        "use `ccs --setcman` for quorum options, and `cman_tool expected` for votes",
    ),
    (
        "qdevice stop|kill|disable|destroy",
        "the witness is part of plinthd; use `pcs quorum device remove` on the cluster",
    ),
    (
        "stonith enable|disable|cleanup|refresh",
        "a fence device does not run as a resource, and is used until you delete it; use `plinth fence --drill` to test it",
    ),
    ("stonith history", "`fence_tool ls` and the log show which nodes were fenced"),
    (
        "resource debug-start|debug-stop|debug-monitor",
        "`pcs resource cleanup ID` retries the resource and prints the agent's reason for a failure",
    ),
    (
        "resource utilization|bundle|relations|relocate",
        "`plinth service explain ID` shows where a resource runs and why; use location constraints to change that",
    ),
    ("alert", "put alert programs in /etc/plinth/alerts.d"),
    ("acl", "root can change the cluster from any of its nodes"),
];
const NO_PCSD_HINT: &str = "pcsd's stand-in has no certificates or settings; use `pcs host auth`";

/// Returns the error message if `words` starts with an unimplemented command.
pub fn unsupported_command_message(words: &[String]) -> Option<String> {
    UNSUPPORTED_COMMANDS.iter().find_map(|(command, advice)| {
        let given = words.get(..command.split(' ').count())?;
        let fits = command
            .split(' ')
            .zip(given)
            .all(|(aliases, word)| aliases.split('|').any(|alias| alias == word));

        fits.then(|| format!("`{}` is not supported: {advice}", base::shell_command!("pcs").args(given)))
    })
}
