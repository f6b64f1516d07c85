//! `plinth token`.

use std::ffi::OsString;

use anyhow::Result;
use clap::Subcommand;
use pool_catalog::Role;
use pool_catalog::api::{NewToken, TokenView};
use tool::{Terminal, time};

use crate::host::{Scope, Selection};
use crate::session::{self, Session, fields, joined};

/// Manage the bearer tokens of the REST API, which `plinthd --web` serves
#[derive(Debug, Subcommand)]
enum Command {
    /// Create a token and print it once. Repeat the command to extend a token to pools that lack it
    Create {
        #[command(flatten)]
        token: Selection,
        /// viewer lists objects, node also releases stale LUNs, operator also changes volumes and snapshots, and admin also changes hosts and tokens
        #[arg(long, value_parser = |role: &str| serde_json::from_value::<Role>(role.into()))]
        role: Role,
        /// Limit it to the volumes, schedules, hosts and groups with this prefix: web covers web, web-1 and web.db, but not webshop
        #[arg(long)]
        prefix: Option<String>,
        /// Refuse it after this time, such as 90d
        #[arg(long, value_name = "INTERVAL", value_parser = time::interval)]
        expires: Option<u64>,
        /// Also let it change pools and disks, which is equivalent to root
        #[arg(long, conflicts_with_all = ["pool", "prefix"])]
        superuser: bool,
    },
    /// List the tokens
    List(Scope),
    /// Revoke a token, and the tokens that it has created
    Delete(Selection),
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth token", args, |args, t| session::run(args, t, execute))
}

fn cells(token: &TokenView) -> [String; 5] {
    let role = if token.superuser { format!("{} (superuser)", token.role) } else { token.role.to_string() };

    [
        token.name.clone(),
        role,
        joined(&token.pools),
        joined(&token.prefix),
        joined(token.expires.map(time::iso)),
    ]
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    let client = session.client.clone();
    match command {
        Command::Create { token, role, prefix, expires, superuser } => {
            let expires = expires.map(|seconds| time::now().saturating_add(seconds));
            let created = client.create_token(
                token.pool(),
                NewToken {
                    name: token.name.clone(),
                    role,
                    prefix,
                    expires,
                    superuser,
                    fail_if_exists: false,
                },
                None,
            )?;

            session.warn_of_unreached(&created.unreached);
            session.show(&created, |token| {
                let [name, role, pools, prefix, expires] = cells(token);
                let secret = token.secret.as_ref().map_or("unchanged", |secret| &secret.0).to_owned();

                fields([
                    ("Name", name),
                    ("Role", role),
                    ("Pools", pools),
                    ("Prefix", prefix),
                    ("Expires", expires),
                    ("Token", secret),
                ])
            })
        }
        Command::List(Scope { pool }) => session.list(
            &client.tokens(pool.as_deref())?,
            ["TOKEN", "ROLE", "POOLS", "PREFIX", "EXPIRES"],
            cells,
        ),
        Command::Delete(token) => {
            let outcome = client.delete_token(token.pool(), &token.name)?;
            session.deleted_in_pools(&outcome, &format!("token {}", token.name.escape_debug()))
        }
    }
}
