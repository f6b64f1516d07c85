//! Computes effective options. A volume overrides its resource, which overrides `common`.

use crate::model::{
    Configuration, HostIdentity, HostSection, ResourceSection, Setting, Settings, VolumeSection,
};
use crate::options::{DiskOptions, NetOptions, OptionSection, ResourceOptions, StartupOptions};

/// Inherits the options that `own` does not set. As in DRBD, each inherited option is prepended.
pub(crate) fn inherit(own: &mut Settings, from: &[Setting]) {
    let mut all: Vec<&Setting> = Vec::new();
    for setting in from {
        let is_same_option = |other: &Setting| other.option.name == setting.option.name;
        if !own.iter().any(is_same_option) && !all.iter().any(|other| is_same_option(other)) {
            all.push(setting);
        }
    }
    if !all.is_empty() {
        own.splice(0..0, all.into_iter().rev().cloned());
    }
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

    /// The effective `net` options on the host `me`. `discard-node-NAME` becomes `discard-local` or `discard-remote`.
    pub fn net_settings(&self, resource: &ResourceSection, me: &HostSection) -> Settings {
        let mut settings = self.settings(resource, OptionSection::Net);
        for setting in &mut settings {
            if let Some(name) = setting.value.strip_prefix("discard-node-") {
                setting.value =
                    if me.matches_name(name) { "discard-local" } else { "discard-remote" }.to_owned();
            }
        }
        settings
    }

    /// A volume's effective `disk` options. `resync-after` is resolved to a minor number, using `me` to find this host in a
    /// resource.
    pub fn disk_settings(
        &self,
        resource: &ResourceSection,
        volume: &VolumeSection,
        me: &dyn Fn(&ResourceSection) -> Option<HostSection>,
    ) -> Settings {
        let mut settings = volume.disk_options.clone();
        inherit(&mut settings, &self.settings(resource, OptionSection::Disk));
        settings.retain_mut(|setting| {
            if setting.option.name != "resync-after" {
                return true;
            }
            let minor = self.minor(&setting.value, me);
            setting.value = minor.map_or(String::new(), |minor| minor.to_string());
            minor.is_some()
        });
        settings
    }

    /// The minor number that `RESOURCE` or `RESOURCE/VOLUME` has on a node.
    fn minor(&self, name: &str, me: &dyn Fn(&ResourceSection) -> Option<HostSection>) -> Option<u32> {
        let (resource, number) = self.volume_name(name)?;
        let host = me(resource)?;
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

    /// `options` of a resource.
    pub fn resource_options(&self, resource: &ResourceSection) -> ResourceOptions {
        let mut options = ResourceOptions::default();
        apply(&self.settings(resource, OptionSection::Options), |name, value| options.set(name, value));
        options
    }

    /// `startup` of a resource.
    pub fn startup_options(&self, resource: &ResourceSection) -> StartupOptions {
        let mut options = StartupOptions::default();
        apply(&self.settings(resource, OptionSection::Startup), |name, value| options.set(name, value));
        options
    }

    /// `net` of a resource, as the node `me` sees it.
    pub fn net_options(&self, resource: &ResourceSection, me: &HostSection) -> NetOptions {
        let mut options = NetOptions::default();
        apply(&self.net_settings(resource, me), |name, value| options.set(name, value));
        options
    }

    /// `disk` of a volume; see [`Configuration::disk_settings`].
    pub fn disk_options(
        &self,
        resource: &ResourceSection,
        volume: &VolumeSection,
        me: &dyn Fn(&ResourceSection) -> Option<HostSection>,
    ) -> DiskOptions {
        let mut options = DiskOptions::default();
        apply(&self.disk_settings(resource, volume, me), |name, value| options.set(name, value));
        options
    }

    /// The command line of a handler.
    pub fn handler(&self, resource: &ResourceSection, name: &str) -> Option<String> {
        let settings = self.settings(resource, OptionSection::Handlers);
        settings.into_iter().rfind(|setting| setting.option.name == name).map(|setting| setting.value)
    }
}

/// Ignores errors, because all values were validated during parsing.
fn apply<E>(settings: &[Setting], mut set: impl FnMut(&str, &str) -> Result<(), E>) {
    for setting in settings {
        let _ = set(setting.option.name, &setting.value);
    }
}

impl HostSection {
    /// Whether one of its names is `name`.
    pub fn matches_name(&self, name: &str) -> bool {
        match &self.identity {
            HostIdentity::Names(names) | HostIdentity::Stacked { names, .. } => {
                names.iter().any(|own| own == name)
            }
            HostIdentity::Address => self.address.ip == name,
        }
    }
}
