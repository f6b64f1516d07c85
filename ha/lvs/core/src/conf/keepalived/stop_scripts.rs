//! Detects scripts that trigger a failover by stopping keepalived, as many guides recommend. Such scripts have no effect unless the
//! `keepalived` command has loaded the file.

use std::collections::BTreeMap;

use crate::conf::host_access::HostAccess;
use crate::model::desired::Script;

/// Maximum number of files inspected.
const FILES_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 64 << 10;

/// Caches whether each inspected file stops keepalived.
#[derive(Default)]
pub(super) struct StopScriptDetector(BTreeMap<String, bool>);

impl StopScriptDetector {
    /// Checks the command line. Also checks the contents of the files that its first two words name, because the first word may be a
    /// shell and the second the script.
    pub fn stops_keepalived(&mut self, script: &Script, files: &mut dyn HostAccess) -> bool {
        let mut paths = script.args.iter().take(2).filter(|word| word.starts_with('/'));
        is_stop_command(&script.args.join(" ")) || paths.any(|path| self.file_stops_keepalived(path, files))
    }

    fn file_stops_keepalived(&mut self, path: &str, files: &mut dyn HostAccess) -> bool {
        if !self.0.contains_key(path) && self.0.len() < FILES_MAX {
            let bytes = files.read(path).ok().flatten().unwrap_or_default();
            let is_text = bytes.len() <= TEXT_BYTES_MAX && !bytes.contains(&0);
            self.0
                .insert(path.into(), is_text && String::from_utf8_lossy(&bytes).lines().any(is_stop_command));
        }
        self.0.get(path) == Some(&true)
    }
}

fn is_stop_command(line: &str) -> bool {
    let code = line.split('#').next().unwrap_or_default();
    let words = code.split(|c: char| c.is_whitespace() || ";|&`()'\"".contains(c));
    let has =
        |names: &[&str]| words.clone().any(|word| names.contains(&word.rsplit('/').next().unwrap_or(word)));

    has(&["keepalived", "keepalived.service", "keepalived.pid"])
        && has(&["stop", "kill", "killall", "pkill"])
        && !has(&["-0", "echo", "logger"])
}
