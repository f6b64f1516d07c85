//! Parses DRBD 9's `connection` and `connection-mesh` sections.

use super::cursor::{StatementError, StatementResult, WordCursor};
use super::host::names;
use super::{ConfigParser, block, expect_no_block};
use crate::conf::diagnostics::SourceLocation;
use crate::conf::model::{HostAddress, OptionSections, Settings};
use crate::conf::options::OptionSection;
use crate::conf::syntax::Statement;

const CONNECTION_KEYWORDS: &[&str] =
    &["host", "address", "path", "net", "disk", "peer-device-options", "volume"];
const MESH_KEYWORDS: &[&str] = &["hosts", "net"];

/// A `connection` or `connection-mesh` section as written in the file.
#[derive(Clone, Debug)]
pub(super) struct ConnectionDraft {
    pub location: SourceLocation,
    /// The endpoints of each path. A mesh is one path with an endpoint for each of its hosts.
    pub paths: Vec<Vec<Endpoint>>,
    /// Its `net` and `disk` options.
    pub sections: OptionSections,
    /// The `disk` options of single volumes.
    pub volumes: Vec<(u16, Settings)>,
}

/// One end of a path.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    pub location: SourceLocation,
    /// The host's name, or the IP address of a floating host.
    pub host: String,
    pub address: EndpointAddress,
}

/// Where an endpoint listens.
#[derive(Clone, Debug)]
pub(super) enum EndpointAddress {
    /// At the address in the host's section.
    OfHost,
    /// At the host's IP address, but on this port.
    Port(u16),
    /// At this address.
    Explicit(HostAddress),
}

impl ConfigParser<'_, '_> {
    /// Parses `connection [NAME] { ... }` or `connection-mesh { ... }`.
    pub(super) fn connection(&mut self, statement: &Statement) -> StatementResult<ConnectionDraft> {
        let is_mesh = statement.name() == "connection-mesh";
        let mut words = WordCursor::new(statement);
        if !is_mesh && words.peek().is_some() {
            words.text("a name")?;
        }

        words.expect_end()?;
        let mut draft = ConnectionDraft {
            location: self.location(statement.line()),
            paths: Vec::new(),
            sections: OptionSections::default(),
            volumes: Vec::new(),
        };

        let mut direct = Vec::new();
        for part in block(statement)? {
            match (part.name(), is_mesh) {
                ("hosts", true) => {
                    expect_no_block(part)?;
                    let location = self.location(part.line());
                    let endpoint = |host| Endpoint {
                        location: location.clone(),
                        host,
                        address: EndpointAddress::OfHost,
                    };

                    direct.extend(names(&mut WordCursor::new(part))?.into_iter().map(endpoint));
                }
                ("host" | "address", false) => direct.push(self.endpoint(part)?),
                ("path", false) => {
                    let endpoints = options_block(part)?.iter().map(|line| self.endpoint(line));
                    draft.paths.push(endpoints.collect::<StatementResult<_>>()?);
                }
                ("net", _) => self.section(OptionSection::Net, options_block(part)?, &mut draft.sections),
                ("disk" | "peer-device-options", false) => {
                    self.section(OptionSection::Disk, options_block(part)?, &mut draft.sections);
                }
                ("volume", false) => draft.volumes.push(self.connection_volume(part)?),
                (name, true) => {
                    self.handle_unknown_keyword(name, "a connection-mesh", MESH_KEYWORDS, part)?;
                }
                (name, false) => {
                    self.handle_unknown_keyword(name, "a connection", CONNECTION_KEYWORDS, part)?;
                }
            }
        }

        if !direct.is_empty() || draft.paths.is_empty() {
            draft.paths.insert(0, direct);
        }

        let invalid = |message: &str| Err(StatementError { line: statement.line(), message: message.into() });
        match is_mesh {
            true if draft.paths.iter().any(Vec::is_empty) => {
                invalid("connection-mesh: expected hosts NAME NAME;")
            }
            false if draft.paths.iter().any(|path| path.len() != 2) => invalid(
                "connection: expected exactly two host lines in the connection, or in each of its paths",
            ),
            _ => Ok(draft),
        }
    }

    /// `host NAME [address [FAMILY] ADDRESS:PORT | port PORT]`, or `address [FAMILY] ADDRESS:PORT` for a floating host.
    fn endpoint(&self, statement: &Statement) -> StatementResult<Endpoint> {
        let mut words = WordCursor::new(statement);
        let (host, address) = match statement.name() {
            "address" => {
                let address = words.address()?;
                (address.ip.clone(), EndpointAddress::Explicit(address))
            }
            "host" => {
                let host = words.text("a host name")?.to_owned();
                if words.consume("address") {
                    (host, EndpointAddress::Explicit(words.address()?))
                } else if words.consume("port") {
                    (host, EndpointAddress::Port(words.port()?))
                } else {
                    (host, EndpointAddress::OfHost)
                }
            }
            _ => return Err(words.error("a path may contain only host and address lines")),
        };

        if words.consume("via") {
            return Err(words.error("via is not supported: each host must reach its peer's address directly"));
        }

        expect_no_block(statement)?;
        words.expect_end()?;
        Ok(Endpoint { location: self.location(statement.line()), host, address })
    }

    /// `volume N { disk { ... } }`
    fn connection_volume(&mut self, statement: &Statement) -> StatementResult<(u16, Settings)> {
        let mut words = WordCursor::new(statement);
        let number = words.number("a volume number", u32::from(u16::MAX))?;
        words.expect_end()?;

        let mut sections = OptionSections::default();
        for part in block(statement)? {
            if part.name() != "disk" {
                return Err(
                    WordCursor::new(part).error("a volume of a connection may contain only disk { ... }")
                );
            }
            self.section(OptionSection::Disk, options_block(part)?, &mut sections);
        }

        Ok((u16::try_from(number).unwrap_or(u16::MAX), sections.disk))
    }
}

/// The block of a statement that takes no arguments.
fn options_block(statement: &Statement) -> StatementResult<&[Statement]> {
    WordCursor::new(statement).expect_end()?;
    block(statement)
}
