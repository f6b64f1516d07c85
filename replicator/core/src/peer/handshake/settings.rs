//! Compares the settings that must match on both nodes.

use replicator_formats::wire::packet::{ConnectFlags, ProtocolSettings};

/// An option that differs.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{option} is {ours} on this node and {theirs} on the peer")]
pub struct SettingMismatch {
    /// Its name in drbd.conf.
    pub option: &'static str,
    /// Its value on this node.
    pub ours: String,
    /// Its value on the peer, from this node's point of view.
    pub theirs: String,
}

fn yes_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

/// Reports the first option that differs.
pub(super) fn compare(ours: &ProtocolSettings, theirs: &ProtocolSettings) -> Result<(), SettingMismatch> {
    // `discard-local` on the peer means `discard-remote` here, and vice versa.
    let after_sb_0pri = theirs.after_sb_0pri.mirrored();
    let discard = |settings: &ProtocolSettings| settings.flags.has(ConnectFlags::DISCARD_MY_DATA);
    let options = [
        ("protocol", ours.protocol.to_string(), theirs.protocol.to_string()),
        ("after-sb-0pri", ours.after_sb_0pri.to_string(), after_sb_0pri.to_string()),
        ("after-sb-1pri", ours.after_sb_1pri.to_string(), theirs.after_sb_1pri.to_string()),
        ("after-sb-2pri", ours.after_sb_2pri.to_string(), theirs.after_sb_2pri.to_string()),
        (
            "allow-two-primaries",
            yes_no(ours.two_primaries).to_owned(),
            yes_no(theirs.two_primaries).to_owned(),
        ),
        ("data-integrity-alg", ours.integrity.to_string(), theirs.integrity.to_string()),
    ];

    if discard(ours) && discard(theirs) {
        let option = "discard-my-data";
        return Err(SettingMismatch { option, ours: yes_no(true).to_owned(), theirs: "also yes".to_owned() });
    }

    // A temporary allow-two-primaries for a migration is not a mismatch, because a node revokes the temporary setting if its peer
    // lacks it.
    let allows_temporarily =
        |settings: &ProtocolSettings| settings.two_primaries && settings.flags.has(ConnectFlags::LENT);
    let is_temporary = allows_temporarily(ours) || allows_temporarily(theirs);
    let differs = |(option, ours, theirs): &(&str, String, String)| {
        ours != theirs && (*option != "allow-two-primaries" || !is_temporary)
    };

    match options.into_iter().find(differs) {
        Some((option, ours, theirs)) => Err(SettingMismatch { option, ours, theirs }),
        None => Ok(()),
    }
}
