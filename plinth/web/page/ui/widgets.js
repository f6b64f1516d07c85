// The small widgets that all pages share.

import { sentence } from '../format.js';
import { href } from '../route.js';
import { choose, chosen, isStale } from '../store.js';
import { h, present, valueOf } from './dom.js';
import { levelOf, mark } from './marks.js';
import { message } from './message.js';

/** @param {Child[]} text */
export const quiet = (...text) => h('span', { class: 'quiet' }, text);

/** @param {string} text */
export const code = (text) => h('code', {}, text);

/** @type {(text: string, level?: string) => HTMLElement} */
export const tag = (text, level) => h('span', { class: `tag ${level ?? ''}` }, text);

/** @type {(text: Child, ...parts: string[]) => HTMLElement} */
export const link = (text, ...parts) => h('a', { href: href(...parts) }, text);

/** @type {(level: string | undefined, text: Child) => HTMLElement} */
export const status = (level, text) => h('span', { class: `status ${levelOf(level)}` }, mark(level), h('span', {}, text));

/** @type {(level: string, ...text: Child[]) => HTMLElement} */
export function note(level, ...text) {
  const parts = text.map((part) => (typeof part === 'string' ? message(part) : part));
  return h('p', { class: `note ${levelOf(level)}` }, mark(level), h('span', {}, parts));
}

/** @param {Child[]} text */
export const empty = (...text) => h('p', { class: 'empty' }, text);

/** Preformatted command output. @param {string} text */
export const printed = (text) => h('pre', { tabindex: 0 }, text.trimEnd());

/** @type {(text: string, onclick: () => unknown, style?: 'primary' | 'danger' | 'link') => HTMLElement} */
export const button = (text, onclick, style) =>
  h('button', { key: text, type: 'button', class: style, 'data-action': text, onclick }, text);

/** @type {(ratio: number, label: string, text: Child, level?: string) => HTMLElement} */
export function meter(ratio, label, text, level) {
  const bar = h('progress', { class: level, max: 1, value: Number.isFinite(ratio) ? ratio : 0, 'aria-label': label });
  return h('span', { class: 'meter' }, bar, text && h('span', {}, text));
}

/** @type {(label: string, options: string[][], value: string, onchange: (value: string) => void) => HTMLElement} */
export function select(label, options, value, onchange) {
  const items = options.map(([key, text]) => h('option', { key, value: key, selected: key === value }, text));
  return h('label', { class: 'picker', key: label }, quiet(label), h('select', { onchange: (event) => onchange(valueOf(event)) }, items));
}

/** A row of buttons, of which one is pressed. @type {typeof select} */
export function segments(label, options, value, onchange) {
  const items = options.map(([key, text]) =>
    h('button', { key, type: 'button', 'aria-pressed': String(key === value), onclick: () => onchange(key) }, text),
  );
  return h('div', { class: 'segments', role: 'group', 'aria-label': label }, items);
}

/**
 * A collapsible section. `content` is called only while it is expanded.
 * @type {(name: string, label: Child, content: () => Child, expanded?: boolean) => HTMLElement}
 */
export function fold(name, label, content, expanded = false) {
  const isOpen = chosen(`fold ${name}`, expanded);
  const onclick = () => choose(`fold ${name}`, !isOpen);
  const toggle = h('button', { class: 'toggle', type: 'button', 'aria-expanded': String(isOpen), onclick }, label);

  return h('div', { class: 'fold', key: name }, toggle, isOpen && content());
}

/** @type {(head: {id: string, title?: Child, summary?: Child, tools?: Child}, ...body: Child[]) => HTMLElement} */
export function card({ id, title, summary, tools }, ...body) {
  const heading = h('h2', { id: `${id}-title` }, title);
  const header = title && h('header', {}, heading, summary && quiet(summary), tools && h('div', { class: 'tools' }, tools));

  return h('section', { class: 'card', id, key: id, tabindex: -1, 'aria-labelledby': title && `${id}-title` }, header, body);
}

/** A list of names and values. @param {Sparse<[string, Child]>} entries */
export const properties = (entries) =>
  h(
    'dl',
    { class: 'properties' },
    present(entries).map(([name, value]) => h('div', { key: name }, h('dt', {}, name), h('dd', {}, value))),
  );

/** A large figure, for a list of class `tiles`. @type {(title: string, value: Child, detail?: Child) => HTMLElement} */
export const tile = (title, value, detail) =>
  h('div', { key: title }, h('dt', {}, title), h('dd', { class: 'value' }, value), h('dd', { class: 'quiet' }, detail));

/** Draws data once it has arrived, and reports a failed request. @type {<T>(loaded: Loaded<T>, draw: (data: T) => Child) => Child} */
export function whenLoaded({ data, error }, draw) {
  if (data === undefined) return error ? note('bad', sentence(error.message)) : empty('Loading…');

  // The top bar already reports a node that does not respond.
  return [error && !isStale() && note('warn', `This may be incomplete or out of date: ${error.message}`), draw(data)];
}

/** @type {(label: string, text: string) => HTMLElement} */
export function copyable(label, text) {
  /** @param {MouseEvent} event */
  async function onclick({ currentTarget }) {
    const block = /** @type {HTMLElement} */ (currentTarget).nextElementSibling;
    if (block) getSelection()?.selectAllChildren(block);

    await navigator.clipboard.writeText(text);
  }

  const copy = h('button', { type: 'button', 'aria-label': `Copy: ${label}`, onclick }, 'Copy');
  return h('div', { class: 'copyable', key: label }, h('b', {}, label), copy, printed(text));
}
