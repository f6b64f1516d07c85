//! Resolves an agent's name to its implementation.

use std::path::PathBuf;

use base::Root;

pub const OCF_ROOT: &str = "/usr/lib/ocf";
pub const INIT: &str = "/etc/init.d";
const RGMANAGER: &str = "/usr/share/cluster";

/// The calling convention of an agent program: its actions and exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Ocf,
    Lsb,
    /// Like OCF, but with `status` instead of `monitor`.
    Rgmanager,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    Address,
    Filesystem,
    Volumes,
    /// The root of an rgmanager tree, or the lock manager. Neither requires any action.
    Service,
    /// rgmanager's `script`.
    Script,
    Program(Dialect, PathBuf),
    Unit(String),
}

/// Whether `word` is a safe name: it cannot escape a directory or be mistaken for an option.
pub fn is_name(word: &str) -> bool {
    !word.is_empty() && !word.starts_with(['.', '-']) && !word.contains(['/', '\0'])
}

impl Kind {
    pub fn of(root: &Root, agent: &str) -> Result<Kind, String> {
        let lsb = |name| Kind::Program(Dialect::Lsb, root.join(INIT).join(name));
        let ocf = |name: &str| {
            let (provider, name) = name.split_once(':').filter(|(a, b)| is_name(a) && is_name(b))?;
            Some(Kind::Program(
                Dialect::Ocf,
                root.join(OCF_ROOT).join("resource.d").join(provider).join(name),
            ))
        };
        let found = match agent.split_once(':').unwrap_or(("", agent)) {
            (_, name) if !is_name(name) => None,
            ("", "ip") | ("ocf", "plinth:IPaddr2") => Some(Kind::Address),
            ("", "fs" | "clusterfs" | "netfs") | ("ocf", "plinth:Filesystem") => Some(Kind::Filesystem),
            ("", "lvm") | ("ocf", "plinth:LVM-activate") => Some(Kind::Volumes),
            ("", "service") | ("ocf", "pacemaker:controld") => Some(Kind::Service),
            ("", "script") => Some(Kind::Script),
            ("", name) => {
                Some(Kind::Program(Dialect::Rgmanager, root.join(RGMANAGER).join(format!("{name}.sh"))))
            }
            ("ocf", name) => ocf(name),
            ("lsb", name) => Some(lsb(name)),
            ("service", name) if root.join(INIT).join(name).exists() => Some(lsb(name)),
            ("systemd" | "service", name) => Some(Kind::Unit(unit(name))),
            _ => None,
        };
        found.ok_or_else(|| {
            format!(
                "'{agent}' is no agent; ocf:PROVIDER:NAME, lsb:NAME, systemd:UNIT or service:NAME is right"
            )
        })
    }
}

fn unit(name: &str) -> String {
    const TYPES: &[&str] = &["service", "socket", "mount", "timer", "path", "target", "swap", "automount"];
    let has_type = name.rsplit_once('.').is_some_and(|(_, end)| TYPES.contains(&end));
    if has_type { name.to_owned() } else { format!("{name}.service") }
}
