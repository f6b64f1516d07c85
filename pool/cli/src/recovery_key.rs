//! Reads the file of `--recovery-key-file`.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result};
use pool_catalog::ErrorKind;
use pool_crypto::{Key, KeyError};

/// Leaves space for the whole output of `plinth pool create`.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Finds the key alone, or among other words, as in the saved output of a command.
fn parse(text: &str) -> Result<Key, KeyError> {
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');

    text.parse().or_else(|error| words.find_map(|word| word.parse().ok()).ok_or(error))
}

pub fn read(path: &Path) -> Result<Key> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;

    Ok(parse(&base::text::file_text(&bytes))
        .map_err(|error| ErrorKind::Invalid.error(format!("{}: {error}", path.display())))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_found_in_the_saved_output_of_a_command() {
        let key = Key::generate(&mut base::random::SeededRandom::new(1));
        let text = key.reveal();

        for file in
            [format!("Pool: tank\n\nRecovery key: {text}\n"), format!("{{\"recovery_key\": \"{text}\"}}")]
        {
            assert_eq!(parse(&file).unwrap().id(), key.id());
        }
        assert_eq!(parse("Pool: tank").unwrap_err(), KeyError::Malformed);
    }
}
