//! Builds the XML that the commands print.

use std::fmt::{self, Display};

use base::text::escape_unprintable;

/// An XML element with its attributes and content.
pub struct Element {
    name: &'static str,
    attributes: String,
    text: Option<String>,
    children: Vec<Element>,
}

/// Escapes arbitrary text for use as an attribute value or element content.
pub fn escape(text: &str) -> String {
    let text = escape_unprintable(text).replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}");
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

impl Element {
    pub fn new(name: &'static str) -> Element {
        Element { name, attributes: String::new(), text: None, children: Vec::new() }
    }

    pub fn text(name: &'static str, text: &str) -> Element {
        Element { text: Some(escape(text)), ..Element::new(name) }
    }

    pub fn with(mut self, name: &str, value: impl Display) -> Element {
        self.attributes += &format!(" {name}=\"{}\"", escape(&value.to_string()));
        self
    }

    pub fn with_optional(self, name: &str, value: Option<impl Display>) -> Element {
        value.into_iter().fold(self, |element, value| element.with(name, value))
    }

    pub fn with_children(mut self, children: impl IntoIterator<Item = Element>) -> Element {
        self.children.extend(children);
        self
    }

    /// Returns the element, or `None` if it has no children.
    pub fn non_empty(self) -> Option<Element> {
        (!self.children.is_empty()).then_some(self)
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, indent: usize) -> fmt::Result {
        let Element { name, attributes, text, children } = self;
        write!(f, "{:indent$}<{name}{attributes}", "")?;

        if let Some(text) = text {
            return writeln!(f, ">{text}</{name}>");
        }
        if children.is_empty() {
            return writeln!(f, "/>");
        }

        writeln!(f, ">")?;
        children.iter().try_for_each(|child| child.write(f, indent + 2))?;
        writeln!(f, "{:indent$}</{name}>", "")
    }
}

impl Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, 0)
    }
}
