// Builds elements from plain values, and updates the DOM while preserving focus, selection and scroll positions.
// Markup is never parsed: any value that is not an element becomes a text node.

const SVG = 'http://www.w3.org/2000/svg';

/** `key` identifies an element among its siblings, and `on...` attributes are event handlers. Null and false are skipped. */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name === 'key') element.key = String(value);
    else if (name.startsWith('on')) handle(element, name.slice(2), value);
    else element.setAttribute(name, value === true ? '' : value);
  }
  for (const child of present(children)) element.append(child);
  return element;
}

function present(children) {
  return children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false && child !== '');
}

function dispatch(event) {
  this.handlers[event.type]?.(event);
}

function handle(element, type, handler) {
  (element.handlers ??= {})[type] = handler;
  element.addEventListener(type, dispatch);
}

export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) => fill(document.createElementNS(SVG, tag), attributes, children);
export const byId = (id) => document.getElementById(id);

/** Updates the children of `parent` to match `children`, reusing existing elements. */
export function show(parent, ...children) {
  const focused = parent.contains(document.activeElement) ? document.activeElement : null;
  const ancestors = [];
  for (let element = focused; element; element = element.parentElement) ancestors.push(element);
  update(parent, present(children).map((child) => (child instanceof Node ? child : new Text(child))));
  if (focused && document.activeElement !== focused) focusNear(ancestors);
}

/** Focuses the first of `elements` that is still visible, so that the next Tab continues from there. */
export function focusNear(elements) {
  const element = elements.find((one) => one?.isConnected && one.getClientRects().length > 0);
  if (!element) return;
  if (element.tabIndex < 0) element.tabIndex = -1;
  element.focus({ preventScroll: true });
}

/** Indexes siblings by key. Those without a key are identified by their tag, their class and their order. */
function named(nodes) {
  const seen = new Map();
  return new Map(nodes.map((node) => {
    const name = `${node.nodeName} ${node.key ?? node.classList?.[0] ?? ''}`;
    const count = seen.get(name) ?? 0;
    seen.set(name, count + 1);
    return [`${count} ${name}`, node];
  }));
}

function update(parent, children) {
  const [old, wanted] = [named([...parent.childNodes]), named(children)];
  for (const [name, node] of old) if (!wanted.has(name)) node.remove();
  let next = parent.firstChild;
  for (const [name, model] of wanted) {
    const node = old.get(name) ?? model;
    if (node !== model) copy(model, node);
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function copy(model, node) {
  if (node instanceof Text) {
    if (node.data !== model.data) node.data = model.data;
    return;
  }
  for (const name of node.getAttributeNames()) {
    const holdsFocus = name === 'tabindex' && node === document.activeElement;
    if (!model.hasAttribute(name) && !holdsFocus) node.removeAttribute(name);
  }
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  node.handlers = {};
  for (const [type, handler] of Object.entries(model.handlers ?? {})) handle(node, type, handler);
  update(node, [...model.childNodes]);
}
