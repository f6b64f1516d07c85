//! Requests for the daemon as a whole and for its only driver.

use std::sync::Arc;

use super::backend::Backend;
use super::error::{MgmtError, TgtError};
use super::{ControlState, DRIVER};
use crate::mgmt::{MgmtRequest, MgmtResponse, Op};

impl ControlState {
    pub(super) fn system_request(
        &mut self,
        op: Op,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
    ) -> MgmtResponse {
        match op {
            Op::Show => Ok(self.report(backend).show_system()),
            Op::Stats => Ok(self.report(backend).stat_system()),
            Op::Update => self.update_system(&request.payload, backend),
            // Stopping the service takes the system offline first. The configuration is restored at the next start.
            Op::Delete if self.persistent && !self.conf.system.online => Ok(String::new()),
            Op::Delete if self.conf.targets.is_empty() => Ok(String::new()),
            Op::Delete => Err(MgmtError::invalid(format!(
                "cannot stop the daemon while it has targets ({}); delete them first",
                self.conf.targets.len()
            ))),
            _ => Err(TgtError::InvalidRequest.into()),
        }
    }

    fn update_system(&mut self, payload: &str, backend: &mut dyn Backend) -> MgmtResponse {
        if let Some(value) = payload.strip_prefix("debug=") {
            self.debug = match value {
                _ if value.starts_with("on") => true,
                _ if value.starts_with("off") => false,
                _ => return Err(MgmtError::invalid("debug must be on or off")),
            };

            backend.set_debug(self.debug);
            return Ok(String::new());
        }

        let (name, value) = payload.split_once('=').ok_or(TgtError::InvalidRequest)?;
        match name {
            "State" => match value {
                "ready" => self.go_online(),
                "offline" => self.conf.system.online = false,
                _ => return Err(MgmtError::invalid("State must be ready or offline")),
            },
            "iSNS" if value == "Off" => {}
            "iSNS" if value == "On" => {
                let reason = "iSNS is not supported; use SendTargets discovery instead";
                return Err(MgmtError::new(TgtError::Unsupported, reason));
            }
            "iSNSServerIP" if !value.is_empty() => self.conf.system.isns_server = value.to_owned(),
            "iSNSServerPort" => {
                let port =
                    value.parse().map_err(|_| MgmtError::invalid("iSNSServerPort must be a number"))?;
                self.conf.system.isns_port = port;
            }
            "iSNSAccessControl" if !value.is_empty() => self.conf.system.isns_access_control = value == "On",
            _ => return Err(MgmtError::invalid(format!("unknown system parameter {name}"))),
        }

        Ok(String::new())
    }

    pub(super) fn driver_request(
        &mut self,
        op: Op,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
    ) -> MgmtResponse {
        match op {
            Op::Show => return Ok(self.report(backend).show_drivers()),
            Op::Start => self.start_driver(backend)?,
            Op::Stop => self.stop_driver()?,
            _ => {
                let reason = format!("driver {DRIVER} does not support op {}", request.op);
                return Err(MgmtError::invalid(reason));
            }
        }
        Ok(String::new())
    }

    /// Takes the system online. From now on, the targets' current states are also their states after a restart.
    fn go_online(&mut self) {
        self.conf.system.online = true;
        for target in self.conf.targets.values_mut().filter(|t| t.ready != t.ready_after_restart) {
            let target = Arc::make_mut(target);
            target.ready_after_restart = target.ready;
        }
    }

    fn start_driver(&mut self, backend: &mut dyn Backend) -> Result<(), MgmtError> {
        if self.conf.system.driver_ready {
            return Ok(());
        }

        self.conf.portals.start(&mut self.transaction, backend)?;
        self.conf.system.driver_ready = true;
        Ok(())
    }

    fn stop_driver(&mut self) -> Result<(), MgmtError> {
        if !self.conf.system.driver_ready {
            return Ok(());
        }
        if !self.conf.targets.is_empty() {
            return Err(TgtError::DriverActive.into());
        }

        self.conf.portals.stop(&mut self.transaction);
        self.conf.system.driver_ready = false;
        Ok(())
    }
}
