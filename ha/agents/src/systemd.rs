//! systemd units. The outcome depends on the state that a unit reaches, not on the result of `systemctl start` or `stop`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::Root;
use ha_conf::rm::Operation;
use ha_manager::agent::{Call, Code, Outcome};

use crate::parameters::{Done, error, is_probe, no_roles};
use crate::scripts::{missing, remembering};
use crate::surroundings::{Exit, Surroundings, exit_of};

/// Exists if systemd is running; see sd_booted(3).
const BOOTED: &str = "/run/systemd/system";
const PAUSE: Duration = Duration::from_millis(100);
pub const FOLDERS: &[&str] =
    &["/etc/systemd/system", BOOTED, "/usr/lib/systemd/system", "/lib/systemd/system"];
pub const SHOW: [&str; 2] =
    ["show", "--property=LoadState,ActiveState,SubState,UnitFileState,Result,Description"];

pub fn systemctl(root: &Root) -> Result<PathBuf, String> {
    let program = ["/usr/bin/systemctl", "/bin/systemctl"].map(|path| root.join(path));
    let found = program.into_iter().find(|path| path.exists() && root.join(BOOTED).is_dir());
    found.ok_or_else(|| "systemd does not run on this node".to_owned())
}

/// The output of `systemctl show`.
pub struct State(pub String);

impl State {
    pub fn get(&self, name: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }

    fn runs(&self) -> bool {
        matches!(self.get("ActiveState"), "active" | "reloading" | "refreshing")
    }

    fn is_down(&self) -> bool {
        matches!(self.get("ActiveState"), "inactive" | "failed")
    }

    fn words(&self) -> String {
        let result = Some(self.get("Result")).filter(|result| !["", "success"].contains(result));
        format!("{} ({})", self.get("ActiveState"), result.unwrap_or(self.get("SubState")))
    }
}

struct Unit<'a> {
    around: &'a Surroundings,
    systemctl: &'a Path,
    name: &'a str,
    call: &'a Call,
    until: Instant,
}

pub fn run(around: &Surroundings, name: &str, call: &Call, until: Instant) -> Done {
    let systemctl = match systemctl(&around.root) {
        Ok(program) => program,
        Err(why) => return missing(around, call, &why),
    };
    let unit = Unit { around, systemctl: &systemctl, name, call, until };
    remembering(around, call, || match call.operation {
        Operation::Start => unit.change(State::runs),
        Operation::Stop => unit.change(State::is_down),
        Operation::Monitor => unit.monitor(),
        Operation::Promote | Operation::Demote => Ok(no_roles(call)),
    })
}

impl Unit<'_> {
    fn ask(&self, words: &[&str]) -> Done<Exit> {
        let mut command = self.around.command(self.systemctl);
        exit_of(command.args(words).args(["--", self.name]), self.call, self.until)
    }

    /// Waits until the unit is not in a transition, and returns its state.
    fn settled(&self) -> Done<State> {
        loop {
            let exit = self.ask(&SHOW)?;
            let state = State(exit.out.clone());
            if exit.code != 0 || state.get("ActiveState").is_empty() {
                return Err(error(format!("systemctl show {}: {}", self.name, exit.last_words())));
            }
            // A unit that is waiting to be restarted has failed.
            if state.runs() || state.is_down() || state.get("SubState").starts_with("auto-restart") {
                return Ok(state);
            }
            if Instant::now() + 2 * PAUSE > self.until {
                return Err(Outcome::because(Code::Late, &format!("{} is {}", self.name, state.words())));
            }
            std::thread::sleep(PAUSE);
        }
    }

    fn unusable(&self, state: &State) -> Option<Outcome> {
        let load = state.get("LoadState");
        (load != "loaded").then(|| Outcome::because(Code::NotInstalled, &format!("{} is {load}", self.name)))
    }

    fn change(&self, is_done: fn(&State) -> bool) -> Done {
        let exit = self.ask(&[self.call.operation.word()])?;
        let state = self.settled()?;
        if is_done(&state) {
            return Ok(Outcome::of(Code::Ok));
        }
        let failed = || error(format!("{} is {}. {}", self.name, state.words(), exit.last_words()));
        Ok(self.unusable(&state).unwrap_or_else(failed))
    }

    fn monitor(&self) -> Done {
        let state = self.settled()?;
        if state.runs() {
            let is_enabled = is_probe(self.call) && state.get("UnitFileState").starts_with("enabled");
            let why = format!(
                "{0} is also enabled in systemd, which starts it at boot: systemctl disable {0}",
                self.name
            );
            return Ok(Outcome::because(Code::Ok, if is_enabled { &why } else { "" }));
        }
        let why = format!("{} is {}", self.name, state.words());
        Ok(match state.get("ActiveState") {
            "inactive" => self.unusable(&state).unwrap_or(Outcome::of(Code::NotRunning)),
            "failed" => Outcome::because(Code::NotRunning, &why),
            _ => error(why),
        })
    }
}
