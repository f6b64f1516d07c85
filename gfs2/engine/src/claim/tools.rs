//! Claims that the daemon holds for a tool, for as long as the tool keeps a socket open.

use std::io::{self, Read};
use std::net::Shutdown;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use runtime::task;
use rustix::net::sockopt::{Timeout, set_socket_timeout};

use super::{Claim, LossHandler};

/// The timeout for the tool to connect, and for the daemon to release the claim.
const TOOL_CLAIM_TIMEOUT: Duration = Duration::from_secs(10);

/// Listens at `path` and calls `announce`. Then holds `claim` for the process that connects.
pub(crate) fn hold_for_tool(claim: Claim, path: &Path, announce: impl FnOnce()) -> io::Result<()> {
    path.parent().map_or(Ok(()), |dir| std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir))?;

    // A killed daemon may have left the socket behind.
    let _ = std::fs::remove_file(path);
    let listener = UnixListener::bind(path)?;
    set_socket_timeout(&listener, Timeout::Recv, Some(TOOL_CLAIM_TIMEOUT))?;
    announce();

    let accepted = listener.accept();
    std::fs::remove_file(path)?;

    let socket = Arc::new(accepted?.0);
    socket.set_read_timeout(None)?;

    let notifier = Arc::downgrade(&socket);
    let on_loss: LossHandler = Arc::new(move || {
        // If the socket has been dropped, the tool has already exited.
        let _ = notifier.upgrade().map(|socket| socket.shutdown(Shutdown::Both));
    });

    claim.on_loss(&on_loss).map_err(io::Error::other)?;
    let body = move || {
        // The tool sends nothing, so any result means that it has finished.
        let _ = (&*socket).read_exact(&mut [0]);
        drop(claim);
    };

    task::detach("gfs2-tool", body)
}

/// The tool's end of a claim's socket. Dropping it waits until the daemon has released the claim, so that a mount can follow
/// immediately.
pub struct ToolClaim(UnixStream);

impl ToolClaim {
    /// Connects to the socket that the daemon has announced.
    pub fn connect(path: &Path) -> io::Result<ToolClaim> {
        let socket = UnixStream::connect(path)?;
        socket.set_read_timeout(Some(TOOL_CLAIM_TIMEOUT))?;
        Ok(ToolClaim(socket))
    }

    /// False after the daemon has exited or the node was evicted from its cluster.
    pub fn is_held(&self) -> bool {
        let received = rustix::net::recv(&self.0, &mut [0u8; 1], rustix::net::RecvFlags::DONTWAIT);
        matches!(received, Err(rustix::io::Errno::AGAIN))
    }
}

impl Drop for ToolClaim {
    fn drop(&mut self) {
        // If this fails, the daemon notices the closed socket a moment later.
        let _ = self.0.shutdown(Shutdown::Write).and_then(|()| self.0.read_exact(&mut [0]));
    }
}
