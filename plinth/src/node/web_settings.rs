//! Lists and changes the shared settings for the web UI.

use clap::ValueEnum;
use ha_engine::state::{AuditRecord, CommitError, State, Transaction};
use runtime::control::Failure;
use web::{SettingChange, SettingView};

use super::context::NodeContext;
use super::running::settings::Setting;
use super::running::state::handle;

fn version(setting: Setting, state: &State) -> String {
    state.version_of(&setting.key()).unwrap_or_default().to_string()
}

pub fn list(context: &NodeContext) -> Vec<SettingView> {
    let state = handle(context).read();
    let view = |&setting: &Setting| SettingView {
        name: setting.name().into(),
        description: setting
            .to_possible_value()
            .and_then(|value| Some(value.get_help()?.to_string()))
            .unwrap_or_default(),
        address: setting.shared(&state),
        local_option: setting.option(&context.settings),
        version: version(setting, &state),
    };

    Setting::value_variants().iter().map(view).collect()
}

/// Returns the settings after the change.
pub fn change(context: &NodeContext, change: &SettingChange) -> Result<Vec<SettingView>, Failure> {
    let name = &change.name;
    let setting = Setting::from_str(name, false)
        .map_err(|_| Failure::new(SettingChange::UNKNOWN, format!("unknown setting {name:?}")))?;

    let (mut transaction, action) = match change.address {
        Some(address) => {
            let value = setting.encode(address).map_err(|error| Failure::new(Failure::INVALID, error))?;
            (
                Transaction::default().put(setting.key(), value),
                format!("change the setting {name} to {address}"),
            )
        }
        None => (Transaction::default().delete(setting.key()), format!("remove the setting {name}")),
    };

    let handle = handle(context);
    let state = handle.read();
    let conflict = || {
        let message = format!("setting {name} was changed meanwhile, so this request has changed nothing");
        Failure::new(SettingChange::CONFLICT, message)
    };

    match &change.version {
        Some(expected) if *expected != version(setting, &state) => return Err(conflict()),
        Some(_) => transaction = transaction.require(setting.key(), state.version_of(&setting.key())),
        None => {}
    }

    let record = AuditRecord {
        time: tool::time::now(),
        actor: change.caller.clone(),
        action,
        ..AuditRecord::default()
    };
    match handle.commit(transaction.audit(record)) {
        Ok(_) => Ok(list(context)),
        Err(CommitError::Conflict(_)) => Err(conflict()),
        Err(error) => Err(Failure::new(Failure::BUSY, error)),
    }
}
