//! Collects the inputs: the files that the user names, or those at their usual paths, and the state of a running tgtd.

use std::path::{Path, PathBuf};

use base::{Root, shell_command};
use tool::Terminal;

use crate::HostInfo;
use crate::input::{InputFile, InputKind, bytes, decoded};
use crate::plan::ImportPlan;
use crate::saveconfig::{DEFAULT_PATHS as LIO, SaveConfig, VERSION_FIELD};

pub const TARGETS_CONF: &str = "/etc/tgt/targets.conf";
const COROSYNC: [&str; 1] = ["/etc/corosync/corosync.conf"];
const CIB: [&str; 2] = ["/var/lib/pacemaker/cib/cib.xml", "/var/lib/heartbeat/crm/cib.xml"];
const HEARTBEAT: [&str; 2] = ["/etc/ha.d/ha.cf", "/etc/heartbeat/ha.cf"];
/// If this file exists, a Plinth target has run on the host.
const INSTANCE_ID_FILE: &str = "/var/lib/plinth/instance-id";

/// Returns the input of the given kind, and reports an error if there are several.
pub fn single_of_kind<'a>(
    inputs: &'a [InputFile],
    kind: InputKind,
    plan: &mut ImportPlan,
) -> Option<&'a InputFile> {
    let mut matching = inputs.iter().filter(|input| input.kind == kind);
    let first = matching.next()?;

    if let Some(second) = matching.next() {
        plan.error(format!(
            "{} and {} are the same kind of input ({}); specify only one",
            first.name,
            second.name,
            kind.description()
        ));
    }

    Some(first)
}

pub fn read_inputs(paths: &[PathBuf], plan: &mut ImportPlan) -> Vec<InputFile> {
    let mut inputs: Vec<InputFile> = Vec::new();
    for path in paths {
        match InputFile::read(path) {
            Ok(_) if inputs.iter().any(|other| other.is_at(path)) => {}
            Ok(input) => inputs.push(input),
            Err(error) => plan.error(format!("{error:#}")),
        }
    }

    inputs
}

/// Reads the inputs found at the usual paths.
pub fn find(host_info: &HostInfo, plan: &mut ImportPlan) -> Vec<InputFile> {
    let root = &host_info.root;

    // Treat an inaccessible file as present, so that reading it reports an error.
    let first = |locations: &[&str]| {
        locations.iter().map(|location| root.join(location)).find(|path| path.try_exists().unwrap_or(true))
    };
    let mut found: Vec<(PathBuf, InputKind)> = Vec::new();

    match first(&LIO) {
        Some(path) if is_from_own_targetcli(&path) => {
            plan.note_changed(format!(
                "{} is skipped because Plinth's targetcli has written it",
                path.display()
            ));
        }
        path => found.extend(path.map(|path| (path, InputKind::Lio))),
    }

    let running = running_tgtd(host_info);

    match first(&[TARGETS_CONF]) {
        Some(path) if running.is_none() && root.join(INSTANCE_ID_FILE).exists() => plan.note_changed(format!(
            "{} is left unchanged because Plinth has already served this host's targets. If initiators know the targets from tgt, run \
             `{}`", path.display(), shell_command!("plinth import {}", path.display()))),
        path => found.extend(path.map(|path| (path, InputKind::TargetsConf))),
    }

    found.extend(replicator_engine::local::main_file(root).map(|path| (path, InputKind::Drbd)));
    let mut legacy_cluster_files: Vec<(PathBuf, InputKind)> = Vec::new();
    let corosync = first(&COROSYNC).filter(|path| {
        ha_admin::conf_file::has_settings(root, path)
            && !ha_engine::cluster::corosync_conf::is_generated(path)
    });
    legacy_cluster_files.extend(corosync.map(|path| (path, InputKind::Corosync)));

    if let Some(path) = first(&HEARTBEAT) {
        let siblings = [("haresources", InputKind::Haresources), ("authkeys", InputKind::Authkeys)];
        legacy_cluster_files.push((path.clone(), InputKind::HaCf));
        legacy_cluster_files.extend(
            siblings
                .map(|(name, kind)| (path.with_file_name(name), kind))
                .into_iter()
                .filter(|(path, _)| path.exists()),
        );
    }

    legacy_cluster_files.extend(first(&CIB).map(|path| (path, InputKind::Cib)));
    if let Some(path) = first(&[ha_admin::conf_file::CONFIG_PATH]) {
        let heading = format!("{} exists, so these files are read only if you specify them", path.display());
        plan.note_no_effect(
            &heading,
            legacy_cluster_files.drain(..).map(|(path, _)| path.display().to_string()),
        );

        found.push((path, InputKind::ClusterConf));
    }

    let mut inputs = Vec::new();
    for (path, kind) in found.into_iter().chain(legacy_cluster_files) {
        match bytes(&path) {
            Ok(bytes) if bytes.trim_ascii().is_empty() => {}
            // The path determines the kind, even if the file contains only comments.
            Ok(bytes) => inputs.push(match InputFile::of(&path, &bytes) {
                Ok(input) => InputFile { kind, ..input },
                Err(_) => InputFile { name: path.display().to_string(), path, kind, text: decoded(&bytes) },
            }),
            Err(e) => plan.error(format!("{}: {e}", path.display())),
        }
    }

    inputs.extend(running);
    inputs
}

/// An import would move the file's targets to targets.conf, where `targetcli` can no longer change them.
fn is_from_own_targetcli(path: &Path) -> bool {
    let saved = bytes(path).ok().and_then(|bytes| serde_json::from_slice::<SaveConfig>(&bytes).ok());

    saved.is_some_and(|saved| saved.other_fields.contains_key(VERSION_FIELD))
}

/// The state of a running stock tgtd, if one responds.
fn running_tgtd(host_info: &HostInfo) -> Option<InputFile> {
    let show = |extra_args: &[&str]| {
        let words = ["tgtadm", "--lld", "iscsi", "--op", "show", "--mode"].iter().chain(extra_args);
        let words: Vec<String> = words.map(|word| (*word).to_owned()).collect();
        let (code, out, _) = Terminal::capture(&host_info.root, "", |t| {
            t.variables.clone_from(&host_info.variables);
            target_cli::run_tgtadm(&words, t)
        });

        (code == 0).then_some(out)
    };

    // Only Plinth's target supports `--json`, which distinguishes it from a stock tgtd.
    let targets =
        show(&["target"]).filter(|output| !output.is_empty() && show(&["system", "--json"]).is_none())?;
    let text = [show(&["system"])?, show(&["portal"])?, targets].concat();
    Some(InputFile { path: PathBuf::new(), name: "the running tgtd".into(), kind: InputKind::TgtShow, text })
}

pub fn nothing_found_message(root: &Root) -> String {
    let locations = [
        &LIO[..],
        &[TARGETS_CONF, "/etc/drbd.conf", ha_admin::conf_file::CONFIG_PATH],
        &HEARTBEAT[..1],
        &COROSYNC,
        &CIB[..1],
    ];

    let locations: String =
        locations.concat().iter().map(|location| format!("\n  {}", root.join(location).display())).collect();
    format!("nothing to import; specify the files, or put them in one of these locations:{locations}")
}
