//! JSON Schema's integers have no size, and include numbers such as `1.0` and `1e9`. This module reconciles them with Rust's.

use schemars::Schema;
use serde_json::Value;

/// Turns each whole number that is written with a fraction or an exponent into an integer.
pub fn normalize(value: &mut Value) {
    match value {
        Value::Number(number) if number.is_f64() => {
            if let Some(float) = number.as_f64().filter(|float| float.fract() == 0.0)
                && let Ok(integer) = u64::try_from(float as i128)
            {
                *number = integer.into();
            }
        }
        Value::Array(items) => {
            for item in items {
                normalize(item);
            }
        }
        Value::Object(fields) => {
            for field in fields.values_mut() {
                normalize(field);
            }
        }
        _ => {}
    }
}

/// Replaces the name of a Rust type at the end of a parser's message with the numbers that it holds.
pub fn explain(message: String) -> String {
    let types = [
        ("u8", u8::MAX.into()),
        ("u16", u16::MAX.into()),
        ("u32", u32::MAX.into()),
        ("u64", u64::MAX),
        ("usize", u64::MAX),
    ];
    let explained = types.into_iter().find_map(|(name, max)| {
        let start = message.strip_suffix(name)?.strip_suffix("expected ")?;
        Some(format!("{start}expected a whole number from 0 to {max}"))
    });

    explained.unwrap_or(message)
}

/// States the maximum that an integer's `format` only implies.
pub fn add_maximum(schema: &mut Schema) {
    let maximum = match schema.get("format").and_then(Value::as_str) {
        Some("uint32") => u32::MAX.into(),
        Some("uint64") => u64::MAX,
        _ => return,
    };

    schema.ensure_object().entry("maximum").or_insert(maximum.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_range_instead_of_the_rust_type() {
        let error = serde_json::from_value::<u16>(serde_json::json!(-1)).unwrap_err();

        assert_eq!(
            explain(base::json_error(&error)),
            "invalid value: integer, expected a whole number from 0 to 65535"
        );
        assert_eq!(explain("expected a string".into()), "expected a string");
    }

    #[test]
    fn large_whole_number_with_a_fraction_is_read_exactly() {
        let mut value: Value = serde_json::from_str("[2251799813685247.0, 1.5]").unwrap();
        normalize(&mut value);
        assert_eq!(value, serde_json::json!([2_251_799_813_685_247_u64, 1.5]));
    }
}
