//! Creates controllers through /dev/nvme-fabrics.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use base::Root;
use nvme::Key;
use runtime::service::program::Program;
use rustix::io::Errno;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::error::NvmeError;
use super::identity::{HostIdentity, check_nqn};
use super::sysfs::Controller;

const DEVICE: &str = "/dev/nvme-fabrics";
const MULTIPATH_PARAMETER: &str = "/sys/module/nvme_core/parameters/multipath";
/// The kernel's default of 10 s also precedes the first attempt.
const RECONNECT_DELAY_SECONDS: u32 = 2;
const REPLY_BYTES_MAX: usize = 4096;
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(60);
const MODPROBE_OUTPUT_BYTES_MAX: usize = 4096;

/// What to connect to.
pub(super) struct ConnectOptions<'a> {
    pub identity: &'a HostIdentity,
    pub subsystem: &'a str,
    pub portal: SocketAddr,
    pub key: Option<&'a Key>,
    /// Whether the portal may already have a controller.
    pub is_duplicate: bool,
}

impl ConnectOptions<'_> {
    pub fn text(&self) -> Result<String, NvmeError> {
        let ConnectOptions { identity: HostIdentity { nqn, id }, subsystem, portal, .. } = self;
        check_nqn("subsystem NQN", subsystem)?;

        let mut options = vec![
            format!("transport=tcp,traddr={},trsvcid={}", portal.ip(), portal.port()),
            format!("nqn={subsystem},hostnqn={nqn},hostid={id}"),
            format!("ctrl_loss_tmo=-1,reconnect_delay={RECONNECT_DELAY_SECONDS}"),
        ];
        options.extend(self.key.map(|key| format!("dhchap_secret={}", key.reveal())));
        options.extend(self.is_duplicate.then(|| "duplicate_connect".to_owned()));

        Ok(options.join(","))
    }

    pub fn error(&self, cause: io::Error) -> NvmeError {
        let (subsystem, portal) = (self.subsystem.to_owned(), self.portal);

        match Errno::from_io_error(&cause) {
            Some(Errno::KEYREJECTED | Errno::NOKEY) => NvmeError::Rejected { subsystem, portal },
            Some(Errno::IO | Errno::BUSY) => NvmeError::Refused { subsystem, portal },
            Some(Errno::AGAIN) => NvmeError::Silent(portal),
            _ => NvmeError::Unreachable { subsystem, portal, cause },
        }
    }
}

/// The device returns its whole reply for each read, and never the end of the file.
fn read_reply(mut device: &File) -> io::Result<String> {
    let mut reply = [0; REPLY_BYTES_MAX];
    let bytes = device.read(&mut reply)?;

    Ok(String::from_utf8_lossy(&reply[..bytes]).into_owned())
}

/// Runs `work` on a thread of its own, so that the caller's network does not change.
fn in_network<T: Send>(namespace: &Path, work: impl FnOnce() -> T + Send) -> Result<T, NvmeError> {
    let enter_and_work = || -> io::Result<T> {
        move_into_link_name_space(File::open(namespace)?.as_fd(), Some(LinkNameSpaceType::Network))?;
        Ok(work())
    };

    std::thread::scope(|scope| {
        let thread =
            std::thread::Builder::new().name("nvme-connect".into()).spawn_scoped(scope, enter_and_work)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
    .map_err(NvmeError::file(namespace))
}

/// The kernel's driver for NVMe over TCP.
#[derive(Debug)]
pub struct Fabrics {
    root: Root,
    network: Option<PathBuf>,
    has_authentication: OnceLock<bool>,
}

impl Fabrics {
    /// A connection belongs to the network namespace of the thread that creates it, so it would end with a container. `network` is
    /// the file of the namespace to use instead.
    pub fn new(root: &Root, network: Option<PathBuf>) -> Fabrics {
        Fabrics { root: root.clone(), network, has_authentication: OnceLock::new() }
    }

    /// The root of /sys and /dev.
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// Loads the driver if necessary. `modprobe` has the words of that command.
    pub fn load(&self, modprobe: &[&str]) -> Result<(), NvmeError> {
        // If only nvme_tcp is missing, the kernel loads it for the first connection.
        if self.root.join(DEVICE).exists() {
            return Ok(());
        }

        let command = [modprobe, &["nvme_tcp"]].concat();
        let program = Program {
            path: Path::new(command[0]),
            arguments: &command[1..],
            variables: &[],
            input: "",
            limit: MODPROBE_TIMEOUT,
            output_bytes_max: MODPROBE_OUTPUT_BYTES_MAX as u64,
        };

        let output = program.run().map_err(|error| NvmeError::NoDriver(error.to_string()))?;
        if output.status.success() {
            return Ok(());
        }
        Err(NvmeError::NoDriver(output.last(MODPROBE_OUTPUT_BYTES_MAX).trim().to_owned()))
    }

    /// Whether the kernel merges the paths of a namespace into one device.
    pub(super) fn has_multipath(&self) -> Result<bool, NvmeError> {
        let path = self.root.join(MULTIPATH_PARAMETER);

        match fs::read_to_string(&path) {
            Ok(value) => Ok(value.trim() == "Y"),
            // Some kernels have removed the parameter. The I/O policy exists whenever multipath is built in.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(path.with_file_name("iopolicy").exists())
            }
            Err(error) => Err(NvmeError::file(&path)(error)),
        }
    }

    /// Whether the kernel has DH-HMAC-CHAP.
    pub(super) fn has_authentication(&self) -> Result<bool, NvmeError> {
        if let Some(known) = self.has_authentication.get() {
            return Ok(*known);
        }

        let path = self.root.join(DEVICE);
        let options =
            File::open(&path).and_then(|device| read_reply(&device)).map_err(NvmeError::file(&path))?;

        // Linux 6.1 lists the option even if it was built without authentication, and then ignores it. Its symbols tell the truth.
        // If they are hidden, the list has to do.
        let lacks_code = || {
            fs::read_to_string(self.root.join("/proc/kallsyms")).is_ok_and(|symbols| {
                symbols.contains(" nvme_init_ctrl") && !symbols.contains(" nvme_auth_negotiate")
            })
        };

        Ok(*self.has_authentication.get_or_init(|| options.contains("dhchap_secret=") && !lacks_code()))
    }

    /// Creates a controller. Returns `None` if another process has connected the portal first, or has removed the new controller.
    pub(super) fn connect(&self, options: &ConnectOptions<'_>) -> Result<Option<Controller>, NvmeError> {
        let text = options.text()?;
        let path = self.root.join(DEVICE);
        let device = File::options().read(true).write(true).open(&path).map_err(NvmeError::file(&path))?;

        let write = || (&device).write_all(text.as_bytes());
        let written = match &self.network {
            Some(namespace) => in_network(namespace, write)?,
            None => write(),
        };
        match written {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::ALREADY) => return Ok(None),
            written => written.map_err(|error| options.error(error))?,
        }

        let reply = read_reply(&device).map_err(NvmeError::file(&path))?;
        let instance = reply.strip_prefix("instance=").and_then(|rest| rest.split(',').next()?.parse().ok());
        let instance =
            instance.ok_or(NvmeError::Invalid { what: "reply of /dev/nvme-fabrics", text: reply })?;

        let controller = Controller::with_instance(&self.root, instance)?;
        controller.iter().try_for_each(Controller::hide_key)?;
        Ok(controller)
    }
}
