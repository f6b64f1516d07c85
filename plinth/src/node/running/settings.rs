//! The daemon options that all nodes share through the replicated state. An option on a daemon's command line takes precedence.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::ValueEnum;
use ha_engine::state::{Key, SectionRules, State};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::state::handle;
use crate::node::context::{NodeContext, NodeSettings};

/// The section, which has an entry for each [`Setting`] that is set.
pub const SECTION: &str = "settings";
const VERSION: u32 = 1;

/// The section's rules.
pub const RULES: SectionRules =
    SectionRules { section: SECTION, validate: |name, value, _| Ok(validate(name, value)?) };

/// A shared option of plinthd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Setting {
    /// Where the web UI and the API listen, such as 0.0.0.0:8443
    Web,
    /// Where the web UIs exchange their status
    WebPeers,
    /// Where Prometheus metrics are served, such as 0.0.0.0:9260
    Metrics,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SharedAddress {
    version: u32,
    address: SocketAddr,
}

fn decode(value: &Value) -> Option<SocketAddr> {
    SharedAddress::deserialize(value)
        .ok()
        .filter(|shared| shared.version == VERSION)
        .map(|shared| shared.address)
}

fn validate(name: &str, value: &Value) -> Result<()> {
    let setting =
        Setting::from_str(name, false).map_err(|_| anyhow!("unknown setting; see `plinth config show`"))?;
    let address = decode(value)
        .with_context(|| format!("expected \"version\": {VERSION}, and an \"address\" with a port"))?;
    setting.encode(address).map(drop)
}

impl Setting {
    /// The name of the entry and of the option.
    pub fn name(self) -> &'static str {
        match self {
            Setting::Web => "web",
            Setting::WebPeers => "web-peers",
            Setting::Metrics => "metrics",
        }
    }

    /// The entry's key.
    pub fn key(self) -> Key {
        Key::new(SECTION, self.name())
    }

    /// Returns the entry's value. Fails for an address that only one node can have.
    pub fn encode(self, address: SocketAddr) -> Result<Value> {
        ensure!(address.port() != 0, "the port must not be 0");
        ensure!(
            address.ip().is_unspecified() || address.ip().is_loopback(),
            "{} belongs to one node; use 0.0.0.0, [::] or a loopback address, or add --{} to PLINTHD_OPTIONS on that node",
            address.ip(),
            self.name()
        );
        Ok(json!(SharedAddress { version: VERSION, address }))
    }

    /// The shared value.
    pub fn shared(self, state: &State) -> Option<SocketAddr> {
        decode(&state.get(SECTION, self.name())?.value)
    }

    /// The value on this daemon's command line.
    pub fn option(self, options: &NodeSettings) -> Option<SocketAddr> {
        match self {
            Setting::Web => options.web,
            Setting::WebPeers => options.web_peers,
            Setting::Metrics => options.metrics,
        }
    }

    /// The value that applies to this daemon.
    pub fn address(self, context: &NodeContext) -> Option<SocketAddr> {
        self.option(&context.settings).or_else(|| self.shared(&handle(context).read()))
    }
}
