//! The options that select the local daemon or the REST API.

use std::path::PathBuf;

use anyhow::Result;
use base::text::escape_unprintable;
use clap::Args;
use pool_api::PoolClient;
use pool_api::rest::{RestClient, base_url};
use pool_catalog::api::{Caller, Credential};
use pool_catalog::{ErrorKind, Role};
use tool::Terminal;

const HEADING: &str = "Remote access";

#[derive(Debug, Args)]
pub struct ConnectionOptions {
    /// Use the REST API at this address, such as https://san1:8443, instead of the local daemon
    #[arg(long, global = true, help_heading = HEADING, value_name = "URL", value_parser = base_url)]
    api: Option<String>,
    /// The file with a token from `plinth token create`
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The certificates to trust, instead of the system's
    #[arg(long, global = true, help_heading = HEADING, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

impl ConnectionOptions {
    pub fn client(&self, t: &Terminal<'_>) -> Result<PoolClient> {
        // clap's `requires` does not work for global options on both sides of a subcommand.
        match (self.api.clone(), self.token_file.clone(), self.ca_file.as_deref()) {
            (Some(url), Some(token_file), ca_file) => {
                Ok(PoolClient::remote(RestClient::new(vec![url], token_file, ca_file)?))
            }
            (None, None, None) => {
                Ok(PoolClient::new(&t.root, shell_caller(|name| t.variable(name).map(str::to_owned))))
            }
            _ => Err(ErrorKind::Invalid.error("remote access needs both --api and --token-file").into()),
        }
    }
}

/// The administrator who runs a command on a storage node. `variable` looks up the environment.
pub fn shell_caller(variable: impl Fn(&str) -> Option<String>) -> Caller {
    let user = variable("SUDO_USER").or_else(|| variable("USER"));
    Caller {
        name: format!("{} in a shell", escape_unprintable(user.as_deref().unwrap_or("root"))),
        credential: Credential::Role(Role::Admin),
    }
}
