//! Prints a configuration exactly as `drbdadm dump-xml` does.

use std::borrow::Cow;
use std::fmt::{self, Write};

use crate::conf::model::{
    Configuration, GlobalSection, HostAddress, HostIdentity, HostProxy, HostSection, MetaDisk,
    OptionSections, ResourceSection, Setting, VolumeSection,
};
use crate::conf::options::OptionSection;

/// Prints one resource.
pub fn dump_resource_xml(resource: &ResourceSection) -> String {
    let mut out = XmlPrinter::default();
    out.resource(resource);
    out.text
}

/// Prints the whole configuration.
pub fn dump_xml(configuration: &Configuration) -> String {
    let mut out = XmlPrinter::default();
    out.element(format_args!("config file=\"{}\"", escaped(&configuration.file)), "config", |out| {
        out.global(&configuration.global);
        if let Some(common) = &configuration.common {
            out.element(format_args!("common"), "common", |out| out.sections(common));
        }

        for resource in configuration.resources.iter() {
            out.resource(resource);
        }
    });
    out.text
}

fn escaped(text: &str) -> Cow<'_, str> {
    if !text.contains(['&', '<', '>', '"', '\'']) {
        return Cow::Borrowed(text);
    }

    let mut out = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&apos;"),
            c => out.push(c),
        }
    }

    Cow::Owned(out)
}

#[derive(Default)]
struct XmlPrinter {
    text: String,
    indent: usize,
}

impl XmlPrinter {
    fn write_line(&mut self, line: fmt::Arguments<'_>) {
        let indent = self.indent;
        let _ = writeln!(self.text, "{:indent$}{line}", "");
    }

    fn element(&mut self, head: fmt::Arguments<'_>, name: &str, inside: impl FnOnce(&mut Self)) {
        self.write_line(format_args!("<{head}>"));
        self.indent += 4;
        inside(self);
        self.indent -= 4;
        self.write_line(format_args!("</{name}>"));
    }

    fn global(&mut self, global: &GlobalSection) {
        let refresh = global.dialog_refresh_seconds;
        if !global.disable_ip_verification && global.minor_count.is_none() && refresh == 1 {
            return;
        }

        self.element(format_args!("global"), "global", |out| {
            if global.disable_ip_verification {
                out.write_line(format_args!("<disable-ip-verification/>"));
            }

            if let Some(count) = global.minor_count {
                out.write_line(format_args!("<minor-count count=\"{count}\"/>"));
            }

            if refresh != 1 {
                out.write_line(format_args!("<dialog-refresh refresh=\"{refresh}\"/>"));
            }
        });
    }

    fn resource(&mut self, resource: &ResourceSection) {
        let name = escaped(&resource.name);
        let location = resource.location.to_string();
        let head = format!("resource name=\"{name}\" conf-file-line=\"{}\"", escaped(&location));
        self.element(format_args!("{head}"), "resource", |out| {
            for host in resource.hosts.iter() {
                out.host(host);
            }
            out.sections(&resource.sections);
        });
    }

    fn sections(&mut self, sections: &OptionSections) {
        for section in OptionSection::ALL {
            let settings = sections.of(section);
            let is_startup = section == OptionSection::Startup;
            let is_proxy = section == OptionSection::Proxy;
            let names = if is_startup { sections.become_primary_on.as_slice() } else { &[] };
            let stacked = is_startup && sections.stacked_timeouts;
            let plugins = if is_proxy { sections.plugins.as_slice() } else { &[] };
            if settings.is_empty() && names.is_empty() && plugins.is_empty() && !stacked {
                continue;
            }

            self.section(section.name(), |out| {
                out.settings(settings);
                if stacked {
                    out.write_line(format_args!("<option name=\"stacked-timeouts\"/>"));
                }

                if !names.is_empty() {
                    out.option("become-primary-on", &names.join(" "));
                }

                out.plugins(plugins);
            });
        }
    }

    fn section(&mut self, name: &str, inside: impl FnOnce(&mut Self)) {
        self.element(format_args!("section name=\"{name}\""), "section", inside);
    }

    fn settings(&mut self, settings: &[Setting]) {
        for setting in settings.iter() {
            self.option(setting.option.name, &setting.value);
        }
    }

    fn option(&mut self, name: &str, value: &str) {
        self.write_line(format_args!("<option name=\"{name}\" value=\"{}\"/>", escaped(value)));
    }

    fn plugins(&mut self, plugins: &[String]) {
        if !plugins.is_empty() {
            self.section("plugin", |out| {
                for plugin in plugins.iter() {
                    out.write_line(format_args!("<option name=\"{}\"/>", escaped(plugin)));
                }
            });
        }
    }

    fn host(&mut self, host: &HostSection) {
        let head = match &host.identity {
            HostIdentity::Names(names) | HostIdentity::Stacked { names, .. } => {
                format!("name=\"{}\"", escaped(&names.join(" ")))
            }
            HostIdentity::Address => "floating=\"1\"".to_owned(),
        };
        self.element(format_args!("host {head}"), "host", |out| {
            for volume in host.volumes.iter() {
                out.volume(volume);
            }

            out.address("address", &host.address);
            if let Some(proxy) = &host.proxy {
                out.proxy(proxy);
            }
        });
    }

    fn address(&mut self, name: &str, address: &HostAddress) {
        let HostAddress { family, ip, port } = address;
        self.write_line(format_args!(
            "<{name} family=\"{}\" port=\"{port}\">{}</{name}>",
            family.name(),
            escaped(ip)
        ));
    }

    fn volume(&mut self, volume: &VolumeSection) {
        self.element(format_args!("volume vnr=\"{}\"", volume.number), "volume", |out| {
            if !volume.disk_options.is_empty() {
                out.section("disk", |out| out.settings(&volume.disk_options));
            }

            let name = volume.device.name.as_deref().unwrap_or_default();
            out.write_line(format_args!(
                "<device minor=\"{}\">{}</device>",
                volume.device.minor,
                escaped(name)
            ));

            out.write_line(format_args!("<disk>{}</disk>", escaped(&volume.disk)));
            match &volume.meta_disk {
                MetaDisk::Internal => out.write_line(format_args!("<meta-disk>internal</meta-disk>")),
                MetaDisk::Dedicated(disk) => {
                    out.write_line(format_args!("<meta-disk>{}</meta-disk>", escaped(disk)));
                }
                MetaDisk::Indexed(disk, index) => {
                    out.write_line(format_args!(
                        "<meta-disk index=\"{index}\">{}</meta-disk>",
                        escaped(disk)
                    ));
                }
            }
        });
    }

    fn proxy(&mut self, proxy: &HostProxy) {
        let names = proxy.names.join(" ");
        self.element(format_args!("proxy hostname=\"{}\"", escaped(&names)), "proxy", |out| {
            out.address("inside", &proxy.inside);
            out.address("outside", &proxy.outside);

            if !proxy.options.is_empty() || !proxy.plugins.is_empty() {
                out.section("options", |out| {
                    out.settings(&proxy.options);
                    out.plugins(&proxy.plugins);
                });
            }
        });
    }
}
