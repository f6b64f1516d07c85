//! The agent's parameters: their descriptions, parsing and OCF metadata.

use anyhow::bail;
use tool::Terminal;
use tool::ocf::{AgentMetadata, AgentParameter, OcfCode, OcfError, is_true, meta};

const USAGE: &str = "usage: drbd ACTION

The resource agent ocf:plinth:drbd. Pacemaker calls it, with its parameters in OCF_RESKEY_... variables.

start makes the resource, attaches its disks and connects it; stop takes it down.

promote makes it writable here, as a block device of the machine; demote leaves writing to the other node.

monitor says whether it runs, and in which role. notify looks after it when something happened on the other node, and reload
brings it to what drbd.conf says.

validate-all checks the parameters, and meta-data describes them.
";

pub(super) const DESCRIPTION: AgentMetadata = AgentMetadata {
    name: "drbd",
    short: "A replicated device of Plinth",
    long: "A disk that two nodes mirror, as a promotable clone. To be safe against two nodes that lose each other, drbd.conf needs fencing\n\
           (resource-and-stonith, with the handlers fence-peer and unfence-peer), and Pacemaker stonith.",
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
    AgentParameter::required("drbd_resource", "The resource, as drbd.conf calls it.").unique(),
    AgentParameter::text("drbdconf", "/etc/drbd.conf", "The configuration file."),
    AgentParameter::text(
        "adjust_master_score",
        "0 10 1000 10000",
        "Four scores for promotion, none lower than the one before: where only data are there that may be old; where only the peer has current \
         data; where this node has them and does not know about the peer; and where it has them and is primary, or knows about the peer.",
    ),
    AgentParameter::flag(
        "stop_outdates_secondary",
        false,
        "A node that is stopped while another one is primary notes that its data are old.",
    ),
    AgentParameter::flag(
        "ignore_missing_notifications",
        false,
        "Works without the clone's meta attribute notify=true.",
    ),
    AgentParameter::number(
        "wfc_timeout",
        "5",
        "Seconds for which a start waits for the connection. Anything else than a number: it does not wait.",
    ),
    AgentParameter::text(
        "remove_master_score_if_peer_primary",
        "false",
        "No promotion is proposed while the peer is primary and well. With the word unexpected: only where Pacemaker knows of no primary.",
    ),
    AgentParameter::flag(
        "fail_promote_early_if_peer_primary",
        false,
        "A promotion is tried once where the peer is primary and Pacemaker does not know of it.",
    ),
    AgentParameter::flag(
        "unfence_if_all_uptodate",
        false,
        "Calls the handler unfence-peer whenever a primary finds all disks up to date.",
    ),
    AgentParameter::text("unfence_extra_args", "", "For that handler, which finds it in its environment."),
    AgentParameter::text(
        "require_drbd_module_version_ge",
        "8.0.0",
        "The least release of DRBD whose ways are expected. This agent has those of 8.4.11.",
    ),
    AgentParameter::text(
        "require_drbd_module_version_lt",
        "10.0.0",
        "The first release whose ways are not expected any more.",
    ),
    AgentParameter::flag("connect_only_after_promote", false, "Connects only once the resource is promoted."),
    AgentParameter::flag(
        "attach_devices",
        true,
        "A promoted resource has its devices as block devices of the machine, at the names that drbd.conf gives them: /dev/drbd0. \
                Without it they are for this node's target and for plinth attach alone.",
    ),
];

/// The DRBD release whose behavior this agent follows.
const DRBD_RELEASE: [u32; 3] = [8, 4, 11];

/// The validated parameters.
#[derive(Clone, Debug)]
pub(super) struct AgentParameters {
    pub resource: String,
    pub file: String,
    pub scores: [u32; 4],
    pub stop_outdates_secondary: bool,
    pub wait_seconds: Option<u32>,
    /// Remove the score while the peer is primary. `unscore_unexpected_primary` does so only if Pacemaker does not know of that
    /// primary.
    pub yields: bool,
    pub unscore_unexpected_primary: bool,
    pub fail_promote_early: bool,
    pub unfences: bool,
    pub connect_only_after_promote: bool,
    pub attaches: bool,
    pub primaries_max: u32,
}

impl AgentParameters {
    /// Reads the parameters for `action` from the environment.
    pub fn read(action: &str, t: &mut Terminal<'_>) -> Result<AgentParameters, OcfError> {
        let wrong = |why: String| OcfError(OcfCode::Configured, why);
        let given = |name: &str| DESCRIPTION.given(t, name);
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-%+./:=@_".contains(c);
        let (resource, file) = (given("drbd_resource"), given("drbdconf"));
        for (name, value) in [("drbd_resource", &resource), ("drbdconf", &file)] {
            if value.is_empty() || value.starts_with('-') || !value.chars().all(is_plain) {
                return Err(wrong(format!("{name} is '{value}'; letters, digits and -%+./:=@_ are right")));
            }
        }
        for (name, is_met) in [("ge", [true, true, false]), ("lt", [false, false, true])] {
            let name = format!("require_drbd_module_version_{name}");
            let value = given(&name);
            if value.is_empty() {
                continue;
            }
            let numbers: Vec<u32> = value.split('.').filter_map(|n| n.parse().ok()).collect();
            let asked: [u32; 3] = numbers
                .try_into()
                .map_err(|_| wrong(format!("{name} is '{value}'; 8.4.0 would be right")))?;
            let at = match DRBD_RELEASE.cmp(&asked) {
                std::cmp::Ordering::Greater => 0,
                std::cmp::Ordering::Equal => 1,
                std::cmp::Ordering::Less => 2,
            };
            if !is_met[at] {
                return Err(OcfError(
                    OcfCode::Installed,
                    format!("{name}={value}, but this node has the ways of 8.4.11"),
                ));
            }
        }
        let primaries_max =
            meta(t, &["promoted_max", "master_max"]).and_then(|n| n.parse().ok()).unwrap_or(1);
        if action != "stop" {
            validate_clone_meta(t, primaries_max).map_err(|e| wrong(format!("{e:#}")))?;
        }
        let is_quiet = matches!(action, "stop" | "monitor" | "status" | "validate-all");
        let hears = meta(t, &["notify"]).is_some_and(is_true) || meta(t, &["notify_start_uname"]).is_some();
        if !is_quiet && !hears && !is_true(&given("ignore_missing_notifications")) {
            let why = "the clone needs notify=true, so that both nodes hear of each other (or ignore_missing_notifications=true)";
            return Err(wrong(why.to_owned()));
        }
        let yields = given("remove_master_score_if_peer_primary");
        let scores: Vec<u32> =
            given("adjust_master_score").split_whitespace().filter_map(|n| n.parse().ok()).collect();
        let scores = <[u32; 4]>::try_from(scores).ok().filter(|scores| scores.is_sorted());
        if scores.is_none() {
            t.complain("adjust_master_score: four numbers, none lower than the one before, are right; 0 10 1000 10000 count\n");
        }
        let given = |name: &str| DESCRIPTION.given(t, name);
        Ok(AgentParameters {
            resource,
            file,
            scores: scores.unwrap_or([0, 10, 1000, 10_000]),
            stop_outdates_secondary: is_true(&given("stop_outdates_secondary")),
            wait_seconds: given("wfc_timeout").parse().ok(),
            yields: is_true(&yields),
            unscore_unexpected_primary: yields == "unexpected",
            fail_promote_early: is_true(&given("fail_promote_early_if_peer_primary")),
            unfences: is_true(&given("unfence_if_all_uptodate")),
            connect_only_after_promote: is_true(&given("connect_only_after_promote")),
            attaches: is_true(&given("attach_devices")),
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
    for (name, value, most) in limits {
        if let Some(value) = value.filter(|value| *value > most) {
            bail!("the clone's meta attribute {name} is {value}; {most} is the most");
        }
    }
    Ok(())
}
