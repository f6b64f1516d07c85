//! Keeps a password that was typed in the wrong place out of error messages. Parsers quote what they reject, and their messages
//! end up in the logs of scripts and automation tools.
//!
//! There is one function for clap, and one for the parsers that imitate the stock tools. [`base::json_error`] does the same for serde.

use std::path::Path;

use base::url::MASK;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// The stock commands that take passwords as arguments. Plinth's own commands read them from files or standard input.
const COMMANDS_WITH_PASSWORDS: [&str; 10] = [
    "ccs",
    "ccs_tool",
    "crm",
    "crm_attribute",
    "crm_resource",
    "drbdadm",
    "drbdsetup",
    "iscsiadm",
    "pcs",
    "tgtadm",
];
/// No file name without a directory or an extension is this long, but each token and generated secret is.
const GENERATED_SECRET_CHARS_MIN: usize = 32;

/// Renders a usage error without the word that clap has no place for. Misspelled options and subcommands are still named.
pub fn usage_error(error: &clap::Error) -> String {
    let text = error.to_string();
    let word = |kind| match error.get(kind) {
        Some(ContextValue::String(word)) => Some(word),
        _ => None,
    };

    let stray = match error.kind() {
        ErrorKind::UnknownArgument => word(ContextKind::InvalidArg).filter(|word| !word.starts_with('-')),
        ErrorKind::TooManyValues => word(ContextKind::InvalidValue),
        ErrorKind::InvalidSubcommand => word(ContextKind::InvalidSubcommand)
            .filter(|word| !word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')),
        _ => None,
    };
    stray.map_or_else(|| text.clone(), |word| text.replace(&format!("'{word}'"), &format!("'{MASK}'")))
}

/// Masks the words of `command_line` that may be passwords, wherever `text` repeats them.
pub(crate) fn mask_arguments(text: String, command_line: &[String]) -> String {
    let is_stock = command_line.iter().take(2).any(|word| {
        Path::new(word).file_name().is_some_and(|name| COMMANDS_WITH_PASSWORDS.iter().any(|c| name == *c))
    });

    let mut text = text;
    let mut follows_password_name = false;
    let mut follows_file_option = false;

    for word in command_line.iter().skip(1) {
        let is_option = word.starts_with('-');
        let assignment = word.split_once('=').filter(|(_, value)| !value.is_empty());

        if follows_password_name && !is_option || follows_file_option && is_generated_secret(word) {
            text = replace_word(&text, word, MASK);
            follows_password_name = false;
        } else if let Some((name, value)) = assignment {
            // The name of an option that is rejected says nothing about its value.
            if is_password_name(name) || is_stock && is_option && text.contains("option") {
                text = replace_word(&text, word, &format!("{name}={MASK}"));
            }
            if is_password_name(name) || is_file_option(name) && is_generated_secret(value) {
                text = replace_word(&text, value, MASK);
            }
            follows_password_name = false;
        } else {
            // An option may stand between the two, as in iscsiadm's `-n NAME -v VALUE`.
            follows_password_name |= is_stock && is_password_name(word.trim_end_matches('='));
        }

        follows_file_option = is_file_option(word);
    }
    text
}

/// Whether `name` ends in a word for a password, which may be misspelled.
fn is_password_name(name: &str) -> bool {
    let last = name.trim_end_matches("_in").rsplit(['-', '_', '.']).next().unwrap_or(name);
    let is_misspelled = |start: &str, word: &str| {
        last.starts_with(start)
            && last.len().abs_diff(word.len()) <= 1
            && base::nearest(last, [word]).is_some()
    };

    ["pass", "passwd", "pw", "pwd"].contains(&last)
        || is_misspelled("p", "password")
        || is_misspelled("secr", "secret")
        || name == "--token"
}

fn is_file_option(name: &str) -> bool {
    name.starts_with("--") && name.ends_with("-file")
}

fn is_generated_secret(word: &str) -> bool {
    word.len() >= GENERATED_SECRET_CHARS_MIN && !word.contains(['/', '.'])
}

/// Replaces `word` where it is not part of a longer one.
fn replace_word(text: &str, word: &str, replacement: &str) -> String {
    let mut replaced = String::with_capacity(text.len());
    let mut copied = 0;

    for (start, _) in text.match_indices(word).filter(|_| !word.is_empty()) {
        let end = start + word.len();
        if !text[..start].ends_with(char::is_alphanumeric) && !text[end..].starts_with(char::is_alphanumeric)
        {
            replaced.extend([&text[copied..start], replacement]);
            copied = end;
        }
    }

    replaced + &text[copied..]
}

#[cfg(test)]
mod tests {
    use clap::{Arg, ArgAction, Command};

    use super::*;

    fn masked(line: &str, message: &str) -> String {
        mask_arguments(message.to_owned(), &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn usage_error_names_unknown_options_but_no_stray_word() {
        let error = |word| {
            let command = Command::new("c").arg(Arg::new("chap").long("chap").action(ArgAction::SetTrue));
            usage_error(&command.try_get_matches_from(["c", word]).unwrap_err())
        };

        for word in ["hunter2", "it's hunter2", "--chap=hunter2", "--pasword=hunter2"] {
            assert!(!error(word).contains("hunter2"), "{}", error(word));
        }
        assert!(error("--pasword=hunter2").contains("'--pasword'"));
    }

    #[test]
    fn misplaced_passwords_of_stock_commands_are_masked() {
        for line in [
            "/sbin/tgtadm --pasword=hunter2",
            "plinth iscsiadm --valeu=hunter2",
            "iscsiadm -v node.session.auth.password_in -n hunter2",
            "drbdsetup net-options shared-secrte hunter2",
            "pcs stonith update f passwd= hunter2",
            "crm configure primitive f parms pasword=hunter2",
            "plinth --token=hunter2",
            "plinth volume list --token-file hunter2hunter2hunter2hunter2hunter2",
        ] {
            let message = masked(line, &format!("unknown option '{}'", line.rsplit(' ').next().unwrap()));
            assert!(message.contains(MASK) && !message.contains("hunter2"), "{line}: {message}");
        }
    }

    #[test]
    fn other_words_are_unchanged() {
        for (line, message) in [
            ("plinth web passwd ann", "there is no user ann"),
            ("plinth host update --keep-old-secret web1", "there is no host web1"),
            ("plinth volume list --token-file token", "cannot read token"),
            ("lvs --zork=1", "unrecognized option '--zork=1'"),
            ("drbdadm secondary r0", "r0: device is in use"),
            ("pcs resource promote db", "db is not promotable"),
            ("tgtadm --password a --tid 7", "target 7 has no account"),
        ] {
            assert_eq!(masked(line, message), message);
        }
    }
}
