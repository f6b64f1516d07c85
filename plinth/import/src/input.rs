//! Reads a file to import, and identifies its kind from its content.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context as _, Result, anyhow, bail};
use regex_lite::Regex;
use serde::Serialize;

/// The placeholder that a stock `tgt-admin --dump` prints for every password.
pub const NO_PASSWORD: &str = "PLEASE_CORRECT_THE_PASSWORD";
const BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum InputKind {
    Lio,
    TargetsConf,
    TgtDump,
    TgtShow,
    Drbd,
    ClusterConf,
    HaCf,
    Haresources,
    Authkeys,
    Corosync,
    Cib,
    Commands,
}

impl InputKind {
    pub fn description(self) -> &'static str {
        match self {
            InputKind::Lio => "LIO configuration",
            InputKind::TargetsConf => "tgt configuration",
            InputKind::TgtDump => "tgt-admin dump",
            InputKind::TgtShow => "tgtd state",
            InputKind::Drbd => "DRBD configuration",
            InputKind::ClusterConf => "cluster.conf",
            InputKind::HaCf => "Heartbeat cluster configuration",
            InputKind::Haresources => "Heartbeat resources",
            InputKind::Authkeys => "Heartbeat keys",
            InputKind::Corosync => "Corosync configuration",
            InputKind::Cib => "Pacemaker CIB",
            InputKind::Commands => "pcs commands",
        }
    }

    fn of(text: &str) -> Option<InputKind> {
        // The first matching pattern wins.
        const PATTERNS: [(InputKind, &str); 11] = [
            (InputKind::Lio, r#"\A\s*\{[\s\S]*"(storage_objects|fabric_modules|tpgs)""#),
            (InputKind::Cib, r"\A\s*<(?:[?!][^>]*>[\s\S]*?<)?(cib|configuration)[\s>]"),
            (InputKind::ClusterConf, r"\A\s*<(?:[?!][^>]*>[\s\S]*?<)?cluster[\s>]"),
            (InputKind::TgtShow, r"(?m)^Target \d+: \S"),
            (InputKind::Commands, r"(?m)^\s*pcs\s"),
            (InputKind::TargetsConf, r"(?mi)^\s*(<target\s|default-driver\s|include\s+[^;\n]*$)"),
            (InputKind::Corosync, r"(?m)^\s*(totem|nodelist)\s*\{"),
            (InputKind::Drbd, r#"(?m)^\s*((resource\s+\S+|global|common)\s*(#.*\s*)*\{|include\s+".*;)"#),
            (
                InputKind::HaCf,
                r"(?mi)^\s*(keepalive|deadtime|auto_failback|[bmu]cast|udpport|autojoin|node)\s+[^:\s]+(\s|$)",
            ),
            (InputKind::Authkeys, r"(?m)^\s*auth\s+\d+\s*(#|$)"),
            (InputKind::Haresources, r"\A(\s*(#.*)?\n)*\s*[\w.-]+\s+(\\\n\s*)?[\w/][^\s=]*(\s|::|$)"),
        ];

        static RULES: LazyLock<Vec<Regex>> = LazyLock::new(|| {
            PATTERNS
                .iter()
                .map(|(_, pattern)| Regex::new(pattern).expect("the patterns are constant"))
                .collect()
        });

        let (kind, _) = PATTERNS[RULES.iter().position(|rule| rule.is_match(text))?];
        Some(if kind == InputKind::TargetsConf && is_dump(text) { InputKind::TgtDump } else { kind })
    }
}

/// Whether `text` is the output of `crm configure show` or a script of such commands. Its `node` lines resemble those of ha.cf.
fn is_crm_syntax(text: &str) -> bool {
    static STATEMENT: LazyLock<Regex> = LazyLock::new(|| {
        let pattern = r"(?m)^[ \t]*(crm[ \t]+configure[ \t]+)?(primitive[ \t]+[\w.-]+[ \t]+\S|(property|rsc_defaults|op_defaults)[ \t]+\S*[=:\\]|node[ \t]+(\d+:[ \t]|\$id=))";
        Regex::new(pattern).expect("the pattern is constant")
    });
    matches!(InputKind::of(text), None | Some(InputKind::HaCf | InputKind::Haresources))
        && STATEMENT.is_match(text)
}

/// Whether `text` contains only what a stock `tgt-admin --dump` writes.
fn is_dump(text: &str) -> bool {
    const TGT_KEYWORDS: [&str; 7] = [
        "default-driver",
        "driver",
        "<target",
        "</target>",
        "backing-store",
        "initiator-address",
        "initiator-name",
    ];

    let is_dumped = |line: &str| {
        line.ends_with(NO_PASSWORD)
            || line.split_whitespace().next().is_none_or(|word| TGT_KEYWORDS.contains(&word))
    };

    text.trim_start().starts_with("default-driver") && text.lines().map(str::trim).all(is_dumped)
}

pub struct InputFile {
    pub path: PathBuf,
    /// The name to use in messages.
    pub name: String,
    pub kind: InputKind,
    /// The content, with line endings normalized to LF. A cluster.conf is left unchanged.
    pub text: String,
}

impl InputFile {
    pub fn of(path: &Path, bytes: &[u8]) -> Result<InputFile> {
        let text = base::text::file_text(bytes);
        let name = path.display().to_string();

        if text.trim().is_empty() {
            bail!("{name} is empty");
        }

        let text: String = text.lines().flat_map(|line| [line.trim_end(), "\n"]).collect();
        if is_crm_syntax(&text) {
            bail!(
                "{name} uses `crm configure` syntax, which cannot be imported: run `cibadmin --query > cib.xml` on the old cluster, \
                 and import that CIB instead"
            );
        }

        // Almost any sentence matches the haresources pattern, so require further evidence.
        let is_plausible = |kind: &InputKind| {
            *kind != InputKind::Haresources || name.contains("haresources") || has_resource(&text)
        };
        let kind = InputKind::of(&text).filter(is_plausible).with_context(|| {
            format!("cannot recognize {name}: expected saveconfig.json, targets.conf, tgt's dump or show output, drbd.conf, \
                     cluster.conf, ha.cf, haresources, authkeys, corosync.conf, a CIB or pcs commands")
        })?;

        let text = match kind {
            InputKind::ClusterConf => ha_conf::text(bytes).map_err(|e| anyhow!("{name}: {e}"))?,
            _ => text,
        };
        Ok(InputFile { path: path.into(), name, kind, text })
    }

    pub fn read(path: &Path) -> Result<InputFile> {
        let bytes = bytes(path).with_context(|| path.display().to_string())?;
        InputFile::of(&std::path::absolute(path).unwrap_or_else(|_| path.into()), &bytes)
    }

    /// Whether this input is the file at `path`, after resolving links.
    pub fn is_at(&self, path: &Path) -> bool {
        std::fs::canonicalize(path)
            .is_ok_and(|path| std::fs::canonicalize(&self.path).is_ok_and(|own_path| own_path == path))
    }

    /// The lines with their numbers, without comments and blank lines. A trailing `\` continues a line.
    pub fn lines(&self) -> Vec<(usize, String)> {
        let mut lines = Vec::<(usize, String)>::new();
        let mut continues = false;

        for (index, line) in self.text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default().trim();
            let words = line.trim_end_matches('\\');

            match lines.last_mut().filter(|_| continues) {
                Some((_, whole)) => whole.extend([" ", words]),
                None => lines.push((index + 1, words.into())),
            }

            continues = line.ends_with('\\');
        }

        lines.retain(|(_, line)| !line.trim().is_empty());
        lines
    }
}

fn has_resource(text: &str) -> bool {
    let is_address =
        |word: &str| word.split('/').next().is_some_and(|ip| ip.parse::<std::net::Ipv4Addr>().is_ok());
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.flat_map(str::split_whitespace).any(|word| word.contains("::") || is_address(word))
}

pub fn bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;

    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::other(format!("the file is larger than {BYTES_MAX} bytes")));
    }

    Ok(bytes)
}

/// Decodes a file lossily. Invalid bytes in a comment do no harm. If invalid bytes would end up in a generated file,
/// `ImportPlan::write` rejects that file.
pub fn decoded(bytes: &[u8]) -> String {
    base::text::decode(bytes).text
}
