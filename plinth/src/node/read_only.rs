//! Read-only access. Members of a group can query the node's state, and nothing else, through a separate socket.

use std::io::ErrorKind;
use std::sync::Arc;

use base::Root;
use runtime::control::{ControlHandler, ControlServer, Failure, PeerCredentials, VIEW_SOCKET};
use serde_json::Value;

use super::control::ControlDispatcher;
use super::subsystems::is_read_only_op;

/// The default group with read-only access, if it exists.
const DEFAULT_VIEW_GROUP: &str = "plinth";
/// The host's group database, regardless of the node's root.
const GROUP_FILE: &str = "/etc/group";

struct ReadOnlyHandler(ControlDispatcher);

impl ControlHandler for ReadOnlyHandler {
    fn handle(
        &self,
        peer: PeerCredentials,
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        if !is_read_only_op(op) {
            let text = format!(
                "operation `{op}` is not permitted: user {} has read-only access to this node",
                peer.uid
            );
            return Err(Failure::new(Failure::ACCESS, text));
        }
        self.0.serve_request((peer, true), op, body, progress)
    }
}

/// Opens the socket for `group`, given by name or GID. `None` selects the default group. If the default group does not exist, no
/// socket is opened.
pub fn serve(
    root: &Root,
    group: Option<&str>,
    control: ControlDispatcher,
) -> anyhow::Result<Option<ControlServer>> {
    let groups = std::fs::read_to_string(GROUP_FILE).unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::warn!(path = %GROUP_FILE, %error, "cannot read the group database");
        }
        String::new()
    });

    let gid = find_gid(&groups, group.unwrap_or(DEFAULT_VIEW_GROUP));
    let gid = match (gid, group) {
        (Some(gid), _) => gid,
        (None, None) => return Ok(None),
        (None, Some(name)) => anyhow::bail!("--view-group {name}: no such group in {GROUP_FILE}"),
    };

    Ok(Some(ControlServer::bind_for_group(&root.join(VIEW_SOCKET), gid, Arc::new(ReadOnlyHandler(control)))?))
}

/// Looks up a group's GID by name, or else parses `name` as a GID. Lines have the group(5) format `name:password:GID:members`.
fn find_gid(groups: &str, name: &str) -> Option<u32> {
    let parse_line = |line: &str| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(1)?.parse().ok())?
    };
    groups.lines().find_map(parse_line).or_else(|| name.parse().ok())
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;

    #[test]
    fn groups_are_found_by_name_and_number() {
        let groups = "root:x:0:\nplinth-x:x:7:\nplinth:x:990:ann,bob\nodd\n";
        let number = |name| find_gid(groups, name);
        assert_eq!(
            [number("plinth"), number("12"), number("odd"), number("x")],
            [Some(990), Some(12), None, None]
        );
    }

    #[test]
    fn read_only_access_rejects_modifying_operations() {
        let handler = ReadOnlyHandler(ControlDispatcher(Weak::new()));
        let error_kind = |op: &str| {
            handler.handle(PeerCredentials { pid: 1, uid: 7 }, op, Value::Null, &mut |_| ()).unwrap_err().kind
        };

        for op in
            ["attach", "detach", "log.level", "iscsi.login", "iscsi.logout", "cluster.join", "fence.node"]
        {
            assert_eq!(error_kind(op), Failure::ACCESS, "{op}");
        }

        for op in ["status", "devices", "attachments", "iscsi.sessions", "iscsi.disks", "volumes.read"] {
            assert_eq!(error_kind(op), Failure::STOPPING, "{op}");
        }
    }
}
