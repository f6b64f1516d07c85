//! The pcs commands that are not implemented, each with its replacement.

/// Each command's words and advice. `|` separates words that share the same advice.
const UNSUPPORTED_COMMANDS: &[(&str, &str)] = &[
    (
        "cluster setup|destroy|node|sync|reload|corosync",
        "`plinth cluster` and `ccs_tool` make a cluster and change its nodes",
    ),
    (
        "cluster enable|disable",
        "`systemctl enable plinthd` and `disable` say on each node whether it starts at boot",
    ),
    ("cluster auth|pcsd-status", NO_PCSD_HINT),
    ("host|pcsd|client", NO_PCSD_HINT),
    ("status pcsd", NO_PCSD_HINT),
    ("status corosync|quorum|qdevice", QUORUM_HINT),
    ("quorum|qdevice", QUORUM_HINT),
    (
        "stonith enable|disable|cleanup|refresh",
        "a fence device runs nowhere, and is used until it is deleted; `plinth fence --drill` tries it",
    ),
    ("stonith history", "`fence_tool ls` and the log tell who was fenced"),
    (
        "resource debug-start|debug-stop|debug-monitor",
        "`pcs resource cleanup ID` tries again, and prints the agent's reason",
    ),
    (
        "resource utilization|bundle|relations|relocate",
        "`plinth service explain ID` says where it runs and why; locations change that",
    ),
    ("alert", "the programs in /etc/plinth/alerts.d are run"),
    ("acl", "root changes the cluster on any of its nodes"),
];
const NO_PCSD_HINT: &str = "there is no pcsd; nodes know each other by /etc/cluster/key";
const QUORUM_HINT: &str = "`cman_tool status` and `plinth cluster status` show members and votes";

/// Returns the error message if `words` starts with an unimplemented command.
pub fn why(words: &[String]) -> Option<String> {
    UNSUPPORTED_COMMANDS.iter().find_map(|(own, advice)| {
        let given = words.get(..own.split(' ').count())?;
        let fits = own.split(' ').zip(given).all(|(own, word)| own.split('|').any(|own| own == word));
        fits.then(|| format!("there is no `pcs {}`: {advice}", given.join(" ")))
    })
}
