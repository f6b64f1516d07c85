//! Resolves an agent's name to its implementation.

use std::path::PathBuf;

use base::Root;

pub const OCF_ROOT: &str = "/usr/lib/ocf";
pub const INIT_SCRIPT_DIR: &str = "/etc/init.d";
pub const HEARTBEAT_SCRIPT_DIR: &str = "/etc/ha.d/resource.d";
const RGMANAGER_AGENT_DIR: &str = "/usr/share/cluster";

/// The calling convention of an agent program: its actions and exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallingConvention {
    Ocf,
    Lsb,
    /// Like OCF, but with `status` instead of `monitor`.
    Rgmanager,
    /// Positional arguments precede the action, and `status` reports its result as text.
    Heartbeat,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentKind {
    Address,
    Filesystem,
    Volumes,
    /// The root of an rgmanager tree, or the lock manager. Neither requires any action.
    Service,
    /// rgmanager's `script`.
    Script,
    Program(CallingConvention, PathBuf),
    SystemdUnit(String),
}

/// Whether `name` is a safe name: it cannot escape a directory or be mistaken for an option.
pub fn is_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with(['.', '-']) && !name.contains(['/', '\0'])
}

/// An agent's name has no known form.
#[derive(Debug, thiserror::Error)]
#[error(
    "invalid agent name '{0}': expected ocf:PROVIDER:NAME, lsb:NAME, systemd:UNIT, service:NAME or heartbeat:NAME"
)]
pub struct InvalidAgentName(String);

impl AgentKind {
    pub fn of(root: &Root, agent: &str) -> Result<AgentKind, InvalidAgentName> {
        let lsb = |name| AgentKind::Program(CallingConvention::Lsb, root.join(INIT_SCRIPT_DIR).join(name));
        let ocf = |name: &str| {
            let (provider, name) = name.split_once(':').filter(|(a, b)| is_name(a) && is_name(b))?;
            Some(AgentKind::Program(
                CallingConvention::Ocf,
                root.join(OCF_ROOT).join("resource.d").join(provider).join(name),
            ))
        };

        let found = match agent.split_once(':').unwrap_or(("", agent)) {
            (_, name) if !is_name(name) => None,
            ("", "ip") | ("ocf", "plinth:IPaddr2") => Some(AgentKind::Address),
            ("", "fs" | "clusterfs" | "netfs") | ("ocf", "plinth:Filesystem") => Some(AgentKind::Filesystem),
            ("", "lvm") | ("ocf", "plinth:LVM-activate") => Some(AgentKind::Volumes),
            ("", "service") | ("ocf", "pacemaker:controld") => Some(AgentKind::Service),
            ("", "script") => Some(AgentKind::Script),
            ("", name) => Some(AgentKind::Program(
                CallingConvention::Rgmanager,
                root.join(RGMANAGER_AGENT_DIR).join(format!("{name}.sh")),
            )),
            ("ocf", name) => ocf(name),
            ("heartbeat", name) => Some(AgentKind::Program(
                CallingConvention::Heartbeat,
                root.join(HEARTBEAT_SCRIPT_DIR).join(name),
            )),
            ("lsb", name) => Some(lsb(name)),
            ("service", name) if root.join(INIT_SCRIPT_DIR).join(name).exists() => Some(lsb(name)),
            ("systemd" | "service", name) => Some(AgentKind::SystemdUnit(full_unit_name(name))),
            _ => None,
        };

        found.ok_or_else(|| InvalidAgentName(agent.to_owned()))
    }
}

fn full_unit_name(name: &str) -> String {
    const TYPES: &[&str] = &["service", "socket", "mount", "timer", "path", "target", "swap", "automount"];
    let has_type = name.rsplit_once('.').is_some_and(|(_, suffix)| TYPES.contains(&suffix));
    if has_type { name.to_owned() } else { format!("{name}.service") }
}
