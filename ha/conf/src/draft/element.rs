//! An editable XML tree that preserves formatting: unmodified parts are written back byte for byte.

use roxmltree::Node;

use crate::xml::escape;

/// Elements nested deeper than this are stored as raw text.
const DEPTH_MAX: usize = 32;

/// An XML element and its contents.
#[derive(Clone, Debug, Default)]
pub struct Element {
    /// The tag name as written in the source.
    tag: String,
    attributes: Vec<Attribute>,
    /// The text between the last attribute and `>` or `/>`.
    trailing_text: String,
    items: Vec<ChildItem>,
    /// The text after the last item, and the end tag. `None` for a self-closing element.
    close: Option<(LeadingText, String)>,
}

#[derive(Clone, Debug)]
struct Attribute {
    leading_text: String,
    name: String,
    value: String,
    source_text: String,
    is_new: bool,
}

#[derive(Clone, Debug)]
struct ChildItem {
    leading_text: LeadingText,
    body: ItemBody,
}

#[derive(Clone, Debug)]
enum ItemBody {
    Element(Element),
    /// A comment, a processing instruction, or an element that is nested too deeply.
    Other(String),
}

/// The text between an item and the previous one.
#[derive(Clone, Debug)]
enum LeadingText {
    Verbatim(String),
    /// A line break, with indentation that matches the item's position.
    LineBreak,
}

impl LeadingText {
    fn begins_line(&self) -> bool {
        !matches!(self, LeadingText::Verbatim(text) if !text.contains('\n'))
    }

    fn indent(&self) -> Option<&str> {
        let LeadingText::Verbatim(text) = self else { return None };
        text.rsplit_once('\n').map(|(_, indent)| indent).filter(|indent| indent.trim().is_empty())
    }

    fn reset_indentation(&mut self) {
        if matches!(self, LeadingText::Verbatim(text) if text.contains('\n') && text.trim().is_empty()) {
            *self = LeadingText::LineBreak;
        }
    }

    fn write(&self, out: &mut String, line_ending: &str, indent: &str) {
        match self {
            LeadingText::Verbatim(text) => out.push_str(text),
            LeadingText::LineBreak => out.extend([line_ending, indent]),
        }
    }
}

impl Element {
    /// Creates an empty element.
    pub fn new(tag: &str) -> Element {
        Element { tag: tag.into(), ..Element::default() }
    }

    /// Returns the element with an attribute added.
    pub fn with(mut self, name: &str, value: &str) -> Element {
        self.set(name, value);
        self
    }

    /// Returns the element with a child appended.
    pub fn with_child(mut self, child: Element) -> Element {
        self.push(child);
        self
    }

    pub(super) fn read(text: &str, node: Node, depth: usize) -> Element {
        let part = |from: usize, to: usize| text.get(from..to).unwrap_or_default().to_owned();
        let begin = node.range().start + 1;
        let end = node.range().end;
        let rest = |from: usize| text.get(from..end).unwrap_or_default();
        let mut at = begin + rest(begin).find([' ', '\t', '\r', '\n', '/', '>']).unwrap_or_default();
        let mut element = Element::new(&part(begin, at));

        for attribute in node.attributes() {
            let range = attribute.range();
            element.attributes.push(Attribute {
                leading_text: part(at, range.start),
                name: attribute.name().into(),
                value: attribute.value().into(),
                source_text: part(range.start, range.end),
                is_new: false,
            });

            at = range.end;
        }

        let open = at + end_of_tag(rest(at));
        element.trailing_text = part(at, open);

        if open + 1 >= end {
            element.trailing_text.pop();
            return element;
        }

        at = open + 1;
        for child in node.children().filter(|child| !child.is_text()) {
            let range = child.range();
            let body = match child.is_element() && depth < DEPTH_MAX {
                true => ItemBody::Element(Element::read(text, child, depth + 1)),
                false => ItemBody::Other(part(range.start, range.end)),
            };

            element
                .items
                .push(ChildItem { leading_text: LeadingText::Verbatim(part(at, range.start)), body });
            at = range.end;
        }

        let close = at + rest(at).rfind("</").unwrap_or_default();
        element.close = Some((LeadingText::Verbatim(part(at, close)), part(close, end)));
        element
    }

    /// Serializes the element. `indent` is the element's own indentation, and `step` is the indentation per level in the enclosing
    /// elements.
    pub(super) fn write(&self, out: &mut String, indent: &str, step: &str, line_ending: &str) {
        out.extend(["<", &self.tag]);
        for a in self.attributes.iter() {
            out.extend([a.leading_text.as_str(), &a.source_text]);
        }

        let Some((before_end_tag, close)) = &self.close else {
            return out.extend([self.trailing_text.as_str(), "/>"]);
        };

        out.extend([self.trailing_text.as_str(), ">"]);
        let elements = self.items.iter().filter(|item| matches!(item.body, ItemBody::Element(_)));
        let sibling_indent = elements.filter_map(|item| item.leading_text.indent()).next();
        let step =
            sibling_indent.and_then(|b| b.strip_prefix(indent)).filter(|s| !s.is_empty()).unwrap_or(step);
        let inner = sibling_indent.map_or_else(|| format!("{indent}{step}"), str::to_owned);

        for ChildItem { leading_text, body } in &self.items {
            leading_text.write(out, line_ending, &inner);
            match body {
                ItemBody::Element(element) => {
                    element.write(out, leading_text.indent().unwrap_or(&inner), step, line_ending);
                }
                ItemBody::Other(text) => out.push_str(text),
            }
        }

        before_end_tag.write(out, line_ending, indent);
        out.push_str(close);
    }

    /// Returns the tag name.
    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// Returns an attribute's value.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.attributes().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// Returns an attribute's value, or an empty string if it is absent.
    pub fn text(&self, name: &str) -> &str {
        self.get(name).unwrap_or_default()
    }

    /// Whether a boolean attribute is set to true.
    pub fn is_on(&self, name: &str) -> bool {
        ["1", "yes", "on", "true"].iter().any(|on| on.eq_ignore_ascii_case(self.text(name).trim()))
    }

    /// Returns the `id` attribute.
    pub fn id(&self) -> &str {
        self.text("id")
    }

    /// Returns the attributes' names and values in file order.
    pub fn attributes(&self) -> impl Iterator<Item = (&str, &str)> {
        self.attributes.iter().map(|a| (a.name.as_str(), a.value.as_str()))
    }

    /// Sets an attribute. If `name` is not a valid XML name, [`super::Draft::text`] fails later.
    pub fn set(&mut self, name: &str, value: &str) {
        let new = Attribute {
            leading_text: " ".into(),
            name: name.into(),
            value: value.into(),
            source_text: format!("{name}=\"{}\"", escape(value)),
            is_new: true,
        };
        match self.attributes.iter_mut().find(|a| a.name == name) {
            Some(old) if old.value == value => {}
            Some(old) => (old.value, old.source_text) = (new.value, new.source_text),
            None => self.attributes.push(new),
        }
    }

    /// Sets an attribute to a number as `ccs_tool` does. An existing attribute keeps its spacing and quotes, and a new one follows
    /// `name`.
    pub(crate) fn set_number(&mut self, name: &str, number: u32) {
        let value = number.to_string();
        if let Some(old) = self.attributes.iter_mut().find(|a| a.name == name) {
            let open_quote = old.source_text.find(['"', '\'']).unwrap_or_default();
            old.source_text.replace_range(open_quote + 1..old.source_text.len() - 1, &value);
            old.value = value;
            return;
        }

        self.set(name, &value);
        if let Some(at) = self.attributes.iter().position(|a| a.name == "name") {
            self.attributes[at + 1..].rotate_right(1);
        }
    }

    /// Removes an attribute and returns its value.
    pub fn unset(&mut self, name: &str) -> Option<String> {
        let at = self.attributes.iter().position(|a| a.name == name)?;
        Some(self.attributes.remove(at).value)
    }

    /// Sets an attribute, or removes it if `value` is empty.
    pub fn assign(&mut self, name: &str, value: &str) {
        match value {
            "" => drop(self.unset(name)),
            _ => self.set(name, value),
        }
    }

    /// Returns the child elements.
    pub fn children(&self) -> impl Iterator<Item = &Element> {
        self.items.iter().filter_map(ChildItem::element)
    }

    /// Returns mutable references to the child elements.
    pub fn children_mut(&mut self) -> impl Iterator<Item = &mut Element> {
        self.items.iter_mut().filter_map(|item| match &mut item.body {
            ItemBody::Element(element) => Some(element),
            ItemBody::Other(_) => None,
        })
    }

    /// Returns the children with the given tag.
    pub fn children_named<'a>(&'a self, tag: &'a str) -> impl Iterator<Item = &'a Element> {
        self.children().filter(move |child| child.tag == tag)
    }

    /// Returns the first child for which `is_match` is true. If there is none, appends `new` and returns that.
    pub fn child_or_insert(&mut self, is_match: impl Fn(&Element) -> bool, new: Element) -> &mut Element {
        if !self.children().any(&is_match) {
            self.push(new);
            let last = self.children().count() - 1;
            return self.children_mut().nth(last).expect("the child was just appended");
        }
        self.children_mut().find(|child| is_match(child)).expect("a matching child was just found")
    }

    /// Returns the first child with the given tag, creating it if necessary.
    pub fn section(&mut self, tag: &str) -> &mut Element {
        self.child_or_insert(|child| child.tag == tag, Element::new(tag))
    }

    /// Appends `child`.
    pub fn push(&mut self, child: Element) {
        self.insert(usize::MAX, child);
    }

    /// Inserts `child` before the child element at index `at`, and before any comment lines above that element.
    pub fn insert(&mut self, at: usize, child: Element) {
        let indexes = self.items.iter().enumerate().filter(|(_, item)| item.element().is_some());
        let mut index = indexes.map(|(index, _)| index).nth(at);
        while let Some(above) = index.and_then(|index| index.checked_sub(1))
            && self.items[above].element().is_none()
            && self.items[above].leading_text.begins_line()
        {
            index = Some(above);
        }

        if self.close.is_none() && self.trailing_text.trim().is_empty() {
            self.trailing_text.clear();
        }

        let (before_end_tag, _) =
            self.close.get_or_insert_with(|| (LeadingText::LineBreak, format!("</{}>", self.tag)));
        if matches!(before_end_tag, LeadingText::Verbatim(text) if !text.contains('\n') && text.trim().is_empty())
        {
            *before_end_tag = LeadingText::LineBreak;
        }

        let item = ChildItem {
            leading_text: LeadingText::LineBreak,
            body: ItemBody::Element(child.without_indentation()),
        };

        self.items.insert(index.unwrap_or(self.items.len()), item);
    }

    /// Removes and returns the children for which `should_remove` is true. Adjacent comments are preserved.
    pub fn remove_children(&mut self, mut should_remove: impl FnMut(&Element) -> bool) -> Vec<Element> {
        let mut removed = Vec::new();
        let mut vacated_line = None;

        for ChildItem { leading_text, body } in std::mem::take(&mut self.items) {
            match body {
                ItemBody::Element(element) if should_remove(&element) => {
                    removed.push(element);
                    vacated_line = Some(leading_text).filter(LeadingText::begins_line).or(vacated_line);
                }
                body => {
                    // An item that followed the removed element on the same line now starts that line.
                    let leading_text =
                        vacated_line.take().filter(|_| !leading_text.begins_line()).unwrap_or(leading_text);
                    self.items.push(ChildItem { leading_text, body });
                }
            }
        }

        if self.items.is_empty() && !removed.is_empty() {
            self.close = None;
        }
        removed
    }

    /// Removes the first matching child, and its line if nothing else is on it. Unlike [`Element::remove_children`], this keeps blank
    /// lines and the end tag. Returns whether there was such a child.
    pub(crate) fn remove_line(&mut self, is_match: impl Fn(&Element) -> bool) -> bool {
        let Some(at) = self.items.iter().position(|item| item.element().is_some_and(&is_match)) else {
            return false;
        };
        let before = self.items.remove(at).leading_text;
        let next_item = self.items.get_mut(at).map(|item| &mut item.leading_text);

        if let LeadingText::Verbatim(text) = &before
            && let Some(LeadingText::Verbatim(after)) =
                next_item.or(self.close.as_mut().map(|close| &mut close.0))
        {
            let next_line = after.trim_start_matches([' ', '\t', '\r']).strip_prefix('\n');
            *after = match before.indent().and_then(|indent| text.strip_suffix(indent)).zip(next_line) {
                Some((lines_above, next_line)) => format!("{lines_above}{next_line}"),
                None => format!("{text}{after}"),
            };
        }
        true
    }

    /// Replaces this element with the result of passing it to `transform`.
    pub fn replace(&mut self, transform: impl FnOnce(Element) -> Element) {
        *self = transform(std::mem::replace(self, Element::new(""))).without_indentation();
    }

    /// Discards the original indentation, so that the element is reindented wherever it is written.
    fn without_indentation(mut self) -> Element {
        self.reset_indentation();
        self
    }

    fn reset_indentation(&mut self) {
        for item in self.items.iter_mut() {
            item.leading_text.reset_indentation();
        }

        for (before_end_tag, _) in self.close.iter_mut() {
            before_end_tag.reset_indentation();
        }

        self.children_mut().for_each(Element::reset_indentation);
    }

    /// Returns the first attribute in this subtree that was set to a name or value that XML does not allow.
    pub(super) fn find_invalid_attribute(&self) -> Option<(&str, &str)> {
        let is_invalid = |a: &&Attribute| {
            let is_name = crate::xml::is_name(&a.name) && a.name != "xmlns";
            !crate::xml::is_text(&a.value) || (a.is_new && !is_name)
        };

        let invalid = self.attributes.iter().find(is_invalid).map(|a| (a.name.as_str(), a.value.as_str()));
        invalid.or_else(|| self.children().find_map(Element::find_invalid_attribute))
    }
}

/// Compares content and ignores formatting.
impl PartialEq for Element {
    fn eq(&self, other: &Element) -> bool {
        self.tag == other.tag
            && self.attributes.len() == other.attributes.len()
            && self.attributes().all(|(name, value)| other.get(name) == Some(value))
            && self.children().eq(other.children())
    }
}

impl ChildItem {
    fn element(&self) -> Option<&Element> {
        match &self.body {
            ItemBody::Element(element) => Some(element),
            ItemBody::Other(_) => None,
        }
    }
}

/// Finds the first unquoted `>`. Scanning is necessary because the parser does not list namespace declarations as attributes.
fn end_of_tag(text: &str) -> usize {
    let mut quote = None;
    let is_end = |c: char| {
        match quote {
            None if c == '"' || c == '\'' => quote = Some(c),
            Some(open) if c == open => quote = None,
            _ => {}
        }
        c == '>' && quote.is_none()
    };

    text.find(is_end).unwrap_or(text.len())
}
