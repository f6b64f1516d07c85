//! The same agent for a node daemon that runs it inside itself: the parameters, the scores, and what needs drbd.conf.

use std::collections::BTreeMap;
use std::time::Duration;

use base::Root;
use replicator_engine::api::Resource;
use tool::Terminal;
use tool::ocf::{Code, Failed};

pub use super::actions::link_to;
use super::actions::quietly;
use super::parameters::Parameters;
pub use super::score::Score;
use super::score::score;

/// A resource as a service has it.
pub struct Replica {
    p: Parameters,
    root: Root,
    variables: BTreeMap<String, String>,
}

impl Replica {
    /// By the environment that the program would have for `action`.
    ///
    /// # Errors
    /// A parameter is wrong.
    pub fn read(
        root: &Root,
        action: &str,
        mut variables: BTreeMap<String, String>,
    ) -> Result<Replica, Failed> {
        // The cluster tells the replicator itself what becomes of the peer.
        variables.insert("OCF_RESKEY_ignore_missing_notifications".into(), "true".into());
        let mut read = None;
        let (_, _, complaint) = Terminal::capture(root, "", |t| {
            t.variables.clone_from(&variables);
            read = Some(Parameters::read(action, t));
            0
        });
        let complaint = Failed(Code::Configured, complaint);
        match read {
            Some(Ok(p)) if complaint.1.is_empty() || action != "start" => {
                Ok(Replica { p, root: root.clone(), variables })
            }
            Some(Err(failed)) => Err(failed),
            _ => Err(complaint),
        }
    }

    /// Its name in drbd.conf.
    pub fn name(&self) -> &str {
        &self.p.resource
    }

    /// Whether its devices are block devices of the machine while it is promoted.
    pub fn attaches(&self) -> bool {
        self.p.attaches
    }

    /// How many nodes may have it promoted.
    pub fn primaries_max(&self) -> u32 {
        self.p.primaries_max
    }

    /// How long a start waits for the peer.
    pub fn patience(&self) -> Duration {
        Duration::from_secs(self.p.wait_seconds.unwrap_or(0).into())
    }

    /// How much is to be said for promoting it.
    pub fn score(&self, resource: &Resource) -> Score {
        score(resource, self.p.scores)
    }

    /// The names that drbd.conf has for its devices.
    ///
    /// # Errors
    /// The file does not have it.
    pub fn devices(&self) -> Result<Vec<String>, String> {
        Ok(self.adm("sh-dev")?.lines().map(str::to_owned).collect())
    }

    /// Brings it to what drbd.conf says, from any state.
    ///
    /// # Errors
    /// What drbdadm says.
    pub fn adjust(&self) -> Result<(), String> {
        self.adm("adjust").map(drop)
    }

    fn adm(&self, command: &str) -> Result<String, String> {
        let (mut said, file) = (String::new(), self.root.join(&self.p.file));
        let (code, ..) = Terminal::capture(&self.root, "", |t| {
            t.variables.clone_from(&self.variables);
            let code;
            (code, said) = quietly(&["drbdadm", "-c", &file.to_string_lossy(), command, &self.p.resource], t);
            code
        });
        if code == 0 { Ok(said) } else { Err(said.lines().last().unwrap_or_default().to_owned()) }
    }
}
