//! The steps of a plan. Each is a management request and the equivalent tgtadm command line.

use base::shell_command;
use target_config::backend::Secret;
use target_config::config::SourceLocation;
use target_config::mgmt::{MgmtRequest, Mode, Op, TID_ALL};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlanStep {
    /// What --verbose and --pretend print: a command, a comment that begins with `#`, or nothing.
    pub line: String,
    /// The request to send. `None` for a comment.
    pub request: Option<MgmtRequest>,
    /// The location in the configuration that caused this step.
    pub at: Option<SourceLocation>,
    /// The path and size of a file to create first, if it does not exist.
    pub create: Option<(String, u64)>,
    /// Another group has the same step. This one is not printed, and does not fail if the work is already done.
    pub is_repeat: bool,
}

impl PlanStep {
    /// The line for an error message, which can reach the log and the status.
    pub fn line_without_password(&self) -> String {
        match self.line.split_once(" --password=") {
            Some((start, _)) => format!("{start} --password={}", base::url::MASK),
            None => self.line.clone(),
        }
    }

    pub fn comment(text: impl Into<String>) -> Self {
        PlanStep { line: text.into(), request: None, at: None, create: None, is_repeat: false }
    }

    fn is_request(&self, mode: Mode, op: Op) -> bool {
        self.request.as_ref().is_some_and(|r| (r.mode, r.op) == (mode.to_wire(), op.to_wire()))
    }

    pub fn removes_target(&self) -> bool {
        self.is_request(Mode::Target, Op::Delete)
    }

    /// The ID of the target that this step creates, if any.
    pub fn created_tid(&self) -> Option<i32> {
        self.request.as_ref().filter(|_| self.is_request(Mode::Target, Op::New)).map(|r| r.tid)
    }

    pub fn at(mut self, at: &SourceLocation) -> Self {
        self.at = Some(at.clone());
        self
    }
}

/// Builds steps with the command lines that tgt-admin prints.
#[derive(Clone, Debug)]
pub(super) struct StepBuilder {
    pub control_port: String,
}

impl StepBuilder {
    fn step(&self, arguments: &str, mode: Mode, op: Op, payload: &str) -> PlanStep {
        let mut request = MgmtRequest::new(mode, op);
        request.payload = payload.to_owned();

        if arguments.starts_with("--lld iscsi ") {
            request.lld = "iscsi".to_owned();
        }

        PlanStep {
            line: format!("tgtadm -C {} {arguments}", self.control_port),
            request: Some(request),
            at: None,
            create: None,
            is_repeat: false,
        }
    }

    fn on_target(&self, arguments: &str, mode: Mode, op: Op, tid: i32, payload: &str) -> PlanStep {
        let mut step = self.step(arguments, mode, op, payload);
        for r in step.request.iter_mut() {
            r.tid = tid;
        }
        step
    }

    pub fn new_target(&self, tid: i32, name: &str) -> PlanStep {
        let arguments =
            shell_command!("--lld iscsi --op new --mode target --tid {} -T {}", tid, name).to_string();
        self.on_target(&arguments, Mode::Target, Op::New, tid, &format!("targetname={name}"))
    }

    /// Deletes a target. With `force`, its sessions are dropped.
    pub fn delete_target(&self, tid: i32, force: bool) -> PlanStep {
        let arguments =
            format!("--mode target --op delete {}--tid={tid}", if force { "--force " } else { "" });
        let mut step = self.on_target(&arguments, Mode::Target, Op::Delete, tid, "");
        for r in step.request.iter_mut() {
            r.force = force;
        }
        step
    }

    pub fn target_parameter(&self, tid: i32, name: &str, value: &str) -> PlanStep {
        let arguments = shell_command!(
            "--lld iscsi --mode target --op update --tid {} --name {} --value {}",
            tid,
            name,
            value
        )
        .to_string();
        self.on_target(&arguments, Mode::Target, Op::Update, tid, &format!("{name}={value}"))
    }

    pub fn target_state(&self, tid: i32, name: Option<&str>, state: &str) -> PlanStep {
        let name = name.map_or(String::new(), |n| format!(" --name={}", double_quoted(n)));
        let arguments = format!("--op update --mode target --tid={tid}{name} -n state -v {state}");
        self.on_target(&arguments, Mode::Target, Op::Update, tid, &format!("state={state}"))
    }

    /// Binds or unbinds an address rule, or a name rule if `by_name` is set.
    pub fn rule(&self, bind: bool, by_name: bool, tid: i32, rule: &str) -> PlanStep {
        let (op, code) = if bind { ("bind", Op::Bind) } else { ("unbind", Op::Unbind) };
        let (option, key) = if by_name { ("-Q", "initiator-name") } else { ("-I", "initiator-address") };
        let arguments =
            shell_command!("--lld iscsi --op {} --mode target --tid {} {} {}", op, tid, option, rule)
                .to_string();
        self.on_target(&arguments, Mode::Target, code, tid, &format!("{key}={rule}"))
    }

    pub fn new_account(&self, user: &str, password: &Secret) -> PlanStep {
        let arguments =
            shell_command!("--lld iscsi --mode account --op new --user={} --password={}", user, password.0)
                .to_string();
        self.step(&arguments, Mode::Account, Op::New, &format!("user={user},password={}", password.0))
    }

    pub fn delete_account(&self, user: &str) -> PlanStep {
        let arguments = shell_command!("--lld iscsi --mode account --op delete --user={}", user).to_string();
        self.step(&arguments, Mode::Account, Op::Delete, &format!("user={user}"))
    }

    /// Binds or unbinds an account. If `tid` is `None`, the binding is for discovery.
    pub fn account(&self, bind: bool, tid: Option<i32>, user: &str, outgoing: bool) -> PlanStep {
        let (op, code) = if bind { ("bind", Op::Bind) } else { ("unbind", Op::Unbind) };
        let option = shell_command!("--user={}", user);
        let arguments = match tid {
            Some(tid) => {
                let outgoing = if outgoing { " --outgoing" } else { "" };
                format!("--lld iscsi --mode account --op {op} --tid={tid} {option}{outgoing}")
            }
            None => {
                let outgoing = if outgoing { " --outgoing" } else { "" };
                format!("--mode account --op {op} {option} {outgoing}")
            }
        };

        let mut step =
            self.on_target(&arguments, Mode::Account, code, tid.unwrap_or(TID_ALL), &format!("user={user}"));
        for r in step.request.iter_mut() {
            r.outgoing = outgoing;
        }
        step
    }

    pub fn system(&self, name: &str, value: &str) -> PlanStep {
        let arguments = shell_command!("--op update --mode sys --name {} -v {}", name, value).to_string();
        self.step(&arguments, Mode::System, Op::Update, &format!("{name}={value}"))
    }

    pub fn portal(&self, new: bool, portal: &str) -> PlanStep {
        let (op, code) = if new { ("new", Op::New) } else { ("delete", Op::Delete) };
        let arguments = format!("--lld iscsi --mode portal --op {op} --params portal={portal}");
        self.step(&arguments, Mode::Portal, code, &format!("portalOps portal={portal},"))
    }

    pub fn new_lun(&self, tid: i32, lun: u64, options: &LunOptions<'_>) -> PlanStep {
        let LunOptions { path, device_type, bs_type, bsopts, bsoflags, block_size } = options;
        let option = |name: &str, value: &Option<&str>| match value {
            Some(v) if v.contains(';') => format!("--{name} {}", double_quoted(v)),
            Some(v) => shell_command!("--{} {}", name, v).into(),
            None => String::new(),
        };

        let medium = path.map_or(String::new(), |p| format!(" -b {}", double_quoted(p)));
        let arguments = format!(
            "--lld iscsi --op new --mode logicalunit --tid {tid} --lun {lun}{medium} {} {} {} {} {}",
            option("device-type", device_type),
            option("bstype", bs_type),
            option("bsopts", bsopts),
            option("bsoflags", bsoflags),
            option("blocksize", block_size),
        );

        let pairs = [
            ("path", path),
            ("bstype", bs_type),
            ("bsopts", bsopts),
            ("bsoflags", bsoflags),
            ("blocksize", block_size),
        ];

        let payload: Vec<_> = pairs.iter().filter_map(|(k, v)| Some(format!("{k}={}", (**v)?))).collect();
        let mut step = self.on_target(&arguments, Mode::Device, Op::New, tid, &payload.join(","));
        for r in step.request.iter_mut() {
            r.lun = lun;
        }
        step
    }

    pub fn delete_lun(&self, tid: i32, lun: u64) -> PlanStep {
        let arguments = format!("--lld iscsi --op delete --mode logicalunit --tid {tid} --lun={lun}");
        let mut step = self.on_target(&arguments, Mode::Device, Op::Delete, tid, "");
        for r in step.request.iter_mut() {
            r.lun = lun;
        }
        step
    }

    /// `shown` is the parameter as tgt-admin quotes it.
    fn update_lun(&self, tid: i32, lun: u64, shown: &str, parameter: &str) -> PlanStep {
        let arguments =
            format!("--lld iscsi --op update --mode logicalunit --tid {tid} --lun={lun} --params {shown}");
        let payload = format!("targetOps {parameter},");
        let mut step = self.on_target(&arguments, Mode::Device, Op::Update, tid, &payload);
        for r in step.request.iter_mut() {
            r.lun = lun;
        }

        step
    }

    pub fn lun_parameter(&self, tid: i32, lun: u64, name: &str, value: &str) -> PlanStep {
        self.update_lun(tid, lun, &format!("{name}={}", double_quoted(value)), &format!("{name}={value}"))
    }

    /// Sets several parameters in one step, as `params` lists them.
    pub fn lun_parameters(&self, tid: i32, lun: u64, text: &str) -> PlanStep {
        self.update_lun(tid, lun, &double_quoted(text), text)
    }

    /// tgt-admin's way to switch the write cache off.
    pub fn write_cache_off(&self, tid: i32, lun: u64) -> PlanStep {
        let page = "mode_page=8:0:18:0x10:0:0xff:0xff:0:0:0xff:0xff:0xff:0xff:0x80:0x14:0:0:0:0:0:0";
        self.update_lun(tid, lun, page, page)
    }
}

/// Quotes a word as tgt-admin does, unless a shell would interpret it between double quotes.
fn double_quoted(word: &str) -> String {
    if word.contains(|c| "\"\\$`!".contains(c) || base::text::is_nonprinting(c)) {
        return shell_command!("{}", word).into();
    }
    format!("\"{word}\"")
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LunOptions<'a> {
    pub path: Option<&'a str>,
    pub device_type: Option<&'a str>,
    pub bs_type: Option<&'a str>,
    pub bsopts: Option<&'a str>,
    pub bsoflags: Option<&'a str>,
    pub block_size: Option<&'a str>,
}
