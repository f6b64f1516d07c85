//! Parses Pacemaker's `op` elements, and `op-defaults`, which supplies their omitted attributes.

use roxmltree::Node as Xml;

use super::Operation::{self, Demote, MigrateFrom, MigrateTo, Monitor, Notify, Promote, Start, Stop};
use super::reader::{OpDefaults, RmReader};
use super::{OnFail, Op, Role, duration_ms, ignored};
use crate::diagnostics::{attribute_offset, quote_value, start};

/// OCF actions other than those in [`super::Operation`]. Plinth never calls them.
const UNUSED_ACTIONS: &[&str] = &["reload", "reload-agent", "meta-data", "validate-all", "status"];
/// The operations of which only the timeout can be configured.
const TIMEOUT_ONLY: [Operation; 3] = [Notify, MigrateTo, MigrateFrom];
const ON_FAIL_VALUES: [(&str, OnFail); 7] = [
    ("restart", OnFail::Restart),
    ("ignore", OnFail::Ignore),
    ("block", OnFail::Block),
    ("demote", OnFail::Demote),
    ("stop", OnFail::Stop),
    ("standby", OnFail::Standby),
    ("fence", OnFail::Fence),
];

pub(super) fn defaults(reader: &mut RmReader, node: Xml) {
    ignored::check_attributes(reader, node, &[&["timeout", "on-fail"]], &[ignored::OP]);
    reader.children(node, &[]);

    let on_fail = reader.choice(node, "on-fail", ON_FAIL_VALUES);
    if matches!(on_fail, Some(OnFail::Ignore | OnFail::Demote)) {
        reader.report_invalid_value(
            node,
            "on-fail",
            "restart, block, stop, standby or fence, because the default must suit all operations",
        );
    }

    let new = OpDefaults { timeout_ms: reader.duration(node, "timeout"), on_fail };
    if reader.op_defaults.replace(new).is_some() {
        reader.diagnostics.problem(start(node), "duplicate op-defaults element; merge it into the first one");
    }
}

/// Applies `op-defaults` to a primitive's `ops`. The defaults never add a monitor.
pub(super) fn apply_defaults(reader: &RmReader, ops: &mut Vec<Op>) {
    let Some(defaults) = reader.op_defaults else { return };
    for operation in [Start, Stop, Promote, Demote].into_iter().chain(TIMEOUT_ONLY) {
        if ops.iter().all(|op| op.operation != operation) {
            ops.push(Op {
                operation,
                role: Role::Started,
                interval_ms: None,
                timeout_ms: None,
                on_fail: None,
            });
        }
    }

    for op in ops {
        // A resource that failed to stop may still be running.
        let is_safe =
            |policy: &OnFail| op.operation != Stop || matches!(policy, OnFail::Fence | OnFail::Block);
        op.on_fail = op.on_fail.or(defaults.on_fail.filter(is_safe));
        op.timeout_ms = op.timeout_ms.or(defaults.timeout_ms);
    }
}

pub(super) fn op(reader: &mut RmReader, node: Xml) -> Option<Op> {
    ignored::check_attributes(
        reader,
        node,
        &[&["id", "name", "interval", "timeout", "on-fail", "role", "enabled", "description"]],
        &[ignored::OP],
    );

    let name = reader.diagnostics.required(node, "name")?;
    if UNUSED_ACTIONS.contains(&name) {
        reader.diagnostics.note(
            attribute_offset(node, "name"),
            format!("op {name} has no effect: agents are never called with this action"),
        );
        return None;
    }

    if let Some(operation) = TIMEOUT_ONLY.into_iter().find(|operation| operation.as_str() == name) {
        return Some(timeout_only_op(reader, node, operation));
    }

    let operation =
        reader.choice(node, "name", [Start, Stop, Monitor, Promote, Demote].map(|op| (op.as_str(), op)))?;
    let started = Role::Started;
    let promoted = Role::Promoted;
    let roles = [
        ("Started", started),
        ("Promoted", promoted),
        ("Unpromoted", started),
        ("Master", promoted),
        ("Slave", started),
    ];

    let role = reader.choice(node, "role", roles).unwrap_or(started);
    let mut on_fail = reader.choice(node, "on-fail", ON_FAIL_VALUES);
    match (operation, role, on_fail) {
        // Many published configurations set restart on every operation.
        (Stop, _, Some(OnFail::Restart)) => {
            reader.note_no_effect(
                node,
                "on-fail",
                "a resource that failed to stop may still be running, so it is not restarted",
            );

            on_fail = None;
        }
        (Stop, _, None | Some(OnFail::Fence | OnFail::Block)) => {}
        (Stop, ..) => reader.report_invalid_value(
            node,
            "on-fail",
            "fence or block, because a resource that failed to stop may still be running",
        ),
        (Demote, _, Some(OnFail::Ignore)) => {
            reader.report_invalid_value(
                node,
                "on-fail",
                "restart, because a resource that failed to demote may still be promoted",
            );
        }
        (Promote, ..) | (Monitor, Role::Promoted, _) => {}
        (.., Some(OnFail::Demote)) => {
            let message = format!(
                "on-fail is {}, which applies only to promote, and to monitor with role=\"Promoted\"",
                quote_value("demote")
            );
            reader.diagnostics.problem(attribute_offset(node, "on-fail"), message);
        }
        _ => {}
    }

    let [interval_ms, timeout_ms] = ["interval", "timeout"].map(|time| reader.duration(node, time));
    if operation != Monitor {
        reader.note_no_effect(node, "role", "only monitors differ by role");
        if interval_ms.is_some_and(|ms| ms > 0) {
            reader.note_no_effect(node, "interval", "only monitors are repeated");
        }
    }

    let enabled = reader.diagnostics.flag(node, "enabled").unwrap_or(true);
    enabled.then_some(Op { operation, role, interval_ms, timeout_ms, on_fail })
}

/// Parses an op for one of [`TIMEOUT_ONLY`]. Nothing in it is an error, because a stored cluster.conf may have any values.
fn timeout_only_op(reader: &mut RmReader, node: Xml, operation: Operation) -> Op {
    let timeout_ms = node.attribute("timeout").and_then(|text| duration_ms(text.trim()));
    if timeout_ms.is_none() {
        reader.note_no_effect(node, "timeout", "it is not a duration");
    }

    let reason = match operation {
        Notify => "the result of a notification is ignored",
        _ => "a resource is always restarted after a failed migration",
    };

    if node.attribute("on-fail") != Some(if operation == Notify { "ignore" } else { "restart" }) {
        reader.note_no_effect(node, "on-fail", reason);
    }

    if node.attribute("enabled").and_then(base::parse_bool) == Some(false) {
        reader.note_no_effect(node, "enabled", "use notify and allow-migrate to turn these actions off");
    }

    Op { operation, role: Role::Started, interval_ms: None, timeout_ms, on_fail: None }
}
