//! `adjust`: runs only those steps of `up` that the node still needs, and removes what is no longer in the configuration.

use replicator_engine::PersistedConfig;
use replicator_engine::api::ResourceStatus;
use replicator_formats::conf::options::{DiskOptions, NetOptions, OptionSpec, ResourceOptions};
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use replicator_formats::wire::ConnectionState;

use super::DrbdadmContext;
use super::plan::{CommandStep, PlannedStep, format_endpoint};
use super::selection::SelectedResource;

/// The node's current configuration and state.
#[derive(Debug, Default)]
pub(super) struct NodeState {
    pub persisted: PersistedConfig,
    pub running: Vec<ResourceStatus>,
}

/// Options that `attach` accepts, but `disk-options` cannot change.
const ATTACH_ONLY_OPTIONS: [&str; 2] = ["size", "max-bio-bvecs"];

fn request_step(args: &[&str], request: ReplicatorRequest) -> PlannedStep {
    CommandStep::node_request(args.iter().map(|word| (*word).to_owned()).collect(), request).into()
}

/// A step that sets these options and resets all others.
fn set_options_step(
    head: &[&str],
    settings: Vec<(&'static OptionSpec, String)>,
    request: impl FnOnce(OptionChanges) -> ReplicatorRequest,
) -> PlannedStep {
    let mut args: Vec<String> = head.iter().map(|word| (*word).to_owned()).collect();
    args.push("--set-defaults".to_owned());
    args.extend(settings.iter().map(|(spec, value)| format!("--{}={value}", spec.name)));

    let settings = settings.into_iter().map(|(spec, value)| (spec.name.to_owned(), value)).collect();
    CommandStep::node_request(args, request(OptionChanges { set_defaults: true, settings })).into()
}

impl NodeState {
    /// Reduces `steps`, which create everything from scratch, to the changes that are needed.
    pub fn drop_satisfied_steps(&self, steps: Vec<PlannedStep>) -> Vec<PlannedStep> {
        let mut needed: Vec<PlannedStep> = Vec::new();
        for planned in steps {
            let CommandStep::Node(_, request) = &planned.step else {
                needed.push(planned);
                continue;
            };

            let mut replacement = match &**request {
                ReplicatorRequest::NewResource { resource, options } => self.resource(resource, options),
                ReplicatorRequest::AutoPromote { resource, timeout_tenths } => {
                    let current = self.persisted.auto_promote.get(resource).map(|state| state.timeout_tenths);
                    (current == *timeout_tenths).then(Vec::new)
                }
                ReplicatorRequest::NewMinor { resource, minor, .. } => {
                    self.persisted.volumes(resource).iter().any(|v| v.minor == *minor).then(Vec::new)
                }
                ReplicatorRequest::Attach { minor, .. } => self.disk(*minor, request),
                ReplicatorRequest::Connect { resource, .. } => self.connection(resource, request),
                _ => None,
            };

            // Skip `apply-al` for a disk that stays attached, because the node is using its activity log.
            let stays_attached = matches!(&**request, ReplicatorRequest::Attach { .. })
                && replacement.as_ref().is_some_and(|steps| !steps.iter().any(is_detach));
            if stays_attached && matches!(needed.last(), Some(PlannedStep { step: CommandStep::Meta(_), .. }))
            {
                needed.pop();
            }

            if let Some(steps) = &mut replacement
                && steps.iter().any(is_detach)
            {
                // Detach before the new disk's activity log is applied.
                let log = needed.pop_if(|last| matches!(last.step, CommandStep::Meta(_)));
                needed.append(steps);
                needed.extend(log);
                replacement = None;
            }

            match replacement {
                Some(steps) => needed.extend(steps),
                None => needed.push(planned),
            }
        }

        needed
    }

    fn resource(&self, name: &str, wanted: &ResourceOptions) -> Option<Vec<PlannedStep>> {
        let (_, options) = self.persisted.resources().find(|(persisted_name, _)| *persisted_name == name)?;
        if options == wanted {
            return Some(Vec::new());
        }

        let request = |changes| ReplicatorRequest::ResourceOptions { resource: name.to_owned(), changes };
        Some(vec![set_options_step(
            &["resource-options", name],
            wanted.differences_from(&ResourceOptions::default()),
            request,
        )])
    }

    fn disk(&self, minor: u32, wanted: &ReplicatorRequest) -> Option<Vec<PlannedStep>> {
        let ReplicatorRequest::Attach { disk, meta_disk, options, .. } = wanted else { return None };
        let number = minor.to_string();
        let (current_disk, current_meta_disk, current_options) = self.persisted.disk(minor)?;
        if (current_disk, current_meta_disk) != (disk.as_str(), meta_disk) {
            return Some(vec![request_step(
                &["detach", &number],
                ReplicatorRequest::Detach { minor, force: false },
            )]);
        }

        let mut steps = Vec::new();
        if current_options.size_sectors != options.size_sectors {
            let size = format!("--size={}", options.size_sectors);
            let action = DeviceAction::Resize {
                size_sectors: options.size_sectors,
                assume_peer_has_space: false,
                assume_clean: false,
            };

            steps
                .push(request_step(&["resize", &number, &size], ReplicatorRequest::Device { minor, action }));
        }

        let is_changeable =
            |(spec, _): &(&'static OptionSpec, String)| !ATTACH_ONLY_OPTIONS.contains(&spec.name);
        if options.differences_from(current_options).iter().any(is_changeable) {
            let settings =
                options.differences_from(&DiskOptions::default()).into_iter().filter(is_changeable).collect();
            let request = |changes| ReplicatorRequest::DiskOptions { minor, changes };
            steps.push(set_options_step(&["disk-options", &number], settings, request));
        }

        Some(steps)
    }

    fn connection(&self, name: &str, wanted: &ReplicatorRequest) -> Option<Vec<PlannedStep>> {
        let ReplicatorRequest::Connect { local, peer, options, .. } = wanted else { return None };
        let current = self.persisted.connection(name)?;
        if (current.local, current.peer) != (local, peer) {
            let local_end = format_endpoint(current.local);
            let peer_end = format_endpoint(current.peer);
            let request = ReplicatorRequest::Disconnect {
                local: current.local.clone(),
                peer: current.peer.clone(),
                force: false,
            };

            // Disconnect, then connect with the new addresses.
            let connect =
                CommandStep::node_request(connect_command_args(name, wanted), wanted.clone()).into();
            return Some(vec![request_step(&["disconnect", &local_end, &peer_end], request), connect]);
        }

        let running = self.running.iter().find(|resource| resource.name == name);
        if running.is_none_or(|resource| resource.connection_state() == ConnectionState::StandAlone) {
            return None;
        }

        // If two primaries are allowed temporarily for a migration, reapply the options even though they match. This revokes the
        // temporary permission, or makes it permanent if drbd.conf sets `allow-two-primaries`.
        if current.options == options && !self.persisted.dual_primary_grants.contains_key(name) {
            return Some(Vec::new());
        }

        let request =
            |changes| ReplicatorRequest::NetOptions { local: local.clone(), peer: peer.clone(), changes };
        let settings = options.differences_from(&NetOptions::default());
        Some(vec![set_options_step(
            &["net-options", &format_endpoint(local), &format_endpoint(peer)],
            settings,
            request,
        )])
    }

    /// Returns the steps that remove the resource's devices that drbd.conf no longer lists.
    pub fn removal_steps(
        &self,
        context: &DrbdadmContext<'_>,
        selected: &SelectedResource<'_>,
    ) -> Vec<PlannedStep> {
        // If the user named a volume, leave the others alone.
        if selected.volumes.len() != selected.local_host.volumes.len()
            || context.arguments.names.iter().any(|name| name.contains('/'))
        {
            return Vec::new();
        }

        let is_removed = |minor: u32| !selected.local_host.volumes.iter().any(|v| v.device.minor == minor);
        let volumes = self.persisted.volumes(&selected.resource.name);
        let removed = volumes.iter().filter(|v| is_removed(v.minor));
        removed
            .flat_map(|v| {
                let number = v.minor.to_string();
                [
                    request_step(
                        &["detach", &number],
                        ReplicatorRequest::Detach { minor: v.minor, force: false },
                    ),
                    request_step(
                        &["del-minor", &number],
                        ReplicatorRequest::DelMinor { minor: v.minor, is_final: false },
                    ),
                ]
            })
            .collect()
    }
}

fn is_detach(planned: &PlannedStep) -> bool {
    matches!(&planned.step, CommandStep::Node(_, request) if matches!(**request, ReplicatorRequest::Detach { .. }))
}

fn connect_command_args(name: &str, request: &ReplicatorRequest) -> Vec<String> {
    let ReplicatorRequest::Connect { local, peer, options, .. } = request else { return Vec::new() };
    let head = ["connect".to_owned(), name.to_owned(), format_endpoint(local), format_endpoint(peer)];
    let settings = options.differences_from(&NetOptions::default());
    head.into_iter().chain(settings.iter().map(|(spec, value)| format!("--{}={value}", spec.name))).collect()
}
