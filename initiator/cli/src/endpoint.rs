//! Opens sources and destinations: a LUN by its URL, or a file.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use base::Root;
use block::{BlockDevice, Registry};
use clap::Args;
use initiator_core::scsi::{SenseKey, Status};
use initiator_engine::api::{Account, ConnectParams, SessionLimits};
use initiator_engine::{Initiator, RawCommand};
use reactor::{FileDevice, FileOptions, ReactorThread};

use super::identity::Identity;
use super::pipeline::check_destination_fits;
use super::url::{Url, is_url};
use crate::ReactorDiagnosis;

/// The initiator name to use if this host has none.
const DEFAULT_INITIATOR_NAME: &str = "iqn.2026-11.org.plinth:tool";
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(5);
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of login attempts. It is small so that the command fails quickly.
const LOGIN_ATTEMPTS: u32 = 3;

/// Login options.
#[derive(Clone, Debug, Default, Args)]
pub struct LoginOptions {
    /// Read the CHAP password from the first line of FILE (alternatively, set LIBISCSI_CHAP_PASSWORD)
    #[arg(long, value_name = "FILE", global = true)]
    password_file: Option<PathBuf>,
    /// Initiator name (default: the name in /etc/iscsi/initiatorname.iscsi)
    #[arg(long, value_name = "IQN", global = true)]
    initiator: Option<String>,
    /// Protect headers and data with CRC32C digests
    #[arg(long, global = true)]
    digests: bool,
    /// How long to wait for a lost connection to recover
    #[arg(long, value_name = "SECONDS", default_value_t = 120, global = true)]
    replacement_timeout: u32,
}

fn env_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|v| !v.is_empty())
}

impl LoginOptions {
    /// The options for logging in as `initiator`, or else under this host's name.
    pub fn new(initiator: Option<String>, replacement_timeout: u32) -> LoginOptions {
        LoginOptions { initiator, replacement_timeout, ..LoginOptions::default() }
    }

    /// The name under which to log in.
    pub fn initiator_name(&self, root: &Root) -> Result<String> {
        if let Some(name) = &self.initiator {
            return Ok(name.clone());
        }

        let names = initiator_engine::local::db::Database::new(root).initiator()?;
        let own = names.and_then(|n| n.name.non_empty().map(str::to_owned));
        Ok(own.unwrap_or_else(|| DEFAULT_INITIATOR_NAME.to_owned()))
    }

    /// The initiator's and target's CHAP accounts for `url`. The environment variables are those of libiscsi.
    fn accounts(&self, url: &Url) -> Result<(Option<Account>, Option<Account>)> {
        let Some(user) = url.user.clone().or_else(|| env_variable("LIBISCSI_CHAP_USERNAME")) else {
            return Ok((None, None));
        };

        let in_file = self.password_file.as_ref().map(|path| {
            let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
            anyhow::Ok(base::text::file_text(text.as_bytes()).lines().next().unwrap_or_default().to_owned())
        });

        let secret =
            url.password.clone().or(in_file.transpose()?).or_else(|| env_variable("LIBISCSI_CHAP_PASSWORD"));
        let secret = secret.with_context(|| {
            format!("no CHAP password for user {user}; use --password-file or set LIBISCSI_CHAP_PASSWORD")
        })?;
        let target =
            env_variable("LIBISCSI_CHAP_TARGET_USERNAME").zip(env_variable("LIBISCSI_CHAP_TARGET_PASSWORD"));
        let target = target.map(|(user, secret)| Account { user, secret });

        Ok((Some(Account { user, secret }), target))
    }

    fn connect_params(&self, url: &Url, root: &Root) -> Result<ConnectParams> {
        let (account, target_account) = self.accounts(url)?;
        let digest = if self.digests { "CRC32C" } else { "None" };
        let keys = [
            ("HeaderDigest", digest),
            ("DataDigest", digest),
            ("InitialR2T", "No"),
            ("ImmediateData", "Yes"),
            ("MaxRecvDataSegmentLength", "262144"),
            ("FirstBurstLength", "262144"),
            ("MaxBurstLength", "16776192"),
        ];

        let now = reactor::clock::unix_time();
        Ok(ConnectParams {
            target: Some(url.target.clone()),
            // Use a unique ISID, because a login with another session's ISID would terminate that session.
            iface: format!("tool {} {}", std::process::id(), now.as_nanos()),
            account,
            target_account,
            keys: keys.map(|(k, v)| (k.to_owned(), v.to_owned())).into(),
            limits: SessionLimits {
                replacement_timeout: i32::try_from(self.replacement_timeout).unwrap_or(i32::MAX),
                initial_login_retry_max: LOGIN_ATTEMPTS,
                ..SessionLimits::default()
            },
            ..ConnectParams::new(&url.host, url.port, self.initiator_name(root)?)
        })
    }
}

/// This process's iSCSI sessions, which are logged out on drop.
pub struct LunSessions {
    login_options: LoginOptions,
    diagnose: ReactorDiagnosis,
    registry: Arc<Registry>,
    engine: Option<(ReactorThread, Initiator)>,
    /// Session IDs by portal and target. LUNs of the same target share a session.
    sessions: BTreeMap<(String, u16, String), u32>,
}

/// An open source or destination.
pub struct OpenEndpoint {
    /// The block device through which it is accessed.
    pub device: Arc<dyn BlockDevice>,
    /// Its display name, without any password.
    pub name: String,
    /// The file or disk to which the name referred.
    pub identity: Identity,
    /// Whether it is known to contain only zeroes.
    pub is_zeroed: bool,
    /// Set if the destination is a regular file, which is resized to match the source.
    file: Option<File>,
}

impl OpenEndpoint {
    /// Fails if `from` cannot be copied to this destination.
    pub fn check_can_copy_from(&self, from: &OpenEndpoint) -> Result<()> {
        let is_same = from.name == self.name || from.identity.is_same(&self.identity);
        ensure!(!is_same, "{} is both the source and the destination", from.name);

        let mut geometry = self.device.geometry();
        if self.file.is_some() {
            geometry.size_bytes = from.device.geometry().size_bytes;
        }

        let fits = check_destination_fits(&from.device.geometry(), &geometry);
        fits.map_err(|error| anyhow::anyhow!("cannot copy {} to {}: {error}", from.name, self.name))
    }

    /// Resets a regular file to `size_bytes` of zeroes.
    pub fn reset_to_zeroes(&mut self, size_bytes: u64) -> Result<()> {
        let Some(file) = &self.file else { return Ok(()) };

        // Try the new size first, so that the content survives if the file system rejects that size.
        let sized =
            file.set_len(size_bytes).and_then(|()| file.set_len(0)).and_then(|()| file.set_len(size_bytes));
        sized.with_context(|| self.name.clone())?;
        self.device.refresh().with_context(|| self.name.clone())?;
        self.is_zeroed = true;
        Ok(())
    }
}

fn check_unreplicated(path: &Path) -> Result<()> {
    replicator_api::guard::check_writable(&tool::root(), &path.to_string_lossy())
        .with_context(|| path.display().to_string())
}

/// Opens a regular file for writing without truncating it, and creates it if necessary. Fails if another process uses it as a
/// device. The flag is true if the file was created.
pub fn open_exclusive(path: &Path) -> Result<(File, FileDevice, bool)> {
    let shown = || path.display().to_string();
    check_unreplicated(path)?;

    let created = !path.exists();
    let file = File::options().write(true).create(true).truncate(false).open(path).with_context(shown)?;
    let device = FileDevice::open(path, FileOptions::default())?;

    Ok((file, device, created))
}

impl LunSessions {
    /// Creates an empty set of sessions.
    pub fn new(login_options: LoginOptions, diagnose: ReactorDiagnosis) -> LunSessions {
        LunSessions {
            login_options,
            diagnose,
            registry: Arc::default(),
            engine: None,
            sessions: BTreeMap::new(),
        }
    }

    /// The reactor thread that handles the sessions' requests.
    pub fn reactor_thread(&self) -> Option<&ReactorThread> {
        self.engine.as_ref().map(|(reactor_thread, _)| reactor_thread)
    }

    fn initiator(&mut self) -> Result<Initiator> {
        if let Some((_, initiator)) = &self.engine {
            return Ok(initiator.clone());
        }

        let reactor_thread = ReactorThread::start("iscsi")
            .map_err(self.diagnose)
            .context("cannot start the iSCSI reactor thread")?;
        let initiator = Initiator::start(&reactor_thread, Arc::clone(&self.registry), |_| ())?;

        self.engine = Some((reactor_thread, initiator.clone()));
        Ok(initiator)
    }

    /// Logs in and opens the LUN.
    pub fn open_logical_unit(&mut self, url: &Url) -> Result<OpenEndpoint> {
        let initiator = self.initiator()?;
        let key = (url.host.clone(), url.port, url.target.clone());
        let sid = match self.sessions.get(&key) {
            Some(sid) => *sid,
            None => {
                let connect = self.login_options.connect_params(url, &tool::root())?;
                let sid = initiator.login(&connect).with_context(|| url.to_string())?;
                self.sessions.insert(key, sid);
                sid
            }
        };

        let session = initiator.sessions()?.into_iter().find(|s| s.sid == sid);
        let units = session.map(|s| s.luns).unwrap_or_default();
        let unit = units.iter().find(|u| u.lun == url.lun);
        let device = unit.and_then(|u| u.device.as_ref());
        let device = device.and_then(|name| Some((name, self.registry.get(name)?)));
        let Some((device_name, device)) = device else {
            let disks = units.iter().filter(|u| u.device.is_some()).map(|u| u.lun.to_string());
            let disks = disks.collect::<Vec<_>>().join(", ");
            bail!(
                "{url}: no disk at this LUN; LUNs with disks on this target: {}",
                if disks.is_empty() { "none" } else { &disks }
            );
        };

        let disks = initiator.disks()?;
        let wwid = disks.into_iter().find(|d| d.device == *device_name).map(|d| d.wwid);
        Ok(OpenEndpoint {
            device,
            name: url.to_string(),
            identity: Identity::from_lun_wwid(wwid),
            is_zeroed: false,
            file: None,
        })
    }

    /// The WWID of a LUN, in the format of scsi_id, and its serial number, which is empty if it has none.
    pub fn identify(&mut self, url: &Url) -> Result<(String, String)> {
        const SERIAL_PAGE: u8 = 0x80;
        const PAGE_HEADER_BYTES: usize = 4;

        let wwid = self.open_logical_unit(url)?.identity.fingerprint.unwrap_or_default();
        let sid = self.sessions[&(url.host.clone(), url.port, url.target.clone())];
        let cdb = [0x12, 1, SERIAL_PAGE, 0, u8::MAX, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let inquiry =
            RawCommand { cdb, out: Vec::new(), data_in_len: u8::MAX.into(), limit: INQUIRY_TIMEOUT };

        let reply = self.initiator()?.command(sid, url.lun, inquiry)?;
        let serial = match (reply.status, reply.data.split_first_chunk::<PAGE_HEADER_BYTES>()) {
            (Status::Good, Some(([.., len], rest))) => &rest[..rest.len().min((*len).into())],
            _ if reply.sense.key == SenseKey::IllegalRequest => &[],
            _ => bail!("{url}: cannot read the serial number"),
        };

        Ok((wwid, String::from_utf8_lossy(serial).trim_matches([' ', '\0']).to_owned()))
    }

    /// Opens a LUN or file for reading.
    pub fn source(&mut self, text: &str) -> Result<OpenEndpoint> {
        if is_url(text) {
            return self.open_logical_unit(&text.parse()?);
        }

        let path = Path::new(text);
        let metadata = std::fs::metadata(path).with_context(|| text.to_owned())?;
        if metadata.is_file() && !metadata.len().is_multiple_of(512) {
            bail!(
                "{text}: the file size is not a multiple of 512 bytes; pad it with `truncate -s %512 FILE`"
            );
        }

        let options = FileOptions { read_only: true, exclusive: false, ..FileOptions::default() };
        let device = FileDevice::open(path, options)?;
        let identity = Identity::from_source_file(path).with_context(|| text.to_owned())?;
        Ok(opened(path, device, identity, None))
    }

    /// Opens a LUN or file for writing, without changing its content. The flag is true if a missing file was created.
    pub fn destination(&mut self, text: &str) -> Result<(OpenEndpoint, bool)> {
        if is_url(text) {
            return Ok((self.open_logical_unit(&text.parse()?)?, false));
        }

        let path = Path::new(text);
        let (file, device, created) = match std::fs::metadata(path) {
            Ok(meta) if !meta.is_file() => {
                check_unreplicated(path)?;
                (None, FileDevice::open(path, FileOptions::default())?, false)
            }
            _ => open_exclusive(path).map(|(file, device, created)| (Some(file), device, created))?,
        };

        let identity = Identity::of_destination(path).with_context(|| text.to_owned())?;
        Ok((opened(path, device, identity, file), created))
    }
}

fn opened(path: &Path, device: FileDevice, identity: Identity, file: Option<File>) -> OpenEndpoint {
    let name = std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
    OpenEndpoint { device: Arc::new(device), name, identity, is_zeroed: false, file }
}

impl Drop for LunSessions {
    fn drop(&mut self) {
        if let Some((reactor_thread, initiator)) = self.engine.take() {
            initiator.stop(LOGOUT_TIMEOUT);
            reactor_thread.stop();
        }
    }
}
