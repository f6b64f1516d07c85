//! Fuzzes targets.conf and its includes. Any content must be parsed or rejected with a position, and include processing must
//! terminate.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the file's bytes come from the input"
)]

use std::io;
use std::path::Path;

use target_config::config::{ConfigFileSource, load};

use crate::FuzzTarget;

/// The input is the text of targets.conf, `conf.d/a.conf` and `conf.d/b.conf`, separated by zero bytes.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "targets-conf",
    description: "targets.conf with includes",
    input_bytes_max: 8192,
    run,
};

const MAIN_FILE: &str = "/etc/tgt/targets.conf";
const INCLUDE_DIR: &str = "/etc/tgt/conf.d";

struct ConfigFiles<'i>(Vec<&'i [u8]>);

impl ConfigFileSource for ConfigFiles<'_> {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let at = [MAIN_FILE, "/etc/tgt/conf.d/a.conf", "/etc/tgt/conf.d/b.conf"]
            .iter()
            .position(|p| Path::new(p) == path);
        let text = at.and_then(|at| self.0.get(at)).ok_or(io::ErrorKind::NotFound)?;

        Ok(text.to_vec())
    }

    fn is_dir(&self, path: &Path) -> bool {
        path == Path::new(INCLUDE_DIR)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        if dir != Path::new(INCLUDE_DIR) {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(vec!["b.conf".into(), "a.conf".into()])
    }
}

fn run(input: &[u8]) {
    let files = ConfigFiles(input.splitn(3, |&b| b == 0).collect());
    match load(Path::new(MAIN_FILE), &files) {
        Ok(loaded) => {
            assert!(
                format!("{:?}", loaded.conf).len() < 64 * input.len().max(64) * 64,
                "the parsed configuration is disproportionately larger than the input"
            );
        }
        Err(error) => {
            assert!(error.at.line >= 1 && !error.message.is_empty(), "{error:?}");
            assert!(error.at.file.starts_with("/etc/tgt"), "{error}");
        }
    }
}
