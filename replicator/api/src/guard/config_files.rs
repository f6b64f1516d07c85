//! Finds the configuration files and this host's name and addresses.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

use base::{Root, SharedSort, glob};
use replicator_formats::conf::{
    ConfigDiagnostic, FILE_BYTES_MAX, FILES_MAX, ParsedConfig, SourceFile, read_all,
};
use runtime::state;

/// Overrides the host name, as in drbd-utils.
pub const NODE_VARIABLE: &str = "__DRBD_NODE__";
/// Configuration paths, in DRBD's search order.
pub const CONFIG_PATHS: [&str; 5] =
    ["/etc/drbd-84.conf", "/etc/drbd-83.conf", "/etc/drbd-82.conf", "/etc/drbd-08.conf", "/etc/drbd.conf"];
const HOST_NAME_PATH: &str = "/proc/sys/kernel/hostname";
const IPV4_ADDRESSES_PATH: &str = "/proc/net/fib_trie";
const IPV6_ADDRESSES_PATH: &str = "/proc/net/if_inet6";
/// Maximum number of bytes read from an address list in /proc/net.
const SYSTEM_BYTES_MAX: u64 = 8 << 20;

/// A file cannot be read. The message names it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UnreadableFile(String);

/// Reads the file `named`, followed by the files in `tested`. If `named` is `None`, uses the first default file that exists.
pub fn read(
    root: &Root,
    named: Option<&str>,
    tested: &[String],
) -> Result<Result<ParsedConfig, Vec<ConfigDiagnostic>>, UnreadableFile> {
    let main = match named {
        Some("-") => {
            let text =
                text(std::io::stdin().lock()).map_err(|e| UnreadableFile(format!("standard input: {e}")))?;
            SourceFile { name: "STDIN".into(), text }
        }
        Some(path) => read_source(Path::new(path))?,
        None => {
            let found =
                CONFIG_PATHS.iter().map(|config_path| root.join(config_path)).find(|path| path.exists());
            let not_found =
                || format!("configuration file {} does not exist", root.join("/etc/drbd.conf").display());

            read_source(&found.ok_or_else(|| UnreadableFile(not_found()))?)?
        }
    };

    let mut sources = vec![main];
    for path in tested {
        sources.push(read_source(Path::new(path))?);
    }

    Ok(read_all(sources, &mut |pattern, from| Ok(include(root, pattern, from)?)))
}

fn config_link_path(root: &Root, minor: u32) -> PathBuf {
    root.join(format!("/var/lib/drbd/drbd-minor-{minor}.conf"))
}

/// If `names` is a single `minor-N`, returns the non-default configuration file from which that device was created.
pub fn config_file_of_device(root: &Root, names: &[String]) -> Option<String> {
    let [name] = names else { return None };
    let minor = name.strip_prefix("minor-")?.parse().ok()?;
    Some(std::fs::read_link(config_link_path(root, minor)).ok()?.to_string_lossy().into_owned())
}

/// The existing files that [`record_device_config`] has recorded.
pub(crate) fn recorded_files(root: &Root) -> BTreeSet<String> {
    let links = matching_entries(&root.join("/var/lib/drbd"), "drbd-minor-*.conf");

    links.iter().filter_map(|link| Some(link.canonicalize().ok()?.to_string_lossy().into_owned())).collect()
}

/// Whether this host has a drbd.conf.
pub fn config_exists(root: &Root) -> bool {
    CONFIG_PATHS.iter().any(|config_path| root.join(config_path).exists())
}

/// Records the configuration file from which a device is created, as drbd-utils does. Handlers are looked up in that file.
pub fn record_device_config(root: &Root, minor: u32, named: Option<&str>) -> std::io::Result<()> {
    let link = config_link_path(root, minor);
    state::remove_if_exists(&link)?;

    let Some(named) = named.filter(|path| *path != "-") else { return Ok(()) };
    std::fs::create_dir_all(link.parent().unwrap_or(root.dir()))?;
    std::os::unix::fs::symlink(Path::new(named).canonicalize()?, link)
}

fn read_source(path: &Path) -> Result<SourceFile, UnreadableFile> {
    let read = || {
        // Resolve symbolic links in the directory, but not in the file name.
        let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let name = parent.canonicalize()?.join(path.file_name().unwrap_or_default());
        let text = text(std::fs::File::open(path)?)?;
        Ok(SourceFile { name: name.to_string_lossy().into_owned(), text })
    };
    read().map_err(|e: std::io::Error| UnreadableFile(format!("{}: {e}", path.display())))
}

/// Reads at most one byte more than the limit, which is enough to detect an oversized file.
fn text(file: impl Read) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;

    // Shorter line ends must not bring a truncated file below the limit.
    if bytes.len() > FILE_BYTES_MAX {
        return Ok(String::from_utf8_lossy(&bytes).into_owned());
    }

    let decoded = base::text::decode(&bytes).with_lf_line_ends();
    if let Some(index) =
        decoded.text.lines().position(|line| decoded.has_invalid_bytes_in(without_comment(line)))
    {
        return Err(std::io::Error::other(format!("line {}: {}", index + 1, base::text::INVALID_LINE)));
    }
    Ok(decoded.text)
}

fn without_comment(line: &str) -> &str {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let starts_comment = |c: char| {
        is_quoted ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        c == '#' && !is_quoted
    };

    line.split(starts_comment).next().unwrap_or(line)
}

/// Resolves an `include` in the file `from`.
fn include(root: &Root, pattern: &str, from: &str) -> Result<Vec<SourceFile>, UnreadableFile> {
    let full_pattern = match pattern.starts_with('/') {
        true => root.join(pattern),
        false => Path::new(from).parent().unwrap_or(Path::new(".")).join(pattern),
    };

    let mut found = vec![PathBuf::new()];
    for part in full_pattern.components() {
        let part = part.as_os_str().to_string_lossy();
        found = if is_pattern(&part) {
            found.iter().flat_map(|directory| matching_entries(directory, &part)).take(FILES_MAX).collect()
        } else {
            found.into_iter().map(|directory| directory.join(&*part)).collect()
        };
    }

    if is_pattern(pattern) {
        found.retain(|path| path.exists());
    }

    found.iter().map(|path| read_source(path)).collect()
}

/// Whether a name contains wildcards.
fn is_pattern(name: &str) -> bool {
    name.contains(['*', '?', '['])
}

fn matching_entries(directory: &Path, pattern: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries
        .map(|entry| entry.file_name())
        .filter(|n| glob::matches(pattern, &n.to_string_lossy()))
        .collect();

    names.shared_sort();
    names.into_iter().map(|name| directory.join(name)).collect()
}

/// `uname -n`
pub fn host_name() -> Result<String, UnreadableFile> {
    let name = std::fs::read_to_string(HOST_NAME_PATH)
        .map_err(|e| UnreadableFile(format!("{HOST_NAME_PATH}: {e}")))?;
    Ok(name.trim().to_owned())
}

/// All addresses of this host.
pub fn addresses() -> BTreeSet<String> {
    let read = |path: &str| {
        let mut text = String::new();
        let file = std::fs::File::open(path);
        let _ = file.map(|file| file.take(SYSTEM_BYTES_MAX).read_to_string(&mut text));
        text
    };
    parse_fib_trie(&read(IPV4_ADDRESSES_PATH)).chain(parse_if_inet6(&read(IPV6_ADDRESSES_PATH))).collect()
}

/// Normalizes an address to the form used in the address lists.
pub fn normalize_address(address: &str) -> String {
    let address = address.split('%').next().unwrap_or(address);
    address.parse::<std::net::IpAddr>().map_or_else(|_| address.to_owned(), |ip| ip.to_string())
}

/// Parses fib_trie, in which an address is followed by a line that marks it as local.
fn parse_fib_trie(table: &str) -> impl Iterator<Item = String> {
    let mut last = "";
    table.lines().filter_map(move |line| {
        if let Some((_, address)) = line.split_once("-- ") {
            last = address.trim();
            return None;
        }
        line.contains("host LOCAL").then(|| last.to_owned())
    })
}

/// Parses if_inet6, in which each line starts with 32 hexadecimal digits.
fn parse_if_inet6(table: &str) -> impl Iterator<Item = String> {
    table.lines().filter_map(|line| {
        let bits = u128::from_str_radix(line.split_whitespace().next()?, 16).ok()?;
        Some(std::net::Ipv6Addr::from_bits(bits).to_string())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_ends_at_a_carriage_return() {
        assert_eq!(text(&b"# r0\rresource r0 {\r}\r"[..]).unwrap(), "# r0\nresource r0 {\n}\n");
    }

    #[test]
    fn oversized_file_stays_oversized() {
        assert!(text("\r\n".repeat(FILE_BYTES_MAX).as_bytes()).unwrap().len() > FILE_BYTES_MAX);
    }

    #[test]
    fn local_addresses_are_parsed_from_proc_net() {
        let trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.0.0.0\n        /24 link UNICAST\n     |-- 10.0.0.7\n        \
                    /32 host LOCAL\n     |-- 10.0.0.255\n        /32 link BROADCAST\n";
        assert_eq!(parse_fib_trie(trie).collect::<Vec<_>>(), ["10.0.0.7"]);

        let table = "00000000000000000000000000000001 01 80 10 80       lo\nx\n";
        assert_eq!(parse_if_inet6(table).collect::<Vec<_>>(), ["::1"]);
        assert!(addresses().contains("127.0.0.1"));
    }

    #[test]
    fn invalid_bytes_are_allowed_only_in_comments() {
        assert!(text(&b"# f\xfcr alle\nshared-secret \"a\"; # b\xfcro"[..]).is_ok());

        let error = text(&b"\nshared-secret \"a\\\"#b\xfcro\";"[..]).unwrap_err();
        assert!(error.to_string().starts_with("line 2: the line is not valid UTF-8"), "{error}");
    }
}
