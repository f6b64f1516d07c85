//! Parses untrusted XML. The input is checked against limits before parsing, and DTDs are rejected, so that there are no entities
//! to expand.

use std::ops::Range;

use roxmltree::{Document, Error, Node, ParsingOptions};

use crate::Diagnostic;

/// The maximum size of a document.
pub const BYTES_MAX: usize = 1024 * 1024;
/// The maximum number of elements, comments and text nodes in a document.
const NODES_MAX: u32 = 100_000;
/// The maximum number of attributes of one element. The parser compares every pair of them.
const ATTRIBUTES_MAX: usize = 2048;
/// The maximum number of namespaces. The parser copies an element's namespaces to its children.
const NAMESPACES_MAX: usize = 16;

/// Decodes a file. Only comments may have invalid bytes. A declared encoding is changed to UTF-8, because all nodes handle and save
/// the text as UTF-8 from here on.
pub fn text(bytes: &[u8]) -> Result<String, Diagnostic> {
    let as_utf8 = base::text::decode(bytes);
    let base::text::DecodedText { mut text, is_lossy } = match declared_encoding(&as_utf8.text) {
        Some(name) => base::text::decode_declared(bytes, &as_utf8.text[name]),
        None => as_utf8,
    };

    if is_lossy && let Some(at) = invalid_byte_outside_comments(&text) {
        return Err(Diagnostic::at(&text, at, base::text::INVALID_LINE.into()));
    }

    if let Some(name) = declared_encoding(&text) {
        text.replace_range(name, "UTF-8");
    }
    Ok(text)
}

fn invalid_byte_outside_comments(text: &str) -> Option<usize> {
    let document = open(text).ok();
    let nodes = document.iter().flat_map(Document::descendants);
    let mut comments = nodes.filter(Node::is_comment).map(|comment| comment.range()).peekable();

    text.match_indices(char::REPLACEMENT_CHARACTER).map(|(at, _)| at).find(|at| {
        while comments.next_if(|comment| comment.end <= *at).is_some() {}
        comments.peek().is_none_or(|comment| !comment.contains(at))
    })
}

/// Locates the encoding's name in the XML declaration, unless that is UTF-8.
fn declared_encoding(text: &str) -> Option<Range<usize>> {
    let (declaration, _) = text.split_once("?>").filter(|_| text.starts_with("<?xml"))?;
    let (_, value) = declaration.split_once("encoding")?.1.split_once(['"', '\''])?;
    let (name, _) = value.split_once(['"', '\''])?;

    let start = declaration.len() - value.len();
    (!name.eq_ignore_ascii_case("UTF-8")).then_some(start..start + name.len())
}

/// Checks `text` against the limits and parses it.
pub(crate) fn open(text: &str) -> Result<Document<'_>, Diagnostic> {
    if text.len() > BYTES_MAX {
        let message = format!("the document is too large ({} bytes); the maximum is {BYTES_MAX}", text.len());
        return Err(Diagnostic { line: 1, column: 1, message, summary: None });
    }

    // An attribute cannot contain `<`, so the text from one `<` to the next holds the attributes of at most one element.
    let mut start: usize = 0;
    for part in text.split('<') {
        if part.matches('=').take(ATTRIBUTES_MAX + 1).count() > ATTRIBUTES_MAX {
            let message = format!("more than {ATTRIBUTES_MAX} attributes in one element");
            return Err(Diagnostic::at(text, start.saturating_sub(1), message));
        }
        start += part.len() + 1;
    }

    if let Some((at, _)) = text.match_indices("xmlns").nth(NAMESPACES_MAX) {
        return Err(Diagnostic::at(text, at, format!("more than {NAMESPACES_MAX} namespaces")));
    }

    let options = ParsingOptions { nodes_limit: NODES_MAX, ..ParsingOptions::default() };
    Document::parse_with_options(text, options).map_err(|e| to_diagnostic(text, &e))
}

/// Converts a parser error to a diagnostic, separating the position from the message.
fn to_diagnostic(text: &str, error: &Error) -> Diagnostic {
    let end = text.trim_end().len();
    match error {
        Error::DtdDetected => {
            let at = text.find("<!DOCTYPE").unwrap_or(0);
            Diagnostic::at(text, at, "a document type declaration is not allowed; remove it".to_owned())
        }
        Error::NodesLimitReached => {
            Diagnostic::at(text, 0, format!("more than {NODES_MAX} elements and text nodes"))
        }
        Error::UnclosedRootNode => Diagnostic::at(text, end, "the root element is not closed".to_owned()),
        Error::NoRootNode => Diagnostic::at(text, end, "the document has no root element".to_owned()),
        Error::UnexpectedEndOfStream => Diagnostic::at(text, end, "unexpected end of document".to_owned()),
        other => {
            let pos = other.pos();
            let description = other.to_string();
            let description = description.strip_suffix(&format!(" at {pos}")).unwrap_or(&description);
            Diagnostic { line: pos.row, column: pos.col, message: description.to_owned(), summary: None }
        }
    }
}

/// Returns the child elements of `node`.
pub(crate) fn elements<'a, 'i>(node: Node<'a, 'i>) -> impl Iterator<Item = Node<'a, 'i>> {
    node.children().filter(Node::is_element)
}

/// Returns the child elements of `node` that are called `name`.
pub(crate) fn children_named<'a, 'i>(
    node: Node<'a, 'i>,
    name: &'a str,
) -> impl Iterator<Item = Node<'a, 'i>> {
    elements(node).filter(move |n| n.tag_name().name() == name)
}

/// Returns the first child called `name` that has the given attribute.
pub(crate) fn child_with_attribute<'a, 'i>(
    node: Node<'a, 'i>,
    name: &'a str,
    attribute: &str,
) -> Option<Node<'a, 'i>> {
    children_named(node, name).find(|n| n.has_attribute(attribute))
}

/// Escapes `value` for use between double quotes.
pub(crate) fn escape(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    for c in value.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\t' | '\n' | '\r' => out.push_str(&format!("&#{};", u32::from(c))),
            c => out.push(c),
        }
    }

    out
}

/// Whether `name` is a valid attribute name. This accepts a subset of XML names that covers all fence agents.
pub(crate) fn is_name(name: &str) -> bool {
    let mut chars = name.chars();
    let first = |c: char| c.is_ascii_alphabetic() || c == '_';
    chars.next().is_some_and(first) && chars.all(|c| first(c) || c.is_ascii_digit() || c == '-' || c == '.')
}

/// Whether XML allows every character of `value`.
pub(crate) fn is_text(value: &str) -> bool {
    let allowed = |c: char| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{d7ff}' | '\u{e000}'..='\u{fffd}' | '\u{10000}'..);
    value.chars().all(allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(encoding: &str, name: &str, comment: &str) -> String {
        format!(
            "<?xml version='1.0' encoding='{encoding}'?>\n<!-- {comment} -->\n<cluster name='{name}'/>\r\n"
        )
    }

    fn latin1(text: &str) -> Vec<u8> {
        text.chars().map(|c| u8::try_from(c).unwrap()).collect()
    }

    #[test]
    fn unicode_files_give_the_same_text() {
        let clean = file("UTF-8", "Süd", "€");
        let wide = format!("\u{feff}{}", file("UTF-16", "Süd", "€"));
        for bytes in [
            clean.clone().into_bytes(),
            format!("\u{feff}{clean}").into_bytes(),
            wide.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            wide.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(text(&bytes), Ok(clean.clone()));
        }
    }

    #[test]
    fn invalid_bytes_are_allowed_only_in_comments() {
        assert_eq!(text(&latin1(&file("ISO-8859-1", "Süd", "Süd"))), Ok(file("UTF-8", "Süd", "Süd")));
        assert_eq!(text(&latin1(&file("UTF-8", "c", "Süd"))), Ok(file("UTF-8", "c", "S\u{fffd}d")));

        let error = text(&latin1(&file("UTF-8", "Süd", "Süd"))).unwrap_err();
        assert_eq!((error.line, error.column, &*error.message), (3, 17, base::text::INVALID_LINE));
        assert!(text(&[0xff, 0xfe, 0, 0xd8, 0, 0xd8]).is_err());
    }

    #[test]
    fn incomplete_declarations_are_left_unchanged() {
        for odd in ["", "<?xml encoding=", "<?xml encoding='?>", "<?xml encoding?>"] {
            assert_eq!(text(odd.as_bytes()).as_deref(), Ok(odd));
        }
    }
}
