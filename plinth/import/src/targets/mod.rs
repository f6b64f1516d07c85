//! Converts LIO and tgt targets to targets.conf. LIO's targets go in a separate file that targets.conf includes. tgt's targets
//! stay in targets.conf, with the values that tgt derived made explicit.

mod ceph;
mod conf;
pub mod lio;
mod lio_access;
mod tgt;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Error, Result, bail};
use base::{Root, shell_command};
use target_cli::texts::SystemFiles;
use target_config::config::{ConfigFileSource, LoadedConfig, TargetsConf, load};

use self::conf::TargetsConfModel;
use self::lio::LunNumbering;
use crate::HostInfo;
use crate::discovery::{TARGETS_CONF, single_of_kind};
use crate::input::{self, InputFile, InputKind};
use crate::plan::{ImportPlan, NoteLevel};
use crate::saveconfig::SaveConfig;

/// The file for LIO's targets, in the same directory as targets.conf.
const LIO_FILE: &str = "imported-lio.conf";

/// The host's files, with some replaced by in-memory versions.
struct Overlay {
    system: SystemFiles,
    files: BTreeMap<PathBuf, String>,
}

impl Overlay {
    fn load(&self, path: &Path) -> Result<LoadedConfig> {
        load(path, self).map_err(Error::msg)
    }
}

impl ConfigFileSource for Overlay {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.files.get(path).map_or_else(|| self.system.read(path), |text| Ok(text.clone().into_bytes()))
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.system.is_dir(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.system.list(dir)
    }

    fn absolute(&self, path: &Path) -> PathBuf {
        self.system.absolute(path)
    }
}

pub fn plan(inputs: &[InputFile], host_info: &HostInfo, plan: &mut ImportPlan) {
    let is_target_input = |input: &InputFile| {
        matches!(
            input.kind,
            InputKind::Lio | InputKind::TargetsConf | InputKind::TgtDump | InputKind::TgtShow
        )
    };
    if inputs.iter().any(is_target_input)
        && let Err(error) = build_plan(inputs, host_info, plan)
    {
        plan.error(format!("{error:#}"));
    }
}

fn build_plan(inputs: &[InputFile], host_info: &HostInfo, plan: &mut ImportPlan) -> Result<()> {
    let main = host_info.root.join(TARGETS_CONF);
    let main = std::path::absolute(&main).unwrap_or(main);
    let lio_path = main.with_file_name(LIO_FILE);
    let mut files = Overlay { system: SystemFiles(host_info.root.clone()), files: BTreeMap::new() };
    let existing_text = match input::bytes(&main) {
        Ok(bytes) => input::decoded(&bytes),
        Err(e) if e.kind() == io::ErrorKind::NotFound => files.files.entry(main.clone()).or_default().clone(),
        Err(e) => bail!("{}: {e}", main.display()),
    };
    let include = format!("include {LIO_FILE}");
    let includes = |text: &str| text.lines().any(|line| line.trim() == include);

    files.files.insert(lio_path.clone(), String::new());
    let tgt_conf = tgt::convert(inputs, &main, &mut files, host_info, plan)?;
    files.files.remove(&lio_path);
    let lio_conf = single_of_kind(inputs, InputKind::Lio, plan)
        .map(|input| lio::convert(input, host_info, plan))
        .transpose()?;
    let lio_conf = lio_conf.filter(|conf| !conf.targets.is_empty());
    if tgt_conf.is_none() && lio_conf.is_none() {
        return Ok(());
    }

    let head = "# Written by plinth import. Initiators know each disk by its scsi_sn, scsi_id and naa.\n";
    let mut text =
        tgt_conf.as_ref().map_or_else(|| existing_text.clone(), |conf| format!("{head}{}", conf.text()));
    if (lio_conf.is_some() || includes(&existing_text)) && !includes(&text) {
        text += &format!("{}{include}\n", if text.is_empty() { "" } else { "\n" });
    }
    files.files.insert(main.clone(), text.clone());
    let lio_text = lio_conf.as_ref().map(|conf| format!("{head}{}", conf.text()));
    files.files.extend(lio_text.clone().map(|text| (lio_path.clone(), text)));
    check(&files.load(&main)?, tgt_conf.iter().chain(&lio_conf))?;
    if let Some(text) = lio_text {
        plan.write(lio_path.clone(), text);
    }
    plan.write(main, text);
    plan.note_changed("persistent reservations are not imported: initiators must register again");
    plan.add_final_todo(
        "start plinthd; initiators that are waiting for the target resume, and others log in again",
    );
    Ok(())
}

/// Converts a LIO configuration that is served while it changes, so a LUN's number depends on no other LUN. Unlike an import, this fails
/// if anything cannot be carried over. It reads no files, and `source` names the configuration in errors.
pub fn convert_lio(saved: &SaveConfig, source: &str) -> Result<TargetsConf> {
    let root = Root::default();
    let host_info =
        HostInfo { root: root.clone(), variables: BTreeMap::new(), may_probe: false, trusts_dump: false };
    let mut plan = ImportPlan::default();
    let model = lio::convert_config(saved, source, LunNumbering::Shifted, &host_info, &mut plan)?;

    if let Some((_, note)) = plan.notes.iter().find(|(level, _)| *level == NoteLevel::NotImported) {
        bail!("{note}");
    }

    let files = Overlay { system: SystemFiles(root), files: [(PathBuf::from(source), model.text())].into() };
    let loaded = files.load(Path::new(source))?;
    if let Some((name, error)) = loaded.conf.refused.first_key_value() {
        bail!("{name}: {}", error.message);
    }

    check(&loaded, [&model].into_iter())?;
    Ok(loaded.conf)
}

/// Verifies that the daemon parses the new files as intended.
fn check<'a>(loaded: &LoadedConfig, expected: impl Iterator<Item = &'a TargetsConfModel>) -> Result<()> {
    let found = TargetsConfModel::of(&loaded.conf);
    for conf in expected {
        for (name, target) in &conf.targets {
            if let Some(e) = loaded.conf.refused.get(name) {
                bail!("{name} would be rejected: {}; is it already in targets.conf?", e.message);
            }

            let comparable = |t: &conf::TargetSection| {
                let paths: Vec<_> = t
                    .luns
                    .iter()
                    .map(|(lun, unit)| (*lun, unit.path.clone(), unit.options.get("initiators").cloned()))
                    .collect();
                (paths, t.users.clone(), t.names.clone(), t.addresses.len())
            };

            if found.targets.get(name).map(comparable) != Some(comparable(target)) {
                bail!(
                    "{name} is already in targets.conf, or has a name or path that targets.conf cannot represent"
                );
            }
        }
        if let Some(login) = conf::logins(&loaded.conf)
            .find(|l| conf.accounts.get(&l.user).is_some_and(|password| *password != l.password))
        {
            bail!(
                "user {} has a different password in targets.conf, or a password that targets.conf cannot represent",
                login.user
            );
        }
    }

    Ok(())
}

/// Reports problems with a LUN's backing file or device.
fn report_problems(label: &str, path: &str, bytes: Option<u64>, host_info: &HostInfo, plan: &mut ImportPlan) {
    if !host_info.may_probe || !path.starts_with('/') {
        return;
    }
    match (std::fs::metadata(path), bytes) {
        (Err(e), _) => plan.add_todo(format!("{label} requires {path}, which is not accessible: {e}")),
        (Ok(file), Some(bytes)) if file.is_file() && file.len() < bytes => plan.add_todo(format!(
            "{label} had {bytes} bytes, but would shrink to the {} bytes of its file: run `{}`",
            file.len(),
            shell_command!("truncate -s {} {}", bytes, path)
        )),
        (Ok(file), Some(bytes)) if file.is_file() && file.len() > bytes => {
            plan.note_changed(format!(
                "{label} had {bytes} bytes, and grows to the {} bytes of its file",
                file.len()
            ));
        }
        _ => {}
    }
}
