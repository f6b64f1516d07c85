//! Ends a session so that the current users of its disks can never write again, because other nodes may have taken the disks over.

use std::path::Path;
use std::time::Duration;

use runtime::service::program::{Program, ProgramError};

use super::sysfs::{ScsiDevice, SysfsSession};
use super::transport::{StopMode, Transport, TransportError};

/// A change to a map waits for the commands on its other paths.
const DMSETUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a session still exists.
#[derive(Debug, thiserror::Error)]
pub enum AbortError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error("cannot end the multipath device {name}: {reason}")]
    Multipath { name: String, reason: String },
}

/// Returns dmsetup's message if it has failed.
fn dmsetup(arguments: &[&str]) -> Result<Option<String>, ProgramError> {
    let program = Program {
        path: Path::new("/sbin/dmsetup"),
        arguments,
        variables: &[],
        input: "",
        limit: DMSETUP_TIMEOUT,
        output_bytes_max: 1 << 16,
    };

    let output = program.run()?;
    Ok((!output.status.success()).then(|| output.first(200).trim().to_owned()))
}

/// multipathd would add the next session's disks to the map, which would then send its queued writes.
fn end_multipath_device(session: &SysfsSession, name: String) -> Result<(), AbortError> {
    let failure = dmsetup(&["wipe_table", "--noflush", "--nolockfs", &name])?;
    // Another session's thread may have been faster.
    let is_still_held =
        || session.devices().iter().any(|device| device.multipath_name().as_ref() == Some(&name));
    if let Some(reason) = failure.filter(|_| is_still_held()) {
        return Err(AbortError::Multipath { name, reason });
    }

    // The name becomes free with the last close. Until then, the device only fails.
    dmsetup(&["remove", "--deferred", &name])?;
    tracing::warn!(%name, "ended a multipath device; if it was in use, run `multipath` after unmounting it");
    Ok(())
}

/// Fails the session's commands, and removes it with its disks and their multipath devices.
pub fn abort(transport: &Transport, session: &SysfsSession) -> Result<(), AbortError> {
    if !session.exists() {
        return Ok(());
    }

    // This fails if an interrupted attempt has removed the connection already.
    let _ = transport.stop(session.sid, StopMode::Terminate);

    // The session goes last, so that the next daemon still finds it after a crash.
    for name in session.devices().iter().filter_map(ScsiDevice::multipath_name) {
        end_multipath_device(session, name)?;
    }

    Ok(transport.destroy_session(session.sid)?)
}
