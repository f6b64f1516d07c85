//! Parsing and output that several commands share.

use std::fmt::Write as _;

use anyhow::{Context, bail};
use gfs2_formats::ondisk::LOCK_PROTOCOLS;
use tool::getopt::OptionSpec;

const CLUSTER_BYTES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 30;

/// What `-V` prints.
pub fn version(name: &str) -> String {
    format!("{name} {} (Plinth; as gfs2-utils 3.5.0)\n", env!("CARGO_PKG_VERSION"))
}

pub fn uuid_text(uuid: &[u8; 16]) -> String {
    let mut text = String::new();
    for (index, byte) in uuid.iter().enumerate() {
        let dash = if [4, 6, 8, 10].contains(&index) { "-" } else { "" };
        _ = write!(text, "{dash}{byte:02x}");
    }
    text
}

pub fn uuid(text: &str) -> anyhow::Result<[u8; 16]> {
    let digits = text.replace('-', "");
    let is_well_formed = text.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
    let number =
        u128::from_str_radix(&digits, 16).ok().filter(|_| is_well_formed && !digits.starts_with('+'));

    number.map(u128::to_be_bytes).with_context(|| {
        format!("invalid UUID {text:?}: expected 8-4-4-4-12 hexadecimal digits, separated by dashes")
    })
}

/// Encodes a text field of the superblock. Validated text always fits.
pub fn field(text: &str) -> [u8; 64] {
    let mut field = [0; 64];
    for (slot, byte) in field.iter_mut().take(63).zip(text.bytes()) {
        *slot = byte;
    }
    field
}

pub fn check_protocol(protocol: &str) -> anyhow::Result<()> {
    if LOCK_PROTOCOLS.contains(&protocol) {
        return Ok(());
    }
    bail!("Invalid lock protocol: {protocol}\nUse lock_dlm for a cluster, or lock_nolock for a single node.")
}

pub fn check_table(table: &str) -> anyhow::Result<()> {
    let invalid = table.chars().find(|c| !c.is_ascii_alphanumeric() && !"-_:".contains(*c));
    let reason = match (invalid, table.split_once(':')) {
        (Some(invalid), _) => format!("invalid character '{invalid}'"),
        _ if table.len() > CLUSTER_BYTES_MAX + 1 + NAME_BYTES_MAX => "too long".into(),
        (_, None) => "missing colon".into(),
        (_, Some(("", _))) => "cluster name is missing".into(),
        (_, Some((cluster, _))) if cluster.len() > CLUSTER_BYTES_MAX => "cluster name is too long".into(),
        (_, Some((_, name))) if name.contains(':') => "contains more than one colon".into(),
        (_, Some((_, ""))) => "file system name is missing".into(),
        (_, Some((_, name))) if name.len() > NAME_BYTES_MAX => "file system name is too long".into(),
        _ => return Ok(()),
    };

    bail!(
        "Invalid lock table: {reason}\nExpected CLUSTER:NAME, using letters, digits, - and _, with up to {CLUSTER_BYTES_MAX} characters \
         in CLUSTER and up to {NAME_BYTES_MAX} in NAME."
    )
}

/// The grammar of a command that has no JSON output, and so rejects `--json`.
pub const fn without_json(letters: &'static str) -> OptionSpec {
    OptionSpec { exact_only: &[], ..OptionSpec::short(letters) }
}

/// A size in MiB, with an optional unit such as `M` or `G`.
pub fn megabytes(text: &str) -> Option<u64> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor = match unit.to_ascii_lowercase().as_str() {
        "" | "m" | "mb" | "mib" => 1,
        "g" | "gb" | "gib" => 1024,
        _ => return None,
    };

    digits.parse::<u64>().ok()?.checked_mul(factor)
}

/// Replaces `--help` and `--version` with `-h` and `-V`, the only forms that the stock tools know.
pub fn with_short_options(args: &[String]) -> Vec<String> {
    let letter = |arg: &String| match arg.as_str() {
        "--help" => "-h".to_owned(),
        "--version" => "-V".to_owned(),
        _ => arg.clone(),
    };
    args.iter().map(letter).collect()
}

/// Returns a function that converts an error into an `ExitError` with the exit code `code`.
pub fn exit_with(code: i32) -> impl Fn(anyhow::Error) -> tool::ExitError {
    move |error| tool::ExitError::new(code, format!("{error:#}"))
}

/// Ends a command like gfs2-utils does: prints the error message without the command's name in front.
pub fn finish_command(t: &mut tool::Terminal<'_>, result: Result<i32, tool::ExitError>) -> i32 {
    result.unwrap_or_else(|error| {
        if !error.message.is_empty() {
            t.print_stderr(&format!("{}\n", error.message));
        }
        error.code
    })
}

/// Asks until the answer is yes or no. Returns `None` at the end of input.
pub fn confirm(t: &mut tool::Terminal<'_>, prompt: &str) -> Option<bool> {
    loop {
        t.print(prompt);
        _ = t.out.flush();

        if t.input.fill_buf().map_or(true, <[u8]>::is_empty) {
            t.print("\n");
            return None;
        }

        match t.prompt("")?.to_ascii_lowercase().as_str() {
            "y" | "yes" => return Some(true),
            "n" | "no" => return Some(false),
            _ => {}
        }
    }
}
