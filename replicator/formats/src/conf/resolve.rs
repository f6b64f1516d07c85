//! Computes effective options. A volume overrides its resource, which overrides `common`.

use crate::conf::model::{
    Configuration, HostIdentity, HostSection, ResourceSection, Setting, Settings, VolumeSection,
};
use crate::conf::options::{DiskOptions, NetOptions, OptionSection, ResourceOptions, StartupOptions};

/// Copies the options that `settings` lacks from `from`. As in DRBD, each inherited option is prepended.
pub(crate) fn inherit(settings: &mut Settings, from: &[Setting]) {
    let mut all: Vec<&Setting> = Vec::new();
    for setting in from {
        let is_same_option = |other: &Setting| other.option.name == setting.option.name;
        if !settings.iter().any(is_same_option) && !all.iter().any(|other| is_same_option(other)) {
            all.push(setting);
        }
    }

    if !all.is_empty() {
        settings.splice(0..0, all.into_iter().rev().cloned());
    }
}

/// Sets the options of `new` in `settings`, replacing their earlier values.
pub(crate) fn overwrite(settings: &mut Settings, new: &[Setting]) {
    settings.retain(|old| new.iter().all(|setting| setting.option != old.option));
    settings.extend_from_slice(new);
}

impl Configuration {
    /// Looks up a resource by name.
    pub fn resource(&self, name: &str) -> Option<&ResourceSection> {
        self.resources.iter().find(|resource| resource.name == name)
    }

    /// A resource's effective options in one section. If an option appears twice, the last one applies.
    pub fn settings(&self, resource: &ResourceSection, section: OptionSection) -> Settings {
        let mut settings = resource.sections.of(section).clone();
        if let Some(common) = &self.common {
            inherit(&mut settings, common.of(section));
        }
        settings
    }

    /// The effective `net` options on `host`. `discard-node-NAME` becomes `discard-local` or `discard-remote`.
    pub fn net_settings(&self, resource: &ResourceSection, host: &HostSection) -> Settings {
        let mut settings = self.settings(resource, OptionSection::Net);
        for setting in &mut settings {
            if let Some(name) = setting.value.strip_prefix("discard-node-") {
                setting.value =
                    if host.matches_name(name) { "discard-local" } else { "discard-remote" }.to_owned();
            }
        }

        settings
    }

    /// A volume's effective `disk` options. `resync-after` is resolved to a minor number, using `find_local_host` to find
    /// this host's section in the other resource.
    pub fn disk_settings(
        &self,
        resource: &ResourceSection,
        volume: &VolumeSection,
        find_local_host: &dyn Fn(&ResourceSection) -> Option<HostSection>,
    ) -> Settings {
        let mut settings = volume.disk_options.clone();
        inherit(&mut settings, &self.settings(resource, OptionSection::Disk));
        settings.retain_mut(|setting| {
            if setting.option.name != "resync-after" {
                return true;
            }

            let minor = self.minor(&setting.value, find_local_host);
            setting.value = minor.map_or(String::new(), |minor| minor.to_string());
            minor.is_some()
        });
        settings
    }

    /// The minor number that `RESOURCE` or `RESOURCE/VOLUME` has on this host.
    fn minor(
        &self,
        name: &str,
        find_local_host: &dyn Fn(&ResourceSection) -> Option<HostSection>,
    ) -> Option<u32> {
        let (resource, number) = self.volume_name(name)?;
        let host = find_local_host(resource)?;
        let volume =
            host.volumes.iter().find(|volume| number.is_none_or(|number| volume.number == number))?;

        Some(volume.device.minor)
    }

    /// Resolves `RESOURCE` or `RESOURCE/VOLUME` to the resource and, if given, the volume number.
    pub fn volume_name(&self, name: &str) -> Option<(&ResourceSection, Option<u16>)> {
        if let Some(resource) = self.resource(name) {
            return Some((resource, None));
        }

        let (resource, number) = name.rsplit_once('/')?;
        Some((self.resource(resource)?, Some(number.parse().ok()?)))
    }

    /// The typed options of a resource's `options` section.
    pub fn resource_options(&self, resource: &ResourceSection) -> ResourceOptions {
        let mut options = ResourceOptions::default();
        apply(&self.settings(resource, OptionSection::Options), |name, value| options.set(name, value));
        options
    }

    /// The typed `startup` options of a resource.
    pub fn startup_options(&self, resource: &ResourceSection) -> StartupOptions {
        let mut options = StartupOptions::default();
        apply(&self.settings(resource, OptionSection::Startup), |name, value| options.set(name, value));
        options
    }

    /// The typed `net` options of a resource on `host`.
    pub fn net_options(&self, resource: &ResourceSection, host: &HostSection) -> NetOptions {
        let mut options = NetOptions::default();
        apply(&self.net_settings(resource, host), |name, value| options.set(name, value));
        options
    }

    /// The typed `disk` options of a volume; see [`Configuration::disk_settings`].
    pub fn disk_options(
        &self,
        resource: &ResourceSection,
        volume: &VolumeSection,
        find_local_host: &dyn Fn(&ResourceSection) -> Option<HostSection>,
    ) -> DiskOptions {
        let mut options = DiskOptions::default();
        apply(&self.disk_settings(resource, volume, find_local_host), |name, value| options.set(name, value));
        options
    }

    /// The command line of a handler.
    pub fn handler(&self, resource: &ResourceSection, name: &str) -> Option<String> {
        let settings = self.settings(resource, OptionSection::Handlers);
        settings.into_iter().rfind(|setting| setting.option.name == name).map(|setting| setting.value)
    }
}

/// Calls `set` for each setting. Ignores errors, because all values were validated during parsing.
fn apply<E>(settings: &[Setting], mut set: impl FnMut(&str, &str) -> Result<(), E>) {
    for setting in settings {
        let _ = set(setting.option.name, &setting.value);
    }
}

impl HostSection {
    /// Whether this section is for the host `name`. A floating section matches its IP address.
    pub fn matches_name(&self, name: &str) -> bool {
        match &self.identity {
            HostIdentity::Names(names) | HostIdentity::Stacked { names, .. } => {
                names.iter().any(|host_name| host_name == name)
            }
            HostIdentity::Address => self.address.ip == name,
        }
    }
}
