//! Makes handlers that name drbd-utils' scripts work without editing them.
//!
//! | script | in a Plinth cluster | otherwise, if installed | otherwise |
//! |---|---|---|---|
//! | fencing through Pacemaker or RHCS | the cluster decides instead | reads Plinth's /proc/drbd | fails, so nothing counts as fenced |
//! | `outdate-peer.sh` | runs if installed, else the cluster decides | runs | fails |
//! | snapshots and notifications | as outside a cluster | reads Plinth's /proc/drbd | a built-in equivalent runs |

use std::path::Path;

use base::Root;

use super::plan::quoted_for_shell;

/// The file that replaces /proc/drbd.
const PROC_FILE: &str = "/run/plinth/proc/drbd";
/// The shell variable that holds the path of that file.
const PROC_VARIABLE: &str = "PLINTH_PROC_DRBD";
/// The characters that end a word in a handler's command line.
const SEPARATORS: [char; 8] = [' ', '\t', ';', '&', '|', '(', ')', '>'];

/// What a script of drbd-utils does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScriptKind {
    /// Fences the peer through another cluster manager.
    Fence,
    /// Undoes that.
    Unfence,
    /// Outdates the peer through ssh.
    Outdate,
    /// Creates or removes a snapshot of a resync target.
    Snapshot,
    /// Sends mail.
    Notify,
}

impl ScriptKind {
    /// Recognizes a path such as /usr/lib/drbd/rhcs_fence. A copy in another directory is the administrator's own script.
    fn of(word: &str) -> Option<ScriptKind> {
        let (directory, name) = word.rsplit_once('/')?;
        if !directory.starts_with('/') || !directory.ends_with("/lib/drbd") || quoted_for_shell(word) != word
        {
            return None;
        }

        Some(match name {
            "crm-fence-peer.sh" | "crm-fence-peer.9.sh" | "stonith_admin-fence-peer.sh" | "rhcs_fence" => {
                ScriptKind::Fence
            }
            "crm-unfence-peer.sh" | "crm-unfence-peer.9.sh" => ScriptKind::Unfence,
            "outdate-peer.sh" => ScriptKind::Outdate,
            "snapshot-resync-target-lvm.sh" | "unsnapshot-resync-target-lvm.sh" => ScriptKind::Snapshot,
            _ if name.starts_with("notify") && name.ends_with(".sh") => ScriptKind::Notify,
            _ => return None,
        })
    }
}

/// Whether `word` names a script that fences the peer, and that a Plinth cluster replaces.
fn is_replaced_fence(word: &str) -> bool {
    match ScriptKind::of(word) {
        Some(ScriptKind::Fence) => true,
        Some(ScriptKind::Outdate) => !Path::new(word).exists(),
        _ => false,
    }
}

/// Whether the handler `line` relies on a fencing script that does not run in a Plinth cluster.
pub(super) fn needs_cluster(line: &str) -> bool {
    line.split(SEPARATORS).any(is_replaced_fence)
}

/// Returns the shell command to run for the handler `line`.
pub(super) fn adapt(line: &str, root: &Root, is_clustered: &dyn Fn() -> bool) -> String {
    let mut adapted = String::new();
    let mut starts_command = true;

    for part in line.split_inclusive(SEPARATORS) {
        let word = part.trim_end_matches(SEPARATORS);
        let separator = &part[word.len()..];

        match replacement(word, is_clustered).filter(|_| starts_command) {
            Some(command) => adapted.extend([command.as_str(), separator]),
            None => adapted.push_str(part),
        }

        starts_command =
            separator.contains([';', '&', '|', '(']) || starts_command && matches!(word, "" | "exec");
    }

    if adapted == line {
        return adapted;
    }

    format!("export {PROC_VARIABLE}={}; {adapted}", single_quoted(&root.join(PROC_FILE).to_string_lossy()))
}

/// The command that replaces the script `word`. It receives the script's arguments.
fn replacement(word: &str, is_clustered: &dyn Fn() -> bool) -> Option<String> {
    let kind = ScriptKind::of(word)?;
    if is_replaced_fence(word) && is_clustered() {
        // A failure leaves the decision to the cluster. These scripts would kill the peer while the cluster chooses the survivor.
        return Some("false".into());
    }

    if kind == ScriptKind::Unfence && is_clustered() {
        return Some("true".into());
    }

    // The scripts for DRBD 9 need its kernel module. Their counterparts for 8.4 take the same options.
    let path = word.strip_suffix(".9.sh").map_or_else(|| word.to_owned(), |stem| format!("{stem}.sh"));
    let built_in = |script: &str| Some(format!("/bin/sh -c {} {path}", single_quoted(script)));

    match (kind, Path::new(&path).exists()) {
        (ScriptKind::Fence | ScriptKind::Unfence | ScriptKind::Snapshot, true) => {
            Some(format!("bash -c \"$(sed 's|/proc/drbd|${{{PROC_VARIABLE}}}|g' {path})\" {path}"))
        }
        (ScriptKind::Snapshot, false) => built_in(include_str!("snapshot-resync-target.sh")),
        (ScriptKind::Notify, false) => built_in(include_str!("notify.sh")),
        _ => None,
    }
}

fn single_quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
