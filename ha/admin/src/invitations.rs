//! The invitations that this node has issued.
//!
//! ```text
//!   open ──claimed by one host──▶ joining ──▶ used
//! ```
//!
//! The host that has claimed an invitation can repeat its join. No other host can use the token after that.
//! A used invitation reveals nothing, and is kept only so that a repeated join can report its success.

use std::str::FromStr;

use base::{Root, hex};
use runtime::state::Stored;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result, refuse};
use crate::files::INVITATIONS_PATH;
use crate::secrets::{self, derive};

const TOKEN_BYTES: usize = 20;
const ID_BYTES: usize = 4;
const INVITATIONS_MAX: usize = 64;

/// A random secret on an invited host, with which a repeated join proves that it comes from the same host.
pub(crate) const CLAIM_SECRET_PATH: &str = "/var/lib/plinth/admin/claim-secret";
/// The secret in a join command. It is never stored.
#[derive(Clone)]
pub struct Token([u8; TOKEN_BYTES]);

impl Token {
    /// Generates a token.
    pub fn new() -> Result<Token> {
        secrets::random().map(Token)
    }

    /// The public name of its invitation.
    pub fn id(&self) -> String {
        hex::encode(&derive(&self.0, "invitation id")[..ID_BYTES])
    }

    /// The key with which both ends authenticate each other.
    pub fn key(&self) -> [u8; 32] {
        derive(&self.0, "invitation key")
    }

    /// The text in the join command.
    pub fn reveal(&self) -> String {
        hex::encode(&self.0)
    }
}

impl FromStr for Token {
    type Err = Error;

    fn from_str(text: &str) -> Result<Token> {
        match hex::decode(text.trim()).and_then(|bytes| bytes.try_into().ok()) {
            Some(bytes) => Ok(Token(bytes)),
            None => refuse(format!(
                "invalid token: expected {} hexadecimal digits; copy the whole command that `plinth cluster invite` printed",
                2 * TOKEN_BYTES
            )),
        }
    }
}

/// What an invited host becomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A node.
    Node,
    /// The witness.
    Witness,
}

impl Role {
    /// Its name in messages.
    pub fn name(self) -> &'static str {
        match self {
            Role::Node => "node",
            Role::Witness => "witness",
        }
    }

    /// Its name with an article.
    pub fn phrase(self) -> &'static str {
        match self {
            Role::Node => "a node",
            Role::Witness => "the witness",
        }
    }
}

/// How far a join has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    /// No host has claimed the invitation.
    Open,
    /// A host may have the cluster's keys.
    Joining,
    /// That host has joined.
    Used,
}

/// An invitation.
#[derive(Clone, Serialize, Deserialize)]
pub struct Invitation {
    /// See [`Token::id`].
    pub id: String,
    /// See [`Token::key`].
    pub key: [u8; 32],
    /// The invited host's name in cluster.conf.
    pub host: String,
    /// Its addresses on the cluster's further networks.
    pub altnames: Vec<String>,
    /// What it becomes.
    pub role: Role,
    /// When it expires, in seconds since 1970.
    pub expires_unix: u64,
    /// How far the join has come.
    pub progress: Progress,
    /// The secret of the host that has claimed it.
    pub claimant: Option<[u8; 32]>,
}

/// What may be shown of an invitation.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are those of `Invitation`")]
pub struct InvitationView {
    pub id: String,
    pub host: String,
    pub role: Role,
    pub expires_unix: u64,
    pub progress: Progress,
}

impl Invitation {
    /// Omits the secrets.
    pub fn view(self) -> InvitationView {
        let Invitation { id, host, role, expires_unix, progress, .. } = self;
        InvitationView { id, host, role, expires_unix, progress }
    }

    /// Fails if another host has claimed the invitation.
    pub fn check_claimant(&self, claimant: &[u8; 32]) -> Result {
        if self.claimant.is_some_and(|first| derive(&first, "claim") != derive(claimant, "claim")) {
            return refuse(format!(
                "this invitation has already been used; run `{}` again",
                base::shell_command!("plinth cluster invite {}", self.host)
            ));
        }
        Ok(())
    }

    fn is_valid(&self) -> bool {
        tool::time::now() < self.expires_unix
    }
}

#[derive(Default, Serialize, Deserialize)]
struct InvitationsFile {
    invitations: Vec<Invitation>,
}

impl Stored for InvitationsFile {
    const VERSION: u32 = 1;
}

fn update<R>(root: &Root, change: impl FnOnce(&mut Vec<Invitation>) -> Result<R>) -> Result<R> {
    secrets::update(root, INVITATIONS_PATH, |file: &mut InvitationsFile| {
        file.invitations.retain(Invitation::is_valid);
        change(&mut file.invitations)
    })
}

fn unknown() -> Error {
    "the invitation has expired or was revoked; run `plinth cluster invite` again".to_owned().into()
}

/// The invitations that have not expired.
pub fn read(root: &Root) -> Result<Vec<Invitation>> {
    let file: InvitationsFile = secrets::read(root, INVITATIONS_PATH)?;
    Ok(file.invitations.into_iter().filter(Invitation::is_valid).collect())
}

/// The invitation with this ID.
pub fn find(root: &Root, id: &str) -> Result<Invitation> {
    read(root)?.into_iter().find(|one| one.id == id).ok_or_else(unknown)
}

/// Stores an invitation. It replaces one for the same host, and one for another witness.
pub fn add(root: &Root, new: Invitation) -> Result {
    update(root, |all| {
        let is_witness = |one: &Invitation| one.role == Role::Witness;
        all.retain(|old| {
            !(base::text::same_name(&old.host, &new.host) || is_witness(old) && is_witness(&new))
        });
        if all.len() >= INVITATIONS_MAX {
            return refuse(format!(
                "there are already {INVITATIONS_MAX} invitations; see `plinth cluster revoke`"
            ));
        }

        all.push(new);
        Ok(())
    })
}

/// Records the progress of `claimant`. Fails for any host but the first.
pub fn advance(root: &Root, id: &str, claimant: &[u8; 32], progress: Progress) -> Result {
    update(root, |all| {
        let invitation = all.iter_mut().find(|one| one.id == id).ok_or_else(unknown)?;
        invitation.check_claimant(claimant)?;
        if invitation.progress == Progress::Used {
            return refuse(format!("{} has already joined with this invitation", invitation.host));
        }

        invitation.claimant = Some(*claimant);
        invitation.progress = progress;
        Ok(())
    })
}

/// Removes and returns the unused invitations with this ID or for this host.
pub fn revoke(root: &Root, id_or_host: &str) -> Result<Vec<InvitationView>> {
    let matches = |one: &Invitation| {
        one.progress != Progress::Used
            && (one.id == id_or_host || base::text::same_name(&one.host, id_or_host))
    };
    if !read(root)?.iter().any(matches) {
        return Ok(Vec::new());
    }

    update(root, |all| Ok(all.extract_if(.., |one| matches(one)).map(Invitation::view).collect()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Stores an invitation that expires in `seconds`.
    pub fn invite(root: &Root, host: &str, role: Role, seconds: u64) -> Token {
        let token = Token::new().unwrap();
        let invitation = Invitation {
            id: token.id(),
            key: token.key(),
            host: host.into(),
            altnames: Vec::new(),
            role,
            expires_unix: tool::time::now() + seconds,
            progress: Progress::Open,
            claimant: None,
        };

        add(root, invitation).unwrap();
        token
    }

    #[test]
    fn only_the_first_claimant_continues_and_only_until_it_has_joined() {
        let dir = world::TestDir::new();
        let id = invite(dir.root(), "san2", Role::Node, 3600).id();
        let advance = |claimant, progress| advance(dir.root(), &id, &[claimant; 32], progress).is_ok();

        assert!(advance(1, Progress::Joining));
        assert!(!advance(2, Progress::Joining));
        assert!(advance(1, Progress::Joining));
        assert!(advance(1, Progress::Used));
        assert!(!advance(1, Progress::Joining));
    }

    #[test]
    fn invitations_expire_are_replaced_and_are_revoked() {
        let dir = world::TestDir::new();
        let root = dir.root();
        let hosts = || Vec::from_iter(read(root).unwrap().into_iter().map(|one| one.host));

        let replaced = invite(root, "san2", Role::Node, 3600);
        invite(root, "SAN2", Role::Node, 3600);
        invite(root, "san3", Role::Witness, 3600);
        let witness = invite(root, "san4", Role::Witness, 3600);
        invite(root, "san5", Role::Node, 0);
        assert_eq!(hosts(), ["SAN2", "san4"]);
        assert!(find(root, &replaced.id()).is_err());

        assert_eq!(revoke(root, "san2").unwrap().len(), 1);
        assert_eq!(revoke(root, &witness.id()).unwrap().len(), 1);
        assert!(hosts().is_empty());
    }

    #[test]
    fn invalid_token_is_rejected_without_being_quoted() {
        let text = Token::new().unwrap().reveal();
        assert_eq!(text.parse::<Token>().unwrap().reveal(), text);

        let error = text[2..].parse::<Token>().err().unwrap().to_string();
        assert!(!error.contains(&text[2..]));
    }
}
