//! The autoextend settings of lvm.conf. The maintenance worker reads them, and the status reports them.

use std::sync::Mutex;

use base::lock;
use clvm_api::store::LvmConf;
use clvm_formats::volume::autoextend::AutoextendPolicy;

/// The autoextend policies from lvm.conf.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AutoextendPolicies {
    pub pools: AutoextendPolicy,
    pub stores: AutoextendPolicy,
}

impl AutoextendPolicies {
    pub fn of(conf: &LvmConf) -> AutoextendPolicies {
        let read = |kind: &str| {
            let number = |name: &str| {
                let value = conf.number(&format!("activation/{kind}_autoextend_{name}")).ok()?;
                u32::try_from(value).ok()
            };

            let default = AutoextendPolicy::default();
            AutoextendPolicy {
                threshold: number("threshold").unwrap_or(default.threshold),
                percent: number("percent").unwrap_or(default.percent),
            }
        };
        if conf.is_on("activation/monitoring") {
            AutoextendPolicies { pools: read("thin_pool"), stores: read("snapshot") }
        } else {
            AutoextendPolicies::default()
        }
    }
}

/// The policies from the last successful read of lvm.conf.
#[derive(Default)]
pub(crate) struct CurrentPolicies(Mutex<AutoextendPolicies>);

impl CurrentPolicies {
    pub fn get(&self) -> AutoextendPolicies {
        *lock(&self.0)
    }

    pub fn update(&self, conf: &LvmConf) {
        *lock(&self.0) = AutoextendPolicies::of(conf);
    }
}
