//! Maps keys to the fields of a record.

use crate::records::value::RecordValue;

/// How a key is shown, and whether it can be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAttribute {
    /// The key is shown and can be changed.
    Editable,
    /// The key identifies the record, so it cannot be changed.
    Immutable,
    /// The value is shown as asterisks.
    Secret,
    /// The key is neither written nor shown.
    Hidden,
    /// A Plinth extension. It is written as a comment, and shown only if it differs from the default.
    Extension,
    /// The key applies only to IPv4 interfaces.
    V4,
    /// The key applies only to IPv6 interfaces.
    V6,
}

/// A key of a record.
pub struct RecordField<R: 'static> {
    /// The key as written in the file.
    pub key: &'static str,
    /// How the key is shown, and whether it can be changed.
    pub attribute: KeyAttribute,
    /// Returns the field's value.
    pub get: fn(&R) -> &dyn RecordValue,
    /// Returns the field's value for modification.
    pub get_mut: fn(&mut R) -> &mut dyn RecordValue,
}

/// A table of fields: `"key" => path.of.field, KeyAttribute;`.
macro_rules! fields {
    ($record:ty; $($key:literal => $($path:ident).+, $attribute:ident;)*) => {
        &[$($crate::records::field::RecordField {
            key: $key,
            attribute: $crate::records::field::KeyAttribute::$attribute,
            get: |r: &$record| &r.$($path).+,
            get_mut: |r: &mut $record| &mut r.$($path).+,
        }),*]
    };
}
pub(crate) use fields;
