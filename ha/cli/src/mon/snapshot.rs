//! The service status from the daemon, combined with the configuration to which it refers.

use std::collections::{BTreeMap, BTreeSet};

use base::text::escape_unprintable;
use base::{Root, shell_command};
use ha_conf::rm::{Location, Rm, Role, Score};
use ha_engine::cluster::operations::GetClusterStatus;
use ha_engine::services::operations::{GetConfiguration, GetOutline, GetStatus};
use ha_services::manager::api::{ManagerStatus, NodeStatus, ServiceState, ServiceStatus};
use runtime::control::CallError;
use tool::{ExitError, SHORT_REQUEST_TIMEOUT, time};

use super::fencing_warning;
use crate::daemon_client;

/// Pacemaker's exit code if no cluster can be reached.
pub const EXIT_NOT_CONNECTED: i32 = 102;
/// How many times to fetch the status and configuration if the configuration changes between the two requests.
const FETCH_ATTEMPTS_MAX: usize = 3;

/// A snapshot of the services.
#[derive(Clone, Debug, Default)]
pub struct ServiceSnapshot {
    /// The configured services.
    pub rm: Rm,
    /// Their actual state.
    pub status: ManagerStatus,
    /// The time of the snapshot, as a Unix timestamp.
    pub now_unix: u64,
    /// The `@id` of each entry in [`Rm::locations`], or an empty string if it has none.
    pub location_ids: Vec<String>,
    /// The IDs of the elements that set `target-role="Stopped"` directly. [`Rm`] records this setting only on their primitives.
    pub stopped_ids: BTreeSet<String>,
    /// Whether `stop-all-resources` is set. [`Rm`] also records this setting only on the primitives.
    pub stops_all: bool,
    /// Why nothing would fail over from some nodes. [`ServiceSnapshot::of`] does not set it.
    pub fencing_warning: Option<String>,
}

impl ServiceSnapshot {
    /// Queries the daemon. Fails with [`EXIT_NOT_CONNECTED`] if no daemon is running services.
    pub fn fetch_for_command(root: &Root) -> Result<ServiceSnapshot, ExitError> {
        ServiceSnapshot::fetch(root).map_err(|e| {
            let code = if daemon_client::is_not_in_cluster(&e) { EXIT_NOT_CONNECTED } else { 1 };
            ExitError::new(
                code,
                format!("Connection to cluster failed: {}", escape_unprintable(&e.to_string())),
            )
        })
    }

    pub(crate) fn fetch(root: &Root) -> Result<ServiceSnapshot, CallError> {
        let mut attempts = 1;
        loop {
            let status: ManagerStatus = tool::query::<GetStatus>(root)?;
            let (text, fencing_warning) = fetch_configuration(root)?;

            let differs = ha_conf::parse(&text).is_ok_and(|conf| conf.version != status.config_version);
            if !differs || attempts == FETCH_ATTEMPTS_MAX {
                return Ok(ServiceSnapshot { fencing_warning, ..ServiceSnapshot::of(&text, status) });
            }

            attempts += 1;
        }
    }

    /// Builds a snapshot at the current time from the cluster.conf `text`. If `text` is invalid, the snapshot has no resources,
    /// and a notice explains why.
    pub fn of(text: &str, mut status: ManagerStatus) -> ServiceSnapshot {
        let now_unix = time::now();
        match ha_conf::rm::read(text) {
            Ok(parsed) => {
                let (location_ids, stopped_ids, stops_all) = read_xml_details(text).unwrap_or_default();
                ServiceSnapshot {
                    rm: parsed.rm,
                    status,
                    now_unix,
                    location_ids,
                    stopped_ids,
                    stops_all,
                    fencing_warning: None,
                }
            }
            Err(problems) => {
                let first = problems.first().map(ToString::to_string).unwrap_or_default();
                status.notices.push(format!("Cannot list the services in cluster.conf: {first}"));
                ServiceSnapshot { status, now_unix, ..ServiceSnapshot::default() }
            }
        }
    }

    /// Returns the daemon's notices, and a notice for each constraint that a move left behind. Each is a single line.
    pub fn notices(&self) -> Vec<String> {
        let is_from_move = |(id, location): &(&str, &Location)| {
            location.expires_unix.is_some() || id.starts_with("cli-prefer-") || id.starts_with("cli-ban-")
        };
        let moves = self
            .locations()
            .filter(is_from_move)
            .map(|(id, location)| self.describe_leftover_constraint(id, location));

        self.status
            .notices
            .iter()
            .cloned()
            .chain(moves)
            .map(|text| escape_unprintable(&text).into_owned())
            .collect()
    }

    /// The location constraints that have not expired, with their IDs.
    pub(super) fn locations(&self) -> impl Iterator<Item = (&str, &Location)> {
        let id = |n: usize| self.location_ids.get(n).map_or("", String::as_str);
        let all = self.rm.locations.iter().enumerate().map(move |(n, location)| (id(n), location));
        all.filter(|(_, location)| location.expires_unix.is_none_or(|end| end > self.now_unix))
    }

    /// The name by which a constraint refers to `resource`. For a service's first resource, this is the service's name.
    pub(super) fn subject(&self, resource: usize) -> &str {
        let service = self.rm.service_of(resource);
        if service.resources.start == resource { &service.name } else { &self.rm.resources[resource].name }
    }

    fn describe_leftover_constraint(&self, id: &str, location: &Location) -> String {
        let name = self.subject(location.resource);
        let node = &self.rm.hosts[location.host].name;
        let subject = if location.role == Role::Promoted {
            format!("The promoted role of {name}")
        } else {
            name.into()
        };

        let relation = if location.score < Score::ZERO { "away from" } else { "on" };
        let constraint = if id.is_empty() {
            format!("the location constraint on line {}", location.line)
        } else {
            id.into()
        };

        match location.expires_unix {
            Some(end) => {
                format!("{subject} is kept {relation} {node} by {constraint} until {}", time::ctime(end))
            }
            None => format!(
                "{subject} is kept {relation} {node} by {constraint}, which a move created; run `{}` to remove it",
                shell_command!("pcs resource clear {}", name)
            ),
        }
    }

    /// A node's attributes. A transient attribute hides a permanent one with the same name.
    pub(super) fn node_attributes(&self, node: &str) -> BTreeMap<&String, &String> {
        let permanent = self.rm.host(node).map(|host| &self.rm.hosts[host].attributes);
        permanent.into_iter().chain(self.status.attributes.get(node)).flatten().collect()
    }

    pub(crate) fn node(&self, name: &str) -> Option<&NodeStatus> {
        self.status.nodes.iter().find(|node| node.name == name)
    }

    /// The service that is named `name` or contains a resource of that name.
    pub(crate) fn service(&self, name: &str) -> Option<&ServiceStatus> {
        let find = |name: &str| self.status.services.iter().find(|service| service.name == name);
        let whole = ["", "service:", "vm:"].iter().find_map(|kind| find(&format!("{kind}{name}")));
        whole.or_else(|| find(&self.rm.service_of(self.rm.resources_by_name(name)?.start).name))
    }

    /// Whether a service is started although some of its enabled resources are not running.
    pub(crate) fn is_partial(&self, service: &ServiceStatus) -> bool {
        let is_running = |name: &str| self.status.instances.iter().any(|instance| instance.resource == name);
        let all = self.rm.resources_by_name(&service.name).map_or(&[][..], |range| &self.rm.resources[range]);
        let mut enabled = all.iter().take_while(|resource| !resource.meta.stopped);
        service.state == ServiceState::Started && enabled.any(|resource| !is_running(&resource.name))
    }
}

/// Returns the text of cluster.conf, and the snapshot's `fencing_warning`.
fn fetch_configuration(root: &Root) -> Result<(String, Option<String>), CallError> {
    match tool::request::<GetConfiguration>(root, &(), SHORT_REQUEST_TIMEOUT) {
        Ok(text) => {
            let warning = fencing_warning::of_configuration(&text);
            Ok((text, warning))
        }
        // Read-only users get an outline of the configuration, without its passwords and fence devices.
        Err(CallError::NoDaemon { .. }) => {
            let cluster = tool::query::<GetClusterStatus>(root)?;
            Ok((tool::query::<GetOutline>(root)?, fencing_warning::of_cluster(&cluster)))
        }
        Err(error) => Err(error),
    }
}

/// Reads what [`Rm`] does not record: the snapshot's `location_ids`, `stopped_ids` and `stops_all`.
fn read_xml_details(text: &str) -> Option<(Vec<String>, BTreeSet<String>, bool)> {
    let document = roxmltree::Document::parse(text).ok()?;
    let rm = document.root_element().children().find(|node| node.has_tag_name("rm"))?;
    let id = |node: roxmltree::Node| node.attribute("id").unwrap_or_default().to_owned();
    let is_stopped = |node: &roxmltree::Node| {
        node.attribute("target-role").is_some_and(|role| role.trim().eq_ignore_ascii_case("stopped"))
    };

    let locations = rm.children().filter(|node| node.has_tag_name("location") && node.has_attribute("node"));
    let stops_all =
        rm.attribute("stop-all-resources").and_then(|word| base::parse_bool(word.trim())) == Some(true);
    Some((locations.map(id).collect(), rm.descendants().filter(is_stopped).map(id).collect(), stops_all))
}
