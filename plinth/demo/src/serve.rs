//! `plinth demo serve`: a static web server whose responses name the node that served them.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::extract::{self, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use runtime::service::{self, PidFile, StartOptions};

/// The response header that names the node.
pub const NODE_HEADER: &str = "x-node";
/// The placeholder for the node's name in a page.
const NODE_PLACEHOLDER: &str = "{node}";
/// The maximum file size, because files are read into memory.
const FILE_BYTES_MAX: u64 = 8 << 20;
/// The maximum number of concurrent file reads. Further requests wait.
const READERS_MAX: usize = 32;

#[derive(Debug, clap::Args)]
pub struct ServeOptions {
    /// Directory to serve; in .html files, {node} is replaced with this host's name
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Address to listen on
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// Run in the background and write the process ID to FILE
    #[arg(long, value_name = "FILE")]
    pid_file: Option<PathBuf>,
}

struct Site {
    directory: PathBuf,
    node: String,
}

impl Site {
    /// Returns a file's content type and content. Neither `..` nor a symlink can escape the directory.
    fn read(&self, name: &str) -> io::Result<(&'static str, Vec<u8>)> {
        let mut path = self.directory.join(name);
        if path.is_dir() {
            path.push("index.html");
        }

        let path = path.canonicalize()?;
        if !path.starts_with(&self.directory) || !path.metadata()?.is_file() {
            return Err(ErrorKind::NotFound.into());
        }

        let mut bytes = Vec::new();
        if File::open(&path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "file exceeds the size limit of {} MiB",
                FILE_BYTES_MAX >> 20
            )));
        }

        Ok(match path.extension().and_then(|end| end.to_str()) {
            Some("html") => (
                "text/html; charset=utf-8",
                String::from_utf8_lossy(&bytes).replace(NODE_PLACEHOLDER, &self.node).into(),
            ),
            Some("txt") => ("text/plain; charset=utf-8", bytes),
            _ => ("application/octet-stream", bytes),
        })
    }
}

async fn handle_request(State(site): State<Arc<Site>>, name: Option<extract::Path<String>>) -> Response {
    let name = name.map(|name| name.0).unwrap_or_default();
    let node = site.node.clone();
    let read = tokio::task::spawn_blocking(move || site.read(&name)).await;
    let (status, (kind, body)) = match read.unwrap_or_else(|e| Err(io::Error::other(e))) {
        Ok(file) => (StatusCode::OK, file),
        Err(e) => {
            let is_not_found =
                matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::InvalidInput);
            let status = if is_not_found { StatusCode::NOT_FOUND } else { StatusCode::INTERNAL_SERVER_ERROR };
            (status, ("text/plain", format!("{node}: {e}\n").into()))
        }
    };

    // Close the connection, because a browser that reused it would only ever see one node.
    let headers = [
        ("content-type", kind),
        (NODE_HEADER, &node),
        ("cache-control", "no-store"),
        ("connection", "close"),
    ];

    (status, headers, body).into_response()
}

fn site(directory: &Path) -> Result<Site> {
    let node = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Ok(Site { directory: directory.canonicalize().with_context(|| directory.display().to_string())?, node })
}

/// Runs until a signal stops it.
pub fn run(options: &ServeOptions, argv: &[OsString]) -> Result<()> {
    let start_options = StartOptions {
        name: "plinth-www",
        arguments: argv,
        foreground: options.pid_file.is_none(),
        debug: false,
    };
    service::run(start_options, |service| {
        let _pid_file = options.pid_file.as_deref().map(PidFile::acquire).transpose()?;
        let routes = Router::new().route("/", get(handle_request)).route("/{*name}", get(handle_request));
        let routes = routes.with_state(Arc::new(site(&options.directory)?));
        let mut runtime = tokio::runtime::Builder::new_current_thread();

        runtime.enable_all().max_blocking_threads(READERS_MAX).build()?.block_on(async {
            let listener = tokio::net::TcpListener::bind(options.listen).await;
            let listener = listener.with_context(|| format!("cannot listen on {}", options.listen))?;
            service.ready();
            Ok(axum::serve(listener, routes).await?)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_inside_the_directory_are_served() {
        let dir = tempfile::tempdir().unwrap();
        let www = dir.path().join("www");
        let outside = dir.path().join("outside");
        std::fs::create_dir(&www).unwrap();
        std::fs::write(www.join("index.html"), "from {node}").unwrap();
        std::fs::write(&outside, "not served").unwrap();
        std::os::unix::fs::symlink(&outside, www.join("link")).unwrap();
        File::create(www.join("large")).unwrap().set_len(FILE_BYTES_MAX + 1).unwrap();

        let site = Site { node: "web7".into(), ..site(&www).unwrap() };
        assert_eq!(site.read("").unwrap().1, b"from web7");

        for name in ["../outside", "link", outside.to_str().unwrap(), "none"] {
            assert_eq!(site.read(name).unwrap_err().kind(), ErrorKind::NotFound, "{name}");
        }

        assert!(site.read("large").unwrap_err().to_string().contains("8 MiB"));
    }
}
