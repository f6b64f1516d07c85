//! XML that is changed in memory and written back as it was read: what was not touched keeps each byte.

use roxmltree::Node;

use crate::xml::escape;

/// Elements that lie deeper are kept as their text.
const DEPTH_MAX: usize = 32;

/// An element with all that is in it.
#[derive(Clone, Debug)]
pub struct Element {
    /// As it is written.
    tag: String,
    attributes: Vec<Attribute>,
    /// Between the last attribute and `>` or `/>`.
    gap: String,
    items: Vec<Item>,
    /// Behind the last item, up to the end tag and that too; none for `/>`.
    close: Option<(Lead, String)>,
}

#[derive(Clone, Debug)]
struct Attribute {
    lead: String,
    name: String,
    value: String,
    written: String,
    is_new: bool,
}

#[derive(Clone, Debug)]
struct Item {
    lead: Lead,
    body: Body,
}

#[derive(Clone, Debug)]
enum Body {
    Element(Element),
    /// A comment, an instruction, or what lies too deep.
    Other(String),
}

/// What stands between a thing and the one before it.
#[derive(Clone, Debug)]
enum Lead {
    Written(String),
    /// A line of its own, indented as fits its place.
    Line,
}

impl Lead {
    fn begins_line(&self) -> bool {
        !matches!(self, Lead::Written(text) if !text.contains('\n'))
    }

    fn indent(&self) -> Option<&str> {
        let Lead::Written(text) = self else { return None };
        text.rsplit_once('\n').map(|(_, indent)| indent).filter(|indent| indent.trim().is_empty())
    }

    fn loosen(&mut self) {
        if matches!(self, Lead::Written(text) if text.contains('\n') && text.trim().is_empty()) {
            *self = Lead::Line;
        }
    }

    fn write(&self, out: &mut String, end: &str, indent: &str) {
        match self {
            Lead::Written(text) => out.push_str(text),
            Lead::Line => out.extend([end, indent]),
        }
    }
}

impl Element {
    /// One that has nothing yet.
    pub fn new(tag: &str) -> Element {
        Element {
            tag: tag.into(),
            attributes: Vec::new(),
            gap: String::new(),
            items: Vec::new(),
            close: None,
        }
    }

    /// The same with one more attribute.
    pub fn with(mut self, name: &str, value: &str) -> Element {
        self.set(name, value);
        self
    }

    /// The same with one more element in it.
    pub fn around(mut self, child: Element) -> Element {
        self.push(child);
        self
    }

    pub(super) fn read(text: &str, node: Node, depth: usize) -> Element {
        let part = |from: usize, to: usize| text.get(from..to).unwrap_or_default().to_owned();
        let (begin, end) = (node.range().start + 1, node.range().end);
        let rest = |from: usize| text.get(from..end).unwrap_or_default();
        let mut at = begin + rest(begin).find([' ', '\t', '\r', '\n', '/', '>']).unwrap_or_default();
        let mut element = Element::new(&part(begin, at));
        for attribute in node.attributes() {
            let range = attribute.range();
            element.attributes.push(Attribute {
                lead: part(at, range.start),
                name: attribute.name().into(),
                value: attribute.value().into(),
                written: part(range.start, range.end),
                is_new: false,
            });
            at = range.end;
        }
        let open = at + end_of_tag(rest(at));
        element.gap = part(at, open);
        if open + 1 >= end {
            element.gap.pop();
            return element;
        }
        at = open + 1;
        for child in node.children().filter(|child| !child.is_text()) {
            let range = child.range();
            let body = match child.is_element() && depth < DEPTH_MAX {
                true => Body::Element(Element::read(text, child, depth + 1)),
                false => Body::Other(part(range.start, range.end)),
            };
            element.items.push(Item { lead: Lead::Written(part(at, range.start)), body });
            at = range.end;
        }
        let close = at + rest(at).rfind("</").unwrap_or_default();
        element.close = Some((Lead::Written(part(at, close)), part(close, end)));
        element
    }

    /// `indent` is that of its own line, `step` what the elements around it indent by, `end` ends lines.
    pub(super) fn write(&self, out: &mut String, indent: &str, step: &str, end: &str) {
        out.extend(["<", &self.tag]);
        self.attributes.iter().for_each(|a| out.extend([a.lead.as_str(), &a.written]));
        let Some((lead, close)) = &self.close else {
            return out.extend([self.gap.as_str(), "/>"]);
        };
        out.extend([self.gap.as_str(), ">"]);
        let elements = self.items.iter().filter(|item| matches!(item.body, Body::Element(_)));
        let beside = elements.filter_map(|item| item.lead.indent()).next();
        let step = beside.and_then(|b| b.strip_prefix(indent)).filter(|s| !s.is_empty()).unwrap_or(step);
        let inner = beside.map_or_else(|| format!("{indent}{step}"), str::to_owned);
        for Item { lead, body } in &self.items {
            lead.write(out, end, &inner);
            match body {
                Body::Element(element) => element.write(out, lead.indent().unwrap_or(&inner), step, end),
                Body::Other(text) => out.push_str(text),
            }
        }
        lead.write(out, end, indent);
        out.push_str(close);
    }

    /// Its name.
    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// An attribute's value.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.attributes().find(|(own, _)| *own == name).map(|(_, value)| value)
    }

    /// The same, and nothing where it is not there.
    pub fn text(&self, name: &str) -> &str {
        self.get(name).unwrap_or_default()
    }

    /// Whether an attribute is a switch that is on.
    pub fn is_on(&self, name: &str) -> bool {
        ["1", "yes", "on", "true"].iter().any(|on| on.eq_ignore_ascii_case(self.text(name).trim()))
    }

    /// Its `id`.
    pub fn id(&self) -> &str {
        self.text("id")
    }

    /// Names and values, in the order of the file.
    pub fn attributes(&self) -> impl Iterator<Item = (&str, &str)> {
        self.attributes.iter().map(|a| (a.name.as_str(), a.value.as_str()))
    }

    /// Gives an attribute a value. A `name` that XML does not allow is refused by [`super::Draft::text`].
    pub fn set(&mut self, name: &str, value: &str) {
        let new = Attribute {
            lead: " ".into(),
            name: name.into(),
            value: value.into(),
            written: format!("{name}=\"{}\"", escape(value)),
            is_new: true,
        };
        match self.attributes.iter_mut().find(|a| a.name == name) {
            Some(old) if old.value == value => {}
            Some(old) => (old.value, old.written) = (new.value, new.written),
            None => self.attributes.push(new),
        }
    }

    /// Takes an attribute away; gives what it was.
    pub fn unset(&mut self, name: &str) -> Option<String> {
        let at = self.attributes.iter().position(|a| a.name == name)?;
        Some(self.attributes.remove(at).value)
    }

    /// Sets an attribute, or takes it away where `value` is empty.
    pub fn assign(&mut self, name: &str, value: &str) {
        match value {
            "" => drop(self.unset(name)),
            _ => self.set(name, value),
        }
    }

    /// The elements in it.
    pub fn children(&self) -> impl Iterator<Item = &Element> {
        self.items.iter().filter_map(Item::element)
    }

    /// The same, to be changed.
    pub fn children_mut(&mut self) -> impl Iterator<Item = &mut Element> {
        self.items.iter_mut().filter_map(|item| match &mut item.body {
            Body::Element(element) => Some(element),
            Body::Other(_) => None,
        })
    }

    /// Those of that name.
    pub fn named<'a>(&'a self, tag: &'a str) -> impl Iterator<Item = &'a Element> {
        self.children().filter(move |child| child.tag == tag)
    }

    /// The first one that `fits`; `new` is put in where none does.
    pub fn child_or(&mut self, fits: impl Fn(&Element) -> bool, new: Element) -> &mut Element {
        if !self.children().any(&fits) {
            self.push(new);
            let last = self.children().count() - 1;
            return self.children_mut().nth(last).expect("it was put in");
        }
        self.children_mut().find(|child| fits(child)).expect("it was seen")
    }

    /// The first one of that name, which is made where there is none.
    pub fn section(&mut self, tag: &str) -> &mut Element {
        self.child_or(|child| child.tag == tag, Element::new(tag))
    }

    /// Puts `child` behind all others.
    pub fn push(&mut self, child: Element) {
        self.insert(usize::MAX, child);
    }

    /// Puts `child` before the element number `at`, and before the lines of comment above that.
    pub fn insert(&mut self, at: usize, child: Element) {
        let places = self.items.iter().enumerate().filter(|(_, item)| item.element().is_some());
        let mut place = places.map(|(place, _)| place).nth(at);
        while let Some(above) = place.and_then(|place| place.checked_sub(1))
            && self.items[above].element().is_none()
            && self.items[above].lead.begins_line()
        {
            place = Some(above);
        }
        if self.close.is_none() && self.gap.trim().is_empty() {
            self.gap.clear();
        }
        let (lead, _) = self.close.get_or_insert_with(|| (Lead::Line, format!("</{}>", self.tag)));
        if matches!(lead, Lead::Written(text) if !text.contains('\n') && text.trim().is_empty()) {
            *lead = Lead::Line;
        }
        let item = Item { lead: Lead::Line, body: Body::Element(child.loosened()) };
        self.items.insert(place.unwrap_or(self.items.len()), item);
    }

    /// Takes the elements out that `goes` is true of. Comments beside them stay.
    pub fn take(&mut self, mut goes: impl FnMut(&Element) -> bool) -> Vec<Element> {
        let (mut taken, mut free_line) = (Vec::new(), None);
        for Item { lead, body } in std::mem::take(&mut self.items) {
            match body {
                Body::Element(element) if goes(&element) => {
                    taken.push(element);
                    free_line = Some(lead).filter(Lead::begins_line).or(free_line);
                }
                body => {
                    // What stood behind it on its line begins that line now.
                    let lead = free_line.take().filter(|_| !lead.begins_line()).unwrap_or(lead);
                    self.items.push(Item { lead, body });
                }
            }
        }
        if self.items.is_empty() && !taken.is_empty() {
            self.close = None;
        }
        taken
    }

    /// Puts what `new` makes of this element in its place.
    pub fn replace(&mut self, new: impl FnOnce(Element) -> Element) {
        *self = new(std::mem::replace(self, Element::new(""))).loosened();
    }

    /// Its lines are indented anew, wherever it is written.
    fn loosened(mut self) -> Element {
        self.loosen();
        self
    }

    fn loosen(&mut self) {
        self.items.iter_mut().for_each(|item| item.lead.loosen());
        self.close.iter_mut().for_each(|(lead, _)| lead.loosen());
        self.children_mut().for_each(Element::loosen);
    }

    /// The first attribute in it that was set and cannot be XML.
    pub(super) fn unwritable(&self) -> Option<(&str, &str)> {
        let is_bad = |a: &&Attribute| {
            let is_name = crate::xml::is_name(&a.name) && a.name != "xmlns";
            !crate::xml::is_text(&a.value) || (a.is_new && !is_name)
        };
        let own = self.attributes.iter().find(is_bad).map(|a| (a.name.as_str(), a.value.as_str()));
        own.or_else(|| self.children().find_map(Element::unwritable))
    }
}

/// They say the same, however they are laid out.
impl PartialEq for Element {
    fn eq(&self, other: &Element) -> bool {
        self.tag == other.tag
            && self.attributes.len() == other.attributes.len()
            && self.attributes().all(|(name, value)| other.get(name) == Some(value))
            && self.children().eq(other.children())
    }
}

impl Item {
    fn element(&self) -> Option<&Element> {
        match &self.body {
            Body::Element(element) => Some(element),
            Body::Other(_) => None,
        }
    }
}

/// Where the first `>` is that is not in quotes: declarations of namespaces are not among the attributes.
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
