//! The node daemon's side of backup and restore. It runs on the thread of the command's connection.

use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::bytes::is_zero;
use base::{Root, shell_command};
use block::{BlockDevice, IoError, IoErrorKind, Op};
use clvm_engine::backup_restore::{BackupCoordinator, RestoreCoordinator, VolumeAdmin, VolumeChange};
use clvm_engine::{VolumeEngine, VolumeError};
use reactor::BlockingDevice;
use runtime::control::DataSocket;
use sha2::{Digest, Sha256};

use crate::admin_helper::AdminHelper;
use crate::api::{BackupPrepared, BackupRequest, IO_CHUNK_BYTES, PROCEED_BYTE, RestoreRequest};

/// The interval at which all nodes are asked whether the snapshot is still valid.
const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

fn connection_lost(e: impl std::fmt::Display) -> VolumeError {
    VolumeError::new(format!("lost the connection to the command: {e}"))
}

/// Reports the path of a new socket to the command, and waits for the command to connect.
fn accept_data_connection(
    root: &Root,
    report_socket: &mut dyn FnMut(&Path),
) -> Result<UnixStream, VolumeError> {
    let accepted = DataSocket::bind(root).and_then(|socket| {
        report_socket(socket.path());
        socket.accept()
    });

    accepted.map_err(|e| VolumeError::new(e.to_string()))
}

/// Logs the outcome and builds the reply to the command.
fn log_outcome(
    operation: &str,
    result: Result<(), VolumeError>,
    warnings: Vec<String>,
) -> Result<Vec<String>, VolumeError> {
    for warning in warnings.iter() {
        tracing::warn!(%operation, %warning, "cleanup was incomplete");
    }

    let Err(e) = result else {
        tracing::info!(%operation, "operation completed");
        return Ok(warnings);
    };

    tracing::warn!(%operation, error = %e, "operation failed");
    let message = [vec![format!("{operation} failed: {e}")], warnings].concat().join("; ");
    Err(VolumeError { message, ..e })
}

/// Handles [`crate::api::Backup`].
///
/// # Errors
/// The command did not receive a complete image.
pub fn backup(
    volumes: &VolumeEngine,
    root: &Root,
    request: &BackupRequest,
    report_socket: &mut dyn FnMut(&Path),
) -> Result<Vec<String>, VolumeError> {
    let admin = AdminHelper(root);
    let mut backup = BackupCoordinator::of(volumes, request.name.vg_and_lv(), &admin)?;
    let result =
        accept_data_connection(root, report_socket).and_then(|stream| send(&mut backup, request, stream));

    log_outcome(&format!("backup of {}", request.name), result, backup.finish())
}

fn send(
    backup: &mut BackupCoordinator<'_>,
    request: &BackupRequest,
    mut stream: UnixStream,
) -> Result<(), VolumeError> {
    let layout = backup.prepare(request.cow_store_bytes, request.mounted)?;
    let size = layout.size_bytes;
    let prepared =
        BackupPrepared { uuid: backup.uuid().to_string(), bytes: size, has_cow_store: layout.slots() > 0 };

    writeln!(stream, "{}", serde_json::json!(prepared)).map_err(connection_lost)?;
    stream.read_exact(&mut [0]).map_err(connection_lost)?;
    backup.take_snapshot()?;

    stream
        .write_all(&[PROCEED_BYTE])
        .and_then(|()| stream.set_write_timeout(Some(SNAPSHOT_CHECK_INTERVAL)))
        .map_err(connection_lost)?;

    let mut bytes_read = 0;
    let mut last_check = Instant::now();

    while bytes_read < size {
        let piece = backup.read(bytes_read, (size - bytes_read).min(IO_CHUNK_BYTES as u64) as usize)?;
        bytes_read += piece.len() as u64;

        if bytes_read == size {
            backup.check(bytes_read)?;
        }

        let mut rest = &piece[..];
        while !rest.is_empty() {
            match stream.write(rest) {
                Ok(len) => rest = &rest[len..],
                Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
                Err(e) => return Err(connection_lost(e)),
            }
            if bytes_read < size && last_check.elapsed() >= SNAPSHOT_CHECK_INTERVAL {
                backup.check(bytes_read)?;
                last_check = Instant::now();
            }
        }
    }

    Ok(())
}

/// Handles [`crate::api::Restore`].
///
/// # Errors
/// The volume was not restored from the image.
pub fn restore(
    volumes: &VolumeEngine,
    root: &Root,
    request: &RestoreRequest,
    report_socket: &mut dyn FnMut(&Path),
) -> Result<Vec<String>, VolumeError> {
    let admin = AdminHelper(root);
    let name = &request.name;
    match (RestoreCoordinator::volume_exists(volumes, name.vg_and_lv())?, request.create) {
        (true, true) => {
            return Err(VolumeError::new(format!(
                "volume {name} already exists; omit --create to overwrite it"
            )));
        }
        (false, false) => {
            return Err(VolumeError::new(format!("volume {name} does not exist; use --create to create it")));
        }
        (false, true) => {
            let change = VolumeChange::Create { bytes: request.bytes, is_dry_run: request.is_dry_run };
            admin.apply(&name.group, &name.volume, change)?;

            if request.is_dry_run {
                return Ok(Vec::new());
            }
        }
        (true, false) => {}
    }

    let mut restore = RestoreCoordinator::of(volumes, name.vg_and_lv(), request.bytes)?;
    if request.is_dry_run {
        return Ok(Vec::new());
    }

    let result = accept_data_connection(root, report_socket)
        .and_then(|stream| receive(restore.borrow(&admin)?, request, stream));
    log_outcome(&format!("restore of {name}"), result, restore.finish())
}

/// Writes the image to the volume. The start of the volume is zeroed first, and gets its data only after the rest is on stable
/// storage, so that a partial restore does not look like a file system.
fn receive(
    device: Arc<dyn BlockDevice>,
    request: &RestoreRequest,
    mut stream: UnixStream,
) -> Result<(), VolumeError> {
    let block_bytes = device.geometry().logical_block_bytes;
    if !request.bytes.is_multiple_of(block_bytes.into()) {
        return Err(VolumeError::new(format!(
            "the image size of {} bytes is not a multiple of the volume's block size of {block_bytes} bytes",
            request.bytes
        )));
    }

    if device.features().read_only {
        return Err(VolumeError::new(format!(
            "the volume is read-only; run `{}` to make it writable",
            shell_command!("lvchange -prw {}", request.name)
        )));
    }

    let volume =
        BlockingDevice::open(device).map_err(|e| VolumeError::new(format!("cannot open the volume: {e}")))?;
    let pieces = || {
        (0..request.bytes)
            .step_by(IO_CHUNK_BYTES)
            .map(|offset| (offset, (request.bytes - offset).min(IO_CHUNK_BYTES as u64) as usize))
    };

    let mut first_piece = vec![0; pieces().next().map_or(0, |(_, len)| len)];
    stream
        .write_all(&[PROCEED_BYTE])
        .and_then(|()| stream.read_exact(&mut first_piece))
        .map_err(connection_lost)?;

    let failed = |e: IoError| VolumeError::new(e.to_string());
    let mut write = || {
        let mut piece = vec![0; IO_CHUNK_BYTES];
        volume.write(0, &piece[..first_piece.len()], true).map_err(failed)?;

        for (offset, len) in pieces().skip(1) {
            stream.read_exact(&mut piece[..len]).map_err(connection_lost)?;
            write_or_unmap(&volume, offset, &piece[..len]).map_err(failed)?;
        }

        stream.read_exact(&mut [0]).map_err(connection_lost)?;
        volume.flush().and_then(|()| volume.write(0, &first_piece, true)).map_err(failed)
    };

    write().map_err(|e| {
        VolumeError::new(format!(
            "{e}; the volume is partially written, and unusable until it is restored again"
        ))
    })?;

    let Some(expected) = &request.verify else { return Ok(()) };
    let mut hash = Sha256::new();
    pieces()
        .try_for_each(|(offset, len)| volume.read(offset, len).map(|piece| hash.update(&*piece)))
        .map_err(failed)?;

    let actual = base::hex::encode(&hash.finalize());
    if actual == *expected {
        Ok(())
    } else {
        Err(VolumeError::new(format!("verification failed: read back SHA-256 {actual}, expected {expected}")))
    }
}

/// Writes a piece of the image. A piece that contains only zeroes is unmapped instead, so that it takes no space in a thin volume.
fn write_or_unmap(volume: &BlockingDevice, offset: u64, piece: &[u8]) -> Result<(), IoError> {
    if is_zero(piece) {
        match volume.apply(Op::WriteZeroes { unmap: true }, offset, piece.len() as u64) {
            Err(e) if e.kind == IoErrorKind::Unsupported => {}
            result => return result.map(drop),
        }
    }
    volume.write(offset, piece, false)
}
