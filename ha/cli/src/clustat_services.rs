//! Formats services for `clustat`. rgmanager's XML calls them groups.

use std::fmt::Write;

use base::text::escape_unprintable;
use ha_services::manager::api::{ServiceState, ServiceStatus};
use tool::time;

use crate::mon::ServiceSnapshot;
use crate::xml_builder::Element;

/// The minimum width of the name and owner columns. rgmanager truncates longer values, but here the column grows.
const NAME_WIDTH_MIN: usize = 30;
const STATE_WIDTH: usize = 14;

/// rgmanager's numeric code for a state.
fn state_code(state: ServiceState) -> i32 {
    match state {
        ServiceState::Stopped => 110,
        ServiceState::Starting => 111,
        ServiceState::Started => 112,
        ServiceState::Stopping => 113,
        ServiceState::Failed => 114,
        ServiceState::Recoverable => 117,
        ServiceState::Recovering => 118,
        ServiceState::Disabled => 119,
    }
}

/// One line of the service list.
pub struct ClustatServiceRow<'a> {
    service_status: &'a ServiceStatus,
    /// The bit, letter and name of each flag that is set.
    flags: Vec<(u8, char, &'static str)>,
}

impl<'a> ClustatServiceRow<'a> {
    pub fn of(snapshot: &ServiceSnapshot, service_status: &'a ServiceStatus) -> ClustatServiceRow<'a> {
        let frozen = service_status.frozen.then_some((1, 'Z', "frozen"));
        let partial = snapshot.is_partial(service_status).then_some((2, 'P', "partial"));
        ClustatServiceRow { service_status, flags: frozen.into_iter().chain(partial).collect() }
    }

    /// The exit code of `clustat -s`.
    pub fn exit_code(&self) -> i32 {
        match self.service_status.state {
            ServiceState::Starting | ServiceState::Started | ServiceState::Stopping => 0,
            other => state_code(other),
        }
    }

    /// Whether no node is currently running the service.
    fn is_idle(&self) -> bool {
        use ServiceState::{Disabled, Failed, Recoverable, Stopped};
        matches!(self.service_status.state, Stopped | Disabled | Recoverable | Failed)
    }

    fn owner(&self) -> String {
        let is_owned = !self.is_idle() && !self.service_status.owners.is_empty();
        if is_owned {
            escape_unprintable(&self.service_status.owners.join(",")).into_owned()
        } else {
            "none".into()
        }
    }

    fn last_owner(&self) -> String {
        // If an idle service still has owners, then either the service failed on those nodes, or the nodes failed while running it.
        let stale_owners = (self.is_idle() && !self.service_status.owners.is_empty())
            .then(|| self.service_status.owners.join(","));
        escape_unprintable(
            stale_owners.as_deref().or(self.service_status.last_owner.as_deref()).unwrap_or("none"),
        )
        .into_owned()
    }

    fn bits(&self) -> u8 {
        self.flags.iter().map(|flag| flag.0).sum()
    }

    fn join_flags(&self, separator: &str) -> String {
        self.flags.iter().map(|flag| flag.2).collect::<Vec<_>>().join(separator)
    }

    fn cells(&self) -> [String; 3] {
        let owner = if self.is_idle() { format!("({})", self.last_owner()) } else { self.owner() };
        let letters: String = self.flags.iter().map(|flag| flag.1).collect();
        let flags = if letters.is_empty() { letters } else { format!("[{letters}]") };
        let state = self.service_status.state.as_str();
        let w = STATE_WIDTH - flags.len();

        [escape_unprintable(&self.service_status.name).into_owned(), owner, format!("{state:w$}{flags}")]
    }
}

/// Formats the service table.
pub fn list(groups: &[ClustatServiceRow]) -> String {
    let heading = [["Service Name", "Owner (Last)", "State"], ["------- ----", "----- ------", "-----"]];
    let rows: Vec<[String; 3]> = heading
        .map(|row| row.map(str::to_owned))
        .into_iter()
        .chain(groups.iter().map(ClustatServiceRow::cells))
        .collect();

    let [names, owners] =
        [0, 1].map(|n| rows.iter().map(|row| row[n].chars().count()).fold(NAME_WIDTH_MIN, usize::max));
    let line =
        |[name, owner, state]: &[String; 3]| format!(" {name:names$} {owner:owners$} {state:STATE_WIDTH$}\n");

    rows.iter().map(line).collect()
}

/// Formats the services for `-l`.
pub fn long(groups: &[ClustatServiceRow]) -> String {
    let mut text = String::from("Service Information\n------- -----------\n\n");
    for group in groups {
        let code = state_code(group.service_status.state);
        let state = group.service_status.state.as_str();
        let flags = if group.flags.is_empty() { "none".into() } else { group.join_flags(", ") };
        let _ = writeln!(text, "Service Name      : {}", escape_unprintable(&group.service_status.name));

        for (label, value) in [
            ("Current State", format!("{state} ({code})")),
            ("Flags", format!("{flags} ({})", group.bits())),
            ("Owner", group.owner()),
            ("Last Owner", group.last_owner()),
            ("Last Transition", time::ctime(group.service_status.changed_unix)),
        ] {
            let _ = writeln!(text, "  {label:15} : {value}");
        }

        text.push('\n');
    }

    text
}

/// Formats the services for `-x`.
pub fn xml(groups: &[ClustatServiceRow]) -> String {
    let line = |group: &ClustatServiceRow| {
        let code = state_code(group.service_status.state);
        let state = group.service_status.state.as_str();
        let element = Element::new("group")
            .with("name", &group.service_status.name)
            .with("state", code)
            .with("state_str", state)
            .with("flags", group.bits())
            .with("flags_str", group.join_flags(" "))
            .with("owner", group.owner())
            .with("last_owner", group.last_owner())
            .with("restarts", group.service_status.restarts)
            .with("last_transition", group.service_status.changed_unix)
            .with("last_transition_str", time::ctime(group.service_status.changed_unix));

        format!("    {element}")
    };
    format!("  <groups>\n{}  </groups>\n", groups.iter().map(line).collect::<String>())
}
