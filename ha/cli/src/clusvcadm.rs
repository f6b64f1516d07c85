//! `clusvcadm`: enables, disables, relocates and freezes services, and waits for the result.

use std::time::Duration;

use base::shell_command;
use base::text::{escape_unprintable, same_name};
use ha_conf::rm::Role;
use ha_engine::services::operations::{Administer, failure_kind};
use ha_services::manager::api::{AdminRefusal, AdminRequest, ManagerStatus, ServiceState, ServiceStatus};
use runtime::control::CallError;
use serde_json::json;
use tool::getopt::{JSON, OptionSpec};
use tool::{ParsedArgs, Terminal};

use crate::daemon_client;
use crate::mon::{self, ServiceSnapshot};

/// The timeout between two messages from the daemon. It is long because agents may take as long as cluster.conf allows.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

const USAGE: &str = "usage: clusvcadm [command]

Services:
  -e <service>           Enable the service, on this node if possible
  -e <service> -F        Enable the service according to its failover domain
  -e <service> -m <node> Enable the service on <node>
  -d <service>           Disable the service; it stays stopped until it is enabled
  -s <service>           Stop the service until it is enabled, or a node joins or leaves
  -r <service>           Relocate the service to another node; -m <node> selects the node
  -R <service>           Restart the service on its current node
  -Z <service>           Freeze the service; the cluster neither manages it nor fails it over
  -U <service>           Unfreeze the service
  -c <service>           Convalesce: clear the service's failures, and start its missing resources

All services:
  -l                     Lock services, so that none starts on any node
  -u                     Unlock services
  -S                     Show whether services are locked

Options:
  -q                     Print only errors
  --json                 Print JSON
  -v                     Show the version
";

/// A result, as rgmanager's exit code and message.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RgmanagerResult(i32, &'static str);

const SUCCESS: RgmanagerResult = RgmanagerResult(0, "Success");
const ALREADY_RUNNING: RgmanagerResult = RgmanagerResult(0, "Service is already running");
const FAILURE: RgmanagerResult = RgmanagerResult(255, "Failure");
const ABORTED: RgmanagerResult = RgmanagerResult(254, "Aborted; service failed");
const NO_SERVICE: RgmanagerResult = RgmanagerResult(252, "Service does not exist");
const INVALID_OPERATION: RgmanagerResult = RgmanagerResult(248, "Invalid operation for resource");
const NO_NODE: RgmanagerResult = RgmanagerResult(244, "Target node dead / nonexistent");
const NOT_RUNNABLE: RgmanagerResult = RgmanagerResult(241, "Service not runnable");
const RELOCATE_FAILED: RgmanagerResult = RgmanagerResult(239, "Failed; service running on original owner");

const REFUSALS: [(AdminRefusal, RgmanagerResult); 7] = [
    (AdminRefusal::NoQuorum, RgmanagerResult(247, "Operation requires quorum")),
    (AdminRefusal::UnknownService, NO_SERVICE),
    (AdminRefusal::UnknownNode, NO_NODE),
    (AdminRefusal::Running, ALREADY_RUNNING),
    (AdminRefusal::Frozen, RgmanagerResult(245, "Failure: Service is frozen")),
    (AdminRefusal::Impossible, NOT_RUNNABLE),
    (AdminRefusal::Pending, RgmanagerResult(243, "Fencing operation pending; try again later")),
];

/// The options that take a service name, each with its progress message.
const ACTIONS: [(char, &str); 9] = [
    ('e', "trying to enable"),
    ('d', "disabling"),
    ('s', "stopping"),
    ('r', "relocate"),
    ('M', "migrate"),
    ('R', "trying to restart"),
    ('Z', "freezing"),
    ('U', "unfreezing"),
    ('c', "convalescing"),
];

/// One invocation of the command.
struct ClusvcadmInvocation<'a, 't> {
    args: ParsedArgs,
    t: &'a mut Terminal<'t>,
}

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args.iter().any(|a| a == "--help") {
        t.print(USAGE);
        return 0;
    }

    let Some(parsed) = ParsedArgs::read(args, &OptionSpec::short("lSue:M:d:r:n:c:m:FvR:s:Z:U:qh?"), t) else {
        t.print(USAGE);
        return 1;
    };

    if parsed.has('h') || parsed.has('?') {
        t.print(USAGE);
        return 0;
    }

    if parsed.has('v') {
        t.print(&format!("clusvcadm (plinth {})\n", env!("CARGO_PKG_VERSION")));
        return 0;
    }

    if parsed.has('F') && (parsed.has('m') || parsed.has('n')) {
        t.print_stderr("Cannot use '-F' with '-n' or '-m'\n");
        return 1;
    }

    let commands: Vec<_> =
        parsed.options.iter().filter(|(letter, _)| "edsrMRZUcluS".contains(*letter)).cloned().collect();
    let ([(letter, name)], []) = (&commands[..], &parsed.operands[..]) else {
        match parsed.operands.first() {
            Some(operand) => {
                t.print_stderr(&format!(
                    "clusvcadm: unexpected argument {operand:?}; use -m to specify a node\n"
                ));
            }
            None if commands.len() > 1 => t.print_stderr("clusvcadm: specify only one command\n"),
            None => {}
        }

        t.print(USAGE);
        return 1;
    };

    let mut invocation = ClusvcadmInvocation { args: parsed, t };
    let snapshot = match ServiceSnapshot::fetch(&invocation.t.root) {
        Ok(snapshot) => snapshot,
        Err(e) => return invocation.fail_with("Could not connect to cluster service", &e.to_string()),
    };

    match ACTIONS.iter().find(|(option, _)| option == letter) {
        Some(&action) => invocation.run_service_command(snapshot, action, name),
        None => invocation.run_lock_command(snapshot.status, *letter),
    }
}

impl ClusvcadmInvocation<'_, '_> {
    fn print_progress(&mut self, text: &str) {
        if !self.args.has('q') && !self.args.has(JSON) {
            self.t.print(text);
            let _ = self.t.out.flush();
        }
    }

    /// Prints `reasons` and returns the exit code. With `--json`, prints `document` instead, with the result and reasons added.
    fn finish(
        &mut self,
        RgmanagerResult(code, result): RgmanagerResult,
        reasons: &[String],
        mut document: serde_json::Value,
    ) -> i32 {
        if self.args.has(JSON) {
            (document["code"], document["result"], document["reasons"]) =
                (code.into(), result.into(), reasons.into());
            return self.t.json(&document).map_or(1, |()| code);
        }

        for reason in reasons.iter() {
            self.t.print_stderr(&format!("clusvcadm: {}\n", escape_unprintable(reason)));
        }
        code
    }

    fn fail_with(&mut self, message: &'static str, reason: &str) -> i32 {
        self.print_progress(&format!("{message}\n"));
        self.finish(RgmanagerResult(1, message), &[reason.to_owned()], json!({}))
    }

    fn send_admin_request(&self, request: &AdminRequest) -> Result<ManagerStatus, CallError> {
        tool::request::<Administer>(&self.t.root, request, PROGRESS_TIMEOUT)
    }

    fn run_lock_command(&mut self, before: ManagerStatus, letter: char) -> i32 {
        let (after, failure_message) = match letter {
            'l' => (self.send_admin_request(&AdminRequest::Lock), "Lock operation failed"),
            'u' => (self.send_admin_request(&AdminRequest::Unlock), "Unlock operation failed"),
            _ => (Ok(before), "Query operation failed"),
        };
        match after {
            Ok(ManagerStatus { locked, .. }) if letter == 'S' || locked == (letter == 'l') => {
                self.print_progress(if locked {
                    "Resource groups locked\n"
                } else {
                    "Resource groups unlocked\n"
                });
                self.finish(SUCCESS, &[], json!({ "locked": locked }))
            }
            Ok(_) => self.fail_with(failure_message, "a concurrent request reversed the change"),
            Err(e) => self.fail_with(failure_message, &e.to_string()),
        }
    }

    /// Resolves `-m` to a node. It accepts the full name, a prefix, or the name with a domain that cluster.conf omits.
    fn resolve_member(&mut self, snapshot: &ServiceSnapshot) -> Result<Option<String>, i32> {
        let Some(name) = self.args.option('m').or(self.args.option('n')).map(str::to_owned) else {
            return Ok(None);
        };

        let all: Vec<&str> = snapshot.status.nodes.iter().map(|node| node.name.as_str()).collect();
        if let Some(found) = all.iter().find(|other| same_name(other, &name)) {
            return Ok(Some((*found).to_owned()));
        }

        self.print_progress(&format!("'{}' not in membership list\n", escape_unprintable(&name)));
        let is_close_match = |other: &&&str| {
            (!name.is_empty() && other.starts_with(&name)) || name.split('.').next() == Some(other)
        };
        let message = match all.iter().filter(is_close_match).collect::<Vec<_>>()[..] {
            [found] => {
                self.print_progress(&format!("Closest match: '{}'\n", escape_unprintable(found)));
                return Ok(Some((*found).to_owned()));
            }
            [] => "No matches",
            _ => "More than one possible match",
        };

        self.print_progress(&format!("{message} for '{}' found\n", escape_unprintable(&name)));
        Err(self.finish(
            RgmanagerResult(1, NO_NODE.1),
            &[format!("known nodes: {}", all.join(", "))],
            json!({}),
        ))
    }

    fn run_service_command(
        &mut self,
        mut snapshot: ServiceSnapshot,
        (letter, verb): (char, &str),
        requested: &str,
    ) -> i32 {
        let node = match self.resolve_member(&snapshot) {
            Ok(node) => node,
            Err(code) => return code,
        };

        let name = match snapshot.service(requested) {
            // Restarting a member of a group restarts only that member.
            Some(_) if letter == 'R' && snapshot.rm.names.contains_key(requested) => requested.to_owned(),
            Some(service) => service.name.clone(),
            None if requested.contains(':') => requested.to_owned(),
            None => format!("service:{requested}"),
        };

        let progress = match (letter, &node) {
            ('r' | 'M', None) => format!("Trying to {verb} {name}"),
            ('r' | 'M', Some(node)) => format!("Trying to {verb} {name} to {node}"),
            (_, None) => format!("Local machine {verb} {name}"),
            (_, Some(node)) => format!("Member {node} {verb} {name}"),
        };

        self.print_progress(&format!("{}...", escape_unprintable(&progress)));
        let nodes_before = active_nodes(&snapshot, &name);
        let old_failures = snapshot.status.failures.clone();

        let (outcome, reasons) = match self.execute(&snapshot, letter, &name, node.clone()) {
            Ok(status) => {
                snapshot.status = status;
                let outcome = evaluate_outcome(&snapshot, letter, &name, &nodes_before);
                let is_on_other_node =
                    node.as_ref().is_some_and(|node| !active_nodes(&snapshot, &name).contains(node));

                snapshot
                    .status
                    .failures
                    .retain(|failure| outcome != SUCCESS || !old_failures.contains(failure));

                let needs_reasons = outcome != SUCCESS || (is_on_other_node && "er".contains(letter));
                (outcome, if needs_reasons { reasons(&snapshot, &name) } else { Vec::new() })
            }
            Err(refusal) => refusal,
        };

        self.print_progress(&format!("{}\n", outcome.1));
        if outcome == SUCCESS && "er".contains(letter) {
            let nodes_after = active_nodes(&snapshot, &name);
            let warning =
                if node.is_some_and(|node| !nodes_after.contains(&node)) { "Warning: " } else { "" };
            self.print_progress(&format!(
                "{warning}{} is now running on {}\n",
                escape_unprintable(&name),
                escape_unprintable(&nodes_after.join(", "))
            ));
        }

        self.finish(outcome, &reasons, json!({ "service": snapshot.service(&name) }))
    }

    fn execute(
        &self,
        snapshot: &ServiceSnapshot,
        letter: char,
        name: &str,
        node: Option<String>,
    ) -> Result<ManagerStatus, (RgmanagerResult, Vec<String>)> {
        let service = name.to_owned();
        let reply = match letter {
            'e' if node.is_none() && !self.args.has('F') => self.enable_preferring_local(snapshot, service),
            'e' => self.send_admin_request(&AdminRequest::Enable { service, node }),
            'd' => self.send_admin_request(&AdminRequest::Disable { service }),
            's' => self.send_admin_request(&AdminRequest::Stop { service }),
            'r' => self.send_admin_request(&AdminRequest::Move { service, node }),
            'R' => self.send_admin_request(&AdminRequest::Restart { resource: service }),
            'Z' => self.send_admin_request(&AdminRequest::Freeze { service }),
            'U' => self.send_admin_request(&AdminRequest::Unfreeze { service }),
            'c' => self.send_admin_request(&AdminRequest::Cleanup { resource: Some(service), node }),
            _ => {
                return Err((
                    INVALID_OPERATION,
                    vec!["live migration is not supported; use -r to stop the service and start it on another node".into()],
                ));
            }
        };

        match reply {
            Ok(status) => Ok(status),
            Err(CallError::Refused(failure))
                if letter == 's' && failure.kind == failure_kind(AdminRefusal::NotRunning) =>
            {
                Ok(snapshot.status.clone())
            }
            Err(e) => {
                let outcome = result_of(&e);
                Err((outcome, if outcome == ALREADY_RUNNING { Vec::new() } else { vec![e.to_string()] }))
            }
        }
    }

    /// Enables a service. An rgmanager service starts on the local node if it can run there.
    fn enable_preferring_local(
        &self,
        snapshot: &ServiceSnapshot,
        service: String,
    ) -> Result<ManagerStatus, CallError> {
        if snapshot
            .rm
            .resources_by_name(&service)
            .is_some_and(|all| snapshot.rm.service_of(all.start).tree.is_some())
            && snapshot.service(&service).is_some_and(|status| status.owners.is_empty())
        {
            let me = daemon_client::cluster(&self.t.root)?.me;
            let node = snapshot.status.nodes.iter().find(|node| node.id == me).map(|node| node.name.clone());
            match self.send_admin_request(&AdminRequest::Enable { service: service.clone(), node }) {
                Err(e) if matches!(result_of(&e), NOT_RUNNABLE | NO_NODE) => {}
                reply => return reply,
            }
        }
        self.send_admin_request(&AdminRequest::Enable { service, node: None })
    }
}

fn result_of(e: &CallError) -> RgmanagerResult {
    let CallError::Refused(failure) = e else { return FAILURE };
    REFUSALS
        .iter()
        .find(|(refusal, _)| refusal.kind() == failure.kind.name())
        .map_or(FAILURE, |(_, outcome)| *outcome)
}

/// Returns the nodes on which the service runs. If a promotable clone is promoted anywhere, returns only the nodes on which it is
/// promoted.
fn active_nodes(snapshot: &ServiceSnapshot, name: &str) -> Vec<String> {
    let Some(service) = snapshot.service(name) else { return Vec::new() };
    let first =
        snapshot.rm.resources_by_name(&service.name).map(|all| &snapshot.rm.resources[all.start].name);
    let promoted = snapshot
        .status
        .instances
        .iter()
        .filter(|instance| Some(&instance.resource) == first && instance.role == Some(Role::Promoted));

    let promoted: Vec<String> = promoted.map(|instance| instance.node.clone()).collect();
    if promoted.is_empty() { service.owners.clone() } else { promoted }
}

/// Derives the result from whether the service has reached the requested state.
fn evaluate_outcome(
    snapshot: &ServiceSnapshot,
    letter: char,
    name: &str,
    nodes_before: &[String],
) -> RgmanagerResult {
    let Some(service @ ServiceStatus { state, frozen, .. }) = snapshot.service(name) else {
        return NO_SERVICE;
    };

    let is_up = *state == ServiceState::Started;
    let is_down = service.owners.is_empty();
    let is_reached = match letter {
        'r' if is_up && active_nodes(snapshot, name) == nodes_before => return RELOCATE_FAILED,
        'Z' => *frozen,
        'U' => !frozen,
        'd' => is_down && *state == ServiceState::Disabled,
        's' => is_down && matches!(state, ServiceState::Stopped | ServiceState::Disabled),
        'c' => is_up && !snapshot.is_partial(service),
        _ => is_up,
    };

    match (is_reached, state) {
        (true, _) => SUCCESS,
        (false, ServiceState::Failed) => ABORTED,
        (false, _) => FAILURE,
    }
}

/// Collects the known reasons why the service is not in the requested state.
fn reasons(snapshot: &ServiceSnapshot, name: &str) -> Vec<String> {
    let Some(service) = snapshot.service(name) else { return Vec::new() };
    let resources =
        snapshot.rm.resources_by_name(&service.name).map_or(&[][..], |all| &snapshot.rm.resources[all]);
    let failures = snapshot
        .status
        .failures
        .iter()
        .filter(|failure| resources.iter().any(|r| r.name == failure.resource));

    let name = &service.name;
    let state = service.state.as_str();
    let hint = format!(
        "{name} is {state}; run `{}` for the reason",
        shell_command!("plinth service explain {}", name)
    );
    failures.map(mon::failure).chain(snapshot.notices()).chain([hint]).collect()
}
