//! `iscsiadm`, compatible with open-iscsi's command. It manages open-iscsi's records and the node daemon's sessions.
//!
//! ```text
//!   options ─▶ discovery   portal records; the portals' replies become node records
//!              node        node records, and login to their sessions
//!              session     sessions: show, logout, rescan
//!              iface       interface records
//! ```
//!
//! open-iscsi's informational messages go to standard output. Errors go to standard error, prefixed with `iscsiadm: `.

mod discovery;
mod help;
mod iface;
mod login;
mod logout;
mod node;
mod options;
mod portal;
mod session;
mod tree;

use initiator_engine::api::SessionView;
use initiator_records::{Config, InitiatorName};
use serde::Serialize;
use tool::QUICK;

use crate::Terminal;
use crate::code::{Code, Fault};
use crate::daemon;
use crate::db::Database;
use options::{Mode, Options};

/// Runs `iscsiadm` and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let options = match options::read(args, t) {
        Ok(options) => options,
        Err(code) => return code as i32,
    };
    let db = Database::new(&t.root);
    let mut adm = Adm { t, db, options, told_settings: false };
    let done = match adm.options.mode {
        Mode::Discovery => adm.discovery(),
        Mode::DiscoveryDb => adm.discovery_db(),
        Mode::Node => adm.node(),
        Mode::Session => adm.session(),
        Mode::Iface => adm.iface(),
        Mode::Host => adm.host(),
        Mode::Firmware => adm.firmware(),
    };
    match done {
        Ok(()) => Code::Done as i32,
        Err(Stop::Said(code)) => code as i32,
        Err(Stop::Fault(fault)) => {
            adm.error(&fault.message);
            fault.code as i32
        }
    }
}

/// The reason why a command ends early.
#[derive(Debug)]
enum Stop {
    /// The error has already been reported.
    Said(Code),
    /// The error still has to be reported.
    Fault(Fault),
}

impl<F: Into<Fault>> From<F> for Stop {
    fn from(fault: F) -> Stop {
        Stop::Fault(fault.into())
    }
}

type Done = Result<(), Stop>;

struct Adm<'a, 'b> {
    t: &'a mut Terminal<'b>,
    db: Database,
    options: Options,
    told_settings: bool,
}

impl Adm<'_, '_> {
    fn info(&mut self, text: &str) {
        self.t.print(&format!("{text}\n"));
    }

    fn error(&mut self, text: &str) {
        self.t.complain(&format!("iscsiadm: {text}\n"));
    }

    /// Reports an error and ends the command with `code`.
    fn stop<T>(&mut self, code: Code, text: &str) -> Result<T, Stop> {
        self.error(text);
        Err(Stop::Said(code))
    }

    /// Prints `initiator reported error`, followed by any details from the daemon or the database.
    fn report(&mut self, fault: &Fault) {
        self.error(&format!("initiator reported error ({} - {})", fault.code as i32, fault.code.text()));
        if !fault.message.is_empty() {
            self.error(&fault.message);
        }
    }

    fn json(&mut self, what: &impl Serialize) -> Done {
        Ok(self.t.json(what).map_err(|e| Fault::new(Code::Internal, e.to_string()))?)
    }

    /// Returns all sessions, sorted by ID. If no daemon is running, there are none.
    fn sessions(&mut self) -> Result<Vec<SessionView>, Fault> {
        match daemon::ask::<Vec<SessionView>>(&self.t.root, "iscsi.sessions", &(), QUICK) {
            Ok(mut sessions) => {
                sessions.sort_by_key(|s| s.sid);
                Ok(sessions)
            }
            Err(fault) if fault.code == Code::NoDaemon => Ok(Vec::new()),
            Err(fault) => Err(fault),
        }
    }

    /// Loads the defaults for new records from iscsid.conf, and warns once about lines that have no effect.
    fn config(&mut self) -> Result<Config, Fault> {
        let config = self.db.config()?;
        if !std::mem::replace(&mut self.told_settings, true) {
            self.db.unknown_settings(&config).iter().for_each(|line| self.error(line));
        }
        Ok(config)
    }

    fn initiator(&self) -> Result<InitiatorName, Fault> {
        Ok(self.db.initiator()?.unwrap_or_default())
    }

    /// Host mode. Plinth supports no adapters with their own iSCSI engine, so there are never any hosts.
    fn host(&mut self) -> Done {
        match self.options.submode.as_deref() {
            None => self.stop(Code::NothingFound, "No iSCSI hosts."),
            Some("chap" | "flashnode" | "stats") => self.stop(
                Code::NoTransport,
                "Could not match host to transport: Plinth has software iSCSI alone, and no adapters",
            ),
            Some(_) => self.stop(Code::Invalid, "Invalid Sub Mode"),
        }
    }

    /// Firmware mode. It never lists a boot target, because such a session would belong to the kernel.
    fn firmware(&mut self) -> Done {
        self.stop(Code::NothingFound, "Could not get list of targets from firmware. (err 21)")
    }
}
