//! `on`, `floating` and `stacked-on-top-of`, and the volumes in them.

use super::cursor::{StatementError, StatementResult, WordCursor};
use super::{ConfigParser, block, expect_no_block};
use crate::conf::diagnostics::{SourceLocation, quote_for_display};
use crate::conf::model::{
    DeviceSetting, HostAddress, HostIdentity, HostProxy, MetaDisk, OptionSections, Settings,
};
use crate::conf::options::{MINOR_MAX, OptionSection};
use crate::conf::syntax::Statement;

/// Maximum slot index on a metadata disk.
const INDEX_MAX: u32 = i32::MAX as u32;
/// Maximum number of names in one host section.
const NAMES_MAX: usize = 64;
/// The highest node ID of DRBD 9.
const NODE_ID_MAX: u32 = 31;

const HOST_KEYWORDS: &[&str] = &[
    "address",
    "device",
    "disk",
    "meta-disk",
    "flexible-meta-disk",
    "volume",
    "proxy",
    "alternate-link-address",
    "node-id",
];
const VOLUME_KEYWORDS: &[&str] = &["device", "disk", "meta-disk", "flexible-meta-disk"];

/// A host section as written in the file.
#[derive(Clone, Debug)]
pub(super) struct HostDraft {
    pub identity: HostIdentity,
    pub location: SourceLocation,
    pub address: Option<HostAddress>,
    pub alternate_link_address: Option<HostAddress>,
    pub proxy: Option<HostProxy>,
    /// DRBD 9's number for the host. Two nodes need none, so it is only checked.
    pub node_id: Option<u32>,
    pub volumes: Vec<VolumeDraft>,
}

/// A volume as written in the file. Missing parts may be inherited.
#[derive(Clone, Debug)]
pub(super) struct VolumeDraft {
    pub number: u16,
    pub location: SourceLocation,
    /// Defined in a `volume` section.
    pub explicit: bool,
    pub device: Option<DeviceSetting>,
    pub disk: Option<String>,
    pub meta_disk: Option<MetaDisk>,
    pub disk_options: Settings,
}

impl ConfigParser<'_, '_> {
    pub(super) fn host(&mut self, statement: &Statement) -> StatementResult<HostDraft> {
        let mut words = WordCursor::new(statement);
        let mut address = None;
        let identity = match statement.name() {
            "floating" => {
                address = Some(words.address()?);
                HostIdentity::Address
            }
            "on" => HostIdentity::Names(names(&mut words)?),
            _ => HostIdentity::Stacked {
                lower: words.text("the name of the lower resource")?.to_owned(),
                names: Vec::new(),
            },
        };

        words.expect_end()?;
        let location = self.location(statement.line());
        let volumes = Vec::new();
        let alternate_link_address = None;
        let proxy = None;
        let mut host =
            HostDraft { identity, location, address, alternate_link_address, proxy, node_id: None, volumes };
        if statement.block.is_none() && host.identity == HostIdentity::Address {
            return Ok(host);
        }

        for part in block(statement)? {
            if let Err(StatementError { line, message }) = self.parse_host_statement(part, &mut host) {
                self.problem(line, message);
            }
        }
        Ok(host)
    }

    fn parse_host_statement(&mut self, statement: &Statement, host: &mut HostDraft) -> StatementResult<()> {
        let mut words = WordCursor::new(statement);
        let is_stacked = matches!(host.identity, HostIdentity::Stacked { .. });

        match statement.name() {
            "address" if host.identity == HostIdentity::Address => Err(words.error(
                "address is not allowed here: the address of a floating section goes before its block",
            )),
            "address" | "alternate-link-address" => {
                expect_no_block(statement)?;
                let address = words.address()?;
                words.expect_end()?;

                let slot = match statement.name() {
                    "address" => &mut host.address,
                    _ => &mut host.alternate_link_address,
                };
                if slot.is_some() {
                    return Err(words.error(format!("duplicate {}", statement.name())));
                }

                *slot = Some(address);
                Ok(())
            }
            "node-id" => {
                expect_no_block(statement)?;
                let id = words.number("a node ID", NODE_ID_MAX)?;
                words.expect_end()?;
                host.node_id.replace(id).map_or(Ok(()), |_| Err(words.error("duplicate node-id")))
            }
            "proxy" => {
                host.proxy = Some(self.host_proxy(statement)?);
                Ok(())
            }
            "disk" | "meta-disk" | "flexible-meta-disk" if is_stacked => {
                let message = format!(
                    "{} is not allowed here: a stacked resource uses the lower resource's device as its disk",
                    statement.name()
                );
                Err(words.error(message))
            }
            "volume" | "device" | "disk" | "meta-disk" | "flexible-meta-disk" => {
                self.parse_volume_statement(statement, &mut host.volumes)
            }
            name => self.handle_unknown_keyword(name, "a host section", HOST_KEYWORDS, statement),
        }
    }

    /// Parses `volume N { ... }`, or a statement of the implicit, unnumbered volume.
    pub(super) fn parse_volume_statement(
        &mut self,
        statement: &Statement,
        volumes: &mut Vec<VolumeDraft>,
    ) -> StatementResult<()> {
        let location = self.location(statement.line());
        let draft = |number, explicit| VolumeDraft {
            number,
            location,
            explicit,
            device: None,
            disk: None,
            meta_disk: None,
            disk_options: Vec::new(),
        };

        if statement.name() != "volume" {
            let at = volumes.iter().position(|volume| !volume.explicit);
            let at = at.unwrap_or_else(|| {
                volumes.push(draft(0, false));
                volumes.len() - 1
            });

            return volumes.get_mut(at).map_or(Ok(()), |volume| self.parse_volume_setting(statement, volume));
        }

        let mut words = WordCursor::new(statement);
        let number = words.number("a volume number", u32::from(u16::MAX))?;
        words.expect_end()?;

        let mut volume = draft(u16::try_from(number).unwrap_or(u16::MAX), true);
        if volumes.iter().any(|other| other.explicit && other.number == volume.number) {
            return Err(words.error(format!("duplicate volume {number}")));
        }

        for line in block(statement)? {
            if let Err(StatementError { line, message }) = self.parse_volume_setting(line, &mut volume) {
                self.problem(line, message);
            }
        }

        volumes.push(volume);
        Ok(())
    }

    fn parse_volume_setting(
        &mut self,
        statement: &Statement,
        volume: &mut VolumeDraft,
    ) -> StatementResult<()> {
        let mut words = WordCursor::new(statement);
        let reject_duplicate = |is_set: bool| {
            let invalid =
                || words.error(format!("duplicate {} for volume {}", statement.name(), volume.number));
            if is_set { Err(invalid()) } else { Ok(()) }
        };

        match statement.name() {
            "device" => {
                reject_duplicate(volume.device.is_some())?;
                volume.device = Some(device(&mut words)?);
            }
            "disk" if statement.words.len() == 1 => {
                reject_duplicate(!volume.disk_options.is_empty())?;
                let mut sections = OptionSections::default();
                self.section(OptionSection::Disk, block(statement)?, &mut sections);
                volume.disk_options = sections.disk;
                return Ok(());
            }
            "disk" => {
                reject_duplicate(volume.disk.is_some())?;
                volume.disk = Some(path(&mut words, "a block device")?);
            }
            "meta-disk" | "flexible-meta-disk" => {
                reject_duplicate(volume.meta_disk.is_some())?;
                volume.meta_disk = Some(meta_disk(&mut words, statement.name() == "meta-disk")?);
            }
            name => return self.handle_unknown_keyword(name, "a volume", VOLUME_KEYWORDS, statement),
        }

        expect_no_block(statement)?;
        words.expect_end()
    }

    /// `proxy on NAME... { inside ...; outside ...; }`
    fn host_proxy(&mut self, statement: &Statement) -> StatementResult<HostProxy> {
        let mut words = WordCursor::new(statement);
        if !words.consume("on") {
            return Err(words.error("expected proxy on NAME { ... }"));
        }

        let names = names(&mut words)?;
        let mut inside = None;
        let mut outside = None;
        let mut sections = OptionSections::default();

        for part in block(statement)? {
            let mut words = WordCursor::new(part);
            match part.name() {
                "inside" => inside = Some(words.address()?),
                "outside" => outside = Some(words.address()?),
                "options" => self.section(OptionSection::Proxy, block(part)?, &mut sections),
                name => {
                    return Err(words.error(format!(
                        "unknown keyword {} in proxy: expected inside, outside or options",
                        quote_for_display(name)
                    )));
                }
            }

            words.expect_end()?;
        }

        let missing = |side| words.error(format!("the proxy has no {side} address"));
        Ok(HostProxy {
            names,
            inside: inside.ok_or_else(|| missing("inside"))?,
            outside: outside.ok_or_else(|| missing("outside"))?,
            options: sections.proxy,
            plugins: sections.plugins,
        })
    }
}

/// Consumes the remaining words as host names.
pub(super) fn names(words: &mut WordCursor<'_>) -> StatementResult<Vec<String>> {
    let mut names = vec![words.text("a host name (uname -n)")?.to_owned()];
    while words.peek().is_some() && names.len() < NAMES_MAX {
        names.push(words.text("a host name")?.to_owned());
    }

    words.expect_end()?;
    Ok(names)
}

fn path(words: &mut WordCursor<'_>, expected: &str) -> StatementResult<String> {
    let at = words.clone();
    let path = words.text(expected)?;
    if path.is_empty() || path.contains(base::text::is_nonprinting) {
        return Err(at.error(format!("invalid path {}: expected {expected}", quote_for_display(path))));
    }

    Ok(path.to_owned())
}

/// `[NAME] [minor N]`
fn device(words: &mut WordCursor<'_>) -> StatementResult<DeviceSetting> {
    const EXPECTED: &str = "expected a form such as /dev/drbd3, minor 3, or /dev/drbd_data minor 3";

    let at = words.clone();
    if words.consume("minor") {
        return Ok(DeviceSetting { name: None, minor: words.number("a minor number", MINOR_MAX)? });
    }

    let given = path(words, "a device such as /dev/drbd3")?;
    let invalid = |reason: &str| {
        at.error(format!("invalid device {}: {reason}; {EXPECTED}", quote_for_display(&given)))
    };

    let Some(tail) = given.strip_prefix("/dev/").unwrap_or(&given).strip_prefix("drbd") else {
        return Err(invalid("the name must start with drbd"));
    };

    let name = Some(format!("/dev/drbd{tail}"));
    let minor = if words.consume("minor") { Some(words.number("a minor number", MINOR_MAX)?) } else { None };
    let digits = !tail.is_empty() && tail.bytes().all(|b| b.is_ascii_digit());
    let implied_minor =
        digits.then(|| tail.parse::<u32>().ok().filter(|implied_minor| *implied_minor <= MINOR_MAX));

    match (implied_minor, minor) {
        (Some(None), _) => Err(invalid(&format!("the highest minor number is {MINOR_MAX}"))),
        (Some(Some(implied_minor)), Some(minor)) if implied_minor != minor => {
            Err(invalid(&format!("the name implies minor {implied_minor}, but minor {minor} is specified")))
        }
        (Some(Some(minor)), _) => Ok(DeviceSetting { name, minor }),
        (None, _) if !tail.starts_with('_') => {
            Err(invalid("drbd must be followed by a number, or by _ and a name"))
        }
        (None, None) => Err(invalid("the minor number is missing")),
        (None, Some(minor)) => Ok(DeviceSetting { name, minor }),
    }
}

/// Parses `internal`, or a disk with an optional index.
fn meta_disk(words: &mut WordCursor<'_>, may_have_index: bool) -> StatementResult<MetaDisk> {
    let disk = path(words, "internal or a block device")?;
    if disk == "internal" {
        return Ok(MetaDisk::Internal);
    }
    if !may_have_index || !words.peek().is_some_and(|word| word.is_punctuation("[")) {
        return Ok(MetaDisk::Dedicated(disk));
    }

    words.mark("[", "")?;
    let index = words.number("a slot index", INDEX_MAX)?;
    words.mark("]", " after the slot index")?;

    Ok(MetaDisk::Indexed(disk, index))
}
