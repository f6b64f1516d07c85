//! Removes the secrets from what a support bundle contains. A password can appear in a command, a comment or a misspelled
//! setting, so a configuration file keeps only the values that are known not to be secret.

use std::sync::LazyLock;

use base::url::MASK;
use regex_lite::{Captures, Regex};
use replicator_formats::conf::options::OptionSection;

/// The statements of drbd.conf that are not options.
const DRBD_STATEMENTS: [&str; 18] = [
    "address",
    "connection",
    "device",
    "disk",
    "flexible-meta-disk",
    "floating",
    "host",
    "hosts",
    "include",
    "inside",
    "meta-disk",
    "minor-count",
    "node-id",
    "on",
    "outside",
    "resource",
    "usage-count",
    "volume",
];
/// The directives of targets.conf whose values have several words.
const TGT_LISTS: [&str; 4] = ["mode_page", "params", "vendor_id", "product_id"];
const DAEMON_VARIABLES: [&str; 4] =
    ["PLINTHD_OPTIONS", "TGTD_OPTIONS", "PROVIDE_OPTIONS", "RESTART_ON_UPGRADE"];

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is constant")
}

fn uncommented_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(|line| line.split('#').next().unwrap_or_default())
}

/// Redacts a file that has no secrets outside its comments.
pub fn plain_file(text: &str) -> String {
    uncommented_lines(&tool::secret::hidden(text)).flat_map(|line| [line, "\n"]).collect()
}

/// Redacts /etc/default/plinth, which can set any variable, such as a proxy.
pub fn environment_file(text: &str) -> String {
    let redact = |line: &str| match line.trim_start_matches("export ").split_once('=') {
        Some((name, _)) if DAEMON_VARIABLES.contains(&name.trim()) => format!("{line}\n"),
        Some((name, _)) => format!("{name}={MASK}\n"),
        None => "\n".to_owned(),
    };

    plain_file(text).lines().map(redact).collect()
}

/// Redacts targets.conf. A directive keeps its first value, which for an account is the user's name.
pub fn targets_conf(text: &str) -> String {
    static BLOCK_COMMENT: LazyLock<Regex> = LazyLock::new(|| regex(r"(?s)(^|\s)/\*.*?(\*/|$)"));
    static SECRET_NAME: LazyLock<Regex> = LazyLock::new(|| regex("(?i)pass|secret|chap"));

    let redact = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let indent = &line[..line.len() - line.trim_start().len()];
        let kept = match words[..] {
            [name, ..] if name.starts_with('<') || TGT_LISTS.contains(&name) => words.len(),
            [_] => 0,
            [name, ..] if SECRET_NAME.is_match(name) => 1,
            _ => words.len().min(2),
        };

        let masked = (kept < words.len()).then_some(MASK);
        format!("{indent}{}\n", Vec::from_iter(words[..kept].iter().copied().chain(masked)).join(" "))
    };

    plain_file(&BLOCK_COMMENT.replace_all(text, "$1")).lines().map(redact).collect()
}

/// Redacts drbd.conf. A handler keeps only its program.
pub fn drbd_conf(text: &str) -> String {
    static TOKEN: LazyLock<Regex> =
        LazyLock::new(|| regex(r##"(?s)"(?:[^"\\]|\\.)*"?|#[^\n]*|[{};]|[^\s{};"#]+"##));
    static PROGRAM: LazyLock<Regex> = LazyLock::new(|| regex(r#"^"?(/?[\w./-]+)(?:"?$|[\s;])"#));

    let is_public = |keyword: &str| {
        let is_option = |section: &OptionSection| section.option(keyword).is_some();
        DRBD_STATEMENTS.contains(&keyword)
            || keyword != "shared-secret" && OptionSection::ALL.iter().any(is_option)
    };

    let mut statement: Vec<String> = Vec::new();
    let redacted = TOKEN.replace_all(text, |found: &Captures<'_>| {
        let token = &found[0];
        if token.starts_with('#') {
            return String::new();
        }
        if matches!(token, "{" | "}" | ";") {
            statement.clear();
            return token.to_owned();
        }

        statement.push(token.to_owned());
        let keyword = &statement[0];
        // After a missing semicolon, a statement contains the next one.
        let follows_secret = statement[1..].iter().any(|word| word == "shared-secret");

        match statement.len() {
            1 if !token.starts_with('"') => token.to_owned(),
            2 if OptionSection::Handlers.option(keyword).is_some() => {
                let program = PROGRAM.captures(token).map(|program| format!("{} ", &program[1]));
                format!("\"{}{MASK}\"", program.unwrap_or_default())
            }
            2 if is_public(keyword) => token.to_owned(),
            3.. if DRBD_STATEMENTS.contains(&keyword.as_str())
                && !token.starts_with('"')
                && !follows_secret =>
            {
                token.to_owned()
            }
            _ => MASK.to_owned(),
        }
    });

    base::url::without_passwords(&redacted).into_owned()
}

/// Redacts a command's output or a log, which can quote the administrator's commands and their errors.
pub fn output(text: &str) -> String {
    static RULES: LazyLock<[Regex; 6]> = LazyLock::new(|| {
        [
            // A webhook's path is its secret.
            r#"(https?://[^/\s"']+/)[^\s"']+"#,
            r"(smtps?://)\S+",
            r"(Heuristic: '[^\s']+ ).*",
            r#"(?i)(\s--?(?:pass\w*|secret|token|user)[ =]|\s-[Pu] )[^\s"]{2,}"#,
            // The kernel's command line, on a host that boots from iSCSI.
            r"(=iscsi:)[^@\s]+@",
            // The secret of an NVMe host.
            r"(DHHC-1:\d\d:)[A-Za-z0-9+/=]+",
        ]
        .map(regex)
    });

    let mask = |text: String, rule: &Regex| rule.replace_all(&text, format!("${{1}}{MASK}")).into_owned();
    RULES.iter().fold(tool::secret::hidden(text), mask)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(redact: fn(&str) -> String, text: &str, kept: &[&str]) {
        let redacted = redact(text);
        assert!(!redacted.contains("hunter2"), "{redacted}");
        assert!(kept.iter().all(|part| redacted.contains(part)), "{redacted}");
    }

    #[test]
    fn drbd_conf_keeps_settings_and_programs() {
        let text = r#"resource "r0" { # hunter2
            net { protocol C; shared_secret hunter2; shared-secret "a; \" # hunter2"; max-buffers 8000 shared-secret hunter2; }
            handlers { fence-peer "ipmitool -P hunter2 off"; split-brain "PW=hunter2 /bin/notify"; pri-lost /bin/x hunter2; }
            handlers { fence-pear "x hunter2"; }
            on a { address ipv4 10.0.0.1:7788; disk "nbd://u:hunter2@b/c"; } }"#;

        check(drbd_conf, text, &["resource \"r0\"", "protocol C;", "\"ipmitool ****", "ipv4 10.0.0.1:7788;"]);
    }

    #[test]
    fn targets_conf_keeps_users() {
        let text = "/* hunter2 */\n<target iqn.a>\n incominguser ann hunter2\n incomming-user bob hunter2\n password hunter2\n\
                    hunter2\n backing-store iscsi://u%hunter2@a/b/1\n</target>\ninclude /etc/tgt/conf.d/*.conf\n";

        check(targets_conf, text, &["<target iqn.a>", " incominguser ann", "</target>", "conf.d/*.conf"]);
    }

    #[test]
    fn environment_keeps_only_the_daemons_options() {
        check(
            environment_file,
            "PLINTHD_OPTIONS=\"--web 8443\"\nexport BMC=hunter2\n",
            &["--web 8443", "BMC="],
        );
    }

    #[test]
    fn logs_lose_quoted_passwords() {
        let text = "Heuristic: 'check -x hunter2' UP\ncurl: cannot reach https://chat/hooks/hunter2\n\
                    handler: smtp://ann:1/hunter2@mail?to=a@b ipmitool -P hunter2 --password hunter2\nnetroot=iscsi:ann:hunter2@10.0.0.1\n$ iscsiadm -P 1";

        check(output, text, &["Heuristic: 'check", "https://chat/", "10.0.0.1", "-P 1"]);
    }

    #[test]
    fn logs_lose_nvme_secrets() {
        check(output, "nvme connect -S DHHC-1:00:a+b/hunter2==: -n nqn.a", &["DHHC-1:00:", "-n nqn.a"]);
    }
}
