//! Alerts by e-mail: `smtp://USER:PASSWORD@HOST:PORT?from=ADDRESS&to=ADDRESS,ADDRESS`.

use std::fmt;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base::url::MASK;
use base64ct::{Base64, Encoding as _};
use lettre::address::Envelope;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{Address, SmtpTransport, Transport as _};
use serde_json::Value;
use url::Url;

const EXAMPLE: &str = "smtp://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS";
const RECIPIENTS_MAX: usize = 16;
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// RFC 2045 6.8: these bytes fill a line of 76 characters.
const LINE_BYTES: usize = 57;
const SUBJECT_CHARACTERS_MAX: usize = 150;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encryption {
    Implicit,
    StartTls,
    None,
}

/// A mail server, and the addresses of the alerts.
pub struct Mailing {
    host: String,
    port: u16,
    encryption: Encryption,
    /// A user and a password. There is none without encryption.
    login: Option<(String, String)>,
    sender: Address,
    recipients: Vec<Address>,
}

/// Whether a line is meant as a mail server's URL.
pub fn is_url(line: &str) -> bool {
    matches!(line.split_once("://"), Some(("smtp" | "smtps", _)))
}

fn decode(text: &str) -> Result<String> {
    let decoded = percent_encoding::percent_decode_str(text).decode_utf8();

    Ok(decoded.ok().context("the URL has a percent-encoded character that is not UTF-8")?.into_owned())
}

fn address(parameter: &str, text: &str) -> Result<Address> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic());

    text.parse()
        .ok()
        .filter(|_| is_plain)
        .with_context(|| format!("invalid address in {parameter}=: expected NAME@DOMAIN in ASCII"))
}

impl Mailing {
    /// Parses a URL. No error quotes any of it, because a typing mistake can move the password anywhere.
    pub fn parse(line: &str) -> Result<Mailing> {
        let malformed =
            || anyhow!("invalid e-mail URL: expected {EXAMPLE}; percent-encode / ? # and % in the password");
        let url = Url::parse(line).map_err(|_| malformed())?;
        let host = url.host_str().filter(|host| !host.is_empty()).ok_or_else(malformed)?;
        ensure!(matches!(url.path(), "" | "/") && url.fragment().is_none(), malformed());

        let mut encryption =
            if url.scheme() == "smtps" { Encryption::Implicit } else { Encryption::StartTls };
        let mut sender = None;
        let mut recipients = Vec::new();

        // Form decoding would turn the plus sign of an address into a space.
        for parameter in url.query().unwrap_or_default().split('&').filter(|text| !text.is_empty()) {
            match parameter.split_once('=') {
                Some(("from", value)) if sender.is_none() => sender = Some(address("from", &decode(value)?)?),
                Some(("to", values)) => {
                    for value in decode(values)?.split(',') {
                        recipients.push(address("to", value)?);
                    }
                }
                Some(("tls", "none")) if encryption == Encryption::StartTls => encryption = Encryption::None,
                _ => bail!(
                    "invalid parameter in an e-mail URL: expected one from=, to=, and for smtp://, tls=none"
                ),
            }
        }

        let sender = sender.context("the e-mail URL has no sender; add from=ADDRESS")?;
        ensure!(!recipients.is_empty(), "the e-mail URL has no recipient; add to=ADDRESS");
        ensure!(recipients.len() <= RECIPIENTS_MAX, "too many recipients; the limit is {RECIPIENTS_MAX}");

        let login = match (url.username(), url.password()) {
            ("", None) => None,
            ("", Some(_)) | (_, None) => bail!("the e-mail URL needs both a user and a password, or neither"),
            (user, Some(password)) => Some((decode(user)?, decode(password)?)),
        };
        ensure!(
            login.is_none() || encryption != Encryption::None,
            "a password is never sent without TLS; remove either tls=none or the password"
        );

        let port = url.port().unwrap_or(match encryption {
            Encryption::Implicit => 465,
            Encryption::StartTls => 587,
            Encryption::None => 25,
        });
        let host = host.trim_matches(['[', ']']).to_owned();
        Ok(Mailing { host, port, encryption, login, sender, recipients })
    }

    /// Prepares a connection. This reads the system's certificates, so it must run before privileges are dropped.
    pub fn transport(&self) -> Result<SmtpTransport> {
        let verified = || TlsParameters::new(self.host.clone());
        let tls = match self.encryption {
            Encryption::Implicit => Tls::Wrapper(verified()?),
            Encryption::StartTls => Tls::Required(verified()?),
            Encryption::None => Tls::None,
        };

        let mut builder = SmtpTransport::builder_dangerous(&self.host)
            .port(self.port)
            .tls(tls)
            .timeout(Some(REPLY_TIMEOUT));

        // Servers may refuse a name that is not fully qualified (RFC 5321 2.3.5). The default is an address.
        let own_name = crate::diagnostics::host_name();
        if own_name.contains('.') {
            builder = builder.hello_name(ClientId::Domain(own_name));
        }

        if let Some((user, password)) = self.login.clone() {
            builder = builder.credentials(Credentials::new(user, password));
        }
        Ok(builder.build())
    }

    /// Returns once the server has accepted the alert for all recipients.
    pub fn send(&self, transport: &SmtpTransport, alert: &Value) -> Result<()> {
        let envelope = Envelope::new(Some(self.sender.clone()), self.recipients.clone())?;
        let message = self.message(alert, SystemTime::now());

        let Err(error) = transport.send_raw(&envelope, message.as_bytes()) else { return Ok(()) };
        let advice = match self.encryption {
            Encryption::StartTls if error.is_client() => {
                "; for a relay without TLS and without a login, add tls=none"
            }
            Encryption::Implicit if error.status().is_none() => {
                "; if this port expects STARTTLS, use smtp://"
            }
            _ if error.is_timeout() => "; the server has not replied in time",
            _ => "",
        };
        bail!("{}{advice}", self.without_password(error.to_string()))
    }

    /// A server's error can quote the login, also as AUTH PLAIN and AUTH LOGIN encode it.
    fn without_password(&self, text: String) -> String {
        let Some((user, password)) = &self.login else { return text };
        let plain = Base64::encode_string(format!("\0{user}\0{password}").as_bytes());
        let login = Base64::encode_string(password.as_bytes());

        text.replace(&plain, MASK).replace(&login, MASK).replace(password, MASK)
    }

    fn recipient_list(&self, separator: &str) -> String {
        Vec::from_iter(self.recipients.iter().map(Address::to_string)).join(separator)
    }

    /// An RFC 5322 message. The headers have only printable ASCII, and the body is encoded, so any text stays text.
    fn message(&self, alert: &Value, now: SystemTime) -> String {
        let text = alert["text"].as_str().unwrap_or_default();
        let summary =
            Vec::from_iter(text.lines().take(2).map(|line| line.split("; ").next().unwrap_or(line)));
        let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
        let subject =
            String::from_iter(summary.join(" ").chars().map(printable).take(SUBJECT_CHARACTERS_MAX));

        let mut body = format!("{text}\n");
        let raised = alert["raised"].as_array().map_or(&[][..], Vec::as_slice);
        let problems = alert["problems"].as_array().into_iter().flatten();
        for problem in problems.filter(|problem| !raised.contains(problem)).filter_map(Value::as_str) {
            body.push_str(&format!("Still open: {problem}\n"));
        }

        let date = httpdate::fmt_http_date(now).replace("GMT", "+0000");
        let nanoseconds = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();
        let mut lines = vec![
            format!("From: Plinth <{}>", self.sender),
            format!("To: {}", self.recipient_list(",\r\n ")),
            format!("Subject: {subject}"),
            format!("Date: {date}"),
            format!("Message-ID: <{nanoseconds}.{}@{}>", std::process::id(), self.sender.domain()),
            "Auto-Submitted: auto-generated".to_owned(),
            "MIME-Version: 1.0".to_owned(),
            "Content-Type: text/plain; charset=utf-8".to_owned(),
            "Content-Transfer-Encoding: base64".to_owned(),
            String::new(),
        ];

        lines.extend(body.replace('\n', "\r\n").as_bytes().chunks(LINE_BYTES).map(Base64::encode_string));
        lines.join("\r\n")
    }
}

/// Shows the recipients and the server, and nothing of the login.
impl fmt::Display for Mailing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} via {}", self.recipient_list(", "), self.host)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const ADDRESSES: &str = "from=san@example.com&to=ops+san@example.com,ann@example.com";

    #[test]
    fn urls_select_the_encryption_and_its_port() {
        for (start, encryption, port) in [
            ("smtp://mail?", Encryption::StartTls, 587),
            ("smtps://mail/?", Encryption::Implicit, 465),
            ("smtp://mail?tls=none&", Encryption::None, 25),
            ("smtp://ann@example.com:hunter%232@mail:2525?", Encryption::StartTls, 2525),
        ] {
            let mailing = Mailing::parse(&format!("{start}{ADDRESSES}")).unwrap();

            assert_eq!((mailing.encryption, mailing.port), (encryption, port));
            assert_eq!(mailing.to_string(), "ops+san@example.com, ann@example.com via mail");
            assert!(mailing.login.is_none_or(|(user, word)| user == "ann@example.com" && word == "hunter#2"));
        }
    }

    #[test]
    fn invalid_urls_are_refused_without_their_password() {
        for (url, expected) in [
            (format!("smtp://ann:hunter2@mail?tls=none&{ADDRESSES}"), "never sent without TLS"),
            (format!("smtps://mail?tls=none&{ADDRESSES}"), "invalid parameter"),
            (format!("smtp://ann:1/hunter2@mail?{ADDRESSES}"), "percent-encode"),
            (format!("smtp://ann:1?hunter2@mail?{ADDRESSES}"), "invalid parameter"),
            (format!("smtp://hunter2@mail?{ADDRESSES}"), "both a user and a password"),
            (format!("smtp://mail?{ADDRESSES}%0D%0ABcc:hunter2@b"), "invalid address in to="),
            ("smtp://mail?to=a@b.example".to_owned(), "no sender"),
            ("smtp://mail?from=a@b.example".to_owned(), "no recipient"),
        ] {
            let error = Mailing::parse(&url).err().unwrap().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{url}: {error}");
        }
    }

    #[test]
    fn text_cannot_add_headers() {
        let mailing = Mailing::parse(&format!("smtp://mail?{ADDRESSES}")).unwrap();
        let alert = json!({ "text": "Down.\nProblem: ä\rBcc: x; fix it", "problems": ["old"], "raised": [] });
        let message = mailing.message(&alert, SystemTime::UNIX_EPOCH);
        let (headers, body) = message.split_once("\r\n\r\n").unwrap();
        let body = Base64::decode_vec(&body.replace("\r\n", "")).unwrap();

        assert!(headers.contains("Subject: Down. Problem:   Bcc: x\r\nDate: Thu, 01 Jan 1970"), "{headers}");
        assert_eq!(body, "Down.\r\nProblem: ä\rBcc: x; fix it\r\nStill open: old\r\n".as_bytes());
    }
}
