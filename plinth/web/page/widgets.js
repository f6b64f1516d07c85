// The small widgets that all sections share.

import { h } from './dom.js';
import { UNKNOWN } from './format.js';
import { levelOf, mark } from './marks.js';
import { choose, chosen } from './store.js';

export const quiet = (...text) => h('span', { class: 'quiet' }, text);
export const code = (text) => h('code', {}, text);
export const tag = (text, level) => h('span', { class: `tag ${level ?? ''}` }, text);
export const names = (list) => list.join(', ') || UNKNOWN;

/** A state label without an explain button. */
export const status = (level, text) => h('span', { class: `status ${levelOf(level)}` }, mark(level), text);

export const note = (level, ...text) => h('p', { class: `note ${levelOf(level)}` }, mark(level), h('span', {}, text));

/** Preformatted command output. */
export const printed = (text) => h('pre', { tabindex: 0 }, text.trimEnd());

export const inShell = (command, machine) =>
  command && h('p', { class: 'shell' }, quiet(machine ? `In a shell on ${machine}: ` : 'In a shell: '), code(command));

export const meter = (ratio, label, text) =>
  h('span', { class: 'meter' }, h('progress', { max: 1, value: Number.isFinite(ratio) ? ratio : 0, 'aria-label': label }), h('span', {}, text));

export function select(label, options, value, onchange) {
  const option = ([key, text]) => h('option', { key, value: key, selected: key === value }, text);
  const list = h('select', { onchange: (event) => onchange(event.target.value) }, options.map(option));
  return h('label', { class: 'field', key: label }, quiet(label), list);
}

/** A collapsible section. `content` is called only while it is expanded. */
export function fold(name, label, content, expanded = false) {
  const open = chosen(`fold ${name}`, expanded);
  const toggle = h('button', { class: 'toggle', 'aria-expanded': String(open), onclick: () => choose(`fold ${name}`, !open) }, label);
  return h('div', { class: 'fold', key: name }, toggle, open && content());
}

/** One entry of a section: a header with its name, state, facts and buttons, followed by its details. */
export function item({ key, name, state, facts, buttons }, ...parts) {
  const factElements = facts.filter(Boolean).map((fact) => h('span', {}, fact));
  const head = [h('h3', {}, name), state, h('span', { class: 'facts' }, factElements), buttons];
  return h('article', { class: 'item', key: key ?? name }, h('div', { class: 'head' }, head), parts);
}
