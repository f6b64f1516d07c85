//! The Pacemaker commands for node attributes: `attrd_updater`, `crm_attribute` and `crm_master`.
//!
//! The service manager holds transient attributes. Permanent attributes and cluster properties are stored in cluster.conf.

pub mod attrd_updater;
pub mod crm_attribute;

use std::collections::BTreeMap;

use base::Root;
use ha_admin::error::is_not_in_cluster;
use ha_engine::services::operations::Attribute;
use ha_services::manager::api::AttributeRequest;
use runtime::control::CallError;
use tool::getopt::OptionSpec;
use tool::{ExitError, LONG_REQUEST_TIMEOUT, ParsedArgs, Terminal};

/// Pacemaker's exit codes.
const EXIT_UNIMPLEMENTED: i32 = 3;
const EXIT_USAGE: i32 = 64;
const EXIT_NOT_CONNECTED: i32 = 102;
const EXIT_NO_SUCH_OBJECT: i32 = 105;

type AttributeCommandFn = fn(&ParsedArgs, &mut Terminal<'_>) -> Result<(), ExitError>;

fn run(
    args: &[String],
    (grammar, usage): (&OptionSpec, &str),
    handler: AttributeCommandFn,
    t: &mut Terminal<'_>,
) -> i32 {
    let Some(parsed) = ParsedArgs::read(args, grammar, t) else { return EXIT_USAGE };
    if parsed.has('h') {
        t.print(usage);
        return 0;
    }

    let result = handler(&parsed, t);
    t.finish(&args[0], result.map(|()| 0))
}

/// Reads or changes a transient attribute. A query returns the values by node name.
pub fn request_transient(
    root: &Root,
    request: &AttributeRequest,
) -> Result<BTreeMap<String, String>, CallError> {
    tool::request::<Attribute>(root, request, LONG_REQUEST_TIMEOUT)
}

fn to_exit_error(e: &CallError) -> ExitError {
    ExitError::new(if is_not_in_cluster(e) { EXIT_NOT_CONNECTED } else { 1 }, e.to_string())
}

fn usage_error(message: impl Into<String>) -> ExitError {
    ExitError::new(EXIT_USAGE, message.into())
}

/// Parses the value of `--lifetime`, and returns whether it is `forever`.
fn is_permanent(lifetime: &str) -> Result<bool, ExitError> {
    match lifetime {
        "forever" => Ok(true),
        "reboot" => Ok(false),
        other => Err(usage_error(format!("invalid lifetime '{other}': expected reboot or forever"))),
    }
}
