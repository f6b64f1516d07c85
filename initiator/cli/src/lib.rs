//! `plinth iscsi`: reads, writes, copies, verifies and benchmarks LUNs from scripts, without a daemon.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

// These shadow the `std` macros, which panic on a closed pipe or a full disk. See [`tool::output`].
macro_rules! println {
    ($($text:tt)*) => { ::tool::output::print(format_args!("{}\n", format_args!($($text)*))) };
}
macro_rules! eprintln {
    ($($text:tt)*) => { ::tool::output::print_stderr(format_args!("{}\n", format_args!($($text)*))) };
}

pub mod adm;
mod bench;
mod checkpoint;
pub mod connect;
mod copy;
mod endpoint;
mod identity;
mod pipeline;
mod sha256;
mod stream;
mod url;
mod verify;

/// Reads LUNs, files and block devices for other commands.
pub mod source {
    pub use crate::endpoint::{LoginOptions, LunSessions, OpenEndpoint};
    pub use crate::identity::Identity;
    pub use crate::pipeline::{ContentChunk, IoPipeline, PipelinedReader};
    pub use crate::url::{Url, UrlError, is_url};
}

use clap::{Parser, Subcommand};
use endpoint::{LoginOptions, LunSessions};

/// Read and write the LUNs of iSCSI targets, addressed as iscsi://[user[%password]@]host[:port]/iqn.../lun
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help text")]
#[derive(Debug, Parser)]
#[command(name = "plinth iscsi", version)]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    access: LoginOptions,
    /// Print the result as JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Read a LUN into a file or to standard output
    Read(stream::ReadArgs),
    /// Write a file or standard input to a LUN
    Write(stream::WriteArgs),
    /// Copy between LUNs, files and block devices; holes and zeroes take no space or time
    Copy(copy::CopyArgs),
    /// Compare a LUN, file or block device with another one, or with a checksum
    Verify(verify::VerifyArgs),
    /// Measure a LUN's throughput and latency
    Bench(bench::BenchArgs),
}

/// I/O options.
#[derive(Clone, Copy, Debug, clap::Args)]
struct IoOptions {
    /// Number of 1 MiB requests in flight
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    depth: u16,
}

impl IoOptions {
    fn depth(self) -> usize {
        self.depth.into()
    }
}

/// The exit code that shells report for a program killed by SIGPIPE.
const EXIT_SIGPIPE: i32 = 128 + 13;

/// Explains why the reactor could not be started.
pub type ReactorDiagnosis = fn(std::io::Error) -> anyhow::Error;

/// Prints `value` as indented JSON to standard output.
fn print_json(value: &serde_json::Value) -> anyhow::Result<()> {
    println!("{}", serde_json::to_string_pretty(value)?);
    Ok(())
}

/// Runs the command and returns its exit code.
pub fn run(arguments: Arguments, diagnose: ReactorDiagnosis) -> i32 {
    let Arguments { command, access, json } = arguments;
    runtime::service::logging::init_command_logging();

    let mut sessions = LunSessions::new(access, diagnose);
    let (name, result) = match command {
        Command::Read(read) => ("read", read.run(&mut sessions, json)),
        Command::Write(write) => ("write", write.run(&mut sessions, json)),
        Command::Copy(copy) => ("copy", copy.run(&mut sessions, json)),
        Command::Verify(verify) => ("verify", verify.run(&mut sessions, json)),
        Command::Bench(bench) => ("bench", bench.run(&mut sessions, json)),
    };

    match result {
        Ok(()) => 0,
        // The process that was reading the LUN's data has closed the pipe.
        Err(_) if tool::output::is_stdout_closed() => EXIT_SIGPIPE,
        Err(e) => {
            tool::output::print_stderr(format_args!("plinth iscsi {name}: {e:#}\n"));
            1
        }
    }
}
