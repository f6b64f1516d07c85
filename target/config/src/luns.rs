//! Creates, deletes and updates logical units.

use std::sync::Arc;

use base::limits::LUNS_PER_TARGET_MAX;

use super::backend::{Backend, DeviceType, LunChange, LunInfo, LunSpec, ModePage, OpenFlags, StoreType};
use super::error::{MgmtError, TgtError};
use super::lun_params::{LUN_PARAMETERS, LunParameter};
use super::strtol::radix;
use super::{ControlState, Lun, Target, identity, initiator_access};
use crate::mgmt::{MgmtRequest, MgmtResponse, Op, device_type};

/// Maximum number of mode pages that the administrator may set on one LUN.
const MODE_PAGES_MAX: usize = 64;

impl ControlState {
    pub(super) fn lun_request(
        &mut self,
        op: Op,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
    ) -> MgmtResponse {
        match op {
            Op::New => self.new_lun(request, backend)?,
            Op::Delete => self.delete_lun(request.tid, request.lun, backend)?,
            Op::Update => self.update_lun(request, backend)?,
            Op::Stats if request.sid != 0 => return self.report(backend).stat_session(request.sid),
            Op::Stats => return self.report(backend).stat_lun(request.tid, request.lun),
            _ => return Err(TgtError::Unsupported.into()),
        }
        Ok(String::new())
    }

    fn new_lun(&mut self, request: &MgmtRequest, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        let number = request.lun;
        let target = self.conf.target(request.tid)?;
        if target.luns.contains_key(&number) {
            return Err(TgtError::LunExists.into());
        }

        if request.device_type != device_type::DISK {
            let name = device_type::name(request.device_type);
            let reason = format!("unsupported device type {name}: only disk is supported");
            return Err(MgmtError::new(TgtError::Unsupported, reason));
        }

        if number >= LUNS_PER_TARGET_MAX as u64 {
            return Err(MgmtError::invalid(format!(
                "invalid LUN {number}: must be less than {LUNS_PER_TARGET_MAX}"
            )));
        }

        let mut spec = parse_new(number, &request.payload)?;
        let name = target.name.clone();

        if let Some(common) = spec.path.as_deref().and_then(|path| backend.common_name(path)) {
            spec.scsi_sn = identity::shared_disk_serial(&common);
        }

        identity::complete(&mut spec, &self.instance, &name);
        let handle = self.transaction.open_logical_unit(request.tid, &name, &spec, backend)?;
        let lun = Lun::new(spec, handle, false);
        self.target_mut(request.tid)?.luns.insert(number, Arc::new(lun));
        Ok(())
    }

    pub(super) fn add_controller(
        &mut self,
        target: &mut Target,
        backend: &mut dyn Backend,
    ) -> Result<(), MgmtError> {
        let mut spec = LunSpec::new(0, DeviceType::Controller);
        identity::complete(&mut spec, &self.instance, &target.name);

        let handle = self.transaction.open_logical_unit(target.tid, &target.name, &spec, backend)?;
        target.luns.insert(0, Arc::new(Lun::new(spec, handle, false)));
        Ok(())
    }

    fn delete_lun(&mut self, tid: i32, number: u64, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        if number == 0 {
            return Err(MgmtError::invalid("cannot delete LUN 0: the controller is deleted with its target"));
        }

        // Like tgt, report a missing target as a missing LUN.
        let no_lun = || MgmtError::new(TgtError::NoLun, format!("target {tid} has no LUN {number}"));
        let target = self.conf.targets.get(&tid).ok_or_else(no_lun)?;
        let unit = target.luns.get(&number).ok_or_else(no_lun)?.handle;
        if backend.is_busy(unit) {
            return Err(TgtError::LunActive.into());
        }

        self.target_mut(tid)?.luns.remove(&number);
        self.transaction.defer_close_unit(unit);
        Ok(())
    }

    fn update_lun(&mut self, request: &MgmtRequest, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        let number = request.lun;
        let target = self.conf.target(request.tid)?;
        target.reject_if_service()?;

        let name = target.name.clone();
        let lun = target.luns.get(&number).cloned();
        let lun =
            lun.ok_or_else(|| MgmtError::new(TgtError::NoLun, format!("LUN {number} does not exist")))?;

        // Parse and validate all changes before applying any.
        let mut steps = Vec::new();
        let mut spec = lun.spec.clone();
        let mut missing = lun.missing;
        let info = backend.lun_info(lun.handle);

        spec.online = info.online;
        for word in parameters(&request.payload) {
            let mut change = parse_change(word, &spec)?;
            if missing && change == LunChange::Online(true) {
                change = LunChange::Path(spec.path.clone().unwrap_or_default());
            }

            check_change(&change, &spec)?;
            missing &= !matches!(change, LunChange::Path(_));

            let common = match &change {
                LunChange::Path(path) if !spec.scsi_sn_given => backend.common_name(path),
                _ => None,
            };

            let before = spec.clone();
            change.apply(&mut spec);
            identity::complete(&mut spec, &self.instance, &name);
            steps.push((change, before, spec.clone()));

            if let Some(serial) =
                common.map(|name| identity::shared_disk_serial(&name)).filter(|s| *s != spec.scsi_sn)
            {
                let before = spec.clone();
                spec.scsi_sn = serial;
                identity::complete(&mut spec, &self.instance, &name);
                steps.push((LunChange::ScsiSn(spec.scsi_sn.clone()), before, spec.clone()));
            }
        }

        for (change, before, after) in &steps {
            self.transaction.update_unit(lun.handle, change, (before, after), backend)?;
            if *change == LunChange::Online(true) && !before.online {
                self.transaction.defer_accept_loss(lun.handle);
            }
        }

        let lun = Lun::new(spec, lun.handle, missing);
        self.target_mut(request.tid)?.luns.insert(number, Arc::new(lun));
        Ok(())
    }
}

impl Lun {
    pub(super) fn new(spec: LunSpec, handle: crate::backend::LunHandle, missing: bool) -> Lun {
        Lun { mapping: spec.mapping().map(Arc::new), spec, handle, missing }
    }

    /// The LUN's specification with its current state: the medium may have been ejected, or the device may be read-only.
    pub(super) fn current_spec(&self, info: &LunInfo) -> LunSpec {
        LunSpec { online: info.online, readonly: info.readonly, ..self.spec.clone() }
    }
}

/// Validates the options of a new LUN (`path=...,bstype=...`), as far as that is possible without its device.
pub fn check_lun_options(options: &str) -> Result<(), MgmtError> {
    parse_new(1, options).map(|_| ())
}

/// Validates a LUN parameter (`key=value`).
pub fn check_lun_parameter(word: &str) -> Result<(), MgmtError> {
    let mut spec = LunSpec::new(1, DeviceType::Disk);

    // Use an offline LUN with a medium, for which both path= and online= are valid.
    spec.path = Some(String::new());
    spec.online = false;
    check_change(&parse_change(word, &spec)?, &spec)
}

/// Validates the number of a LUN whose target is a cluster service.
pub(super) fn check_service_number(lun: u64) -> Result<(), MgmtError> {
    if lun >= LUNS_PER_TARGET_MAX as u64 {
        let reason = format!("invalid LUN {lun}: expected 0 to {}", LUNS_PER_TARGET_MAX - 1);
        return Err(MgmtError::invalid(reason));
    }

    Ok(())
}

/// Rejects values that no request could have set, but that a state file may contain.
pub(super) fn check_spec(spec: &LunSpec) -> Result<(), MgmtError> {
    let controller = spec.device_type == DeviceType::Controller;
    let block = spec.block_size;
    let is_valid_block_size = block.is_power_of_two() && (512..=65536).contains(&block);
    if !controller && !is_valid_block_size {
        return Err(MgmtError::invalid(format!("invalid block size {block}")));
    }
    if spec.lun >= LUNS_PER_TARGET_MAX as u64 {
        return Err(MgmtError::invalid("the LUN number is too high"));
    }
    if let Some(parameter) = LUN_PARAMETERS.iter().find(|p| !p.is_valid(spec)) {
        return Err(MgmtError::invalid(format!("{} is out of range", parameter.name)));
    }
    if spec.mode_pages.len() > MODE_PAGES_MAX || !spec.mode_pages.iter().all(ModePage::is_within_limits) {
        return Err(MgmtError::invalid("a mode page is out of range"));
    }

    Ok(())
}

/// Parses `path=...,bstype=...,bsopts=...,bsoflags=...,blocksize=...`.
pub(super) fn parse_new(lun: u64, payload: &str) -> Result<LunSpec, MgmtError> {
    let mut spec = LunSpec::new(lun, DeviceType::Disk);
    let mut flags = None;

    for word in payload.split(',').filter(|w| !w.is_empty()) {
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        match key {
            "path" | "bstype" | "bsopts" | "bsoflags" | "blocksize" if value.is_empty() => {}
            "path" => spec.path = Some(value.to_owned()),
            "bstype" => spec.store = parse_store(value)?,
            "bsopts" => spec.bsopts = Some(value.to_owned()),
            "bsoflags" => flags = Some(value),
            "blocksize" => spec.block_size = parse_block_size(value)?,
            _ => {
                return Err(MgmtError::invalid(format!(
                    "{word}: unknown option for a new LUN (a path must not contain a comma)"
                )));
            }
        }
    }

    if let Some(text) = flags {
        spec.flags = parse_flags(text)?;
        if spec.flags != OpenFlags::default() && spec.store != StoreType::Rdwr {
            let reason = format!("bstype {} does not support bsoflags; only rdwr does", spec.store.name());
            return Err(MgmtError::invalid(reason));
        }
    }

    if spec.path.is_none() {
        spec.removable = true;
        spec.online = false;
    }
    Ok(spec)
}

fn parse_store(name: &str) -> Result<StoreType, MgmtError> {
    let [null, others @ ..] = StoreType::ALL.map(StoreType::name);
    let expected = format!("expected {} or {null}", others.join(", "));
    StoreType::from_tgtadm_name(name).ok_or_else(|| match name {
        "sheepdog" | "bsg" | "sg" | "ssc" | "smc" | "mmc" | "glfs" => {
            MgmtError::new(TgtError::Unsupported, format!("unsupported bstype {name}: {expected}"))
        }
        _ => MgmtError::invalid(format!("unknown bstype {name}: {expected}")),
    })
}

fn parse_flags(text: &str) -> Result<OpenFlags, MgmtError> {
    let mut flags = OpenFlags::default();
    for word in text.split(':').filter(|w| !w.is_empty()) {
        let word = word.trim_start_matches(' ');
        if word.starts_with("sync") {
            flags.sync = true;
        } else if word.starts_with("direct") {
            flags.direct = true;
        } else {
            return Err(MgmtError::invalid(format!(
                "invalid bsoflags {word}: expected sync or direct, separated by ':'"
            )));
        }
    }

    Ok(flags)
}

fn parse_block_size(text: &str) -> Result<u32, MgmtError> {
    let (base, digits) = radix(text);
    let size = u32::from_str_radix(digits, base).ok();
    size.filter(|s| s.is_power_of_two() && (512..=65536).contains(s)).ok_or_else(|| {
        MgmtError::invalid(format!("invalid block size {text}: expected a power of two from 512 to 65536"))
    })
}

/// Splits `targetOps k=v,k=v,` into its parameters.
fn parameters(payload: &str) -> impl Iterator<Item = &str> {
    payload.strip_prefix("targetOps ").unwrap_or(payload).split(',').filter(|w| !w.is_empty())
}

pub(super) fn parse_change(word: &str, spec: &LunSpec) -> Result<LunChange, MgmtError> {
    let unknown = || MgmtError::invalid(format!("{word}: unknown LUN parameter or missing value"));
    let (key, value) = word.split_once('=').filter(|(_, v)| !v.is_empty()).ok_or_else(unknown)?;
    Ok(match key {
        "path" => LunChange::Path(value.to_owned()),
        "mode_page" => LunChange::ModePage(ModePage::parse(value)?),
        "write-cache" => LunChange::ModePage(ModePage::write_cache(value, &spec.mode_pages)?),
        _ => LunParameter::find(key).ok_or_else(unknown)?.change(word, value)?,
    })
}

pub(super) fn check_change(change: &LunChange, spec: &LunSpec) -> Result<(), MgmtError> {
    let disk = spec.device_type == DeviceType::Disk;
    match change {
        LunChange::Path(_) if spec.path.is_some() && spec.online => {
            Err(MgmtError::invalid("cannot change the path of an online LUN; set online=0 before path="))
        }
        LunChange::Online(true) if disk && spec.path.is_none() => Err(MgmtError::invalid(
            "the LUN has no backing store; set path= to add one and bring the LUN online",
        )),
        LunChange::Path(_) | LunChange::Online(_) | LunChange::Removable(_) if !disk => {
            Err(MgmtError::invalid("a controller has no backing store"))
        }
        LunChange::Naa(text) if initiator_access::naa(text).is_none() => Err(MgmtError::invalid(format!(
            "naa={text}: expected 32 hexadecimal digits starting with 6, or 16 starting with 2, 3 or 5"
        ))),
        LunChange::Initiators(text) => initiator_access::LunMapping::parse(text, spec.lun)
            .map(drop)
            .map_err(|e| MgmtError::invalid(e.to_string())),
        LunChange::ModePage(_) if spec.mode_pages.len() >= MODE_PAGES_MAX => {
            Err(MgmtError::invalid(format!("too many mode pages: the limit is {MODE_PAGES_MAX}")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn new_lun_options_are_parsed_and_validated() {
        let spec = parse_new(3, "path=/a,bstype=rdwr,bsoflags=sync:direct,blocksize=4096,bsopts=x").unwrap();
        assert_eq!((spec.path.as_deref(), spec.block_size), (Some("/a"), 4096));
        assert_eq!(spec.flags, OpenFlags { sync: true, direct: true });
        assert!(spec.online && !spec.removable);

        let none = parse_new(3, "").unwrap();
        assert!(!none.online && none.removable);

        for invalid in
            ["path=/a,b", "bstype=zork", "bstype=aio,bsoflags=sync", "bsoflags=fast", "blocksize=1000"]
        {
            assert_eq!(parse_new(1, invalid).unwrap_err().error, TgtError::InvalidRequest, "{invalid}");
        }

        assert_eq!(parse_new(1, "bstype=sheepdog").unwrap_err().error, TgtError::Unsupported);
    }

    #[test]
    fn rbd_bsopts_before_first_colon_are_passed_to_ceph() {
        let read = |options: &str| {
            let spec = parse_new(1, &format!("path=pool/image,bstype=rbd,bsopts={options}")).unwrap();
            (spec.medium().unwrap().into_owned(), spec.lun_bsopts().collect::<Vec<_>>().join(" "))
        };

        assert_eq!(read("conf=/c;cluster=far"), ("rbd:pool/image:conf=/c:cluster=far".into(), String::new()));
        assert_eq!(read("id=a:cluster=disk1"), ("rbd:pool/image:id=a".into(), "cluster=disk1".into()));
        assert_eq!(read("shared=x:allow-in-use"), ("rbd:pool/image".into(), "shared=x allow-in-use".into()));
    }

    #[test]
    fn unknown_bsopts_are_reported() {
        let warnings = |options: &str| {
            parse_new(1, &format!("path=/a,bsopts={options}"))
                .unwrap()
                .unknown_bsopts_warnings()
                .collect::<Vec<_>>()
        };

        assert!(warnings("zero-copy:allow-in-use;shared=x:cluster=y").is_empty());
        for invalid in ["zerocopy", "Zero_Copy", "zero-copy=1"] {
            assert_eq!(
                warnings(invalid),
                [format!("unknown bsopts entry {invalid:?}; did you mean zero-copy?")]
            );
        }

        assert!(warnings("allow-in-use zero-copy")[0].ends_with("separated by colons"));
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in ".{0,80}") {
            let spec = LunSpec::new(1, DeviceType::Disk);
            let _ = parse_new(1, &text);
            for word in parameters(&text) {
                if let Ok(change) = parse_change(word, &spec) {
                    let _ = check_change(&change, &spec);
                }
            }
        }
    }
}
