//! `plinth iscsi`: reads, writes, copies, verifies and benchmarks LUNs from scripts, without a daemon.

mod bench;
mod checkpoint;
mod copy;
mod endpoint;
mod identity;
mod pipeline;
mod sha256;
mod stream;
mod url;
mod verify;

use std::ffi::OsString;

use clap::{Parser, Subcommand};
use clvm_backup::hex;

use endpoint::{LoginOptions, LunSessions};

/// Reads and writes units of iSCSI targets, by iscsi://[user[%password]@]host[:port]/iqn.../lun
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help text")]
#[derive(Debug, Parser)]
#[command(name = "plinth iscsi", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    access: LoginOptions,
    /// print the outcome as JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Reads a unit into a file or to the standard output
    Read(stream::ReadArgs),
    /// Writes a file or the standard input to a unit
    Write(stream::WriteArgs),
    /// Copies between units, files and block devices; holes and zeroes take no space and no time
    Copy(copy::CopyArgs),
    /// Compares two of them, or one with a checksum
    Verify(verify::VerifyArgs),
    /// Measures a unit
    Bench(bench::BenchArgs),
}

/// How the commands work on a device.
#[derive(Clone, Copy, Debug, clap::Args)]
struct IoOptions {
    /// requests of 1 MiB in flight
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

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let Arguments { command, access, json } = match crate::arguments::parse(arguments) {
        Ok(parsed) => parsed,
        Err(code) => return code,
    };
    service::logging::init_command_logging();
    let mut units = LunSessions::new(access);
    let (name, result) = match command {
        Command::Read(read) => ("read", read.run(&mut units, json)),
        Command::Write(write) => ("write", write.run(&mut units, json)),
        Command::Copy(copy) => ("copy", copy.run(&mut units, json)),
        Command::Verify(verify) => ("verify", verify.run(&mut units, json)),
        Command::Bench(bench) => ("bench", bench.run(&mut units, json)),
    };
    match result {
        Ok(()) => 0,
        // The process that was reading the LUN's data has closed the pipe.
        Err(_) if tool::output::is_stdout_closed() => EXIT_SIGPIPE,
        Err(e) => {
            eprintln!("plinth iscsi {name}: {e:#}");
            1
        }
    }
}
