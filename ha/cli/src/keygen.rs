//! `plinth keygen`: generates the cluster key.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base::Root;
use runtime::state;
use tool::getopt::{JSON, OptionSpec};
use tool::{ParsedArgs, Terminal};

/// The path of the key, relative to the configuration root.
pub const KEY_PATH: &str = "/etc/cluster/key";
const KEY_BYTES: usize = 32;

const USAGE: &str = "Usage: plinth keygen [--force] [--json]

Generate the cluster key: 32 random bytes in /etc/cluster/key, readable only by root. All nodes need the same key, so copy it
over a secure channel such as scp. An existing key is replaced only with --force (-f). Nodes with different keys cannot
communicate. To replace the key of a running cluster, use `plinth rotate-key`.
";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let args: Vec<String> =
        args.iter().map(|a| if a == "--force" { "-f".into() } else { a.clone() }).collect();
    if args.iter().any(|a| a == "--help") {
        t.print(USAGE);
        return 0;
    }

    let Some(parsed) = ParsedArgs::read(&args, &OptionSpec::short("fh"), t) else { return 2 };
    if parsed.has('h') {
        t.print(USAGE);
        return 0;
    }

    if !parsed.operands.is_empty() {
        t.print_stderr(USAGE);
        return 2;
    }

    match generate_key(&t.root, parsed.has('f')) {
        Ok(path) if parsed.has(JSON) => t.json(&serde_json::json!({ "key": path })).map_or(1, |()| 0),
        Ok(path) => {
            t.print(&format!("{}\n", path.display()));
            if parsed.has('f') && crate::daemon_client::cluster(&t.root).is_ok() {
                t.print_stderr(
                    "plinth keygen: the running cluster still uses the old key. Stop plinthd on all nodes before you start any node \
                     with the new key. Otherwise the nodes cannot communicate, and one side will fence the other.\n",
                );
            }

            0
        }
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
            let path = t.root.join(KEY_PATH);
            t.print_stderr(&format!(
                "plinth keygen: {} already exists; use --force to replace it, and then copy the new key to the other nodes\n",
                path.display()
            ));
            1
        }
        Err(e) => {
            t.print_stderr(&format!("plinth keygen: {}: {e}\n", t.root.join(KEY_PATH).display()));
            1
        }
    }
}

/// Generates a key. Fails if one exists, unless `replace` is set.
pub fn generate_key(root: &Root, replace: bool) -> io::Result<PathBuf> {
    let path = root.join(KEY_PATH);
    let mut key = [0; KEY_BYTES];
    getrandom::fill(&mut key).map_err(io::Error::other)?;

    let dir = path.parent().unwrap_or(Path::new("/"));
    std::fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)?;

    if replace {
        state::write_durably(&path, &key, 0o600)?;
        return Ok(path);
    }

    // Publish the key with a hard link, which is atomic and never replaces an existing file.
    let temporary = dir.join(format!("key.{}.new", std::process::id()));

    // Remove any leftover from an earlier process with the same PID.
    let _ = std::fs::remove_file(&temporary);
    let created =
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary).and_then(|mut file| {
            file.write_all(&key)?;
            file.sync_all()?;
            std::fs::hard_link(&temporary, &path)
        });

    let _ = std::fs::remove_file(&temporary);
    created?;
    std::fs::File::open(dir)?.sync_all()?;
    Ok(path)
}
