//! Command-line arguments of `plinth demo`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, Subcommand, value_parser};

use crate::plan::{ClusterParams, NODES_MAX};
use crate::{load, serve};

/// Starts an iSCSI target with a disk, or with --cluster a whole SAN, in the foreground, and says how to reach it. The commands
/// are for a cluster that runs.
#[derive(Debug, Parser)]
#[command(name = "plinth demo", bin_name = "plinth demo", version)]
pub struct Arguments {
    /// where its files are kept; without it $PLINTH_DEMO, or plinth-demo
    #[arg(long, value_name = "DIR", global = true)]
    dir: Option<PathBuf>,
    #[command(flatten)]
    pub target: quickstart::TargetOptions,
    /// a storage machine san1 and the nodes web1, web2 ...; 4 unless it is said. Needs root
    #[arg(long, value_name = "NODES", num_args = 0..=1, default_missing_value = "4")]
    #[arg(conflicts_with_all = ["size", "port"])]
    #[arg(value_parser = value_parser!(u8).range(2..=i64::from(NODES_MAX)))]
    cluster: Option<u8>,
    /// starts nothing, and writes the cluster's steps as a script for real machines; without FILE to standard output
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "-", requires = "cluster")]
    pub print: Option<PathBuf>,
    /// only the machines and their network, with nothing set up on them
    #[arg(long, requires = "cluster", conflicts_with = "print")]
    pub bare: bool,
    /// a node that is silent for so long is lost, and fenced
    #[arg(long, value_name = "MS", default_value_t = 2000, requires = "cluster")]
    #[arg(value_parser = value_parser!(u32).range(500..=60_000))]
    token: u32,
    /// names the steps without their commands
    #[arg(short, long, requires = "cluster")]
    pub quiet: bool,
    /// for programs
    #[arg(long, global = true)]
    pub json: bool,
    #[command(subcommand)]
    pub verb: Option<DemoCommand>,
}

#[derive(Debug, Subcommand)]
pub enum DemoCommand {
    /// Runs a command on a machine; without one, a shell
    On {
        /// san1, web1, web2 ...
        node: String,
        /// the program and its arguments
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<OsString>,
    },
    /// Turns a machine's power off
    Kill {
        /// san1, web1, web2 ...
        node: String,
    },
    /// Turns it on again
    Start {
        /// san1, web1, web2 ...
        node: String,
    },
    /// Pulls a machine's network cable
    Cut {
        /// san1, web1, web2 ...
        node: String,
    },
    /// Plugs it in again
    Heal {
        /// san1, web1, web2 ...
        node: String,
    },
    /// Sends requests to the web site, and says what they met. Exit code 3: some failed
    Load(load::LoadOptions),
    /// The machines, and what is not as it should be; then the exit code is 3
    Status {
        /// waits for so long until all is as it should be; 120 unless it is said
        #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "120")]
        wait: Option<u32>,
    },
    /// Ends the cluster and removes its disks, as Ctrl-C does
    Stop,
    /// The web server that the nodes run
    Serve(serve::ServeOptions),
}

impl Arguments {
    /// Checks the constraints that clap cannot express.
    pub fn checked(self) -> Result<Self, clap::Error> {
        let wrong = match (&self.verb, self.cluster) {
            (Some(_), Some(_)) => "--cluster starts a cluster; give commands to it in another terminal",
            (None, None) if self.json => "--json is for --cluster and the commands",
            (None, _) if self.json && self.print.is_some() => "--print writes a script, and no JSON",
            _ => return Ok(self),
        };
        Err(Self::command().error(ErrorKind::ArgumentConflict, wrong))
    }

    pub fn dir(&self) -> PathBuf {
        quickstart::directory(self.dir.clone())
    }

    pub fn shape(&self) -> Option<ClusterParams> {
        self.cluster.map(|nodes| ClusterParams { nodes, token_ms: self.token })
    }
}
