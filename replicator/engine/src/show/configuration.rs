//! `drbdsetup show`: the current configuration in drbd.conf syntax. Ganeti parses its nested sections.

use std::fmt::{self, Write as _};

use replicator_formats::conf::options::{OptionKind, OptionSpec, OptionUnit};
use replicator_formats::conf::{HostAddress, MetaDisk, TransportFamily, quoted};

use crate::persisted_config::{PersistedConfig, PersistedConnection, PersistedVolume};

/// The message for an unknown resource name.
pub const RESOURCE_UNKNOWN: &str = "No such resource";

#[derive(Default)]
struct ShowPrinter {
    text: String,
    indent: usize,
}

impl ShowPrinter {
    fn write_line(&mut self, line: fmt::Arguments<'_>) {
        let _ = writeln!(self.text, "{:width$}{line}", "", width = self.indent);
    }

    fn block(&mut self, head: fmt::Arguments<'_>, inside: impl FnOnce(&mut Self)) {
        self.write_line(format_args!("{head} {{"));
        self.indent += 4;
        inside(self);
        self.indent -= 4;
        self.write_line(format_args!("}}"));
    }

    fn settings(&mut self, settings: &[(&'static OptionSpec, String)]) {
        for (spec, value) in settings {
            let (value, unit) = match spec.kind {
                OptionKind::Text(_) => (in_quotes(value), ""),
                OptionKind::Number { unit: OptionUnit::Sectors, .. } => (format!("{value}s"), "bytes"),
                OptionKind::Number { unit: OptionUnit::KibPerSecond, .. } => {
                    (format!("{value}k"), "bytes/second")
                }
                OptionKind::Number { unit: OptionUnit::Count("tenths of a second"), .. } => {
                    (value.clone(), "1/10 seconds")
                }
                OptionKind::Number { unit: OptionUnit::Count(name), .. } => (value.clone(), name),
                OptionKind::Volume if value.is_empty() => ("-1".to_owned(), ""),
                _ => (value.clone(), ""),
            };

            let remark = if unit.is_empty() { String::new() } else { format!(" # {unit}") };
            self.write_line(format_args!("{:16}\t{value};{remark}", spec.name));
        }
    }

    fn volume(&mut self, volume: &PersistedVolume<'_>, defaults: bool) {
        self.write_line(format_args!("device\t\t\tminor {};", volume.minor));
        let Some((disk, meta, options)) = volume.disk else { return };
        self.write_line(format_args!("disk\t\t\t{};", in_quotes(disk)));

        match meta {
            MetaDisk::Internal => self.write_line(format_args!("meta-disk\t\t\tinternal;")),
            MetaDisk::Dedicated(disk) => self.write_line(format_args!("meta-disk\t\t\t{};", in_quotes(disk))),
            MetaDisk::Indexed(disk, index) => {
                self.write_line(format_args!("meta-disk\t\t\t{} [ {index} ];", in_quotes(disk)));
            }
        }

        let set = if defaults { options.settings() } else { options.differences_from(&Default::default()) };
        if !set.is_empty() {
            self.block(format_args!("disk"), |out| out.settings(&set));
        }
    }
}

fn in_quotes(text: &str) -> String {
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
}

fn format_endpoint(address: &HostAddress) -> String {
    let HostAddress { family, ip, port } = address;
    match family {
        TransportFamily::Ipv6 => format!("ipv6 [{ip}]:{port}"),
        _ => format!("{} {ip}:{port}", family.name()),
    }
}

/// Prints one resource or all. `defaults` includes options that have their default values. Returns `None` if the resource does
/// not exist.
pub fn configuration(config: &PersistedConfig, name: Option<&str>, defaults: bool) -> Option<String> {
    let mut out = ShowPrinter::default();
    let mut found = name.is_none();

    for (resource, options) in
        config.resources().filter(|(resource, _)| name.is_none_or(|name| name == *resource))
    {
        found = true;
        let connection = config.connection(resource);
        let set = if defaults { options.settings() } else { options.differences_from(&Default::default()) };
        out.block(format_args!("resource {}", quoted(resource)), |out| {
            out.block(format_args!("options"), |out| {
                out.settings(&set);
                if let Some(state) = config.auto_promote.get(resource) {
                    out.write_line(format_args!("auto-promote    \tyes;"));
                    out.write_line(format_args!(
                        "auto-promote-timeout\t{}; # 1/10 seconds",
                        state.timeout_tenths
                    ));
                }
            });

            if let Some(PersistedConnection { peer, options, .. }) = connection {
                let mut options = options.clone();
                options.allow_two_primaries |= config.dual_primary_grants.contains_key(resource);

                let set =
                    if defaults { options.settings() } else { options.differences_from(&Default::default()) };
                out.block(format_args!("net"), |out| out.settings(&set));
                out.block(format_args!("_remote_host"), |out| {
                    out.write_line(format_args!("address\t\t\t{};", format_endpoint(peer)));
                });
            }

            out.block(format_args!("_this_host"), |out| {
                if let Some(connection) = connection {
                    out.write_line(format_args!("address\t\t\t{};", format_endpoint(connection.local)));
                }
                for volume in config.volumes(resource) {
                    out.block(format_args!("volume {}", volume.number), |out| out.volume(&volume, defaults));
                }
            });
        });
    }

    found.then_some(out.text)
}
