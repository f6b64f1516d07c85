//! `adjust`: runs only those steps of `up` that the node still needs, and removes what is no longer in the configuration.

use replicator_conf::options::{DiskOptions, NetOptions, ResourceOptions, Spec};
use replicator_conf::request::{Action, Changes, Request};
use replicator_engine::Kept;
use replicator_engine::api::Resource as Running;
use replicator_wire::ConnectionState;

use super::Job;
use super::plan::{Planned, Step, end};
use super::selection::Chosen;

/// The node's current configuration and state.
#[derive(Debug, Default)]
pub(super) struct Present {
    pub kept: Kept,
    pub running: Vec<Running>,
}

/// Options that apply only when the disk is attached.
const AT_ATTACH: [&str; 2] = ["size", "max-bio-bvecs"];

fn node(words: &[&str], request: Request) -> Planned {
    Step::ask(words.iter().map(|word| (*word).to_owned()).collect(), request).into()
}

/// A step that sets these options and resets all others.
fn change(
    head: &[&str],
    settings: Vec<(&'static Spec, String)>,
    request: impl FnOnce(Changes) -> Request,
) -> Planned {
    let mut words: Vec<String> = head.iter().map(|word| (*word).to_owned()).collect();
    words.push("--set-defaults".to_owned());
    words.extend(settings.iter().map(|(spec, value)| format!("--{}={value}", spec.name)));
    let settings = settings.into_iter().map(|(spec, value)| (spec.name.to_owned(), value)).collect();
    Step::ask(words, request(Changes { set_defaults: true, settings })).into()
}

impl Present {
    /// Reduces `steps`, which create everything from scratch, to the changes that are needed.
    pub fn without_what_is_there(&self, steps: Vec<Planned>) -> Vec<Planned> {
        let mut left: Vec<Planned> = Vec::new();
        for planned in steps {
            let Step::Node(_, request) = &planned.step else {
                left.push(planned);
                continue;
            };
            let mut instead = match &**request {
                Request::NewResource { resource, options } => self.resource(resource, options),
                Request::NewMinor { resource, minor, .. } => {
                    self.kept.volumes(resource).iter().any(|v| v.minor == *minor).then(Vec::new)
                }
                Request::Attach { minor, .. } => self.disk(*minor, request),
                Request::Connect { resource, .. } => self.connection(resource, request),
                _ => None,
            };
            // Skip `apply-al` for a disk that stays attached, because the node is using its activity log.
            let stays = matches!(&**request, Request::Attach { .. })
                && instead.as_ref().is_some_and(|steps| !steps.iter().any(is_detach));
            if stays && matches!(left.last(), Some(Planned { step: Step::Meta(_), .. })) {
                left.pop();
            }
            if let Some(steps) = &mut instead
                && steps.iter().any(is_detach)
            {
                // Detach before the new disk's activity log is applied.
                let log = left.pop_if(|last| matches!(last.step, Step::Meta(_)));
                left.append(steps);
                left.extend(log);
                instead = None;
            }
            match instead {
                Some(steps) => left.extend(steps),
                None => left.push(planned),
            }
        }
        left
    }

    fn resource(&self, name: &str, wanted: &ResourceOptions) -> Option<Vec<Planned>> {
        let (_, options) = self.kept.resources().find(|(kept, _)| *kept == name)?;
        if options == wanted {
            return Some(Vec::new());
        }
        let request = |changes| Request::ResourceOptions { resource: name.to_owned(), changes };
        Some(vec![change(&["resource-options", name], wanted.beside(&ResourceOptions::default()), request)])
    }

    fn disk(&self, minor: u32, wanted: &Request) -> Option<Vec<Planned>> {
        let Request::Attach { disk, meta_disk, options, .. } = wanted else { return None };
        let number = minor.to_string();
        let (own, own_meta, own_options) = self.kept.disk(minor)?;
        if (own, own_meta) != (disk.as_str(), meta_disk) {
            return Some(vec![node(&["detach", &number], Request::Detach { minor, force: false })]);
        }
        let mut steps = Vec::new();
        if own_options.size_sectors != options.size_sectors {
            let size = format!("--size={}", options.size_sectors);
            let action = Action::Resize {
                size_sectors: options.size_sectors,
                assume_peer_has_space: false,
                assume_clean: false,
            };
            steps.push(node(&["resize", &number, &size], Request::Device { minor, action }));
        }
        let counts = |(spec, _): &(&'static Spec, String)| !AT_ATTACH.contains(&spec.name);
        if options.beside(own_options).iter().any(counts) {
            let settings = options.beside(&DiskOptions::default()).into_iter().filter(counts).collect();
            let request = |changes| Request::DiskOptions { minor, changes };
            steps.push(change(&["disk-options", &number], settings, request));
        }
        Some(steps)
    }

    fn connection(&self, name: &str, wanted: &Request) -> Option<Vec<Planned>> {
        let Request::Connect { local, peer, options, .. } = wanted else { return None };
        let own = self.kept.connection(name)?;
        if (own.local, own.peer) != (local, peer) {
            let (near, far) = (end(own.local), end(own.peer));
            let request =
                Request::Disconnect { local: own.local.clone(), peer: own.peer.clone(), force: false };
            // Disconnect, then connect with the new addresses.
            let connect = Step::ask(words_of(name, wanted), wanted.clone()).into();
            return Some(vec![node(&["disconnect", &near, &far], request), connect]);
        }
        let running = self.running.iter().find(|resource| resource.name == name);
        if running.is_none_or(|resource| resource.connection_state() == ConnectionState::StandAlone) {
            return None;
        }
        // Reapply the options if two primaries were allowed for a migration: that allowance ends, or becomes permanent if the
        // file has it.
        if own.options == options && !self.kept.loans.contains_key(name) {
            return Some(Vec::new());
        }
        let request = |changes| Request::NetOptions { local: local.clone(), peer: peer.clone(), changes };
        let settings = options.beside(&NetOptions::default());
        Some(vec![change(&["net-options", &end(local), &end(peer)], settings, request)])
    }

    /// Steps that remove a resource's devices that are no longer in the configuration.
    pub fn too_many(&self, job: &Job<'_>, one: &Chosen<'_>) -> Vec<Planned> {
        // If the user named a volume, leave the others alone.
        if one.volumes.len() != one.me.volumes.len()
            || job.arguments.names.iter().any(|name| name.contains('/'))
        {
            return Vec::new();
        }
        let is_gone = |minor: u32| !one.me.volumes.iter().any(|v| v.device.minor == minor);
        let volumes = self.kept.volumes(&one.resource.name);
        let gone = volumes.iter().filter(|v| is_gone(v.minor));
        gone.flat_map(|v| {
            let number = v.minor.to_string();
            [
                node(&["detach", &number], Request::Detach { minor: v.minor, force: false }),
                node(&["del-minor", &number], Request::DelMinor { minor: v.minor }),
            ]
        })
        .collect()
    }
}

fn is_detach(planned: &Planned) -> bool {
    matches!(&planned.step, Step::Node(_, request) if matches!(**request, Request::Detach { .. }))
}

fn words_of(name: &str, request: &Request) -> Vec<String> {
    let Request::Connect { local, peer, options, .. } = request else { return Vec::new() };
    let head = ["connect".to_owned(), name.to_owned(), end(local), end(peer)];
    let settings = options.beside(&NetOptions::default());
    head.into_iter().chain(settings.iter().map(|(spec, value)| format!("--{}={value}", spec.name))).collect()
}
