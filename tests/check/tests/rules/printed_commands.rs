//! A command in a message, which is between backticks, must get its values from `base::shell_command!`.

use crate::sources::SourceFile;

/// Returns the commands of `source` that have a placeholder of `format!`.
pub fn check(source: &SourceFile) -> Vec<String> {
    if source.is_test() || !source.path.starts_with("src/") {
        return Vec::new();
    }

    let text = source.text_without_tests().replace("\\\n", "");
    let is_unquoted = |span: &&str| {
        let is_command = span.starts_with(|c: char| c.is_ascii_lowercase() || c == '-') && span.contains(' ');
        is_command && span.replace("{{", "").contains('{') && span.contains('}') && !span.contains('"')
    };

    text.lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .flat_map(|line| line.split('`').skip(1).step_by(2))
        .filter(is_unquoted)
        .map(|span| format!("{}: build `{span}` with base::shell_command!", source.display_path()))
        .collect()
}

#[test]
fn only_commands_with_placeholders_are_reported() {
    let text = "/// `a {b}`\nformat!(\"run `umount \\\n {path}`, `{command}` or `plinth status`\")";

    assert_eq!(check(&SourceFile::new("c", "src/a.rs", text.into())).len(), 1);
}
