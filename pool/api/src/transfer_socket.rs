//! The data socket between a backup or restore command and its daemon. Each message is a length and postcard.

use std::io::{self, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use pool_catalog::stream::{TransferReply, TransferRequest, TransferScope, TransferSession, invalid};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use runtime::control::{CallError, Failure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::mirror::{Endpoint, LocalEndpoint, Requester, frame, read_frame};
use crate::operations::{COMMAND_TIMEOUT, NewTransfer, OpenTransfer, Transfer};
use crate::{PoolClient, call_error};

/// The version of the messages.
pub const VERSION: u32 = 1;
/// The number of batches in transit.
const WINDOW: usize = 4;

/// Either end of the socket.
#[derive(Debug)]
pub struct TransferSocket(UnixStream);

fn lost(error: &io::Error) -> PoolError {
    ErrorKind::Unavailable.error(match error.kind() {
        io::ErrorKind::UnexpectedEof => "the data connection to the node daemon was closed".to_owned(),
        io::ErrorKind::WouldBlock => "the data connection to the node daemon timed out".to_owned(),
        _ => format!("the data connection to the node daemon failed: {error}"),
    })
}

/// Whether a read would return immediately.
pub fn is_readable(socket: &impl AsFd) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

impl TransferSocket {
    /// Wraps a new connection, whose other end must make progress within `timeout`.
    pub fn new(stream: io::Result<UnixStream>, timeout: Duration) -> PoolResult<TransferSocket> {
        let configured = stream.and_then(|stream| {
            stream.set_read_timeout(Some(timeout))?;
            stream.set_write_timeout(Some(timeout))?;
            Ok(stream)
        });

        configured.map(TransferSocket).map_err(|error| lost(&error))
    }

    /// Closes the socket, because the next message would start in the middle of this one.
    fn fail(&self, error: &io::Error) -> PoolError {
        // It may be closed already.
        drop(self.0.shutdown(Shutdown::Both));
        lost(error)
    }

    fn write(&mut self, message: &impl Serialize) -> PoolResult {
        frame(message).and_then(|bytes| self.0.write_all(&bytes)).map_err(|error| self.fail(&error))
    }

    fn read<T: DeserializeOwned>(&mut self) -> PoolResult<T> {
        let bytes = read_frame(&mut self.0).map_err(|error| self.fail(&error))?;

        postcard::from_bytes(&bytes).map_err(invalid)
    }
}

impl Endpoint for TransferSocket {
    fn window(&self) -> usize {
        WINDOW
    }

    fn send(&mut self, request: TransferRequest) -> PoolResult {
        self.write(&request)
    }

    fn receive(&mut self) -> PoolResult<TransferReply> {
        self.read()?
    }
}

impl Requester for TransferSocket {
    fn has_request(&self) -> bool {
        is_readable(&self.0)
    }

    fn read_request(&mut self) -> PoolResult<TransferRequest> {
        self.read()
    }

    fn write_reply(&mut self, reply: PoolResult<TransferReply>) -> PoolResult {
        self.write(&reply)
    }
}

impl PoolClient {
    /// Starts a backup or restore in a pool that this node serves.
    pub fn open_transfer(&self, pool: &str, scope: TransferScope) -> PoolResult<Box<dyn Endpoint>> {
        let request = NewTransfer { version: VERSION, pool: pool.to_owned(), scope };

        match self.try_call::<OpenTransfer>(&request)? {
            // Scheduled backups must keep working between an upgrade of the package and the daemon's restart.
            Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => {
                Ok(Box::new(self.clone().transfer_as_json(request)))
            }
            reply => {
                let path = reply.map_err(call_error)??;
                Ok(Box::new(TransferSocket::new(UnixStream::connect(path), COMMAND_TIMEOUT * 2)?))
            }
        }
    }

    /// Sends each step to a daemon of release 0.4.
    fn transfer_as_json(self, NewTransfer { pool, scope, .. }: NewTransfer) -> impl Endpoint {
        let mut session = TransferSession::from(scope);

        LocalEndpoint::new(move |request| {
            let reply;
            (session, reply) = self.call::<Transfer>(&(pool.clone(), session.clone(), request))??;
            Ok(reply)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::Arc;

    use base::Entropy;
    use pool_catalog::Role;
    use pool_catalog::api::{Caller, Credential};
    use pool_catalog::stream::{BATCH_BYTES_MAX, Batch};
    use runtime::control::{ControlHandler, ControlRequest, ControlServer, PeerCredentials, SOCKET};
    use serde_json::Value;

    use super::*;
    use crate::mirror::{Pipeline, serve};

    /// Refuses every batch from the second on, and answers other requests with the number of batches.
    #[derive(Default)]
    struct FullPool {
        replies: VecDeque<PoolResult<TransferReply>>,
        batches: u64,
        unanswered_max: usize,
    }

    impl Endpoint for FullPool {
        fn window(&self) -> usize {
            2
        }

        fn send(&mut self, request: TransferRequest) -> PoolResult {
            self.batches += u64::from(matches!(request, TransferRequest::Write(_)));
            self.replies.push_back(match request {
                TransferRequest::Write(_) if self.batches > 1 => Err(ErrorKind::NoSpace.error("full")),
                _ => Ok(TransferReply::Position(self.batches)),
            });

            self.unanswered_max = self.unanswered_max.max(self.replies.len());
            Ok(())
        }

        fn receive(&mut self) -> PoolResult<TransferReply> {
            self.replies.pop_front().unwrap()
        }
    }

    fn pair() -> [TransferSocket; 2] {
        let streams = <[UnixStream; 2]>::from(UnixStream::pair().unwrap());

        streams.map(|stream| TransferSocket::new(Ok(stream), Duration::from_secs(60)).unwrap())
    }

    #[test]
    fn batch_travels_as_its_own_bytes() {
        let mut random = base::random::SeededRandom::new(1);
        let data = Vec::from_iter((0..BATCH_BYTES_MAX).map(|_| random.next_u64() as u8));
        let request = TransferRequest::Write(Batch::new(0, 1, Vec::new(), &data));
        assert!(frame(&request).unwrap().len() < BATCH_BYTES_MAX / 100 * 101);

        let [mut command, mut daemon] = pair();
        std::thread::scope(|scope| {
            scope.spawn(|| command.send(request.clone()).unwrap());
            assert!(daemon.read_request().unwrap() == request);
        });
    }

    #[test]
    fn steps_overlap_and_replies_stay_in_order_after_an_error() {
        let [mut command, mut daemon] = pair();
        let batch = Batch::new(0, 1, Vec::new(), &[]);
        let mut batches = Pipeline::new(&mut command);
        for _ in 0..3 {
            batches.write(batch.clone()).unwrap();
        }

        let server = std::thread::spawn(move || {
            let mut pool = FullPool::default();
            let first = daemon.read_request().unwrap();
            serve(&mut daemon, &mut pool, first).unwrap_err();
            pool.unanswered_max
        });

        assert_eq!(batches.finish().unwrap_err().kind, ErrorKind::NoSpace);
        batches.abandon();
        assert_eq!(command.call(TransferRequest::Abort), Ok(TransferReply::Position(3)));

        drop(command);
        assert_eq!(server.join().unwrap(), 2);
    }

    /// A daemon of release 0.4, which answers each step with the number of earlier ones in its session.
    struct PreviousDaemon;

    impl ControlHandler for PreviousDaemon {
        fn handle(
            &self,
            _: PeerCredentials,
            op: &str,
            body: Value,
            progress: &mut dyn FnMut(Value),
        ) -> Result<Value, Failure> {
            let mut request = ControlRequest::new(op, body, progress);
            if op != "pool.transfer" {
                return Err(request.unknown());
            }

            request.serve::<Transfer>(|(_, mut session, _), _| {
                let steps = session.token.unwrap_or(0);
                session.token = Some(steps + 1);
                Ok(Ok((session, TransferReply::Position(steps))))
            })
        }
    }

    #[test]
    fn previous_daemon_gets_each_step_with_its_session() {
        let directory = tempfile::tempdir().unwrap();
        let root = base::Root::new(directory.path());
        let _daemon = ControlServer::bind(&root.join(SOCKET), Arc::new(PreviousDaemon)).unwrap();

        let caller = Caller { name: "root".into(), credential: Credential::Role(Role::Admin) };
        let scope = TransferScope::Backup { volume: "db".into(), snapshot: "a".into(), since: None };
        let mut pool = PoolClient::new(&root, caller).open_transfer("tank", scope).unwrap();

        for steps in 0..2 {
            assert_eq!(pool.call(TransferRequest::Read), Ok(TransferReply::Position(steps)));
        }
    }

    #[test]
    fn oversized_message_closes_the_socket() {
        let [mut command, mut daemon] = pair();
        command.0.write_all(&u32::MAX.to_le_bytes()).unwrap();

        assert!(daemon.read_request().is_err() && command.receive().is_err());
    }
}
