//! Common Pacemaker settings that have no effect in Plinth. Each is accepted with a note.

use roxmltree::Node as Xml;

use super::reader::RmReader;

/// Attributes that have no effect, all for the same reason.
pub(super) struct IgnoredAttributes {
    names: &'static [&'static str],
    /// Values that match Plinth's behaviour anyway, and so produce no note.
    matching_values: &'static [&'static str],
    why: &'static str,
}

const fn idle(names: &'static [&'static str], why: &'static str) -> IgnoredAttributes {
    IgnoredAttributes { names, matching_values: &[], why }
}

const ON: &[&str] = &["1", "yes", "on", "true"];
const OFF: &[&str] = &["0", "no", "off", "false"];

pub(super) const PROPERTIES: &[IgnoredAttributes] = &[
    IgnoredAttributes {
        matching_values: ON,
        ..idle(
            &["stonith-enabled"],
            "a lost node's services wait until it is fenced, or until fence_ack_manual says that it is off",
        )
    },
    idle(
        &[
            "stonith-action",
            "stonith-timeout",
            "stonith-max-attempts",
            "stonith-watchdog-timeout",
            "startup-fencing",
            "concurrent-fencing",
            "priority-fencing-delay",
            "have-watchdog",
        ],
        "fence_daemon and the fence devices say how nodes are fenced",
    ),
    idle(&["cluster-recheck-interval"], "each time limit has a timer of its own"),
    idle(&["expected-quorum-votes"], "cman's expected_votes says that"),
    idle(
        &[
            "batch-limit",
            "cluster-delay",
            "dc-deadtime",
            "last-lrm-refresh",
            "pe-error-series-max",
            "pe-input-series-max",
            "pe-warn-series-max",
        ],
        "it was about a process that is not here",
    ),
    IgnoredAttributes {
        matching_values: &["default"],
        ..idle(&["placement-strategy"], "there is no utilization")
    },
];

pub(super) const META: &[IgnoredAttributes] = &[
    IgnoredAttributes {
        matching_values: &["stop_start"],
        ..idle(&["multiple-active"], "what is found twice is stopped, and started once")
    },
    IgnoredAttributes {
        matching_values: &["fencing"],
        ..idle(&["requires"], "everything waits for quorum, and until lost nodes are fenced")
    },
    IgnoredAttributes {
        matching_values: OFF,
        ..idle(&["allow-migrate"], "what moves is stopped and started")
    },
];

pub(super) const OUTSIDE_CLONES: &[IgnoredAttributes] =
    &[idle(&["interleave", "notify", "globally-unique"], "it is an attribute of a clone")];

pub(super) const OP: &[IgnoredAttributes] = &[
    IgnoredAttributes {
        matching_values: &["0"],
        ..idle(&["OCF_CHECK_LEVEL", "depth"], "monitors have one depth")
    },
    IgnoredAttributes {
        matching_values: &["0", "0s"],
        ..idle(&["start-delay", "interval-origin"], "a monitor's intervals count from the start")
    },
    IgnoredAttributes {
        matching_values: ON,
        ..idle(&["record-pending"], "what is under way is always shown")
    },
];

pub(super) const LOCATION: &[IgnoredAttributes] = &[IgnoredAttributes {
    matching_values: &["always"],
    ..idle(&["resource-discovery"], "resources are looked for on all nodes")
}];

pub(super) fn names(table: &[IgnoredAttributes]) -> impl Iterator<Item = &'static str> {
    table.iter().flat_map(|idle| idle.names.iter().copied())
}

/// Checks the attributes of `node` that are not in `known`. Those listed in `tables` get a note that they have no effect, and all
/// others are errors.
pub(super) fn only(reader: &mut RmReader, node: Xml, known: &[&[&str]], tables: &[&[IgnoredAttributes]]) {
    let others: Vec<&str> = tables.iter().flat_map(|table| names(table)).collect();
    reader.allow_only_attributes(node, known, &others);
    for idle in tables.iter().flat_map(|table| table.iter()) {
        for name in idle.names {
            let value = node.attribute(*name).unwrap_or_default().trim();
            if !idle.matching_values.iter().any(|anyway| anyway.eq_ignore_ascii_case(value)) {
                reader.unused(node, name, idle.why);
            }
        }
    }
}
