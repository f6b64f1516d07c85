//! Formats node records as a tree.

use initiator_core::records::NodeRecord;

use super::portal::format_portal;

/// Formats targets with their portals, starting each line with `prefix`. With `ifaces`, also lists the interfaces.
pub fn nodes(records: &[&NodeRecord], prefix: &str, ifaces: bool) -> String {
    let mut text = String::new();
    let mut target = None;

    for node in records {
        if target != Some(&node.name) {
            text.push_str(&format!("{prefix}Target: {}\n", node.name));
            target = Some(&node.name);
        }

        let portal = format_portal(&node.conn.address, node.conn.port);
        text.push_str(&format!("{prefix}\tPortal: {portal},{}\n", node.tpgt));

        if ifaces {
            text.push_str(&format!("\t\tIface Name: {}\n", node.iface.name));
        }
    }

    text
}

/// Formats the results of a discovery. Each portal appears once, followed by all of its interfaces.
pub fn discovered(records: &[&NodeRecord]) -> String {
    let mut text = String::new();
    let mut target = None;
    let mut portal = None;

    for node in records {
        if target != Some(&node.name) {
            text.push_str(&format!("Target: {}\n", node.name));
            target = Some(&node.name);
            portal = None;
        }

        let node_portal = format_portal(&node.conn.address, node.conn.port);
        if portal.as_ref() != Some(&node_portal) {
            text.push_str(&format!("\tPortal: {node_portal},{}\n", node.tpgt));
            portal = Some(node_portal);
        }

        text.push_str(&format!("\t\tIface Name: {}\n", node.iface.name));
    }

    text
}
