//! Executes the steps of a tutorial and compares their output with the page.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use interop::star_network::Host;
use testkit::wait::until;

use super::hosts::{SimulatedHosts, name};
use super::parser::{TutorialStep, fits};
use crate::cluster::fixture::WAIT_TIMEOUT;
use crate::cluster::gfs2::at_once;

/// The token setting in the page, which `--token` replaces.
const TOKEN_SETTING: &str = "token=\"1000\"";
/// The polling interval of `watch`.
const WATCH_INTERVAL: Duration = Duration::from_millis(150);

/// Runs all steps. A failing command aborts the tutorial, and output mismatches are reported together at the end.
pub fn follow(machines: &SimulatedHosts<'_>, steps: &[TutorialStep]) -> Result<()> {
    let mut wrong = String::new();
    for step in steps {
        let first = step.typed.lines().next().unwrap_or_default();
        machines.world.story.mark(if step.on.is_empty() {
            first.into()
        } else {
            format!("{}# {first}", step.on)
        });
        let place = format!("docs/start/cluster-tutorials.md:{}", step.line);
        for (host, said) in take(machines, step).with_context(|| format!("{wrong}\n{place}"))? {
            if !fits(&step.answer, &said) {
                wrong += &format!("\n{place}: another answer:\n{}# {first}\n{said}", name(host));
            }
        }
    }
    ensure!(wrong.is_empty(), "{wrong}");
    Ok(())
}

/// Runs a step and returns each host's output.
fn take(machines: &SimulatedHosts<'_>, step: &TutorialStep) -> Result<Vec<(Host, String)>> {
    let hosts = match (step.on.as_str(), step.typed.split_once(' ')) {
        ("", Some((who, "loses its power"))) => {
            return machines.switch_off(machines.called(who)?).map(|()| vec![]);
        }
        ("", Some((who, "is switched on"))) => {
            return machines.switch_on(machines.called(who)?).map(|()| vec![]);
        }
        ("", _) => bail!("({}) cannot happen here", step.typed),
        ("all", _) => machines.nodes.clone(),
        (names, _) => names.split(',').map(|word| machines.called(word)).collect::<Result<_>>()?,
    };
    at_once(hosts, |host| Ok((host, enter(machines, host, step)?)))
}

fn enter(machines: &SimulatedHosts<'_>, host: Host, step: &TutorialStep) -> Result<String> {
    let nothing = |()| String::new();
    match step.typed.split_once(' ').unwrap_or((&step.typed, "")) {
        ("poweroff", "") => machines.shut_down(host).map(nothing),
        ("reboot", "") => machines.shut_down(host).and_then(|()| machines.switch_on(host)).map(nothing),
        ("scp", words) => copy(machines, host, words).map(nothing),
        ("watch", line) => watch(machines, host, line, &step.answer),
        _ => machines.ok(
            host,
            &step.typed.replace(TOKEN_SETTING, &format!("token=\"{}\"", machines.world.options.token)),
        ),
    }
}

/// Repeats a command until its output matches `answer`.
pub fn watch(machines: &SimulatedHosts<'_>, host: Host, line: &str, answer: &[String]) -> Result<String> {
    let mut said = String::new();
    let seen = until(WAIT_TIMEOUT, &format!("{}# {line}\n{}\n", name(host), answer.join("\n")), || {
        said = machines.shell(host, line)?.output()?.text();
        if fits(answer, &said) {
            return Ok(Some(()));
        }
        std::thread::sleep(WATCH_INTERVAL);
        Ok(None)
    });
    seen.with_context(|| format!("the last answer:\n{said}{}\n", machines.log(host)))?;
    Ok(said)
}

/// Emulates `scp -p MACHINE:FILE FILE`, because the hosts have no sshd.
fn copy(machines: &SimulatedHosts<'_>, host: Host, words: &str) -> Result<()> {
    let read = || {
        words.strip_prefix("-p ")?.split_once(' ').and_then(|(from, to)| Some((from.split_once(':')?, to)))
    };
    let ((other, from), to) = read().context("the form is: scp -p MACHINE:FILE FILE")?;
    std::fs::copy(machines.file(machines.called(other)?, from)?, machines.file(host, to)?)?;
    Ok(())
}
