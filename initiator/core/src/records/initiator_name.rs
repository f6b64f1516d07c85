//! `initiatorname.iscsi`, which holds this host's initiator name.

use crate::records::key_value::{LineError, lines};
use crate::records::value::BoundedString;

/// The initiator's names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitiatorName {
    /// `InitiatorName`: the iSCSI name, or empty if the file has none.
    pub name: BoundedString<223>,
    /// `InitiatorAlias`: a human-readable name.
    pub alias: Option<BoundedString<223>>,
    /// `GenerateName=yes`, as installed by distributions: generate a name if there is none.
    pub generate: bool,
}

impl InitiatorName {
    /// Parses the file's text. As in open-iscsi, the first value wins if a key appears twice.
    pub fn parse(text: &str) -> Result<InitiatorName, LineError> {
        let mut names = InitiatorName::default();
        for line in lines(text, "") {
            let line = line?;
            let value = || {
                BoundedString::new(line.value)
                    .map_err(|e| line.error(format!("invalid value for {}: expected {e}", line.key)))
            };

            match line.key {
                "InitiatorName" if names.name.is_empty() => names.name = value()?,
                "InitiatorAlias" if names.alias.is_none() => names.alias = Some(value()?),
                "GenerateName" => names.generate = line.value.eq_ignore_ascii_case("yes"),
                _ => {}
            }
        }

        Ok(names)
    }

    /// Returns the file's text.
    pub fn write(&self) -> String {
        let alias = self.alias.iter().map(|a| format!("InitiatorAlias={a}\n"));
        std::iter::once(format!("InitiatorName={}\n", self.name)).chain(alias).collect()
    }
}
