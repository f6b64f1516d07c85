//! `plinth token`.

use std::ffi::OsString;

use anyhow::Result;
use clap::Subcommand;
use pool_catalog::Role;
use pool_catalog::api::NewToken;
use tool::Terminal;

use crate::host::{Scope, Selection};
use crate::session::{self, Session, fields, joined};

/// Manage the bearer tokens of the REST API, which `plinthd --web` serves
#[derive(Debug, Subcommand)]
enum Command {
    /// Create a token and print it once. Repeat the command to extend a token to new pools
    Create {
        #[command(flatten)]
        token: Selection,
        /// viewer lists objects, node also releases stale LUNs, operator also changes volumes and snapshots, and admin also changes hosts and tokens
        #[arg(long, value_parser = |role: &str| serde_json::from_value::<Role>(role.into()))]
        role: Role,
    },
    /// List the tokens
    List(Scope),
    /// Revoke a token
    Delete(Selection),
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth token", args, |args, t| session::run(args, t, execute))
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    let client = session.client.clone();
    match command {
        Command::Create { token, role } => session.show(
            &client.create_token(token.pool(), NewToken { name: token.name.clone(), role })?,
            |token| {
                let secret = token.secret.as_ref().map_or("unchanged", |secret| &secret.0).to_owned();
                fields([
                    ("Name", token.name.clone()),
                    ("Role", role.to_string()),
                    ("Pools", joined(&token.pools)),
                    ("Token", secret),
                ])
            },
        ),
        Command::List(Scope { pool }) => {
            session.list(&client.tokens(pool.as_deref())?, ["TOKEN", "ROLE", "POOLS"], |token| {
                [token.name.clone(), token.role.to_string(), joined(&token.pools)]
            })
        }
        Command::Delete(token) => session.deleted(
            &client.delete_token(token.pool(), &token.name)?,
            &format!("token {}", token.name.escape_debug()),
        ),
    }
}
