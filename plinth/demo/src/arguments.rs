//! Command-line arguments of `plinth demo`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand, value_parser};

use crate::plan::{ClusterParams, NODES_MAX};
use crate::{load, serve};

/// Run a pool with a volume and the web UI in the foreground, or a cluster with --pool or --cluster, and print how to use it. The
/// subcommands act on a running cluster.
#[derive(Debug, Parser)]
#[command(name = "plinth demo", bin_name = "plinth demo", version)]
pub struct Arguments {
    /// Directory for the demo's files [default: $PLINTH_DEMO, or plinth-demo]
    #[arg(long, value_name = "DIR", global = true)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    pub target: quickstart::TargetOptions,
    /// Run a cluster: the storage host san1 and NODES nodes named web1, web2, ... (4 by default). Requires root
    #[arg(long, value_name = "NODES", num_args = 0..=1, default_missing_value = "4")]
    #[arg(conflicts_with_all = ["size", "port"], group = "hosts")]
    #[arg(value_parser = value_parser!(u8).range(2..=i64::from(NODES_MAX)))]
    cluster: Option<u8>,
    /// Run a replicated pool on the hosts san1 and san2, with the witness san3. Requires root
    #[arg(long, conflicts_with_all = ["size", "port", "print", "bare"], group = "hosts")]
    pool: bool,
    /// Write the setup steps to FILE (default: standard output) as a script for real hosts, instead of starting the cluster
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-", requires = "cluster")]
    pub print: Option<PathBuf>,
    /// Create only the hosts and their network, without configuring anything on them
    #[arg(long, requires = "cluster", conflicts_with = "print")]
    pub bare: bool,
    /// Token timeout: how long a node may be silent before it is declared dead and fenced
    #[arg(long, value_name = "MS", default_value_t = 2000, requires = "hosts")]
    #[arg(value_parser = value_parser!(u32).range(500..=60_000))]
    token: u32,
    /// Print only the title of each step, not its commands
    #[arg(short, long, requires = "hosts")]
    pub quiet: bool,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    pub verb: Option<DemoCommand>,
}

#[derive(Debug, Subcommand)]
pub enum DemoCommand {
    /// Run a command on a host, or open a shell if no command is given
    On {
        /// Host name: san1, web1, web2, ...
        #[arg(value_name = "HOST")]
        node: String,
        /// Program to run, and its arguments
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<OsString>,
    },
    /// Power off a host
    Kill {
        /// Host name: san1, web1, web2, ...
        #[arg(value_name = "HOST")]
        node: String,
    },
    /// Power on a host
    Start {
        /// Host name: san1, web1, web2, ...
        #[arg(value_name = "HOST")]
        node: String,
    },
    /// Unplug a host's network cable
    Disconnect {
        /// Host name: san1, web1, web2, ...
        #[arg(value_name = "HOST")]
        node: String,
    },
    /// Plug a host's network cable back in
    Reconnect {
        /// Host name: san1, web1, web2, ...
        #[arg(value_name = "HOST")]
        node: String,
    },
    /// Send requests to the web site and report the results. Exits with 3 if any request failed
    Load(load::LoadOptions),
    /// Show the hosts and any problems. Exits with 3 if there are problems
    Status {
        /// Wait up to SECONDS (120 by default) until there are no problems
        #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "120")]
        wait: Option<u32>,
    },
    /// Stop the cluster and remove its disks, like Ctrl-C
    Stop,
    /// Run the static web server that the demo's nodes use
    Serve(serve::ServeOptions),
    /// Stand in for ssh on a demo host
    #[command(hide = true)]
    Ssh { arguments: Vec<String> },
}

impl Arguments {
    /// Checks the constraints that clap cannot express.
    pub fn checked(self) -> Result<Self, clap::Error> {
        let conflict = match (&self.verb, self.cluster_params()) {
            (Some(_), Some(_)) => {
                "--cluster starts a cluster and cannot be combined with a subcommand; run the subcommand in another terminal"
            }
            (None, None) if self.json => "--json requires --cluster or a subcommand",
            (None, _) if self.json && self.print.is_some() => {
                "--print writes a script and cannot be combined with --json"
            }
            _ => return Ok(self),
        };
        Err(Self::command().error(ErrorKind::ArgumentConflict, conflict))
    }

    pub fn dir(&self) -> PathBuf {
        quickstart::directory(self.dir.clone())
    }

    pub fn cluster_params(&self) -> Option<ClusterParams> {
        self.cluster.or(self.pool.then_some(2)).map(|nodes| ClusterParams {
            nodes,
            is_pool: self.pool,
            token_ms: self.token,
        })
    }
}
