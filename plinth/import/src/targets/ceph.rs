//! Converts LUNs backed by Ceph images: tgt's `bs-type rbd`, and the rbd handler of LIO's tcmu-runner.

use std::path::Path;

use anyhow::{Result, bail};
use target_config::config::ALLOW_IN_USE;

use super::conf::{LunSection, TargetSection, set};
use crate::input::InputFile;
use crate::plan::ImportPlan;

/// The options allowed in an image's `bsopts`.
const OPTIONS: [&str; 6] = ["conf", "id", "cluster", "timeout", "shared", ALLOW_IN_USE];

fn key(option: &str) -> &str {
    option.split('=').next().unwrap_or_default().trim()
}

/// Converts a tcmu-runner LUN. `config` has the form `POOL/IMAGE[;OPTION=VALUE]...`.
pub(super) fn convert_tcmu_lun(config: &str, label: &str, plan: &mut ImportPlan) -> Result<LunSection> {
    let mut words = config.split(';');
    let image = words.next().unwrap_or_default();
    let is_image = image.split('/').map(str::is_empty).eq([false, false]) && !image.contains('@');
    if !is_image || config.contains([':', ',']) {
        bail!("its config must be rbd/POOL/IMAGE, without a colon, a comma or an @");
    }

    let (supported, ignored): (Vec<&str>, Vec<&str>) =
        words.filter(|word| !word.is_empty()).partition(|word| ["conf", "id"].contains(&key(word)));
    plan.note_no_effect("ignored tcmu-runner options", ignored.into_iter().map(key));

    let mut unit = LunSection { path: image.into(), ..LunSection::default() };
    set(&mut unit.options, "bs-type", "rbd");
    set(&mut unit.options, "thin_provisioning", "1");
    unit.options.extend((!supported.is_empty()).then(|| ("bsopts".into(), supported.join(";"))));
    plan.add_todo(
        "stop LIO and then tcmu-runner on ALL gateways of these images: they acquire an image's lock by blocklisting its holder",
    );
    check(label, &mut unit, plan);
    Ok(unit)
}

/// Identifies Ceph images in a dump, which has no `bs-type`. tgtd gives backing files absolute paths, and Ceph images relative
/// ones.
pub(super) fn find_in_dump(dump: &InputFile, name: &str, target: &mut TargetSection, plan: &mut ImportPlan) {
    let directory = dump.path.parent().unwrap_or(Path::new(""));
    let stores =
        dump.text.lines().filter_map(|line| line.trim().strip_prefix("backing-store")).map(str::trim);
    let images: Vec<&str> = stores.filter(|path| !path.starts_with(['/', '.'])).collect();

    for unit in target.luns.values_mut() {
        if let Some(image) = images.iter().find(|image| directory.join(image) == Path::new(&unit.path)) {
            unit.path = (*image).into();
            set(&mut unit.options, "bs-type", "rbd");
            plan.note_changed(format!(
                "{name}: {image} is not an absolute path, so in a dump it is treated as a Ceph image"
            ));
        }
    }
}

/// Removes options that would make the daemon reject the LUN, and reports what the image requires.
pub(super) fn check(label: &str, unit: &mut LunSection, plan: &mut ImportPlan) {
    plan.add_todo("install librbd1, and leave Ceph's configuration and keyring in place");
    let Some(options) = unit.options.remove("bsopts") else {
        return plan.add_todo(format!(
            "{label} opens {} as client.admin with /etc/ceph/ceph.conf. If it used another client or cluster, through tgtadm's --bsopts \
             (which tgtd does not show) or CEPH_ARGS, add `bsopts \"conf=PATH;id=ID\"`",
            unit.path
        ));
    };

    let (ceph_options, plinth_options) = options.split_at(options.find(':').unwrap_or(options.len()));
    let (known, unknown): (Vec<&str>, Vec<&str>) =
        ceph_options.split(';').partition(|word| key(word).is_empty() || OPTIONS.contains(&key(word)));
    for name in unknown.into_iter().map(key) {
        plan.note_not_imported(format!(
            "{label}: {name} is omitted from bsopts; put keys in a keyring, and other settings in ceph.conf"
        ));
    }

    if known.iter().filter_map(|word| word.trim().strip_prefix("conf=")).any(|path| !path.starts_with('/')) {
        plan.note_not_imported(format!(
            "{label} cannot be opened until conf= in its bsopts is an absolute path"
        ));
    }

    let options = known.join(";") + plinth_options;
    unit.options.extend((!options.is_empty()).then(|| ("bsopts".into(), options)));
}
