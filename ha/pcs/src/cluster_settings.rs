//! Cluster-wide settings: properties, defaults and node modes.

use ha_admin::new_cluster::{has_cman_option, update_two_node};
use ha_conf::rm::{is_default, is_property, properties};

use crate::arguments::{NameValuePairs, assign, attributes};
use crate::attempt::CommandAttempt;
use crate::error::{Result, quoted, refuse};

/// Properties whose values the cluster reports and users cannot set. Files written for Pacemaker contain them.
pub const REPORTED_PROPERTIES: [&str; 3] = ["cluster-infrastructure", "cluster-name", "dc-version"];

/// Returns the name under which a property is stored. Pacemaker 3 has renamed the fencing properties.
pub fn property_name(name: &str) -> &str {
    match name {
        "fencing-enabled" => "stonith-enabled",
        "fencing-action" => "stonith-action",
        "fencing-timeout" => "stonith-timeout",
        "fencing-max-attempts" => "stonith-max-attempts",
        "fencing-watchdog-timeout" => "stonith-watchdog-timeout",
        other => other,
    }
}

impl CommandAttempt<'_> {
    /// The attributes of `rm` whose names match `is_of_kind`.
    pub fn settings(&self, is_of_kind: fn(&str) -> bool) -> NameValuePairs {
        attributes(self.conf.rm(), &[]).into_iter().filter(|(name, _)| is_of_kind(name)).collect()
    }

    pub fn op_defaults(&self) -> NameValuePairs {
        self.conf.rm().children_named("op-defaults").flat_map(|defaults| attributes(defaults, &[])).collect()
    }

    pub fn default_properties(&self) -> NameValuePairs {
        let reported = REPORTED_PROPERTIES.into_iter().zip([
            "plinth",
            self.conf.cluster().text("name"),
            env!("CARGO_PKG_VERSION"),
        ]);

        let defaults = [
            ("maintenance-mode", "false"),
            ("no-quorum-policy", "stop"),
            ("start-failure-is-fatal", "true"),
            ("stonith-enabled", "true"),
            ("stop-all-resources", "false"),
            ("symmetric-cluster", "true"),
        ];

        reported.chain(defaults).map(|(name, value)| (name.into(), value.into())).collect()
    }

    pub fn set_properties(&mut self, given: &NameValuePairs) -> Result {
        for (name, value) in given {
            match name.as_str() {
                _ if REPORTED_PROPERTIES.contains(&name.as_str()) => {
                    self.report
                        .warn_omitted(format!("ignoring {name}: the cluster reports this property itself"));
                }
                "default-resource-stickiness" => {
                    self.report
                        .warn(format!("{name} is obsolete; setting the default resource-stickiness instead"));
                    self.conf.rm_mut().assign("resource-stickiness", value);
                }
                // Guides for two nodes set this so that the survivor can continue.
                "no-quorum-policy" if value == "ignore" => {
                    self.conf.rm_mut().assign(name, value);
                    self.continue_without_majority();
                }
                _ if is_property(property_name(name)) => {
                    self.conf.rm_mut().assign(property_name(name), value);
                }
                _ => {
                    return refuse(format!(
                        "invalid cluster property option '{name}', allowed options are: {}",
                        quoted(properties())
                    ));
                }
            }
        }
        Ok(())
    }

    /// Applies the safe equivalent of `no-quorum-policy=ignore`, and says what that is.
    fn continue_without_majority(&mut self) {
        if has_cman_option(&self.conf, "two_node") {
            return;
        }

        let mut with_two_node = self.conf.clone();
        update_two_node(&mut with_two_node);

        if has_cman_option(&with_two_node, "two_node") {
            self.conf = with_two_node;
            self.report.warn("no-quorum-policy=ignore turns on two_node: a node continues alone once its peer has been fenced");
        } else {
            self.report.warn("no-quorum-policy=ignore behaves like freeze: without quorum, running services continue but none fail over");
        }
    }

    pub fn set_defaults(&mut self, given: &NameValuePairs) -> Result {
        match given.iter().find(|(name, _)| !is_default(name)) {
            Some((name, _)) => refuse(format!(
                "cannot set a default for '{name}': only resource-stickiness, migration-threshold, failure-timeout and allow-migrate are supported"
            )),
            None => assign(self.conf.rm_mut(), given, &[]),
        }
    }

    pub fn local_node(&self) -> Result<String> {
        self.host.local_node().ok_or_else(|| {
            "specify a node: the local node's name is known only in a running cluster".to_owned().into()
        })
    }

    /// Sets a permanent node attribute, or removes it if `value` is empty.
    pub fn set_node_attribute(&mut self, node: &str, name: &str, value: &str) -> Result {
        if !["standby", "maintenance"].contains(&name) {
            self.conf.set_node_attribute(&self.node(node)?, name, value);
            return Ok(());
        }
        match base::parse_bool(value).or(value.is_empty().then_some(false)) {
            Some(on) => self.switch_node_mode(node, name, on),
            None => refuse(format!("invalid value '{value}' for {name}: expected on or off")),
        }
    }

    /// Turns a node's `mode`, which is `standby` or `maintenance`, on or off.
    pub fn switch_node_mode(&mut self, name: &str, mode: &str, on: bool) -> Result {
        let node = self.node(name)?;
        self.conf.set_node_mode(&node, mode, on);
        Ok(())
    }
}
