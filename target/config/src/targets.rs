//! Creates, deletes, binds and updates targets.

use std::sync::Arc;

use base::limits::TARGETS_MAX;

use super::acl::{Acl, is_address_rule};
use super::backend::{Backend, Redirect, Tid};
use super::error::{MgmtError, TgtError};
use super::strtol::atoi;
use super::target_params::TargetParams;
use super::{AccountBindings, ControlState, Target, initiator_access};
use crate::mgmt::{MgmtRequest, MgmtResponse, Op};

/// Maximum length of an iSCSI name in bytes (RFC 7143 4.2.7.2).
const NAME_MAX: usize = 223;
/// Target parameters that are not iSCSI keys.
const SETTINGS: [&str; 7] =
    ["state", "AuthMethod", "RedirectAddress", "RedirectPort", "RedirectReason", "nop_interval", "nop_count"];
const ADDRESS: &str = "initiator-address=";
const NAME: &str = "initiator-name=";

impl ControlState {
    pub(super) fn target_request(
        &mut self,
        op: Op,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
    ) -> MgmtResponse {
        match op {
            Op::New => self.new_target(request, backend)?,
            Op::Delete => self.delete_target(request.tid, request.force, backend)?,
            Op::Bind | Op::Unbind if request.payload.is_empty() => {
                self.bind_host(op == Op::Bind, request, backend)?;
            }
            Op::Bind => {
                self.conf.target(request.tid)?;
                AclRules::parse(&request.payload)?.check_can_match()?;
                self.change_acl(request, Acl::add_address, Acl::add_name)?;
            }
            Op::Unbind => self.change_acl(request, Acl::remove_address, Acl::remove_name)?,
            Op::Update => self.update_target(request)?,
            Op::Show if request.tid < 0 => return Ok(self.report(backend).show_targets()),
            Op::Show => return self.report(backend).show_target_params(request.tid),
            Op::Stats => return self.report(backend).stat_target(request.tid),
            _ => return Err(TgtError::InvalidRequest.into()),
        }
        Ok(String::new())
    }

    fn new_target(&mut self, request: &MgmtRequest, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        let name = request
            .payload
            .split(',')
            .filter_map(|option| option.strip_prefix("targetname="))
            .next_back()
            .ok_or_else(|| MgmtError::invalid("missing targetname= in the request"))?;

        let tid = request.tid;
        check_target_name(name)?;

        if tid <= 0 {
            return Err(MgmtError::invalid(format!("invalid tid {tid}: must be greater than 0")));
        }
        if self.conf.targets.contains_key(&tid) {
            return Err(MgmtError::new(TgtError::TargetExists, format!("tid {tid} is already in use")));
        }

        if let Some(other) = self.conf.targets.values().find(|t| t.name == name) {
            return Err(MgmtError::new(
                TgtError::TargetExists,
                format!("{name} already exists as target {}", other.tid),
            ));
        }

        if self.conf.targets.len() >= TARGETS_MAX {
            return Err(MgmtError::new(
                TgtError::NoMemory,
                format!("too many targets: the limit is {TARGETS_MAX}"),
            ));
        }

        let mut target = self.empty_target(tid, name);
        self.add_controller(&mut target, backend)?;
        self.conf.targets.insert(tid, Arc::new(target));
        Ok(())
    }

    pub(super) fn empty_target(&mut self, tid: Tid, name: &str) -> Target {
        self.conf.created += 1;
        let params = TargetParams::new(self.conf.system.nop_interval, self.conf.system.nop_count);
        let mut target = Target::empty(tid, name, params);
        target.created = self.conf.created;
        target.changed = self.revision + 1;
        target
    }

    fn delete_target(&mut self, tid: Tid, force: bool, backend: &dyn Backend) -> Result<(), MgmtError> {
        self.conf.target(tid)?.reject_if_service()?;
        self.transaction.check_revision(self.conf.target(tid)?, self.revision)?;

        let sessions = backend.sessions(tid).len();
        if sessions > 0 && !force {
            return Err(MgmtError::new(
                TgtError::TargetActive,
                format!("the target has active sessions ({sessions}); use --force to drop them"),
            ));
        }

        let target = self.conf.targets.remove(&tid).ok_or(TgtError::NoTarget)?;
        self.transaction.defer_target_teardown(&target);
        self.conf.hosts.retain(|(_, bound)| *bound != tid);
        Ok(())
    }

    fn change_acl(
        &mut self,
        request: &MgmtRequest,
        address: fn(&mut Acl, &str) -> Result<(), TgtError>,
        name: fn(&mut Acl, &str) -> Result<(), TgtError>,
    ) -> Result<(), MgmtError> {
        let rules = AclRules::parse(&request.payload)?;
        let target = self.target_mut(request.tid)?;
        let mut acl = target.acl.clone();

        if let Some(rule) = rules.address {
            address(&mut acl, rule).map_err(|e| MgmtError::new(e, rule))?;
        }

        if let Some(rule) = rules.name {
            name(&mut acl, rule).map_err(|e| MgmtError::new(e, rule))?;
        }

        target.acl = acl;
        Ok(())
    }

    fn bind_host(
        &mut self,
        bind: bool,
        request: &MgmtRequest,
        backend: &dyn Backend,
    ) -> Result<(), MgmtError> {
        let host = request.host_no;
        let at = self.conf.hosts.iter().position(|(h, _)| *h == host);
        if bind {
            self.conf.target(request.tid)?;
            if at.is_some() || self.conf.hosts.len() >= TARGETS_MAX {
                return Err(TgtError::BindingExists.into());
            }

            self.conf.hosts.push((host, request.tid));
            return Ok(());
        }

        let at = at.ok_or(TgtError::NoBinding)?;
        let bound = self.conf.hosts.get(at).map_or(0, |(_, tid)| *tid);
        if !backend.sessions(bound).is_empty() {
            return Err(TgtError::TargetActive.into());
        }

        self.conf.hosts.remove(at);
        Ok(())
    }

    fn update_target(&mut self, request: &MgmtRequest) -> Result<(), MgmtError> {
        let (name, value) = request.payload.split_once('=').ok_or(TgtError::Unsupported)?;
        let system_online = self.conf.system.online;
        let target = self.target_mut(request.tid)?;
        set_parameter(target, name, value)?;

        if system_online {
            target.ready_after_restart = target.ready;
        }
        Ok(())
    }

    pub(super) fn connection_request(
        &mut self,
        op: Op,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
    ) -> MgmtResponse {
        match op {
            Op::Show => self.report(backend).show_connections(request.tid),
            Op::Stats => self.report(backend).stat_connection(request.sid, request.cid),
            Op::Delete => {
                self.conf.target(request.tid)?;
                backend.drop_connection(request.tid, request.sid, request.cid)?;
                Ok(String::new())
            }
            _ => Err(TgtError::InvalidRequest.into()),
        }
    }
}

pub(super) fn set_parameter(target: &mut Target, name: &str, value: &str) -> Result<(), MgmtError> {
    match name {
        "state" => {
            target.ready = match value {
                "ready" => true,
                "offline" => false,
                _ => {
                    return Err(MgmtError::invalid(format!(
                        "invalid state {value}: expected ready or offline"
                    )));
                }
            }
        }
        "AuthMethod" => target.bindings.require(value)?,
        "RedirectAddress" => target.redirect.address = value.to_owned(),
        "RedirectPort" => target.redirect.port = value.to_owned(),
        "RedirectReason" => {
            target.redirect.permanent = Some(match value {
                _ if value.starts_with("Temporary") => false,
                _ if value.starts_with("Permanent") => true,
                _ => return Err(MgmtError::invalid("RedirectReason must be Temporary or Permanent")),
            });
        }
        "RedirectCallback" => {
            let reason = "RedirectCallback is not supported because it runs a program at every login; set RedirectAddress instead";
            return Err(MgmtError::new(TgtError::Unsupported, reason));
        }
        initiator_access::PORTALS_PARAMETER | initiator_access::ACCOUNTS_PARAMETER
            if !target.params.set(name, value) =>
        {
            let syntax = if name == initiator_access::PORTALS_PARAMETER {
                "ADDRESS:PORT[/GROUP]"
            } else {
                "INITIATOR/USER[/OUTGOING]"
            };
            return Err(MgmtError::invalid(format!(
                "{name}: expected ALL, or a space-separated list of {syntax}"
            )));
        }
        "nop_count" => target.params.nop_count = atoi(value),
        "nop_interval" => target.params.nop_interval = atoi(value),
        _ => {
            if !target.params.set(name, value) {
                return Err(MgmtError::invalid(format!(
                    "{name}={value}: unknown parameter, or value out of range"
                )));
            }
        }
    }
    Ok(())
}

/// The names of all target parameters, which tgtadm and targets.conf can both set.
pub fn target_parameters() -> impl Iterator<Item = &'static str> {
    SETTINGS.into_iter().chain(super::target_params::names())
}

/// Validates a target parameter.
pub fn check_target_parameter(name: &str, value: &str) -> Result<(), MgmtError> {
    set_parameter(&mut Target::empty(1, "", TargetParams::new(0, 0)), name, value)
}

/// Checks that a target name has a valid length and only the characters that tgt accepts.
pub fn check_target_name(name: &str) -> Result<(), MgmtError> {
    let is_invalid = |c: &char| !(c.is_ascii_alphanumeric() || matches!(c, ':' | '.' | '-'));
    if let Some(c) = name.chars().find(is_invalid) {
        return Err(MgmtError::invalid(format!(
            "invalid character {c:?} in the target name; only letters, digits, ':', '.' and '-' are allowed"
        )));
    }

    if name.is_empty() || name.len() > NAME_MAX {
        return Err(MgmtError::invalid(format!("a target name must have 1 to {NAME_MAX} characters")));
    }

    Ok(())
}

impl Target {
    pub(super) fn empty(tid: Tid, name: &str, params: TargetParams) -> Target {
        Target {
            tid,
            name: name.to_owned(),
            created: 0,
            changed: 0,
            from_file: false,
            service: None,
            ready: true,
            ready_after_restart: true,
            params,
            bindings: AccountBindings::default(),
            acl: Acl::default(),
            redirect: Redirect { address: String::new(), port: String::new(), permanent: None },
            luns: std::collections::BTreeMap::new(),
        }
    }
}

struct AclRules<'a> {
    address: Option<&'a str>,
    name: Option<&'a str>,
}

impl<'a> AclRules<'a> {
    /// Parses `initiator-address=A`, `initiator-name=N`, or both in this order. tgt takes the whole remainder as the address.
    fn parse(payload: &'a str) -> Result<Self, MgmtError> {
        let (address, name) = match payload.find(NAME) {
            Some(at) => (payload.get(..at).unwrap_or_default(), payload.get(at + NAME.len()..)),
            None => (payload, None),
        };

        let address = address.find(ADDRESS).and_then(|at| address.get(at + ADDRESS.len()..));
        let address = match name {
            Some(_) => address.map(|a| a.strip_suffix(',').unwrap_or(a)),
            None => address,
        };
        if address.is_none() && name.is_none() {
            return Err(MgmtError::invalid("missing initiator-address= or initiator-name= in the request"));
        }
        if address == Some("") || name == Some("") {
            return Err(MgmtError::invalid("the access rule is empty"));
        }

        Ok(AclRules { address, name })
    }

    /// Refuses a rule that no initiator can match. Stored rules are not checked, so that they can be loaded and unbound.
    fn check_can_match(&self) -> Result<(), MgmtError> {
        // tgtadm prints the reason only for `TgtError::Unknown`.
        let refuse = |reason: String| Err(MgmtError::new(TgtError::Unknown, reason));
        match (self.address, self.name) {
            (Some(rule), _) if !is_address_rule(rule) => refuse(format!(
                "initiator-address {rule} matches no initiator: expected one address, a network such as 10.0.0.0/8, or ALL"
            )),
            (_, Some(rule)) if is_address_rule(rule) => refuse(format!(
                "initiator-name {rule} matches no initiator: use --initiator-address for an address rule"
            )),
            (_, Some(rule)) if rule.contains(['*', '?', ',']) => refuse(format!(
                "initiator-name {rule} matches no initiator: expected one complete name, without wildcards"
            )),
            _ => Ok(()),
        }
    }
}
