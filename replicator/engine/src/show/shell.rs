//! `drbdsetup sh-status`: variable assignments for a shell to evaluate, followed for each volume by a call to the shell's
//! processing function.

use std::fmt::Write as _;

use base::text::escape_for_shell;
use replicator_core::peer::state_rules::is_suspended;

use crate::api::VolumeStatus;

/// Prints a volume of the resource `name`.
pub fn shell(name: &str, v: &VolumeStatus) -> String {
    let flag = |yes: bool| if yes { "1" } else { "" };
    let state = &v.state;
    let mut out = format!("_minor={}\n_res_name={}\n_volume={}\n", v.minor, escape_for_shell(name), v.number);
    let _ = writeln!(out, "_known=Configured\n_cstate={}", state.connection);
    let _ = writeln!(out, "_role={}\n_peer={}", state.role, state.peer);
    let _ = writeln!(out, "_disk={}\n_pdsk={}", state.disk, state.peer_disk);

    let _ = writeln!(out, "_flags_susp={}", flag(is_suspended(state)));
    let _ = writeln!(out, "_flags_aftr_isp={}", flag(state.paused_after));
    let _ = writeln!(out, "_flags_peer_isp={}", flag(state.paused_by_peer));
    let _ = writeln!(out, "_flags_user_isp={}", flag(state.paused_by_user));
    let done = v.progress.map_or(String::new(), |p| format!("{:.2}", (p.ratio() * 100.0).min(99.99)));
    let _ = writeln!(out, "_resynced_percent={done}\n\n_sh_status_process\n\n");

    out
}

/// Prints a device that does not exist.
pub fn shell_unconfigured(minor: u32) -> String {
    let empty =
        ["role", "peer", "disk", "pdsk", "flags_susp", "flags_aftr_isp", "flags_peer_isp", "flags_user_isp"];
    let empty: String = empty.iter().map(|name| format!("_{name}=\n")).collect();
    format!(
        "_minor={minor}\n_res_name=\n_volume=-1\n_known=NA # not available or not yet created\n_cstate=Unconfigured\n{empty}\
         _resynced_percent=\n\n_sh_status_process\n\n\n"
    )
}
