//! `plinth demo` without options: a node daemon with a pool, a volume and the web UI, and with the plain disk of `cargo demo`.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use base::Root;
use base::shell_command;
use quickstart::{DemoTarget, TargetOptions};
use runtime::control::ControlClient;
use runtime::task;
use serde_json::Value;

use crate::plan::{INITIATOR, POOL_TARGET, USER, WEB_UI_PORT};
use crate::process::{self, COMMAND_TIMEOUT};

const POOL_MIB: u64 = 4096;

/// The entry point of `plinthd`.
pub type Daemon = fn(&[OsString]) -> i32;

/// Creates whatever is missing, and prints how to use it.
fn provision(target: &DemoTarget) -> Result<()> {
    let root = Root::new(&target.dir);
    let connection = tool::retry(Some(COMMAND_TIMEOUT), || ControlClient::connect(&root));
    ensure!(connection.map(drop).is_ok(), "the daemon has not started");

    let run = |line: &str, input: &str| -> Result<Value> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(line.split(' '))
            .arg("--json")
            .env(base::root::ROOT_VARIABLE, &target.dir)
            .current_dir(&target.dir);

        Ok(serde_json::from_slice(
            &process::run(&mut command, input.as_bytes(), COMMAND_TIMEOUT)?.success()?,
        )?)
    };
    let password = crate::cluster::password()?;
    run(&format!("web passwd {USER} --superuser --stdin"), &password)?;
    // The user may have changed the objects of an earlier run.
    let usage = run(&format!("pool create tank --disk pool.img --iqn {POOL_TARGET}"), "")?["usage"].take();
    if usage["hosts"] == 0 && usage["volumes"] == 0 {
        run(&format!("host create demo --no-chap --initiator {INITIATOR}"), "")?;
        run("volume create tank/demo --size 10G --host demo", "")?;
    }
    let program = quickstart::quoted_current_exe();
    let web = run("web", "")?;
    let portal = target.portal;
    say!(
        "\nThe pool tank is ready.\n\n  web UI   {}   user {USER}, password {password}\n  \
         volume   iscsi://{portal}/{POOL_TARGET}/1, for the initiator {INITIATOR}\n\n\
         Manage it:     {} {program} volume list\n\
         With failover: {program} demo --pool   # as root\n{}",
        web["url"].as_str().unwrap_or_default(),
        shell_command!("PLINTH_ROOT={}", target.dir.display()),
        target.welcome_message(&format!("A whole SAN:   {program} demo --cluster   # as root"))
    );
    Ok(())
}

/// Runs the daemon in this process until SIGINT or SIGTERM.
pub fn run(dir: &Path, options: &TargetOptions, daemon: Daemon) -> Result<i32> {
    let target = DemoTarget::prepare(dir, options)?;
    ensure!(
        ControlClient::connect(&Root::new(&target.dir)).is_err(),
        "a demo is already running in {}",
        dir.display()
    );

    quickstart::make_disk(&target.dir.join("pool.img"), POOL_MIB)?;
    let web = SocketAddr::from((Ipv4Addr::LOCALHOST, quickstart::free_port(WEB_UI_PORT)?));
    let line = format!("plinthd --foreground --web {web} --iscsi portal={} --root", target.portal);
    let arguments = Vec::from_iter(line.split(' ').map(OsString::from).chain([target.dir.clone().into()]));

    task::detach("demo-setup", move || {
        if let Err(error) = provision(&target) {
            tool::output::print_stderr(format_args!("plinth demo: {error:#}\n"));
            std::process::exit(1);
        }
    })?;

    Ok(daemon(&arguments))
}
