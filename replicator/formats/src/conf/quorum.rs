//! DRBD 9's quorum options. The cluster provides the quorum, with its witness in place of a diskless tiebreaker.

use crate::conf::diagnostics::{DiagnosticSink, quote_for_display};
use crate::conf::model::{Configuration, ResourceSection, Setting};
use crate::conf::options::OptionSection;

/// What the option `quorum` asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuorumRule {
    /// A single node may write.
    Off,
    /// A node needs a second vote to write.
    Majority,
}

impl QuorumRule {
    /// Returns `None` if Plinth cannot enforce the value.
    fn parse(value: &str) -> Option<QuorumRule> {
        match value {
            "off" | "1" => Some(QuorumRule::Off),
            "majority" | "2" => Some(QuorumRule::Majority),
            _ => None,
        }
    }
}

/// Returns the error message for a `quorum` value that is not supported.
pub(crate) fn check_value(value: &str) -> Option<String> {
    QuorumRule::parse(value).is_none().then(|| {
        format!(
            "quorum {} is not supported: expected off, majority, 1 or 2, because a node with the witness's vote continues alone",
            quote_for_display(value)
        )
    })
}

impl Configuration {
    /// The `quorum` line that applies to a resource, if it turns quorum on.
    pub fn quorum(&self, resource: &ResourceSection) -> Option<Setting> {
        let setting = self.resource_setting(resource, "quorum")?;
        (QuorumRule::parse(&setting.value) == Some(QuorumRule::Majority)).then_some(setting)
    }

    /// The line that sets the option `name` of the `options` section for a resource.
    pub(crate) fn resource_setting(&self, resource: &ResourceSection, name: &str) -> Option<Setting> {
        self.settings(resource, OptionSection::Options)
            .into_iter()
            .rfind(|setting| setting.option.name == name)
    }
}

/// Warns about the parts of a resource's quorum configuration that have no effect.
pub(crate) fn check(
    configuration: &Configuration,
    resource: &ResourceSection,
    findings: &mut DiagnosticSink,
) {
    let Some(quorum) = configuration.quorum(resource) else {
        if !resource.diskless_hosts.is_empty() {
            let message = format!(
                "the diskless hosts of resource {} have no effect: they cannot use the device, and they break ties only with \
                 `quorum majority`",
                resource.name
            );
            findings.warn(&resource.location, message);
        }
        return;
    };

    let policy = configuration.resource_setting(resource, "on-no-quorum");
    if !policy.as_ref().is_some_and(|policy| policy.value.eq_ignore_ascii_case("io-error")) {
        findings.warn(
            &policy.unwrap_or(quorum).location,
            "on-no-quorum suspend-io (the default) is limited to about 3 seconds; a node without quorum then demotes itself and \
             fails its I/O, as with io-error",
        );
    }
}
