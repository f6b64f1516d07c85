//! Standard output for a command that prints a key or the contents of a volume.

use std::fs::{File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

/// Returns standard output without buffering. If that is a new file, which a shell usually makes readable for everyone, only its owner
/// keeps access.
///
/// # Errors
/// Standard output is closed.
pub fn private_output() -> io::Result<File> {
    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = output.metadata()?;

    if metadata.is_file()
        && metadata.len() == 0
        && let Err(error) = output.set_permissions(Permissions::from_mode(0o600))
    {
        // Some file systems have no modes, and only the owner of a file can change them.
        crate::output::print_stderr(format_args!(
            "Warning: cannot restrict access to the output file: {error}\n"
        ));
    }

    Ok(output)
}
