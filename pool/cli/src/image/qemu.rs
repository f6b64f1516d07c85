//! Reads image formats with QEMU's tools.

use std::io::{Read, Seek};
use std::ops::Range;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use runtime::service::program;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tempfile::TempDir;

const START_TIMEOUT: Duration = Duration::from_secs(30);
const INSTALLATION: &str = "install qemu-utils (Debian) or qemu-img (RHEL) on the pool's nodes";
/// The exit codes of `qemu-img check` for an intact image, one that only wastes space, and a format without a check.
const ACCEPTABLE_CHECK_CODES: [i32; 3] = [0, 3, 63];

/// An image file. Its path is absolute, so that QEMU takes it neither for an option nor for a protocol.
pub struct Image<'a> {
    pub path: &'a str,
    pub format: &'a str,
}

/// A qemu-nbd that serves one client. It is killed when this is dropped.
pub struct ImageServer {
    process: Child,
    directory: TempDir,
}

fn first_line(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);

    base::text::escape_unprintable(text.lines().next().unwrap_or("it gave no reason")).into_owned()
}

impl Image<'_> {
    fn run(&self, subcommand: &str) -> Result<Output> {
        let mut command = Command::new("qemu-img");
        command.args([subcommand, "--output=json", "-f", self.format, self.path]).stdin(Stdio::null());

        command
            .output()
            .with_context(|| format!("cannot run qemu-img to read {}; {INSTALLATION}", self.format))
    }

    fn query<T: DeserializeOwned>(&self, subcommand: &str) -> Result<T> {
        let output = self.run(subcommand)?;
        ensure!(output.status.success(), "{}", first_line(&output.stderr));

        serde_json::from_slice(&output.stdout).context("cannot parse the output of qemu-img")
    }

    /// Whether reading it would open other files.
    pub fn refers_to_other_files(&self) -> Result<bool> {
        let info: Value = self.query("info")?;
        let details = &info["format-specific"]["data"];
        let mut extents = details["extents"].as_array().into_iter().flatten();

        Ok(!info["backing-filename"].is_null()
            || !details["data-file"].is_null()
            || extents.any(|extent| extent["filename"] != self.path))
    }

    /// Fails if it is truncated or corrupt. QEMU would read the missing parts as zeroes.
    pub fn check(&self) -> Result<()> {
        let output = self.run("check")?;
        let is_intact = output.status.code().is_some_and(|code| ACCEPTABLE_CHECK_CODES.contains(&code));

        ensure!(is_intact, "{} is truncated or corrupt: {}", self.path, first_line(&output.stderr));
        Ok(())
    }

    /// The sorted ranges of its disk that may hold anything but zeroes.
    pub fn data_ranges(&self) -> Result<Vec<Range<u64>>> {
        #[derive(Deserialize)]
        struct Extent {
            start: u64,
            length: u64,
            zero: bool,
            /// How far down the chain of backing files it is.
            depth: u32,
            /// Where it is in that file, unless it is compressed.
            offset: Option<u64>,
        }

        let extents: Vec<Extent> = self.query("map")?;
        let data = Vec::from_iter(extents.into_iter().filter(|extent| !extent.zero));

        // The check overlooks a last cluster that was cut short.
        let file_bytes = std::fs::File::open(self.path)?.seek(std::io::SeekFrom::End(0))?;
        let own_ends = data.iter().filter(|extent| extent.depth == 0);
        let end = own_ends.filter_map(|extent| Some(extent.offset?.saturating_add(extent.length))).max();
        if end > Some(file_bytes) && !self.refers_to_other_files()? {
            bail!(
                "{} is truncated: it has {file_bytes} bytes, but its data ends at {}",
                self.path,
                end.unwrap_or(0)
            );
        }

        Ok(data.into_iter().map(|extent| extent.start..extent.start.saturating_add(extent.length)).collect())
    }

    /// Serves it read-only.
    pub fn serve(&self) -> Result<ImageServer> {
        let directory = tempfile::Builder::new().prefix("plinth-import-").tempdir()?;
        let mut errors = program::scratch("")?;

        // QEMU writes the PID file once it listens, and has opened the image.
        let ready = directory.path().join("pid");
        let mut command = Command::new("qemu-nbd");
        command.args(["--read-only", "--format", self.format, "--socket"]).arg(directory.path().join("nbd"));
        command.arg("--pid-file").arg(&ready).arg(self.path);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(errors.try_clone()?);

        let process = command.spawn().with_context(|| format!("cannot run qemu-nbd; {INSTALLATION}"))?;
        let mut server = ImageServer { process, directory };
        let status =
            program::wait_while(&mut server.process, Instant::now() + START_TIMEOUT, || !ready.exists())?;

        if status.is_some() || !ready.exists() {
            let mut text = Vec::new();
            errors.rewind()?;
            errors.read_to_end(&mut text)?;
            bail!("qemu-nbd has not started: {}", first_line(&text));
        }
        Ok(server)
    }
}

impl ImageServer {
    /// Where it listens.
    pub fn url(&self) -> String {
        let socket = self.directory.path().join("nbd");
        let socket = percent_encoding::percent_encode(
            socket.as_os_str().as_encoded_bytes(),
            percent_encoding::NON_ALPHANUMERIC,
        );

        format!("nbd+unix:///?socket={socket}")
    }

    /// Removes the socket once the client has connected, so that nothing remains if this process is killed.
    pub fn unlink(&self) -> std::io::Result<()> {
        std::fs::remove_dir_all(self.directory.path())
    }
}

impl Drop for ImageServer {
    fn drop(&mut self) {
        // It exits by itself when its client disconnects.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
