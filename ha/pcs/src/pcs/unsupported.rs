//! The pcs commands that are not implemented, each with its replacement.

/// Each command's words and advice. `|` separates words that share the same advice.
const UNSUPPORTED_COMMANDS: &[(&str, &str)] = &[
    (
        "cluster setup|destroy|node|sync|reload|corosync",
        "use `plinth cluster` and `ccs_tool` to create a cluster and change its nodes",
    ),
    (
        "cluster enable|disable",
        "use `systemctl enable plinthd` or `disable` on each node to control whether it starts at boot",
    ),
    ("cluster auth|pcsd-status", NO_PCSD_HINT),
    ("host|pcsd|client", NO_PCSD_HINT),
    ("status pcsd", NO_PCSD_HINT),
    ("status corosync|quorum|qdevice", QUORUM_HINT),
    ("quorum|qdevice", QUORUM_HINT),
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
const NO_PCSD_HINT: &str = "there is no pcsd; nodes authenticate each other with /etc/cluster/key";
const QUORUM_HINT: &str = "`cman_tool status` and `plinth cluster status` show members and votes";

/// Returns the error message if `words` starts with an unimplemented command.
pub fn unsupported_command_message(words: &[String]) -> Option<String> {
    UNSUPPORTED_COMMANDS.iter().find_map(|(command, advice)| {
        let given = words.get(..command.split(' ').count())?;
        let fits = command
            .split(' ')
            .zip(given)
            .all(|(aliases, word)| aliases.split('|').any(|alias| alias == word));
        fits.then(|| format!("`pcs {}` is not supported: {advice}", given.join(" ")))
    })
}
