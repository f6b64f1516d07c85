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
    fn large_whole_number_with_a_fraction_is_read_exactly() {
        let mut value: Value = serde_json::from_str("[2251799813685247.0, 1.5]").unwrap();
        normalize(&mut value);
        assert_eq!(value, serde_json::json!([2_251_799_813_685_247_u64, 1.5]));
    }
}
