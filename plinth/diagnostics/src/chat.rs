//! The message formats of chat services. They refuse other JSON, and read markup and mentions in plain text.

use serde_json::{Value, json};

/// Discord refuses a longer message.
const DISCORD_CHARS_MAX: usize = 2000;
const TEAMS_DOMAINS: [&str; 3] = ["webhook.office.com", "logic.azure.com", "api.powerplatform.com"];

/// Returns what to post to the webhook `url`, whose host is `host`. An unknown receiver gets the whole `alert`.
pub fn body(host: &str, url: &str, alert: &Value) -> String {
    let host = host.split(':').next().unwrap_or_default().to_ascii_lowercase();
    let is_in =
        |domain: &&str| host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    let is_discord = ["discord.com", "discordapp.com"].iter().any(is_in);
    let is_slack_path = url.split('?').next().is_some_and(|path| path.ends_with("/slack"));
    let text = alert["text"].as_str().unwrap_or_default();

    let message = if is_in(&"slack.com") || is_discord && is_slack_path {
        slack(text)
    } else if is_discord {
        discord(text)
    } else if TEAMS_DOMAINS.iter().any(is_in) {
        teams(text)
    } else {
        return alert.to_string();
    };
    message.to_string()
}

fn slack(text: &str) -> Value {
    json!({ "text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"), "mrkdwn": false })
}

fn discord(text: &str) -> Value {
    let mut content = String::new();
    for c in text.chars() {
        content.extend("\\*_~`|[<>#".contains(c).then_some('\\'));
        content.push(c);
    }

    if content.chars().count() > DISCORD_CHARS_MAX {
        content = content.chars().take(DISCORD_CHARS_MAX - 1).chain(['\u{2026}']).collect();
    }
    json!({ "content": content, "allowed_mentions": { "parse": [] } })
}

/// An Adaptive Card. A `TextRun` has no markup, unlike a `TextBlock`.
fn teams(text: &str) -> Value {
    let line = |line| json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": line }] });
    let card =
        json!({ "type": "AdaptiveCard", "version": "1.2", "body": Value::from_iter(text.lines().map(line)) });

    json!({
        "type": "message",
        "attachments": [{ "contentType": "application/vnd.microsoft.card.adaptive", "content": card }],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn posted(host: &str, path: &str, text: &str) -> Value {
        let alert = json!({ "version": 1, "text": text });
        serde_json::from_str(&body(host, &format!("https://{host}{path}"), &alert)).unwrap()
    }

    #[test]
    fn each_service_gets_its_format_without_markup() {
        let text = "a_b <!channel>\nc";

        assert_eq!(posted("hooks.slack.com", "/services/a", text)["text"], "a_b &lt;!channel&gt;\nc");
        assert_eq!(
            posted("Discord.com:443", "/api/webhooks/1/a", text)["content"],
            "a\\_b \\<!channel\\>\nc"
        );
        assert!(posted("discord.com", "/api/webhooks/1/a/slack?wait=true", text)["text"].is_string());
        let card =
            &posted("prod-1.westus.logic.azure.com", "/workflows/a", text)["attachments"][0]["content"];
        assert_eq!(card["body"][1]["inlines"][0]["text"], "c");
        assert_eq!(posted("notdiscord.com", "/a", text), json!({ "version": 1, "text": text }));
    }

    #[test]
    fn long_message_fits_discord() {
        let content = &posted("discord.com", "/api/webhooks/1/a", &"\u{e9}".repeat(3000))["content"];

        assert_eq!(content.as_str().unwrap().chars().count(), DISCORD_CHARS_MAX);
    }
}
