//! The pcs commands that are not implemented, each with its replacement.

/// Each command's words and advice. `|` separates words that share the same advice.
const UNSUPPORTED_COMMANDS: &[(&str, &str)] = &[
    (
        "cluster reload",
        "corosync.conf only describes the cluster; edit cluster.conf, and apply it with `pcs cluster sync`",
    ),
    ("host deauth", NO_PCSD_HINT),
    ("pcsd|client", NO_PCSD_HINT),
    (
        "quorum unblock",
        "if the missing nodes are powered off, use `pcs quorum expected-votes` and `pcs stonith confirm`",
    ),
    (
        "qdevice stop|kill|disable|destroy",
        "the witness is part of plinthd; use `pcs quorum device remove` on the cluster",
    ),
    (
        "stonith enable|disable",
        "a fence device does not run as a resource, and is used until you delete it; use `plinth fence --drill` to test it",
    ),
    (
        "config checkpoint",
        "use `pcs config backup`; the previous version is in /etc/cluster/cluster.conf.old",
    ),
    (
        "resource debug-promote|debug-demote",
        "`pcs resource cleanup ID` retries the resource and prints the agent's reason for a failure",
    ),
    (
        "resource utilization|bundle|relocate",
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
