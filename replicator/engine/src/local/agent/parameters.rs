//! The agent's parameters: their descriptions, parsing and OCF metadata.

use anyhow::bail;
use tool::Terminal;
use tool::ocf::{AgentMetadata, AgentParameter, OcfCode, OcfError, is_true, meta};

const USAGE: &str = "usage: drbd ACTION

The resource agent ocf:plinth:drbd. Pacemaker calls it and passes its parameters in OCF_RESKEY_... variables.

start creates the resource, attaches its disks and connects it; stop takes it down.

promote makes it primary and attaches it as a block device of this host; demote makes it secondary.

monitor reports whether it is running, and in which role. notify handles an event on the other node, and reload
applies the current drbd.conf.

validate-all checks the parameters, and meta-data describes them.
";

/// The agent's OCF metadata.
pub const DESCRIPTION: AgentMetadata = AgentMetadata {
    name: "drbd",
    short: "Plinth replicated device",
    long: "Manages a disk that is replicated between two nodes, as a promotable clone. To prevent a split brain, configure fencing \
             in drbd.conf\n(resource-and-stonith, with the fence-peer and unfence-peer handlers) and STONITH in Pacemaker.",
    usage: USAGE,
    parameters: PARAMETERS,
    actions: &[
        "name=\"start\" timeout=\"240\"",
        "name=\"reload\" timeout=\"30\"",
        "name=\"promote\" timeout=\"90\"",
        "name=\"demote\" timeout=\"90\"",
        "name=\"notify\" timeout=\"90\"",
        "name=\"stop\" timeout=\"100\"",
        "name=\"monitor\" timeout=\"20\" interval=\"20\" role=\"Slave\"",
        "name=\"monitor\" timeout=\"20\" interval=\"10\" role=\"Master\"",
        "name=\"meta-data\" timeout=\"5\"",
        "name=\"validate-all\" timeout=\"20\"",
    ],
};

const PARAMETERS: &[AgentParameter] = &[
    AgentParameter::required("drbd_resource", "The name of the resource in drbd.conf.").unique(),
    AgentParameter::text("drbdconf", "/etc/drbd.conf", "The path of the configuration file."),
    AgentParameter::text(
        "adjust_master_score",
        "0 10 1000 10000",
        "Four promotion scores in non-decreasing order, used when: only possibly outdated data is available; only the peer is up to \
         date; this node is up to date and the peer's state is unknown; this node is up to date, and is primary or knows the peer's \
         state.",
    ),
    AgentParameter::flag(
        "stop_outdates_secondary",
        false,
        "Mark this node's data as outdated if it is stopped while another node is primary.",
    ),
    AgentParameter::flag(
        "ignore_missing_notifications",
        false,
        "Run even if the clone does not have the meta attribute notify=true.",
    ),
    AgentParameter::number(
        "wfc_timeout",
        "5",
        "Seconds that a start waits for the connection. If the value is not a number, it does not wait.",
    ),
    AgentParameter::text(
        "remove_master_score_if_peer_primary",
        "false",
        "Remove this node's promotion score while the peer is primary and up to date. If set to unexpected, do so only if Pacemaker \
         knows of no primary.",
    ),
    AgentParameter::flag(
        "fail_promote_early_if_peer_primary",
        false,
        "Fail a promotion after one attempt if the peer is primary but Pacemaker does not know it as promoted.",
    ),
    AgentParameter::flag(
        "unfence_if_all_uptodate",
        false,
        "Call the unfence-peer handler whenever a primary finds all disks up to date.",
    ),
    AgentParameter::text(
        "unfence_extra_args",
        "",
        "Extra arguments for that handler, which receives them in its environment.",
    ),
    AgentParameter::text(
        "require_drbd_module_version_ge",
        "8.0.0",
        "The minimum required DRBD version. This agent behaves like 8.4.11.",
    ),
    AgentParameter::text(
        "require_drbd_module_version_lt",
        "10.0.0",
        "The DRBD version must be lower than this.",
    ),
    AgentParameter::flag(
        "connect_only_after_promote",
        false,
        "Connect only after the resource has been promoted.",
    ),
    AgentParameter::flag(
        "attach_devices",
        true,
        "Attach the devices of a promoted resource as block devices of the host, under their names in drbd.conf, such as /dev/drbd0. \
         If disabled, they are available only to this node's target and to plinth attach.",
    ),
];

/// The DRBD release whose behavior this agent follows.
const DRBD_RELEASE: [u32; 3] = [8, 4, 11];

/// The validated parameters.
#[derive(Clone, Debug)]
pub struct AgentParameters {
    /// The value of `drbd_resource`.
    pub resource: String,
    /// The value of `drbdconf`.
    pub file: String,
    /// The value of `adjust_master_score`.
    pub scores: [u32; 4],
    /// Outdate the data at a stop, if the peer is primary.
    pub stop_outdates_secondary: bool,
    /// The value of `wfc_timeout`.
    pub wait_seconds: Option<u32>,
    /// Remove the score while the peer is primary.
    pub unscore_if_peer_primary: bool,
    /// Remove the score while the peer is primary, but only if Pacemaker does not know that the peer is promoted.
    pub unscore_unexpected_primary: bool,
    /// The value of `fail_promote_early_if_peer_primary`.
    pub fail_promote_early: bool,
    /// The value of `unfence_if_all_uptodate`.
    pub unfences: bool,
    /// Stay disconnected while the resource is secondary.
    pub connect_only_after_promote: bool,
    /// The value of `attach_devices`.
    pub attaches: bool,
    /// The value of `promoted-max`.
    pub primaries_max: u32,
}

impl AgentParameters {
    /// Reads the parameters for `action` from the environment.
    pub fn read(action: &str, t: &mut Terminal<'_>) -> Result<AgentParameters, OcfError> {
        let misconfigured = |reason: String| OcfError(OcfCode::Configured, reason);
        let parameter = |name: &str| DESCRIPTION.parameter_value(t, name);
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-%+./:=@_".contains(c);
        let resource = parameter("drbd_resource");
        let file = parameter("drbdconf");

        for (name, value) in [("drbd_resource", &resource), ("drbdconf", &file)] {
            if value.is_empty() || value.starts_with('-') || !value.chars().all(is_plain) {
                return Err(misconfigured(format!(
                    "invalid {name} '{value}': expected only letters, digits and -%+./:=@_"
                )));
            }
        }

        for (name, is_met) in [("ge", [true, true, false]), ("lt", [false, false, true])] {
            let name = format!("require_drbd_module_version_{name}");
            let value = parameter(&name);
            if value.is_empty() {
                continue;
            }

            let numbers: Vec<u32> = value.split('.').filter_map(|n| n.parse().ok()).collect();
            let required: [u32; 3] = numbers.try_into().map_err(|_| {
                misconfigured(format!("invalid {name} '{value}': expected a version such as 8.4.0"))
            })?;
            let at = match DRBD_RELEASE.cmp(&required) {
                std::cmp::Ordering::Greater => 0,
                std::cmp::Ordering::Equal => 1,
                std::cmp::Ordering::Less => 2,
            };

            if !is_met[at] {
                return Err(OcfError(
                    OcfCode::Installed,
                    format!("{name}={value} is not met: this node behaves like DRBD 8.4.11"),
                ));
            }
        }

        let primaries_max =
            meta(t, &["promoted_max", "master_max"]).and_then(|n| n.parse().ok()).unwrap_or(1);

        if action != "stop" {
            validate_clone_meta(t, primaries_max).map_err(|e| misconfigured(format!("{e:#}")))?;
        }

        let is_quiet = matches!(action, "stop" | "monitor" | "status" | "validate-all");
        let has_notifications =
            meta(t, &["notify"]).is_some_and(is_true) || meta(t, &["notify_start_uname"]).is_some();
        if !is_quiet && !has_notifications && !is_true(&parameter("ignore_missing_notifications")) {
            let reason = "the clone needs notify=true, so that each node is notified of the other's actions (or set \
                     ignore_missing_notifications=true)";
            return Err(misconfigured(reason.to_owned()));
        }

        let unscore_if_peer_primary = parameter("remove_master_score_if_peer_primary");
        let scores: Vec<u32> =
            parameter("adjust_master_score").split_whitespace().filter_map(|n| n.parse().ok()).collect();
        let scores = <[u32; 4]>::try_from(scores).ok().filter(|scores| scores.is_sorted());
        if scores.is_none() {
            t.print_stderr("invalid adjust_master_score: expected four numbers in non-decreasing order; using 0 10 1000 10000\n");
        }

        let parameter = |name: &str| DESCRIPTION.parameter_value(t, name);
        Ok(AgentParameters {
            resource,
            file,
            scores: scores.unwrap_or([0, 10, 1000, 10_000]),
            stop_outdates_secondary: is_true(&parameter("stop_outdates_secondary")),
            wait_seconds: parameter("wfc_timeout").parse().ok(),
            unscore_if_peer_primary: is_true(&unscore_if_peer_primary),
            unscore_unexpected_primary: unscore_if_peer_primary == "unexpected",
            fail_promote_early: is_true(&parameter("fail_promote_early_if_peer_primary")),
            unfences: is_true(&parameter("unfence_if_all_uptodate")),
            connect_only_after_promote: is_true(&parameter("connect_only_after_promote")),
            attaches: is_true(&parameter("attach_devices")),
            primaries_max,
        })
    }
}

/// Checks the clone's meta attributes. Replication supports at most two nodes.
fn validate_clone_meta(t: &Terminal<'_>, primaries_max: u32) -> anyhow::Result<()> {
    let number = |names: &[&str]| meta(t, names).and_then(|n| n.parse::<u32>().ok());
    let limits = [
        ("clone-node-max", number(&["clone_node_max"]), 1),
        ("promoted-node-max", number(&["promoted_node_max", "master_node_max"]), 1),
        ("promoted-max", Some(primaries_max), 2),
        ("clone-max", number(&["clone_max"]), 2),
    ];

    for (name, value, max) in limits {
        if let Some(value) = value.filter(|value| *value > max) {
            bail!("the clone's meta attribute {name} is {value}, but the maximum is {max}");
        }
    }
    Ok(())
}
