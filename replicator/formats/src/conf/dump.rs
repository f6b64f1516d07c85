//! Prints a configuration exactly as `drbdadm dump` does.

use std::fmt::{self, Write};

use crate::conf::grammar::is_word;
use crate::conf::local_host::LocalHost;
use crate::conf::model::{
    Configuration, GlobalSection, HostIdentity, HostProxy, HostSection, MetaDisk, OptionSections,
    ResourceSection, Setting, VolumeSection,
};
use crate::conf::options::OptionSection;

/// The column at which values start, not counting the space before them.
const VALUE_COLUMN: usize = 24;
/// Minimum width of a name on lines whose alignment does not depend on the indentation.
const NAME_WIDTH_MIN: usize = 16;

/// Formats a string for drbd.conf, in quotes if necessary.
pub fn quoted(text: &str) -> String {
    if is_word(text) {
        return text.to_owned();
    }

    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');

    for c in text.chars() {
        if matches!(c, '"' | '\\') {
            out.push('\\');
        }
        out.push(c);
    }

    out.push('"');
    out
}

/// Prints the whole configuration. A comment before each resource says whether the resource is ignored or stacked on `node`.
pub fn dump(configuration: &Configuration, node: &LocalHost<'_>) -> String {
    let mut out = ConfigPrinter::default();
    out.write_line(format_args!("# {}", base::text::escape_unprintable(&configuration.file)));
    out.global(&configuration.global);

    if let Some(common) = &configuration.common {
        out.block(format_args!("common"), |out| out.sections(common));
        out.write_line(format_args!(""));
    }

    for resource in &configuration.resources {
        out.resource(resource, node);
    }
    out.text
}

/// Prints one resource.
pub fn dump_resource(resource: &ResourceSection, node: &LocalHost<'_>) -> String {
    let mut out = ConfigPrinter::default();
    out.resource(resource, node);
    out.text
}

#[derive(Default)]
struct ConfigPrinter {
    text: String,
    indent: usize,
}

impl ConfigPrinter {
    fn write_line(&mut self, line: fmt::Arguments<'_>) {
        let indent = if line.as_str() == Some("") { 0 } else { self.indent };
        let _ = writeln!(self.text, "{:indent$}{line}", "");
    }

    fn block(&mut self, head: fmt::Arguments<'_>, inside: impl FnOnce(&mut Self)) {
        self.write_line(format_args!("{head} {{"));
        self.indent += 4;
        inside(self);
        self.indent -= 4;
        self.write_line(format_args!("}}"));
    }

    /// Prints a name, padded to the value column, and its value.
    fn aligned(&mut self, name: &str, value: fmt::Arguments<'_>) {
        let width = VALUE_COLUMN.saturating_sub(self.indent);
        self.write_line(format_args!("{name:width$} {value};"));
    }

    fn global(&mut self, global: &GlobalSection) {
        let GlobalSection { minor_count, usage_count, .. } = global;
        let refresh = Some(global.dialog_refresh_seconds).filter(|seconds| *seconds != 1);
        if !global.disable_ip_verification
            && minor_count.is_none()
            && usage_count.is_none()
            && refresh.is_none()
        {
            return;
        }

        self.block(format_args!("global"), |out| {
            if global.disable_ip_verification {
                out.write_line(format_args!("disable-ip-verification;"));
            }

            let usage = usage_count.map(|yes| if yes { "yes" } else { "no" });
            let timeout = |seconds: u16, default_seconds: u16| {
                Some(seconds.to_string()).filter(|_| seconds != default_seconds)
            };
            let lines = [
                ("minor-count", minor_count.map(|count| count.to_string())),
                ("dialog-refresh", refresh.map(|seconds| seconds.to_string())),
                ("usage-count", usage.map(str::to_owned)),
                ("cmd-timeout-short", timeout(global.cmd_timeout_short_seconds, 5)),
                ("cmd-timeout-medium", timeout(global.cmd_timeout_medium_seconds, 121)),
                ("cmd-timeout-long", timeout(global.cmd_timeout_long_seconds, 600)),
            ];

            for (name, value) in lines {
                if let Some(value) = value {
                    out.write_line(format_args!("{name} {value};"));
                }
            }
        });

        self.write_line(format_args!(""));
    }

    fn resource(&mut self, resource: &ResourceSection, node: &LocalHost<'_>) {
        let ignored = if node.host(resource).is_some() { "not ignored" } else { "ignored" };
        let stacked = if node.is_stacked(resource) { "stacked" } else { "not stacked" };
        let name = quoted(&resource.name);
        self.write_line(format_args!(
            "# resource {name} on {}: {ignored}, {stacked}",
            base::text::escape_unprintable(node.name)
        ));

        self.write_line(format_args!("# defined at {}", resource.location));
        self.block(format_args!("resource {name}"), |out| {
            for host in resource.hosts.iter() {
                out.host(host);
            }

            for name in &resource.diskless_hosts {
                out.block(format_args!("on {}", quoted(name)), |out| {
                    out.aligned("disk", format_args!("none"));
                });
            }

            out.sections(&resource.sections);
        });

        self.write_line(format_args!(""));
    }

    fn sections(&mut self, sections: &OptionSections) {
        for section in OptionSection::ALL {
            let settings = sections.of(section);
            let names = &sections.become_primary_on;
            let has_other_statements = match section {
                OptionSection::Startup => sections.stacked_timeouts || !names.is_empty(),
                OptionSection::Proxy => !sections.plugins.is_empty(),
                _ => false,
            };
            if settings.is_empty() && !has_other_statements {
                continue;
            }

            self.block(format_args!("{}", section.name()), |out| {
                out.settings(settings);
                if section == OptionSection::Startup {
                    if sections.stacked_timeouts {
                        out.write_line(format_args!("stacked-timeouts;"));
                    }
                    if !names.is_empty() {
                        out.write_line(format_args!("become-primary-on {};", quoted_list(names)));
                    }
                }

                if section == OptionSection::Proxy {
                    out.plugins(&sections.plugins);
                }
            });
        }
    }

    fn settings(&mut self, settings: &[Setting]) {
        for setting in settings {
            self.aligned(setting.option.name, format_args!("{:>3}", quoted(&setting.value)));
        }
    }

    fn plugins(&mut self, plugins: &[String]) {
        if !plugins.is_empty() {
            self.block(format_args!("plugin"), |out| {
                for plugin in plugins.iter() {
                    out.write_line(format_args!("{plugin};"));
                }
            });
        }
    }

    fn host(&mut self, host: &HostSection) {
        let head = match &host.identity {
            HostIdentity::Names(names) => format!("on {}", quoted_list(names)),
            HostIdentity::Address => format!("floating {}", host.address),
            HostIdentity::Stacked { lower, .. } => format!("stacked-on-top-of {}", quoted(lower)),
        };
        self.block(format_args!("{head}"), |out| {
            if let HostIdentity::Stacked { names, .. } = &host.identity {
                out.write_line(format_args!("# on {} ", quoted_list(names)));
            }

            let is_stacked = matches!(host.identity, HostIdentity::Stacked { .. });
            for volume in &host.volumes {
                match host.explicit {
                    true => out.block(format_args!("volume {}", volume.number), |out| {
                        out.volume(volume, is_stacked);
                    }),
                    false => out.volume(volume, is_stacked),
                }
            }

            if host.identity != HostIdentity::Address {
                out.write_line(format_args!("{:NAME_WIDTH_MIN$} {};", "address", host.address));
            }

            if let Some(address) = &host.alternate_link_address {
                out.write_line(format_args!("{:NAME_WIDTH_MIN$} {address};", "alternate-link-address"));
            }

            if let Some(proxy) = &host.proxy {
                out.proxy(proxy);
            }
        });
    }

    fn volume(&mut self, volume: &VolumeSection, is_stacked: bool) {
        if !volume.disk_options.is_empty() {
            self.block(format_args!("disk"), |out| out.settings(&volume.disk_options));
        }

        let name = volume.device.name.as_deref().map_or(String::new(), |name| quoted(name) + " ");
        self.aligned("device", format_args!("{name}minor {}", volume.device.minor));

        if is_stacked {
            return;
        }

        self.aligned("disk", format_args!("{:>3}", quoted(&volume.disk)));
        match &volume.meta_disk {
            MetaDisk::Internal => self.aligned("meta-disk", format_args!("internal")),
            MetaDisk::Dedicated(disk) => {
                self.write_line(format_args!("{:NAME_WIDTH_MIN$} {};", "meta-disk", quoted(disk)));
            }
            MetaDisk::Indexed(disk, index) => {
                self.write_line(format_args!("{:NAME_WIDTH_MIN$} {} [{index}];", "meta-disk", quoted(disk)));
            }
        }
    }

    fn proxy(&mut self, proxy: &HostProxy) {
        self.block(format_args!("proxy on {}", quoted_list(&proxy.names)), |out| {
            out.write_line(format_args!("{:NAME_WIDTH_MIN$} {};", "inside", proxy.inside));
            out.write_line(format_args!("{:NAME_WIDTH_MIN$} {};", "outside", proxy.outside));

            if !proxy.options.is_empty() || !proxy.plugins.is_empty() {
                out.block(format_args!("options"), |out| {
                    out.settings(&proxy.options);
                    out.plugins(&proxy.plugins);
                });
            }
        });
    }
}

fn quoted_list(names: &[String]) -> String {
    names.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(" ")
}
