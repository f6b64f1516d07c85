//! DRBD 9's `auto-promote` options. Unlike in DRBD 9, the default is `no`.

use crate::conf::diagnostics::DiagnosticSink;
use crate::conf::model::{Configuration, ResourceSection, Setting};
use crate::conf::options::{AUTO_PROMOTE_TIMEOUT_TENTHS_DEFAULT, OptionUnit, number};

impl Configuration {
    /// The resource's `auto-promote-timeout` in tenths of a second, or `None` if the resource is not promoted automatically.
    pub fn auto_promote_timeout(&self, resource: &ResourceSection) -> Option<u32> {
        self.auto_promote_setting(resource).filter(|_| !self.allows_two_primaries(resource))?;
        let configured = self.resource_setting(resource, "auto-promote-timeout").and_then(|setting| {
            number(&setting.value, OptionUnit::Count("")).and_then(|tenths| u32::try_from(tenths).ok())
        });

        Some(configured.unwrap_or(AUTO_PROMOTE_TIMEOUT_TENTHS_DEFAULT))
    }

    fn auto_promote_setting(&self, resource: &ResourceSection) -> Option<Setting> {
        self.resource_setting(resource, "auto-promote").filter(|setting| setting.value == "yes")
    }

    fn allows_two_primaries(&self, resource: &ResourceSection) -> bool {
        resource.hosts.iter().any(|host| self.net_options(resource, host).allow_two_primaries)
    }
}

/// Warns about a resource's `auto-promote` options if they have no effect.
pub(crate) fn check(
    configuration: &Configuration,
    resource: &ResourceSection,
    findings: &mut DiagnosticSink,
) {
    let name = &resource.name;
    match configuration.auto_promote_setting(resource) {
        Some(setting) if configuration.allows_two_primaries(resource) => findings.warn(
            &setting.location,
            format!(
                "auto-promote has no effect on resource {name}, because allow-two-primaries would let both nodes write; use \
                 `drbdadm primary`"
            ),
        ),
        Some(_) => {}
        None => {
            let is_unset = configuration.resource_setting(resource, "auto-promote").is_none();
            if let Some(timeout) = configuration.resource_setting(resource, "auto-promote-timeout")
                && is_unset
            {
                let message = format!(
                    "auto-promote-timeout has no effect on resource {name}: unlike DRBD 9, Plinth needs `auto-promote yes`"
                );
                findings.warn(&timeout.location, message);
            }
        }
    }
}
