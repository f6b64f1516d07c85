//! `plinth reload`: applies the configuration files, like SIGHUP, and waits for the result.

use std::ffi::OsString;

use anyhow::ensure;
use base::text::escape_unprintable;
use clap::Parser;
use runtime::control::Reload;
use serde_json::json;
use tool::LONG_REQUEST_TIMEOUT;

use super::common::{CommonArgs, command, print_json};

/// Make the node daemon reread its configuration and start newly configured engines, and wait until it has
/// done so. Exit code 1: a part of the configuration could not be applied.
#[derive(Debug, Parser)]
#[command(name = "plinth reload", version)]
struct Arguments {
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command and returns its exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    command("reload", arguments, |Arguments { common }| {
        let errors = common.request::<Reload>(&(), LONG_REQUEST_TIMEOUT)?.errors;

        if common.json {
            print_json(&json!({ "finished": true, "errors": errors }))?;
        }
        for line in errors.iter().flat_map(|error| error.lines()) {
            tool::output::print_stderr(format_args!("{}\n", escape_unprintable(line)));
        }

        ensure!(errors.is_empty(), "fix these errors and reload again; the other files were applied");
        Ok(())
    })
}
