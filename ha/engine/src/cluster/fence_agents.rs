//! Runs external fence agents, which read `key=value` lines from standard input (see `ha_conf::agent`). Only exit code 0 within
//! the timeout counts as success.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant};

use ha_cluster::node::{DeviceAction, FenceRun};
use ha_conf::fence_agent::{FenceAction, FenceAgentMetadata, FenceOutcome, input, outcome, sanitize};
use ha_conf::{AgentProbe, Diagnostic, FenceKind, Parameters, SCSI_AGENT, agent_name};
use runtime::service::program::{Program, ProgramOutput};
use runtime::task;

use crate::cluster::agent_program::{AgentProgramError, find_program};
use crate::cluster::scsi_keys::{ScsiInitiator, VictimKeys};
use crate::cluster::scsi_program::{self, ClaimedDisks, KernelDiskError, KernelDisks};

/// The number of bytes of a failed agent's output that are reported.
const REPORTED_BYTES_MAX: usize = 1000;
/// An agent that prints more than this is killed, because its output is held in memory.
const OUTPUT_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The timeout for querying one agent's metadata.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for querying the metadata of all agents in a cluster.conf.
const TOTAL_METADATA_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of bytes of a program that are searched for evidence that it supports the metadata action.
const PROGRAM_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Why an external agent failed, or why its result could not be verified.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExternalFenceError {
    #[error(transparent)]
    Agent(#[from] AgentProgramError),
    #[error(transparent)]
    Disks(#[from] KernelDiskError),
}

/// Checks that a device's agent is installed, and that `fence_scsi` could fence from its disks. Does not run the agent.
pub(super) fn check_external(run: &FenceRun) -> Result<(), ExternalFenceError> {
    find_program(run.parameters.get("agent").map_or("", String::as_str))?;
    if agent_name(&run.parameters) == SCSI_AGENT {
        KernelDisks::new(run).and_then(|disks| disks.check_ready())?;
    }
    Ok(())
}

/// Asks a device for the state of `run.node`, which is called `name`. It skips agents that do not declare that action, because
/// they may fence whenever they run.
pub(super) fn query_external(run: &FenceRun, name: &str) -> Result<(), AgentProgramError> {
    // `check_external` reports these.
    let path = find_program(run.parameters.get("agent").map_or("", String::as_str));
    let Some(path) = path.ok().filter(|_| agent_name(&run.parameters) != SCSI_AGENT) else { return Ok(()) };

    match metadata(&run.parameters, run.limit)? {
        Some(agent)
            if run.verb == DeviceAction::Status
                && agent.actions.iter().any(|action| action.name == "status") =>
        {
            invoke(&path, run, name, None, run.limit)
        }
        _ => Ok(()),
    }
}

/// Returns why an `on` action for another node must be skipped, or `None` if it may run. Unless the agent is known to control power,
/// the node may still be running, and restoring the node's access would let it write. `declared` is the device's kind according to
/// cluster.conf.
///
/// # Errors
/// The agent is missing, or the metadata query did not finish.
fn reason_to_skip_on(
    run: &FenceRun,
    name: &str,
    declared: Option<FenceKind>,
) -> Result<Option<String>, AgentProgramError> {
    if run.verb != DeviceAction::On || run.node == run.by.node {
        return Ok(None);
    }

    let kind = match metadata(&run.parameters, run.limit)? {
        Some(agent) if agent.is_fabric_agent() => Some(FenceKind::Fabric),
        Some(agent) if agent.can_reboot() => declared.or(Some(FenceKind::Power)),
        Some(_) | None => declared,
    };

    Ok(match kind {
        Some(FenceKind::Power) => None,
        Some(FenceKind::Fabric) => Some(format!("{name} stays cut off until it rejoins")),
        None => Some(format!(
            "{name} stays off because {} does not report whether it controls power; turn the node on manually, and set \
             action=\"reboot\" in cluster.conf if the device is a power switch",
            agent_name(&run.parameters)
        )),
    })
}

/// Fails if the victim must be powered off but this agent only cuts it off from storage or the network. In a two-node cluster, the
/// victim would then keep running the services that its peer is about to start. An agent without metadata is trusted unless
/// cluster.conf declares it a fabric agent.
fn ensure_agent_powers_off(
    run: &FenceRun,
    name: &str,
    declared: Option<FenceKind>,
) -> Result<(), AgentProgramError> {
    if !run.power || !matches!(run.verb, DeviceAction::Off | DeviceAction::Reboot) {
        return Ok(());
    }

    let is_fabric = match metadata(&run.parameters, run.limit)? {
        Some(agent) => agent.is_fabric(),
        None => declared == Some(FenceKind::Fabric),
    };
    if is_fabric {
        let agent = agent_name(&run.parameters).to_owned();
        return Err(AgentProgramError::NoPowerControl { agent, victim: name.into() });
    }

    Ok(())
}

/// Runs a device's agent to completion. `name` is the victim's name, and `declared` is the device's kind according to cluster.conf.
pub(super) fn run(
    run: &FenceRun,
    name: &str,
    declared: Option<FenceKind>,
    claimed: &ClaimedDisks,
) -> Result<(), ExternalFenceError> {
    if let Some(reason) = reason_to_skip_on(run, name, declared)? {
        tracing::info!(device = %run.device, %reason, "skipping the fence device's on action");
        return Ok(());
    }

    ensure_agent_powers_off(run, name, declared)?;
    let path = find_program(run.parameters.get("agent").map_or("", String::as_str))?;
    if agent_name(&run.parameters) != SCSI_AGENT {
        return Ok(invoke(&path, run, name, None, run.limit)?);
    }

    Ok(run_scsi(&path, run, name, KernelDisks::new(run), claimed)?)
}

/// Runs the `fence_scsi` program and verifies its work. The program normally derives its keys by asking cman. That does not work
/// with Plinth, so the keys are passed as parameters.
pub(crate) fn run_scsi(
    path: &Path,
    run: &FenceRun,
    name: &str,
    disks: Result<KernelDisks<'_>, KernelDiskError>,
    claimed: &ClaimedDisks,
) -> Result<(), KernelDiskError> {
    let keys = VictimKeys::new(run, ScsiInitiator::Kernel)?;
    let invoke_with_primary_key =
        |limit| invoke(path, run, name, Some(keys.primary), limit).map_err(KernelDiskError::Agent);
    let off_run = FenceRun { verb: DeviceAction::Off, ..run.clone() };
    let remove_key = |key, limit| invoke(path, &off_run, name, Some(key), limit);

    match run.verb {
        DeviceAction::On if run.node != run.by.node => invoke_with_primary_key(run.limit),
        DeviceAction::On => match disks {
            Ok(disks) => disks.unfence(&keys, claimed, invoke_with_primary_key),
            Err(error) => invoke_with_primary_key(run.limit).and(Err(error)),
        },
        DeviceAction::Status => {
            let disks = disks?;
            disks.check_ready()?;
            invoke_with_primary_key(disks.time_left())
        }
        DeviceAction::Off | DeviceAction::Reboot => disks?.fence(&keys, remove_key),
    }
}

/// Runs an agent once and interprets its exit code. `key` is the reservation key for `fence_scsi`.
fn invoke(
    path: &Path,
    run: &FenceRun,
    name: &str,
    key: Option<u64>,
    limit: Duration,
) -> Result<(), AgentProgramError> {
    let action = match run.verb {
        DeviceAction::Off => FenceAction::Off,
        DeviceAction::On => FenceAction::On,
        DeviceAction::Reboot => FenceAction::Reboot,
        DeviceAction::Status => FenceAction::Status,
    };

    let mut parameters = key.map_or_else(|| run.parameters.clone(), |key| scsi_program::parameters(run, key));
    parameters.remove("agent");

    let text = input(&parameters, action, name)?;
    let output = execute(path, &[], &text, limit)?;
    let code = output.status.code();
    match outcome(action, code) {
        FenceOutcome::Done => Ok(()),
        // A status check only needs the device to respond.
        FenceOutcome::Off if run.verb == DeviceAction::Status => Ok(()),
        FenceOutcome::Off | FenceOutcome::Failed => {
            Err(AgentProgramError::Exit { path: path.into(), code, output: output_tail(&output) })
        }
    }
}

/// Runs an agent with `text` on its standard input.
fn execute(
    path: &Path,
    arguments: &[&str],
    text: &str,
    limit: Duration,
) -> Result<ProgramOutput, AgentProgramError> {
    let program =
        Program { path, arguments, variables: &[], input: text, limit, output_bytes_max: OUTPUT_BYTES_MAX };
    program.run().map_err(AgentProgramError::Program)
}

fn output_tail(output: &ProgramOutput) -> String {
    sanitize(&output.last(REPORTED_BYTES_MAX))
}

/// Whether it is safe to ask a program for its metadata. Some home-grown agents ignore their input and fence whenever they run.
/// Such agents contain neither the word "metadata" nor an import of the library that all of Debian's agents use.
fn supports_metadata(path: &Path) -> bool {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|f| f.take(PROGRAM_BYTES_MAX).read_to_end(&mut bytes));
    let contains = |word: &[u8]| bytes.windows(word.len()).any(|w| w == word);
    read.is_ok() && (contains(b"metadata") || contains(b"import fencing") || contains(b"from fencing import"))
}

/// Queries an agent's metadata. An agent that does not respond counts as having none.
fn probe_agent(parameters: &Parameters, limit: Duration) -> AgentProbe {
    if limit.is_zero() {
        return AgentProbe::NoMetadata;
    }
    match metadata(parameters, limit) {
        Ok(Some(metadata)) => AgentProbe::Metadata(metadata),
        Err(error @ (AgentProgramError::NoProgram(_) | AgentProgramError::NotInstalled { .. })) => {
            AgentProbe::Missing(error.to_string())
        }
        Ok(None) | Err(_) => AgentProbe::NoMetadata,
    }
}

/// Queries an agent's metadata (FenceAgentAPI.md: `-o metadata`, or `action=metadata`). Returns `None` if it has none. Fails if the
/// agent is missing or does not run to completion.
fn metadata(
    parameters: &Parameters,
    limit: Duration,
) -> Result<Option<FenceAgentMetadata>, AgentProgramError> {
    let agent = parameters.get("agent").map_or("", String::as_str);
    if let Some(metadata) = FenceAgentMetadata::built_in_metadata(agent) {
        return Ok(Some(metadata));
    }

    let path = find_program(agent)?;
    if !supports_metadata(&path) {
        return Ok(None);
    }

    let output = execute(&path, &["-o", "metadata"], "action=metadata\n", limit.min(METADATA_TIMEOUT))?;
    let text = output.first(ha_conf::BYTES_MAX);

    // Any output before the XML comes from the agent's libraries.
    let start = text.find("<?xml").or_else(|| text.find("<resource-agent"));
    Ok(start.and_then(|at| FenceAgentMetadata::parse(text.get(at..)?).ok()))
}

/// Queries the metadata of the fence agent called `agent`.
pub fn describe_agent(agent: &str) -> AgentProbe {
    probe_agent(&Parameters::from([("agent".to_owned(), agent.to_owned())]), METADATA_TIMEOUT)
}

/// Checks that the metadata of `agent`, if it has any, describes a power switch.
///
/// # Errors
/// The agent is a fabric agent, is not installed, or timed out.
pub fn check_power_switch(agent: &str) -> Result<(), AgentProgramError> {
    match metadata(&Parameters::from([("agent".to_owned(), agent.to_owned())]), METADATA_TIMEOUT)? {
        Some(metadata) if metadata.is_fabric() => Err(AgentProgramError::Fabric(agent.into())),
        Some(_) | None => Ok(()),
    }
}

/// What the agents on this node say about the fence devices in a cluster.conf.
#[derive(Debug)]
pub struct AgentFindings {
    /// Notes about the devices that do not power a fenced node on again.
    pub notes: Vec<Diagnostic>,
    /// The devices that can never work.
    pub warnings: Vec<Diagnostic>,
}

/// Checks the fence devices in a cluster.conf against the agents on this node.
pub fn check_agents(text: &str) -> AgentFindings {
    let deadline = Instant::now() + TOTAL_METADATA_TIMEOUT;
    let mut probes: BTreeMap<String, AgentProbe> = BTreeMap::new();
    let mut probe = |parameters: &Parameters| {
        let agent = parameters.get("agent").cloned().unwrap_or_default();
        let query = |_: &String| probe_agent(parameters, deadline.saturating_duration_since(Instant::now()));
        probes.entry(agent).or_insert_with_key(query).clone()
    };

    let warnings = ha_conf::check_agents(text, &mut probe);
    AgentFindings { notes: ha_conf::unknown_agents(text, probe), warnings }
}

/// Logs the fence devices in a cluster.conf that can never work. The agents are queried on a separate thread.
pub(super) fn log_unusable_devices(text: &str) {
    let text = text.to_owned();
    let body = move || {
        let warnings = ha_conf::read(&text).map(|r| r.warnings).unwrap_or_default();
        let agents = check_agents(&text);
        for warning in warnings.into_iter().chain(agents.warnings) {
            tracing::warn!(path = super::CONF_PATH, %warning, "configuration warning");
        }

        for note in agents.notes {
            tracing::info!(path = super::CONF_PATH, %note, "configuration note");
        }
    };

    if let Err(e) = task::detach("cluster-check", body) {
        tracing::error!(error = %e, "cannot start a thread to check the fence agents");
    }
}

#[cfg(test)]
mod tests {
    use base::{NodeId, NodeIncarnation};

    use super::*;
    use crate::cluster::scsi_keys::tests::{PROGRAMS, request};

    /// A directory of test agents.
    struct Agents(world::TestDir);

    impl Agents {
        fn run_script(&self, text: &str, limit: Duration) -> Result<(Option<i32>, String), String> {
            let done = execute(&self.0.program("agent", text), &[], "port=7\naction=off\n", limit);
            done.map(|output| (output.status.code(), output_tail(&output))).map_err(|error| error.to_string())
        }

        /// Probes an agent that is configured by its path.
        fn probe_by_path(&self, text: &str) -> AgentProbe {
            let path = self.0.program("fence_case", text).display().to_string();
            probe_agent(&Parameters::from([("agent".to_owned(), path)]), METADATA_TIMEOUT)
        }
    }

    #[test]
    fn only_agents_that_declare_status_are_queried() {
        let _programs = PROGRAMS.lock();
        let agents = Agents(world::TestDir::new());
        let query = |action: &str, code: u8| {
            let script = format!(
                "case $(cat) in *action=metadata*) echo \"<resource-agent name='x'><actions><action name='{action}'/></actions></resource-agent>\";;
                *action=status*) echo wrong password; exit {code};; *) exit 9;; esac"
            );
            let path = agents.0.program("fence_case", &script).display().to_string();
            let run = FenceRun { verb: DeviceAction::Status, ..request(&[("agent", &path)]) };

            query_external(&run, "san1").map_err(|error| error.to_string())
        };

        assert_eq!([query("status", 0), query("status", 2), query("off", 1)], [Ok(()), Ok(()), Ok(())]);
        assert!(query("status", 1).unwrap_err().contains("wrong password"));
    }

    #[test]
    fn agent_result_requires_exit_code_before_timeout() {
        let _programs = PROGRAMS.lock();
        let agents = Agents(world::TestDir::new());
        let long = Duration::from_secs(60);
        assert_eq!(agents.run_script("cat; exit 3", long), Ok((Some(3), "port=7; action=off".into())));
        assert_eq!(agents.run_script("exit 0", long), Ok((Some(0), String::new())));
        assert_eq!(agents.run_script("kill -9 $$", long), Ok((None, String::new())));
        let colours = agents.run_script("printf '\\033[31mred\\033]0;title\\007\\r\\n\\nend'", long);
        assert_eq!(colours, Ok((Some(0), "red]0;title; end".into())));
        let message = agents.run_script("sleep 600", Duration::from_millis(50)).unwrap_err();
        assert!(message.contains("timed out after"), "{message}");
        let message = agents.run_script("exec cat /dev/zero", long).unwrap_err();
        assert!(message.contains("killed because its output exceeded"), "{message}");

        let metadata_script = "echo a warning; cat <<X\n<?xml version='1.0'?><resource-agent name='fence_case'><parameters><parameter name='port'/>\
                    </parameters><actions><action name='metadata'/></actions></resource-agent>\nX";
        let AgentProbe::Metadata(metadata) = agents.probe_by_path(metadata_script) else {
            panic!("the agent must return its metadata")
        };
        assert_eq!((metadata.name.as_str(), metadata.parameters.len()), ("fence_case", 1));
        let marker = agents.0.path("mark");
        assert_eq!(agents.probe_by_path(&format!("touch {}", marker.display())), AgentProbe::NoMetadata);
        assert!(
            !marker.exists(),
            "an agent without metadata support must not be run, because it might fence"
        );
        // Storage switch ports stay off until their node returns and turns them on itself.
        let switch_script = |actions: &str| {
            format!(
                "case \"$1$(cat)\" in *metadata*) echo \"<?xml version='1.0'?><resource-agent name='p'><actions>{actions}\
                 </actions></resource-agent>\";; *) exit 7;; esac"
            )
        };
        let off = "<action name='off'/><action name='on'/>";
        let reboot = "<action name='reboot'/>";
        let turns_on = |text: &str, by: u32, declared| {
            let path = agents.0.program("fence_port", text).display().to_string();
            let request = on_request(3, by, Parameters::from([("agent".to_owned(), path)]));
            // The agent fails whenever it is run.
            run(&request, "web3", declared, &ClaimedDisks::default()).is_err()
        };
        let power = Some(FenceKind::Power);
        let fabric = Some(FenceKind::Fabric);
        let by_declaration = |text: &str| [None, power, fabric].map(|declared| turns_on(text, 1, declared));
        assert_eq!(by_declaration(&switch_script(off)), [false, false, false]);
        assert_eq!(by_declaration(&switch_script(&format!("{off}{reboot}"))), [true, true, false]);
        assert_eq!(by_declaration("exit 7"), [false, true, false], "an agent without metadata");
        assert_eq!(by_declaration(&switch_script("")), [false, true, false], "metadata without actions");
        assert!(turns_on(&switch_script(off), 3, fabric), "a node unfences itself");
        // In a two-node cluster, a node that starts alone must know that its peer is powered off.
        let power_off = |actions: &str, power: bool| {
            let text = switch_script(actions).replace("exit 7", "exit 0");
            let path = agents.0.program("fence_port", &text).display().to_string();
            let request = on_request(3, 1, Parameters::from([("agent".to_owned(), path)]));
            run(
                &FenceRun { verb: DeviceAction::Off, power, ..request },
                "web3",
                None,
                &ClaimedDisks::default(),
            )
        };
        let message = power_off(off, true).unwrap_err().to_string();
        assert_eq!(
            message,
            "fence_port only cuts web3 off, so that node may still be running; make sure that it is powered off, then run \
             `fence_ack_manual web3`"
        );
        power_off(off, false).unwrap();
        power_off(&format!("{off}{reboot}"), true).unwrap();
        let check =
            |text: &str| check_power_switch(&agents.0.program("fence_port", text).display().to_string());
        check(&switch_script(&format!("{off}{reboot}"))).unwrap();
        assert!(check(&switch_script(off)).is_err());
        assert!(
            check(&switch_script(off).replace("<?xml version='1.0'?>", "")).is_err(),
            "the declaration is optional"
        );
        assert!(check_power_switch("fence_nobody_has").is_err());
        let path = agents
            .0
            .program("fence_slow", "case \"$*\" in *metadata*) sleep 600;; esac")
            .display()
            .to_string();
        let mut slow = on_request(3, 1, Parameters::from([("agent".to_owned(), path)]));
        slow.limit = Duration::from_millis(100);
        let message = run(&slow, "web3", None, &ClaimedDisks::default()).unwrap_err().to_string();
        assert!(message.contains("timed out after"), "a metadata timeout must fail the on action: {message}");
        assert_eq!(agents.probe_by_path("echo no metadata"), AgentProbe::NoMetadata);
        let missing = Parameters::from([("agent".to_owned(), "fence_nobody_has".to_owned())]);
        assert!(
            matches!(probe_agent(&missing, METADATA_TIMEOUT), AgentProbe::Missing(message) if message.contains("fence-agents has many"))
        );
    }

    /// Builds a request for node `by` to turn on `node`.
    fn on_request(node: u32, by: u32, parameters: Parameters) -> FenceRun {
        let run = request(&[]);
        let by = NodeIncarnation { node: NodeId(by), ..run.by.clone() };
        FenceRun {
            parameters,
            verb: DeviceAction::On,
            node: NodeId(node),
            limit: METADATA_TIMEOUT,
            by,
            ..run
        }
    }
}
