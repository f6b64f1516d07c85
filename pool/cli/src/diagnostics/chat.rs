//! The message formats of chat services. They refuse other JSON, and read markup and mentions in plain text.

use serde_json::{Value, json};

/// Discord refuses a longer message.
const DISCORD_CHARS_MAX: usize = 2000;
/// Teams refuses a message of more than 28 KB, which it may count in UTF-16.
const TEAMS_BYTES_MAX: usize = 12_000;
const SLACK_DOMAINS: [&str; 2] = ["slack.com", "slack-gov.com"];
const TEAMS_DOMAINS: [&str; 5] = [
    "webhook.office.com",
    "webhook.office365.us",
    "logic.azure.com",
    "logic.azure.us",
    "api.powerplatform.com",
];
/// A connector of Teams reports a failed delivery with the status 200, and a body that contains this.
const TEAMS_FAILURE: &str = "Microsoft Teams endpoint returned HTTP error";

/// Returns what to post to the webhook `url`, whose host is `host`. An unknown receiver gets the whole `alert`.
pub fn body(host: &str, url: &str, alert: &Value) -> String {
    let host = host.split(':').next().unwrap_or_default().to_ascii_lowercase();
    let is_in =
        |domain: &&str| host.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    let is_discord = ["discord.com", "discordapp.com"].iter().any(is_in);
    let is_slack_path = url.split('?').next().is_some_and(|path| path.ends_with("/slack"));
    let text = alert["text"].as_str().unwrap_or_default();

    let message = if SLACK_DOMAINS.iter().any(is_in) || is_discord && is_slack_path {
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

/// The error that a reply with a successful status reports, if any.
pub fn hidden_failure(reply: &str) -> Option<&str> {
    let start = reply.find(TEAMS_FAILURE)?;
    reply.get(start..start + TEAMS_FAILURE.len() + " 429".len()).or(Some(TEAMS_FAILURE))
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
    let block =
        |line: &str| json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": line }] });
    let mut blocks = Vec::new();
    let mut free_bytes = TEAMS_BYTES_MAX;

    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        // JSON needs up to six bytes for a character.
        let next = block(&String::from_iter(line.chars().take(TEAMS_BYTES_MAX / 8)));
        let Some(rest) = free_bytes.checked_sub(next.to_string().len()) else {
            blocks.push(block("\u{2026}"));
            break;
        };
        free_bytes = rest;
        blocks.push(next);
    }

    let schema = "http://adaptivecards.io/schemas/adaptive-card.json";
    let card = json!({ "$schema": schema, "type": "AdaptiveCard", "version": "1.2", "body": blocks });

    json!({
        "type": "message",
        "attachments": [{ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card }],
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
    fn long_message_fits_teams() {
        for text in ["a problem\n".repeat(5000), "\u{1}".repeat(50_000)] {
            let message = posted("a.webhook.office.com", "/webhookb2/a", &text);

            assert!(message.to_string().len() * 2 < 28_000);
            assert!(text.starts_with(
                message["attachments"][0]["content"]["body"][0]["inlines"][0]["text"].as_str().unwrap()
            ));
        }
    }

    #[test]
    fn throttled_teams_message_is_a_failure() {
        let reply = "Webhook message delivery failed with error: Microsoft Teams endpoint returned HTTP error 429 with ContextId a";

        assert_eq!(hidden_failure(reply), Some("Microsoft Teams endpoint returned HTTP error 429"));
        assert_eq!(["1", "ok", ""].map(hidden_failure), [None; 3]);
    }

    #[test]
    fn long_message_fits_discord() {
        let content = &posted("discord.com", "/api/webhooks/1/a", &"\u{e9}".repeat(3000))["content"];

        assert_eq!(content.as_str().unwrap().chars().count(), DISCORD_CHARS_MAX);
    }
}
