//! The subcommands of `plinth cluster` that invite hosts, and join a cluster.

use std::io::{BufRead, Read};

use clap::Subcommand;
use tool::{ExitError, Table, Terminal, time};

use ha_admin::error::{Error, Result, refuse};
use ha_admin::invitations::{InvitationView, Progress, Role, Token};
use ha_admin::invite::{self, DEFAULT_LIFETIME_SECONDS, InviteRequest, NewClusterOptions};
use ha_admin::join;
use ha_admin::new_cluster::NodeSpec;
use ha_admin::node::NodeRequest;
use ha_admin::protocol::Hosts;

const TOKEN_LINE_BYTES_MAX: u64 = 256;

#[derive(Debug, Subcommand)]
pub enum JoinCommand {
    /// Print the command with which a host joins this cluster. On a host without a cluster, start one
    Invite {
        /// Name or address of the new or reinstalled host
        host: String,
        /// Make it the witness, which breaks ties and fences nodes. It replaces the current witness
        #[arg(long)]
        witness: bool,
        /// The witness does nothing else. The nodes get root on it, so that `upgrade` and `shutdown --power-off` include it
        #[arg(long, requires = "witness")]
        dedicated: bool,
        /// A new node's address on a further network of the cluster; can be repeated
        #[arg(long, value_name = "ADDRESS", conflicts_with = "witness")]
        altname: Vec<String>,
        /// How long the invitation is valid, up to 1d; the default is 30m
        #[arg(long, value_name = "INTERVAL", value_parser = time::interval)]
        valid_for: Option<u64>,
        #[command(flatten)]
        new_cluster: NewClusterOptions,
    },
    /// Join a cluster with the command that `invite` has printed. If it is interrupted, run it again
    Join {
        /// Address of the inviting node
        address: String,
        /// The invitation's token, or - to read it from standard input
        token: String,
        /// As the witness, let the cluster's nodes run commands as root on this host, and power it off
        #[arg(long)]
        dedicated: bool,
    },
    /// List the invitations of all nodes. Exit code 1: a node is unreachable
    Invitations,
    /// Revoke an invitation
    Revoke {
        /// The invitation's ID, or the invited host
        invitation: String,
    },
}

impl JoinCommand {
    /// Runs the command and returns its exit code.
    pub fn run(self, as_json: bool, t: &mut Terminal<'_>) -> Result<i32, ExitError> {
        let result = match self {
            JoinCommand::Invite { host, witness, dedicated, altname, valid_for, new_cluster } => {
                let request = InviteRequest {
                    host: NodeSpec { name: host, addresses: altname },
                    role: if witness { Role::Witness } else { Role::Node },
                    is_dedicated: dedicated,
                    lifetime_seconds: valid_for.unwrap_or(DEFAULT_LIFETIME_SECONDS),
                    new_cluster,
                };
                run_invite(&request, as_json, t)
            }
            JoinCommand::Join { address, token, dedicated } => {
                run_join(&address, token, dedicated, as_json, t)
            }
            JoinCommand::Invitations => list(as_json, t),
            JoinCommand::Revoke { invitation } => revoke(&invitation, as_json, t),
        };

        result.map(|()| 0).map_err(|error| ExitError::new(1, error.messages().join("\n")))
    }
}

fn print_json(t: &mut Terminal<'_>, value: &impl serde::Serialize) -> Result {
    t.json(value).map_err(|error| error.to_string().into())
}

fn run_invite(request: &InviteRequest, as_json: bool, t: &mut Terminal<'_>) -> Result {
    let invited = invite::invite(&t.root, request)?;
    if as_json {
        return print_json(t, &invited);
    }

    // Standard output has only the command, so that it can be piped into a shell.
    t.print_stderr(&format!(
        "To join {0} to cluster {1} as {2}, run this command as root on {0} within {3}. It works once; keep it secret.\n",
        invited.host,
        invited.cluster,
        invited.role.phrase(),
        time::interval_text(request.lifetime_seconds)
    ));
    t.print(&format!("{}\n", invited.command));
    Ok(())
}

fn run_join(
    address: &str,
    mut token: String,
    is_dedicated: bool,
    as_json: bool,
    t: &mut Terminal<'_>,
) -> Result {
    if token == "-" {
        token.clear();
        let read = Read::take(&mut *t.input, TOKEN_LINE_BYTES_MAX).read_line(&mut token);
        read.map_err(|error| format!("standard input: {error}"))?;
    }
    let token: Token = token.parse()?;

    let root = t.root.clone();
    let joined = join::join(&root, address, &token, is_dedicated, &mut |step| {
        if !as_json {
            t.print_stderr(&format!("{step}\n"));
        }
    })?;
    if as_json {
        return print_json(t, &joined);
    }

    t.print(&format!("{} has joined cluster {} as {}.\n", joined.host, joined.cluster, joined.role.phrase()));
    if is_dedicated {
        t.print("It is dedicated, so the cluster's nodes have root on it.\n");
    }
    for warning in &joined.warnings {
        t.print_stderr(&format!("Warning: {warning}\n"));
    }
    Ok(())
}

/// Sends `request` to all nodes. Returns their invitations, and the errors of those that did not reply.
fn ask_nodes(t: &Terminal<'_>, request: &NodeRequest) -> Result<(Vec<InvitationView>, Vec<String>)> {
    if !ha_engine::cluster::is_configured(&t.root) {
        return Ok(Default::default());
    }

    let conf = ha_engine::cluster::configured(&t.root).map_err(|error| error.to_string())?;
    let names = Vec::from_iter(conf.nodes.iter().map(|node| &node.name));
    let replies = Hosts::new(t).call_all::<Vec<InvitationView>>(&names, request);

    let problems =
        replies.iter().filter_map(|reply| reply.as_ref().err()).flat_map(Error::messages).collect();
    Ok((replies.into_iter().flatten().flatten().collect(), problems))
}

fn list(as_json: bool, t: &mut Terminal<'_>) -> Result {
    let (invitations, problems) = ask_nodes(t, &NodeRequest::ListInvitations)?;

    if as_json {
        print_json(t, &invitations)?;
    } else {
        let mut table = Table::new(["ID", "HOST", "ROLE", "STATE", "EXPIRES"]);
        for InvitationView { id, host, role, expires_unix, progress } in invitations {
            let state = match progress {
                Progress::Open => "open",
                Progress::Joining => "joining",
                Progress::Used => "used",
            };
            table.row([id, host, role.name().into(), state.into(), time::iso(expires_unix)]);
        }
        t.print(&table.to_string());
    }

    ha_admin::error::refuse_all(problems)
}

fn revoke(name: &str, as_json: bool, t: &mut Terminal<'_>) -> Result {
    let (revoked, problems) = ask_nodes(t, &NodeRequest::RevokeInvitation(name.to_owned()))?;
    if revoked.is_empty() && problems.is_empty() {
        return refuse(format!(
            "no unused invitation has the ID or host {name:?}; see `plinth cluster invitations`"
        ));
    }
    if revoked.is_empty() {
        return Err(Error::refused(problems).and("no reachable node has that invitation"));
    }

    if as_json {
        print_json(t, &revoked)?;
    }
    for InvitationView { id, host, role, progress, .. } in revoked {
        if !as_json {
            t.print(&format!("Revoked invitation {id} for {host}.\n"));
        }

        if progress == Progress::Joining {
            let removal = if role == Role::Node {
                format!("`{}` and ", base::shell_command!("pcs cluster node remove {}", host))
            } else {
                String::new()
            };
            t.print_stderr(&format!(
                "Warning: {host} may already have the cluster key; to lock it out, run {removal}`plinth rotate-key`\n"
            ));
        }
    }
    Ok(())
}
