//! `plinth keygen`: generates the cluster key.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use base::Root;
use tool::getopt::{JSON, OptionSpec};
use tool::{ParsedArgs, Terminal};

/// The path of the key, relative to the configuration root.
pub const KEY_PATH: &str = "/etc/cluster/key";
const KEY_BYTES: usize = 32;

const USAGE: &str = "Usage: plinth keygen [--force] [--json]

Makes the cluster's key: 32 random bytes at /etc/cluster/key, which only root may read. All nodes need the same one: copy it
over a way that nobody else can read, such as scp. A key that is there stays, but with --force (-f); nodes with different keys
do not talk to each other.
";

/// Runs the command and returns its exit code.
pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let args: Vec<String> =
        args.iter().map(|a| if a == "--force" { "-f".into() } else { a.clone() }).collect();
    if args.iter().any(|a| a == "--help") {
        t.print(USAGE);
        return 0;
    }
    let Some(given) = ParsedArgs::read(&args, &OptionSpec::short("fh"), t) else { return 2 };
    if given.has('h') {
        t.print(USAGE);
        return 0;
    }
    if !given.operands.is_empty() {
        t.complain(USAGE);
        return 2;
    }
    match make(&t.root, given.has('f')) {
        Ok(path) if given.has(JSON) => t.json(&serde_json::json!({ "key": path })).map_or(1, |()| 0),
        Ok(path) => {
            t.print(&format!("{}\n", path.display()));
            if given.has('f') && crate::daemon_client::cluster(&t.root).is_ok() {
                t.complain(
                    "plinth keygen: this node's cluster goes on with the key that was there. Stop plinthd on all nodes before one of them \
                     starts with the new one: they would not hear each other, and one side would fence the other.\n",
                );
            }
            0
        }
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
            let path = t.root.join(KEY_PATH);
            t.complain(&format!(
                "plinth keygen: {} is there already; --force replaces it, and the other nodes then need the new one\n",
                path.display()
            ));
            1
        }
        Err(e) => {
            t.complain(&format!("plinth keygen: {}: {e}\n", t.root.join(KEY_PATH).display()));
            1
        }
    }
}

/// Generates a key. Fails if one exists, unless `replace` is set.
pub fn make(root: &Root, replace: bool) -> io::Result<PathBuf> {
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
    let new = dir.join(format!("key.{}.new", std::process::id()));
    // Remove any leftover from an earlier process with the same PID.
    let _ = std::fs::remove_file(&new);
    let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new).and_then(|mut file| {
        file.write_all(&key)?;
        file.sync_all()?;
        std::fs::hard_link(&new, &path)
    });
    let _ = std::fs::remove_file(&new);
    made?;
    std::fs::File::open(dir)?.sync_all()?;
    Ok(path)
}
