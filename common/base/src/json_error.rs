//! Keeps values out of serde's error messages, because any value may be a misplaced password.

/// Renders a JSON error without the offending value. Its type, the expected type and the position remain.
pub fn json_error(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let quotes_a_value =
        ["invalid type: ", "invalid value: ", "unknown variant "].iter().any(|start| text.starts_with(start));

    // The value may contain any text, so the expectation is searched from the end.
    let end = text.rfind(", expected ").unwrap_or(text.len());
    let (found, expected) = text.split_at(end);
    match found.split_once(['`', '"']).filter(|_| quotes_a_value) {
        Some((kind, _)) => format!("{}{expected}", kind.trim_end()),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_error_names_the_types_but_no_value() {
        let error = |text| json_error(&serde_json::from_str::<(String, Result<u8, ()>)>(text).unwrap_err());

        assert_eq!(error("[314159]"), "invalid type: integer, expected a string at line 1 column 7");
        for text in [
            "[314159.5]",
            r#""314159""#,
            r#""a, expected `314159`""#,
            r#"["", {"Ok": 314159}]"#,
            r#"["", "314159"]"#,
        ] {
            assert!(
                error(text).contains(", expected ") && !error(text).contains("314159"),
                "{}",
                error(text)
            );
        }
    }
}
