//! Common Pacemaker settings that have no effect in Plinth. Each is accepted with a note.

use roxmltree::Node as Xml;

use super::reader::RmReader;

/// Attributes that have no effect, all for the same reason.
pub(super) struct IgnoredAttributes {
    names: &'static [&'static str],
    /// Values that match Plinth's behaviour anyway, and so produce no note.
    matching_values: &'static [&'static str],
    reason: &'static str,
}

const fn ignored_group(names: &'static [&'static str], reason: &'static str) -> IgnoredAttributes {
    IgnoredAttributes { names, matching_values: &[], reason }
}

const TRUE_VALUES: &[&str] = &["1", "yes", "on", "true"];

pub(super) const PROPERTIES: &[IgnoredAttributes] = &[
    IgnoredAttributes {
        matching_values: TRUE_VALUES,
        ..ignored_group(
            &["stonith-enabled"],
            "a failed node's services always wait until it is fenced, or until fence_ack_manual confirms that it is off",
        )
    },
    ignored_group(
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
        "fencing is configured in fence_daemon and the fence devices",
    ),
    ignored_group(&["cluster-recheck-interval"], "each timeout has its own timer"),
    ignored_group(&["expected-quorum-votes"], "use expected_votes in cman instead"),
    ignored_group(
        &[
            "batch-limit",
            "cluster-delay",
            "dc-deadtime",
            "last-lrm-refresh",
            "pe-error-series-max",
            "pe-input-series-max",
            "pe-warn-series-max",
        ],
        "it configures a daemon that Plinth does not have",
    ),
    IgnoredAttributes {
        matching_values: &["default"],
        ..ignored_group(&["placement-strategy"], "utilization is not supported")
    },
    ignored_group(
        &[
            "cluster-ipc-limit",
            "election-timeout",
            "join-finalization-timeout",
            "join-integration-timeout",
            "load-threshold",
            "node-action-limit",
            "shutdown-escalation",
            "transition-delay",
        ],
        "it configures a daemon that Plinth does not have",
    ),
];

/// Properties that may only state Pacemaker's default, which is how Plinth behaves.
const FIXED_PROPERTIES: &[(&str, &str)] = &[
    ("enable-acl", "false"),
    ("enable-startup-probes", "true"),
    ("node-health-strategy", "none"),
    ("remove-after-stop", "false"),
    ("shutdown-lock", "false"),
    ("stop-orphan-actions", "true"),
    ("stop-orphan-resources", "true"),
];

pub(super) fn fixed_property_names() -> impl Iterator<Item = &'static str> {
    FIXED_PROPERTIES.iter().map(|(name, _)| *name)
}

/// Rejects any other value of the [`FIXED_PROPERTIES`].
pub(super) fn check_fixed_properties(reader: &mut RmReader, rm: Xml) {
    for (name, expected) in FIXED_PROPERTIES {
        let Some(value) = rm.attribute(*name).map(str::trim) else { continue };
        let is_same_switch = base::parse_bool(value).is_some_and(|on| base::parse_bool(expected) == Some(on));

        if !is_same_switch && !value.eq_ignore_ascii_case(expected) {
            reader.report_invalid_value(rm, name, &format!("{expected}, the only supported value"));
        }
    }
}

pub(super) const META: &[IgnoredAttributes] = &[
    IgnoredAttributes {
        matching_values: &["stop_start"],
        ..ignored_group(
            &["multiple-active"],
            "a resource that is active more than once is always stopped, and then started once",
        )
    },
    IgnoredAttributes {
        matching_values: &["fencing"],
        ..ignored_group(&["requires"], "all resources wait for quorum, and for failed nodes to be fenced")
    },
];

pub(super) const OUTSIDE_CLONES: &[IgnoredAttributes] =
    &[ignored_group(&["interleave", "notify", "globally-unique"], "it applies only to clones")];

pub(super) const OP: &[IgnoredAttributes] = &[
    IgnoredAttributes {
        matching_values: &["0"],
        ..ignored_group(&["OCF_CHECK_LEVEL", "depth"], "there is only one monitor depth")
    },
    IgnoredAttributes {
        matching_values: &["0", "0s"],
        ..ignored_group(
            &["start-delay", "interval-origin"],
            "monitor intervals always count from the resource's start",
        )
    },
    IgnoredAttributes {
        matching_values: TRUE_VALUES,
        ..ignored_group(&["record-pending"], "pending operations are always shown")
    },
];

pub(super) const LOCATION: &[IgnoredAttributes] = &[IgnoredAttributes {
    matching_values: &["always"],
    ..ignored_group(&["resource-discovery"], "resources are always probed on all nodes")
}];

pub(super) fn names(table: &[IgnoredAttributes]) -> impl Iterator<Item = &'static str> {
    table.iter().flat_map(|group| group.names.iter().copied())
}

/// Checks the attributes of `node` that are not in `known`. Those listed in `tables` get a note that they have no effect, and all
/// others are errors.
pub(super) fn check_attributes(
    reader: &mut RmReader,
    node: Xml,
    known: &[&[&str]],
    tables: &[&[IgnoredAttributes]],
) {
    let ignored_names: Vec<&str> = tables.iter().flat_map(|table| names(table)).collect();
    reader.check_attributes_allowing(node, known, &ignored_names);

    for group in tables.iter().flat_map(|table| table.iter()) {
        for name in group.names {
            let value = node.attribute(*name).unwrap_or_default().trim();
            if !group.matching_values.iter().any(|matching| matching.eq_ignore_ascii_case(value)) {
                reader.note_no_effect(node, name, group.reason);
            }
        }
    }
}
