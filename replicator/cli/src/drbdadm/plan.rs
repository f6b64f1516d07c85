//! Translates a command into drbdsetup and drbdmeta calls, each with its command line and its request to the node.

use replicator_formats::conf::options::{
    DiskOptions, Fencing, InvalidOptionValue, NetOptions, OptionSection, ResourceOptions,
};
use replicator_formats::conf::request::{DeviceAction, OptionChanges, ReplicatorRequest};
use replicator_formats::conf::{
    HostAddress, HostSection, MetaDisk, ResourceSection, Setting, Settings, TransportFamily, VolumeSection,
};
use tool::ExitError;

use super::DrbdadmContext;
use super::selection::SelectedResource;
use crate::wait::PeerWaitOptions;

/// One step of a command. Steps run in order.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum CommandStep {
    /// Sends a request to the node. The strings are the arguments of the equivalent drbdsetup call.
    Node(Vec<String>, Box<ReplicatorRequest>),
    /// Waits for the peer. The strings are the arguments of the equivalent drbdsetup call.
    Wait(Vec<String>, PeerWaitOptions),
    /// Runs drbdmeta on the disk.
    Meta(Vec<String>),
    /// Records the size of the device's disk. The strings are the arguments of the equivalent drbdsetup call.
    RecordSize(Vec<String>, u32),
    /// Prints text.
    Print(String),
    /// Reports that the peer cannot be determined. The following steps still run.
    Missing(String),
}

impl CommandStep {
    pub fn node_request(args: Vec<String>, request: ReplicatorRequest) -> CommandStep {
        CommandStep::Node(args, Box::new(request))
    }
}

impl CommandStep {
    /// Whether no other step depends on this one. This is true for queries and for `down`.
    pub fn is_independent_step(&self) -> bool {
        let CommandStep::Node(_, request) = self else { return false };
        match &**request {
            ReplicatorRequest::Status { .. } | ReplicatorRequest::Down { .. } => true,
            ReplicatorRequest::Device { action, .. } => matches!(
                action,
                DeviceAction::Role
                    | DeviceAction::ConnectionState
                    | DeviceAction::DiskState
                    | DeviceAction::ShStatus
                    | DeviceAction::GetGi
                    | DeviceAction::ShowGi
            ),
            _ => false,
        }
    }

    /// The device that the step affects.
    pub fn minor(&self) -> Option<u32> {
        match self {
            CommandStep::Meta(args) => args.first()?.parse().ok(),
            CommandStep::Node(_, request) => match **request {
                ReplicatorRequest::NewMinor { minor, .. }
                | ReplicatorRequest::Attach { minor, .. }
                | ReplicatorRequest::DiskOptions { minor, .. }
                | ReplicatorRequest::Detach { minor, .. }
                | ReplicatorRequest::DelMinor { minor, .. }
                | ReplicatorRequest::Device { minor, .. } => Some(minor),
                _ => None,
            },
            _ => None,
        }
    }

    /// The resource that the step creates, extends or connects.
    pub fn resource(&self) -> Option<&str> {
        let CommandStep::Node(_, request) = self else { return None };
        match &**request {
            ReplicatorRequest::NewResource { resource, .. }
            | ReplicatorRequest::AutoPromote { resource, .. }
            | ReplicatorRequest::NewMinor { resource, .. }
            | ReplicatorRequest::Connect { resource, .. } => Some(resource),
            _ => None,
        }
    }

    /// The arguments of the equivalent program call.
    pub fn args(&self) -> &[String] {
        match self {
            CommandStep::Node(args, _)
            | CommandStep::Wait(args, _)
            | CommandStep::RecordSize(args, _)
            | CommandStep::Meta(args) => args,
            CommandStep::Print(_) | CommandStep::Missing(_) => &[],
        }
    }
}

/// A step, with a fallback in case the node cannot perform it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PlannedStep {
    pub step: CommandStep,
    pub fallback: Option<CommandStep>,
}

impl From<CommandStep> for PlannedStep {
    fn from(step: CommandStep) -> PlannedStep {
        PlannedStep { step, fallback: None }
    }
}

impl DrbdadmContext<'_> {
    /// Plans the command's steps for `selection`.
    pub fn plan(&self, selection: &[SelectedResource<'_>]) -> Result<Vec<PlannedStep>, ExitError> {
        let mut steps: Vec<PlannedStep> = Vec::new();
        match self.command.name {
            "up" | "adjust" | "adjust-with-progress" => {
                let selection = || selection.iter().filter(|selected| !selected.volumes.is_empty());
                for selected in selection() {
                    steps.push(self.new_resource(selected.resource)?.into());
                    steps.extend(self.auto_promote(selected.resource));
                    steps.extend(
                        selected.volumes.iter().map(|volume| new_minor(selected.resource, volume).into()),
                    );
                }

                for selected in selection() {
                    steps.extend(self.attach(selected)?);
                }

                for selected in selection() {
                    steps.push(self.connection(selected, "connect")?.into());
                }
            }
            "status" => {
                let args = |name: &str| self.with_backend_options(["status".to_owned(), name.to_owned()]);
                let status_step = |name: &String| {
                    CommandStep::node_request(
                        args(name),
                        ReplicatorRequest::Status { resource: Some(name.clone()) },
                    )
                };

                steps.extend(selection.iter().map(|selected| status_step(&selected.resource.name).into()));
            }
            "sh-b-pri" => {
                for selected in selection.iter().filter(|selected| {
                    becomes_primary(self.configuration, selected.resource, selected.local_host)
                }) {
                    let action = |volume: &&VolumeSection| {
                        self.device("primary", volume, DeviceAction::Primary { force: false })
                    };
                    steps.extend(selected.volumes.iter().map(|volume| action(volume).into()));
                }
            }
            "sh-status" => {
                for selected in selection.iter() {
                    steps.extend(self.sh_status(selected));
                }
            }
            _ => {
                for selected in selection {
                    steps.extend(self.resource_steps(selected)?);
                }
            }
        }

        Ok(steps)
    }

    fn resource_steps(&self, selected: &SelectedResource<'_>) -> Result<Vec<PlannedStep>, ExitError> {
        let resource = selected.resource.name.clone();
        Ok(match self.command.name {
            "new-resource" => {
                let create = self.new_resource(selected.resource)?.into();
                std::iter::once(create).chain(self.auto_promote(selected.resource)).collect()
            }
            "new-minor" | "sh-new-minor" => {
                selected.volumes.iter().map(|volume| new_minor(selected.resource, volume).into()).collect()
            }
            "attach" => self.attach(selected)?,
            "connect" | "disconnect" | "net-options" => {
                vec![self.connection(selected, self.command.name)?.into()]
            }
            "down" => {
                let args = self.with_backend_options(["down".to_owned(), resource.clone()]);
                vec![CommandStep::node_request(args, ReplicatorRequest::Down { resource }).into()]
            }
            "resource-options" => {
                let args = self.with_backend_options(["resource-options".to_owned(), resource.clone()]);
                let changes = self.changes(OptionSection::Options)?;
                vec![
                    CommandStep::node_request(args, ReplicatorRequest::ResourceOptions { resource, changes })
                        .into(),
                ]
            }
            _ => {
                let mut steps = Vec::new();
                for volume in &selected.volumes {
                    steps.extend(self.volume_steps(selected, volume)?);
                }
                steps
            }
        })
    }

    /// Plans the commands that act on a device or its metadata.
    fn volume_steps(
        &self,
        selected: &SelectedResource<'_>,
        volume: &VolumeSection,
    ) -> Result<Vec<PlannedStep>, ExitError> {
        let name = self.command.name;
        let device_steps = |action| vec![PlannedStep::from(self.device(name, volume, action))];
        let or_meta = |action| {
            let fallback = Some(CommandStep::Meta(self.meta(volume, name)));
            vec![PlannedStep { step: self.device(name, volume, action), fallback }]
        };

        Ok(match name {
            "create-md" | "convert-md" | "dump-md" | "wipe-md" | "apply-al" | "set-gi" => {
                vec![CommandStep::Meta(self.meta(volume, name)).into()]
            }
            "detach" => {
                let args = self.with_backend_options([name.to_owned(), volume.device.minor.to_string()]);
                let request =
                    ReplicatorRequest::Detach { minor: volume.device.minor, force: self.has("force") };
                vec![CommandStep::node_request(args, request).into()]
            }
            "disk-options" => {
                let args = self.with_backend_options([name.to_owned(), volume.device.minor.to_string()]);
                let mut changes = self.changes(OptionSection::Disk)?;

                if self.configuration.quorum(selected.resource).is_some() {
                    // Keep the policy that provides the quorum, even with `--set-defaults`.
                    changes.settings.insert(0, ("fencing".into(), Fencing::ResourceAndStonith.word().into()));
                }

                vec![
                    CommandStep::node_request(
                        args,
                        ReplicatorRequest::DiskOptions { minor: volume.device.minor, changes },
                    )
                    .into(),
                ]
            }
            "primary" => device_steps(DeviceAction::Primary {
                force: self.has("force") || self.has("overwrite-data-of-peer"),
            }),
            "secondary" => device_steps(DeviceAction::Secondary),
            "invalidate" => or_meta(DeviceAction::Invalidate),
            "invalidate-remote" => device_steps(DeviceAction::InvalidateRemote),
            "outdate" => or_meta(DeviceAction::Outdate),
            "resize" | "check-resize" => self.resize(selected, volume)?,
            "verify" => device_steps(DeviceAction::Verify {
                start_sector: self.sectors("start")?,
                stop_sector: self.sectors("stop")?,
            }),
            "pause-sync" => device_steps(DeviceAction::PauseSync),
            "resume-sync" => device_steps(DeviceAction::ResumeSync),
            "suspend-io" => device_steps(DeviceAction::SuspendIo),
            "resume-io" => device_steps(DeviceAction::ResumeIo),
            "new-current-uuid" => {
                device_steps(DeviceAction::NewCurrentUuid { clear_bitmap: self.has("clear-bitmap") })
            }
            "role" => device_steps(DeviceAction::Role),
            "cstate" => device_steps(DeviceAction::ConnectionState),
            "dstate" => or_meta(DeviceAction::DiskState),
            "show-gi" => or_meta(DeviceAction::ShowGi),
            "get-gi" => or_meta(DeviceAction::GetGi),
            "wait-connect" | "wait-con-int" | "wait-sync" => vec![self.wait(selected, volume)?.into()],
            _ => {
                return Err(format!(
                    "{name} is not supported: DRBD Proxy is a separate product; manage it with drbd-proxy-ctl"
                )
                .into());
            }
        })
    }

    /// Plans the resize of a device, and the update of its recorded size.
    fn resize(
        &self,
        selected: &SelectedResource<'_>,
        volume: &VolumeSection,
    ) -> Result<Vec<PlannedStep>, ExitError> {
        let find_local_host = |resource: &ResourceSection| self.node.host(resource).cloned();
        let mut file_settings = self.configuration.disk_settings(selected.resource, volume, &find_local_host);
        file_settings.retain(|setting| setting.option.name == "size");

        let wanted =
            self.configuration.disk_options(selected.resource, volume, &find_local_host).size_sectors;
        let size_sectors = if self.has("size") { self.sectors("size")? } else { wanted };

        let resize = DeviceAction::Resize {
            size_sectors,
            assume_peer_has_space: self.has("assume-peer-has-space"),
            assume_clean: self.has("assume-clean"),
        };

        let minor = volume.device.minor;
        let check = vec!["check-resize".to_owned(), minor.to_string()];
        let args =
            ["resize".to_owned(), minor.to_string()].into_iter().chain(settings_to_args(&file_settings));

        Ok(vec![
            CommandStep::node_request(
                self.with_backend_options(args),
                ReplicatorRequest::Device { minor, action: resize },
            )
            .into(),
            CommandStep::RecordSize(check, volume.device.minor).into(),
        ])
    }

    /// Appends the backend options from the command line to `args`.
    fn with_backend_options(&self, args: impl IntoIterator<Item = String>) -> Vec<String> {
        args.into_iter().chain(self.arguments.backend.iter().cloned()).collect()
    }

    /// The value of a command-line option; empty if it was given without one.
    fn option_value(&self, name: &str) -> Option<&str> {
        self.arguments.backend.iter().rev().find_map(|word| {
            let (option_name, value) =
                word.strip_prefix("--")?.split_once('=').unwrap_or((word.strip_prefix("--")?, ""));
            (option_name == name).then_some(value)
        })
    }

    fn has(&self, name: &str) -> bool {
        self.option_value(name).is_some_and(|value| value != "no")
    }

    fn sectors(&self, name: &str) -> Result<u64, ExitError> {
        use replicator_formats::conf::options::{OptionUnit, number};

        let Some(text) = self.option_value(name) else { return Ok(0) };
        number(text, OptionUnit::Sectors).ok_or_else(|| {
            format!("invalid value \"{text}\" for --{name}: expected a size such as 10G").into()
        })
    }

    /// The command-line options that belong to `section`.
    fn changes(&self, section: OptionSection) -> Result<OptionChanges, ExitError> {
        let mut settings = Vec::new();
        for word in &self.arguments.backend {
            let Some(option) = word.strip_prefix("--") else { continue };
            let (name, value) = option.split_once('=').unwrap_or((option, "yes"));
            if let Some(spec) = section.option(name) {
                settings.push((spec.name.to_owned(), value.to_owned()));
            }
        }

        let mut check = (ResourceOptions::default(), NetOptions::default(), DiskOptions::default());
        set(&settings, |name, value| match section {
            OptionSection::Options => check.0.set(name, value),
            OptionSection::Net => check.1.set(name, value),
            _ => check.2.set(name, value),
        })?;

        Ok(OptionChanges { set_defaults: self.has("set-defaults"), settings })
    }

    fn device(&self, name: &str, volume: &VolumeSection, action: DeviceAction) -> CommandStep {
        let minor = volume.device.minor;
        CommandStep::node_request(
            self.with_backend_options([name.to_owned(), minor.to_string()]),
            ReplicatorRequest::Device { minor, action },
        )
    }

    fn new_resource(&self, resource: &ResourceSection) -> Result<CommandStep, ExitError> {
        let mut settings = self.configuration.settings(resource, OptionSection::Options);
        settings.retain(|setting| !setting.option.is_drbd9_only());

        let mut options = self.configuration.resource_options(resource);
        set(&self.changes(OptionSection::Options)?.settings, |name, value| options.set(name, value))?;

        let head = ["new-resource".to_owned(), resource.name.clone()];
        let args = self.with_backend_options(head.into_iter().chain(settings_to_args(&settings)));
        Ok(CommandStep::node_request(
            args,
            ReplicatorRequest::NewResource { resource: resource.name.clone(), options },
        ))
    }

    /// The step that turns `auto-promote` on. For `adjust`, it may also turn the option off.
    fn auto_promote(&self, resource: &ResourceSection) -> Option<PlannedStep> {
        let timeout_tenths = self.configuration.auto_promote_timeout(resource);
        let options = match timeout_tenths {
            Some(tenths) => vec!["--auto-promote=yes".to_owned(), format!("--auto-promote-timeout={tenths}")],
            None if self.command.name.starts_with("adjust") => vec!["--auto-promote=no".to_owned()],
            None => return None,
        };

        let args =
            ["resource-options".to_owned(), resource.name.clone()].into_iter().chain(options).collect();
        let request = ReplicatorRequest::AutoPromote { resource: resource.name.clone(), timeout_tenths };
        Some(CommandStep::node_request(args, request).into())
    }

    fn attach(&self, selected: &SelectedResource<'_>) -> Result<Vec<PlannedStep>, ExitError> {
        let find_local_host = |resource: &ResourceSection| self.node.host(resource).cloned();
        let mut steps = Vec::new();

        for volume in &selected.volumes {
            let volume = &self.protected_volume(selected.resource, volume);
            let settings = self.configuration.disk_settings(selected.resource, volume, &find_local_host);
            let mut options = self.configuration.disk_options(selected.resource, volume, &find_local_host);
            set(&self.changes(OptionSection::Disk)?.settings, |name, value| options.set(name, value))?;

            let VolumeSection { disk, meta_disk, .. } = volume;
            let minor = volume.device.minor;
            let (meta, index) = match meta_disk {
                MetaDisk::Internal => (disk, "internal".to_owned()),
                MetaDisk::Dedicated(disk) => (disk, "flexible".to_owned()),
                MetaDisk::Indexed(disk, index) => (disk, index.to_string()),
            };

            let head = ["attach".to_owned(), minor.to_string(), disk.clone(), meta.clone(), index];
            let args = self.with_backend_options(head.into_iter().chain(settings_to_args(&settings)));
            let request = ReplicatorRequest::Attach {
                minor,
                disk: disk.clone(),
                meta_disk: meta_disk.clone(),
                options,
            };

            steps.push(CommandStep::Meta(self.meta(volume, "apply-al")).into());
            steps.push(CommandStep::node_request(args, request).into());
        }

        Ok(steps)
    }

    /// The drbdmeta arguments: `MINOR v08 DISK LOCATION COMMAND`.
    fn meta(&self, volume: &VolumeSection, command: &str) -> Vec<String> {
        let (disk, index) = match &volume.meta_disk {
            MetaDisk::Internal => (&volume.disk, "internal".to_owned()),
            MetaDisk::Dedicated(disk) => (disk, "flex-external".to_owned()),
            MetaDisk::Indexed(disk, index) => (disk, index.to_string()),
        };

        let minor = volume.device.minor.to_string();
        self.with_backend_options([minor, "v08".to_owned(), disk.clone(), index, command.to_owned()])
    }

    fn connection(&self, selected: &SelectedResource<'_>, name: &str) -> Result<CommandStep, ExitError> {
        let peer: &HostSection = match self.node.peer(selected.resource, self.arguments.peer.as_deref()) {
            Ok(peer) => peer,
            Err(e) => return Ok(CommandStep::Missing(format!("{}: {e}", selected.resource.location))),
        };

        let resource = selected.resource.name.clone();

        // If a proxy is configured, connect to the proxy instead of the peer.
        let proxy = selected.local_host.proxy.as_ref().map(|proxy| proxy.inside.clone());
        let local = selected.local_host.address.clone();
        let peer = proxy.unwrap_or_else(|| peer.address.clone());
        let ends = [format_endpoint(&local), format_endpoint(&peer)];
        let head = |args: &[&str]| args.iter().map(|word| (*word).to_owned()).chain(ends).collect::<Vec<_>>();

        Ok(match name {
            "disconnect" => {
                let request = ReplicatorRequest::Disconnect { local, peer, force: self.has("force") };
                CommandStep::node_request(self.with_backend_options(head(&[name])), request)
            }
            "net-options" => {
                let changes = self.changes(OptionSection::Net)?;
                CommandStep::node_request(
                    self.with_backend_options(head(&[name])),
                    ReplicatorRequest::NetOptions { local, peer, changes },
                )
            }
            _ => {
                let settings = self.configuration.net_settings(selected.resource, selected.local_host);
                let mut options = self.configuration.net_options(selected.resource, selected.local_host);
                set(&self.changes(OptionSection::Net)?.settings, |name, value| options.set(name, value))?;

                let args = head(&["connect", &resource]).into_iter().chain(settings_to_args(&settings));
                let discard_my_data = self.has("discard-my-data");
                let tentative = self.has("tentative");
                let request =
                    ReplicatorRequest::Connect { resource, local, peer, options, discard_my_data, tentative };

                CommandStep::node_request(self.with_backend_options(args), request)
            }
        })
    }

    fn wait(
        &self,
        selected: &SelectedResource<'_>,
        volume: &VolumeSection,
    ) -> Result<CommandStep, ExitError> {
        let settings = self.configuration.settings(selected.resource, OptionSection::Startup);
        let mut options = self.configuration.startup_options(selected.resource);
        set(&self.changes(OptionSection::Startup)?.settings, |name, value| options.set(name, value))?;

        let minor = volume.device.minor;
        let wait = PeerWaitOptions {
            minor,
            sync: self.command.name == "wait-sync",
            default_timeout: options.wfc_timeout_seconds,
            degraded: options.degr_wfc_timeout_seconds,
            outdated: options.outdated_wfc_timeout_seconds,
            after_split_brain: options.wait_after_sb,
        };

        let head = [if wait.sync { "wait-sync" } else { "wait-connect" }.to_owned(), minor.to_string()];
        Ok(CommandStep::Wait(
            self.with_backend_options(head.into_iter().chain(settings_to_args(&settings))),
            wait,
        ))
    }

    fn sh_status(&self, selected: &SelectedResource<'_>) -> Vec<PlannedStep> {
        let location = &selected.resource.location;
        let mut text = format!(
            "_conf_res_name={}\n_conf_file_line={location}\n\n",
            quoted_for_shell(&selected.resource.name)
        );

        let (lower, device, minor) = match &selected.local_host.identity {
            replicator_formats::conf::HostIdentity::Stacked { lower, .. } => {
                let below = self
                    .configuration
                    .resource(lower)
                    .and_then(|r| self.node.host(r))
                    .and_then(|h| h.volumes.first());

                let minor = below.map_or(String::new(), |volume| volume.device.minor.to_string());
                (lower.clone(), below.map_or(String::new(), |volume| volume.device.path()), minor)
            }
            _ => Default::default(),
        };

        text += &format!("_stacked_on={lower}\n_stacked_on_device={device}\n_stacked_on_minor={minor}\n");
        let mut steps = vec![CommandStep::Print(text).into()];

        for volume in &selected.volumes {
            steps.push(CommandStep::Print(format!("_conf_volume={}\n", volume.number)).into());
            steps.push(self.device("sh-status", volume, DeviceAction::ShStatus).into());
        }
        steps
    }
}

fn new_minor(resource: &ResourceSection, volume: &VolumeSection) -> CommandStep {
    let minor = volume.device.minor;
    let volume = volume.number;
    let resource = resource.name.clone();
    let args = vec!["new-minor".to_owned(), resource.clone(), minor.to_string(), volume.to_string()];

    CommandStep::node_request(args, ReplicatorRequest::NewMinor { resource, minor, volume })
}

/// Formats an address for drbdsetup, as in `ipv4:10.0.0.1:7789`.
pub(super) fn format_endpoint(address: &HostAddress) -> String {
    let HostAddress { family, ip, port } = address;
    match family {
        TransportFamily::Ipv6 => format!("ipv6:[{ip}]:{port}"),
        _ => format!("{}:{ip}:{port}", family.name()),
    }
}

fn settings_to_args(settings: &Settings) -> impl Iterator<Item = String> + '_ {
    settings.iter().map(|Setting { option, value, .. }| format!("--{}={value}", option.name))
}

fn set(
    settings: &[(String, String)],
    mut set: impl FnMut(&str, &str) -> Result<(), InvalidOptionValue>,
) -> Result<(), ExitError> {
    for (name, value) in settings {
        set(name, value).map_err(|e| format!("invalid value for --{name}: {e}"))?;
    }
    Ok(())
}

/// Escapes a word for the shell.
pub(super) fn quoted_for_shell(word: &str) -> String {
    let mut out = String::with_capacity(word.len());
    for c in word.chars() {
        if c.is_whitespace() || "'\"\\$&;|<>()*?[]{}~#`!^,".contains(c) {
            out.push('\\');
        }
        out.push(c);
    }

    out
}

pub(crate) fn becomes_primary(
    conf: &replicator_formats::conf::Configuration,
    resource: &ResourceSection,
    host: &HostSection,
) -> bool {
    let own = &resource.sections.become_primary_on;
    let names =
        conf.common.as_ref().filter(|_| own.is_empty()).map_or(own, |common| &common.become_primary_on);

    names.iter().any(|name| name == "both" || host.matches_name(name))
}
