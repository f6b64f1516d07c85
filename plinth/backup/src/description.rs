//! The description file and the checksum file that accompany an image.

use std::io::Read;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

/// The description's format version. Fields may be added within a version. A different version means a different kind of image.
pub const VERSION: u32 = 1;
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The description of an image, stored as `FILE.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageDescription {
    /// The format version of this description.
    pub version: u32,
    /// The name of the source volume, as `VG/LV`.
    pub volume: String,
    /// The UUID of the source volume.
    pub uuid: String,
    /// The size of the image in bytes.
    pub bytes: u64,
    /// The image's checksum.
    pub sha256: String,
    /// The time of the snapshot, in seconds since the Unix epoch.
    #[serde(rename = "taken")]
    pub snapshot_time: u64,
    /// The type of the file system that was frozen. If `None`, the image of a volume in use is only crash-consistent.
    pub file_system: Option<String>,
}

impl ImageDescription {
    pub(crate) fn parse(text: &[u8]) -> Result<ImageDescription> {
        let value: serde_json::Value = serde_json::from_slice(text).context("invalid JSON")?;
        let version = value
            .get("version")
            .and_then(serde_json::Value::as_u64)
            .context("missing or invalid version field")?;

        ensure!(
            version == u64::from(VERSION),
            "unsupported version {version}: this release reads version {VERSION}"
        );

        let description: ImageDescription = serde_json::from_value(value)?;
        Ok(ImageDescription { sha256: normalize_checksum(&description.sha256)?, ..description })
    }

    pub(crate) fn text(&self) -> Result<String> {
        Ok(serde_json::to_string_pretty(self)? + "\n")
    }

    pub(crate) fn read(path: &Path) -> Result<ImageDescription> {
        read_small_file(path)
            .and_then(|text| ImageDescription::parse(&text))
            .with_context(|| format!("cannot read the description {}", path.display()))
    }
}

fn read_small_file(path: &Path) -> Result<Vec<u8>> {
    let mut text = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut text)?;
    Ok(text)
}

/// Validates a SHA-256 checksum and converts it to lowercase.
pub fn normalize_checksum(text: &str) -> Result<String> {
    ensure!(
        text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit()),
        "invalid SHA-256 checksum: expected 64 hexadecimal digits"
    );
    Ok(text.to_ascii_lowercase())
}

/// Returns the line that `sha256sum NAME` would print.
pub fn checksum_line(sha256: &str, name: &[u8]) -> Vec<u8> {
    let escape = |byte: &u8| match byte {
        b'\\' => b"\\\\".to_vec(),
        b'\n' => b"\\n".to_vec(),
        b'\r' => b"\\r".to_vec(),
        other => vec![*other],
    };

    let escaped: Vec<u8> = name.iter().flat_map(escape).collect();
    let escape_prefix = if escaped == name { "" } else { "\\" };
    [format!("{escape_prefix}{sha256}  ").as_bytes(), &escaped, b"\n"].concat()
}

fn parse_checksum(text: &[u8]) -> Result<String> {
    let text = String::from_utf8_lossy(text);
    ensure!(text.lines().count() == 1, "invalid checksum file: expected one line of sha256sum output");
    normalize_checksum(text.trim_start_matches('\\').split_whitespace().next().unwrap_or_default())
}

/// Reads the checksum from a file in `sha256sum` format.
pub fn read_checksum(path: &Path) -> Result<String> {
    read_small_file(path).and_then(|text| parse_checksum(&text)).with_context(|| path.display().to_string())
}

/// Fuzzes the parsers of the description file and the checksum file.
#[cfg(feature = "fuzzing")]
pub fn fuzz(bytes: &[u8]) {
    if let Ok(description) = ImageDescription::parse(bytes) {
        let reparsed = description.text().and_then(|text| ImageDescription::parse(text.as_bytes()));
        assert_eq!(reparsed.ok(), Some(description));
    }
    if let Ok(sum) = parse_checksum(bytes) {
        assert_eq!(parse_checksum(&checksum_line(&sum, bytes)).ok(), Some(sum));
    }
}

#[test]
fn description_rejects_unknown_version_but_allows_extra_fields() {
    let text = |version: u32, sum: &str| {
        format!(
            r#"{{"version":{version},"volume":"a/b","uuid":"u","bytes":512,"sha256":"{sum}","taken":1,"more":2}}"#
        )
    };

    let parse = |text: String| ImageDescription::parse(text.as_bytes()).map_err(|e| e.to_string());
    assert_eq!(parse(text(1, &"A".repeat(64))).map(|it| it.sha256), Ok("a".repeat(64)));
    assert!(parse(text(2, &"a".repeat(64))).is_err_and(|e| e.contains("version 2")));
    assert!(parse(text(1, "abc")).is_err_and(|e| e.contains("64")));
    assert_eq!(checksum_line("00", b"a\\b\n"), b"\\00  a\\\\b\\n\n");
}
