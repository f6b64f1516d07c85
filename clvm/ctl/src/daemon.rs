//! The node daemon, as far as volumes are concerned.

use std::io;
use std::time::Duration;

use base::Root;
use clvm_engine::api::{self, Active, PIECE_BYTES_MAX, Piece};
use clvm_engine::digits;
use clvm_store::Device;
use clvm_store::places::Below;
use control::{CallError, Client, Failure};
use replicator_engine::Kept;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// How long the daemon may take to say what it has: reports do not wait for one that hangs.
const ANSWER: Duration = Duration::from_secs(3);
/// How long the daemon may take to read or write a piece of a device.
const PIECE: Duration = Duration::from_secs(20);
/// How long a change may take: it goes to all devices.
pub const CHANGE: Duration = Duration::from_secs(120);

/// An imported disk is a PV by its first name alone. Operands that call it by another one of /dev/disk get that, and keep their extents.
pub fn name_disks(root: &Root, operands: &mut [String]) {
    #[derive(serde::Deserialize)]
    struct Known {
        name: String,
        aliases: Vec<String>,
        #[serde(default)]
        links: Vec<String>,
    }
    let mut disks = operands.iter_mut().filter(|operand| operand.starts_with("/dev/disk/")).peekable();
    if disks.peek().is_none() {
        return;
    }
    // A daemon that does not answer is told of by who looks at the devices.
    let all: Vec<Known> = tool::view(root, "devices").unwrap_or_default();
    for operand in disks {
        let renamed = |known: &Known| {
            let mut rests =
                known.aliases.iter().chain(&known.links).filter_map(|other| operand.strip_prefix(other));
            Some(known.name.clone() + rests.find(|rest| rest.is_empty() || rest.starts_with(':'))?)
        };
        if let Some(name) = all.iter().find_map(renamed) {
            *operand = name;
        }
    }
}

/// Whether there is one.
#[derive(Clone, Debug)]
pub enum Daemon {
    /// `--driverloaded n`: nobody asks.
    Unasked,
    /// None runs, or it has no volumes. Nothing of ours is in use.
    Absent,
    /// It answers.
    Runs(Root),
    /// It is there, and does not answer: nobody knows what is in use, and nothing is changed.
    Silent(String),
}

impl Daemon {
    /// Looks for it: with what is active, and the devices that it has.
    ///
    /// # Errors
    /// This user may not ask it.
    pub fn find(root: &Root) -> Result<(Daemon, Vec<Active>, Vec<api::Device>), CallError> {
        let ask = || -> Result<_, CallError> {
            let mut client = Client::connect_to_view(root)?;
            let active = client.call(api::LIST, &(), ANSWER)?;
            Ok((active, client.call(api::DEVICES, &(), ANSWER)?))
        };
        match ask() {
            Ok((active, devices)) => Ok((Daemon::Runs(root.clone()), active, devices)),
            // Its backlog of connections is full.
            Err(CallError::NoDaemon { source, .. })
                if matches!(source.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) =>
            {
                let why = format!("the node daemon accepts no connection: {source}");
                Ok((Daemon::Silent(why), Vec::new(), Vec::new()))
            }
            Err(CallError::NoDaemon { source, .. }) if source.kind() != io::ErrorKind::PermissionDenied => {
                Ok((Daemon::Absent, Vec::new(), Vec::new()))
            }
            Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => {
                Ok((Daemon::Absent, Vec::new(), Vec::new()))
            }
            Err(silent @ (CallError::TimedOut { .. } | CallError::Broken { .. })) => {
                Ok((Daemon::Silent(silent.to_string()), Vec::new(), Vec::new()))
            }
            Err(other) => Err(other),
        }
    }

    /// Whether volumes can be activated.
    pub fn runs(&self) -> bool {
        matches!(self, Daemon::Runs(_))
    }

    /// Asks it for something that changes volumes.
    ///
    /// # Errors
    /// It refuses, or does not answer.
    pub fn ask<T: DeserializeOwned>(&self, op: &str, body: &impl Serialize) -> Result<T, CallError> {
        let root = match self {
            Daemon::Runs(root) => root.clone(),
            _ => Root::default(),
        };
        tool::ask(&root, op, body, CHANGE)
    }
}

/// What others lie on: as the daemon says, or as the last one has left it. That one's replicated devices come back with the next one, and what
/// was written past them would differ from their peers.
pub fn below(daemon: &Daemon, registered: &[api::Device], root: &Root) -> Below {
    if daemon.runs() {
        return Below::new(registered.iter().filter(|d| d.is_below).map(|d| d.name.clone()).collect());
    }
    // Who may not read that may not read a disk either.
    let kept = Kept::load(root).ok().flatten().unwrap_or_default();
    Below::new(kept.minors().flat_map(|minor| kept.below(minor)).collect())
}

/// A device of the daemon's registry, read and written through its control socket.
#[derive(Debug)]
pub struct Registered {
    /// What the daemon says of it.
    pub device: api::Device,
    /// Whose daemon.
    pub root: Root,
}

impl Registered {
    fn piece(&self, offset: u64, bytes: u64, data: String) -> Piece {
        Piece { device: self.device.name.clone(), offset, bytes, data }
    }
}

fn io_error(error: CallError) -> io::Error {
    match error {
        CallError::NoDaemon { source, .. } | CallError::Broken { source, .. } => source,
        other => io::Error::other(other.to_string()),
    }
}

impl Device for Registered {
    fn name(&self) -> &str {
        &self.device.name
    }

    fn size_bytes(&self) -> u64 {
        self.device.size_bytes
    }

    fn layer(&self) -> u8 {
        1
    }

    fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let mut client = Client::connect_to_view(&self.root).map_err(io_error)?;
        let mut at = offset;
        for part in bytes.chunks_mut(PIECE_BYTES_MAX as usize) {
            let wanted = self.piece(at, part.len() as u64, String::new());
            let piece: Piece = client.call(api::READ, &wanted, PIECE).map_err(io_error)?;
            if digits::decode(&piece.data, part).is_none() {
                let words = format!("the node daemon gave {} bytes of {}", piece.data.len() / 2, part.len());
                return Err(io::Error::new(io::ErrorKind::InvalidData, words));
            }
            at += part.len() as u64;
        }
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut client = Client::connect(&self.root).map_err(io_error)?;
        let mut at = offset;
        for part in bytes.chunks(PIECE_BYTES_MAX as usize) {
            let piece = self.piece(at, part.len() as u64, digits::encode(part));
            client.call::<serde_json::Value>(api::WRITE, &piece, PIECE).map_err(io_error)?;
            at += part.len() as u64;
        }
        Ok(())
    }

    /// What the daemon wrote is durable.
    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}
