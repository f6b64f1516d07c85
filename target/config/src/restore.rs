//! Rebuilds the configuration from a saved state when the daemon starts.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::accounts::AccountBindings;
use super::backend::{Backend, DeviceType};
use super::error::TgtError;
use super::saved_state::{RestoreError, SavedLun, SavedState, SavedTarget};
use super::{ControlState, Lun, luns, targets};

impl ControlState {
    /// Restores `saved` into a state that has no targets yet, and returns warnings. A LUN whose device cannot be opened stays
    /// configured but offline, and a portal whose address does not exist stays configured. Any other problem is an error, after
    /// which the state must not be used.
    pub fn restore(
        &mut self,
        saved: &SavedState,
        backend: &mut dyn Backend,
    ) -> Result<Vec<String>, RestoreError> {
        let mut warnings = Vec::new();
        self.conf.system.online = saved.system.online;
        self.conf.system.isns_server.clone_from(&saved.system.isns_server);
        self.conf.system.isns_port = saved.system.isns_port;
        self.conf.system.isns_access_control = saved.system.isns_access_control;

        let mut users = BTreeSet::new();
        for account in &saved.accounts {
            if !users.insert(account.user.as_str()) {
                return Err(RestoreError::Inconsistent(format!("duplicate account {}", account.user)));
            }
            self.conf.accounts.push(Arc::new(account.clone()));
        }

        self.conf.discovery = self.load_bindings("discovery", &saved.discovery)?;
        self.conf.portals.restore(&saved.portals, backend, &mut warnings);

        let mut names = BTreeSet::new();
        for target in &saved.targets {
            if !names.insert(target.name.as_str()) {
                return Err(RestoreError::Inconsistent(format!("duplicate target {}", target.name)));
            }
            self.restore_target(target, backend, &mut warnings)?;
        }

        self.transaction.forget();
        self.publish(backend);
        Ok(warnings)
    }

    fn restore_target(
        &mut self,
        saved: &SavedTarget,
        backend: &mut dyn Backend,
        warnings: &mut Vec<String>,
    ) -> Result<(), RestoreError> {
        let invalid = |reason: &str| {
            RestoreError::Inconsistent(format!("target {} ({}): {reason}", saved.tid, saved.name))
        };
        targets::check_target_name(&saved.name).map_err(|e| invalid(&e.detail))?;

        if saved.tid <= 0 || self.conf.targets.contains_key(&saved.tid) {
            return Err(invalid("the tid is a duplicate or not greater than 0"));
        }

        let mut target = self.empty_target(saved.tid, &saved.name);
        target.ready = saved.ready;
        target.ready_after_restart = saved.ready;
        target.from_file = saved.from_file;
        target.params.nop_interval = saved.nop_interval;
        target.params.nop_count = saved.nop_count;

        for (key, value) in &saved.params {
            if !target.params.set(key, value) {
                return Err(invalid(&format!("invalid parameter {key}={value}")));
            }
        }

        target.bindings = self.load_bindings(&saved.name, &saved.bindings)?;
        let rules = saved.acl.addresses.iter().try_for_each(|a| target.acl.add_address(a));
        let rules = rules.and_then(|()| saved.acl.names.iter().try_for_each(|n| target.acl.add_name(n)));
        rules.map_err(|_| invalid("duplicate access rule"))?;
        target.redirect = saved.redirect.clone();

        for SavedLun(spec) in &saved.luns {
            let controller = spec.device_type == DeviceType::Controller;
            if controller != (spec.lun == 0) || target.luns.contains_key(&spec.lun) {
                return Err(invalid(&format!(
                    "LUN {} is a duplicate or has the wrong device type",
                    spec.lun
                )));
            }

            luns::check_spec(spec).map_err(|e| invalid(&format!("LUN {}: {}", spec.lun, e.detail)))?;
            let lun = Lun::restore(&self.instance, &target.name, target.tid, spec, backend, warnings)?;
            target.luns.insert(spec.lun, Arc::new(lun));
        }

        if !target.luns.contains_key(&0) {
            let result = self.add_controller(&mut target, backend);
            result.map_err(|refusal| RestoreError::Engine {
                object: format!("{} LUN 0", saved.name),
                refusal,
            })?;
        }

        self.conf.targets.insert(saved.tid, Arc::new(target));
        Ok(())
    }

    fn load_bindings(&self, owner: &str, saved: &AccountBindings) -> Result<AccountBindings, RestoreError> {
        let users = saved.incoming.iter().chain(&saved.outgoing);
        for user in users {
            if !self.conf.accounts.iter().any(|a| a.user == *user) {
                let reason = TgtError::NoUser;
                return Err(RestoreError::Inconsistent(format!("{owner}: {reason} {user}")));
            }
        }

        let required = saved.required && saved.incoming.is_empty();
        Ok(AccountBindings { required, ..saved.clone() })
    }
}
