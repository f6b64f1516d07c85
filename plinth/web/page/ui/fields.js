// The fields of forms, and their values.

import { count, every, parseRate, parseSize, sentence } from '../format.js';
import { h } from './dom.js';
import { quiet } from './widgets.js';

/** A longer list of choices shows only this many, and has a filter. */
const CHOICES_MAX = 25;

/** What the user has entered into a form. */
export class Values {
  /** @param {HTMLFormElement} [form] */
  constructor(form) {
    this.entries = new FormData(form);
  }

  /** @param {[string, string][]} entries */
  static from(entries) {
    const values = new Values();
    for (const [name, value] of entries) values.entries.append(name, value);

    return values;
  }

  /** The exact text, as a password needs it. @param {string} name */
  raw(name) {
    return String(this.entries.get(name) ?? '');
  }

  /** @param {string} name */
  text(name) {
    return this.raw(name).trim();
  }

  /** @param {string} name */
  flag(name) {
    return this.entries.has(name);
  }

  /** @param {string} name */
  number(name) {
    const number = Number(this.text(name));
    if (Math.abs(number) > Number.MAX_SAFE_INTEGER) throw new Error(`invalid number "${this.text(name)}": it is too large`);

    return number;
  }

  /** @param {string} name */
  size(name) {
    return parseSize(this.text(name));
  }

  /** @param {string} name */
  rate(name) {
    return parseRate(this.text(name));
  }

  /** The checked choices. @param {string} name */
  list(name) {
    return this.entries.getAll(name).map(String);
  }

  /** @param {string} name */
  words(name) {
    return this.text(name)
      .split(/[\s,]+/)
      .filter(Boolean);
  }
}

/** A form sends only what the user has edited. @type {<T>(value: T, old: T) => T | undefined} */
export const ifEdited = (value, old) => (value === old ? undefined : value);

/** @type {(value?: string, label?: string) => Field} */
export const nameField = (value, label = 'Name') => ({
  name: 'name',
  label,
  value,
  required: true,
  attributes: { pattern: '[A-Za-z0-9][A-Za-z0-9._\\-]{0,62}', title: 'Up to 63 letters, digits and ._-' },
});

/** @type {(list: readonly string[]) => Choice[]} */
export const choicesOf = (list) => list.map((value) => ({ value, label: value }));

/** A list of periods in seconds, which includes the current one. @type {(name: string, label: string, offered: number[], value: number) => Field} */
export function intervalField(name, label, offered, value) {
  const periods = [...new Set([...offered, value])].sort((a, b) => a - b);
  const choices = periods.map((seconds) => ({ value: String(seconds), label: sentence(every(seconds)) }));

  return { name, label, type: 'select', value: String(value), choices };
}

/** @type {(name: string, summary: string) => HTMLElement} */
function choiceFilter(name, summary) {
  /** Enter would submit the form. @param {KeyboardEvent} event */
  const onkeydown = (event) => event.key === 'Enter' && event.preventDefault();
  const input = h('input', { type: 'search', name: `${name}_filter`, placeholder: 'Filter', 'aria-label': 'Filter', onkeydown });

  return h('div', { class: 'filter' }, input, quiet(summary));
}

/** @type {(field: Field, values: Values) => HTMLElement} */
function choiceList({ name, label, type, hint, value, choices = [], empty, required, attributes }, values) {
  const isRadio = type === 'radios';
  const checked = [value].flat();

  // The filter never hides a checked choice.
  const text = values.text(`${name}_filter`).toLowerCase();
  const matches = choices.filter((choice) => choice.label.toLowerCase().includes(text)).slice(0, CHOICES_MAX);
  const kept = new Set([...checked, ...values.list(name), ...matches.map((choice) => choice.value)]);
  const shown = choices.filter((choice) => kept.has(choice.value));

  const items = shown.map((choice) => {
    const state = { checked: checked.includes(choice.value), disabled: choice.disabled, required: isRadio && required };
    const input = h('input', { type: isRadio ? 'radio' : 'checkbox', name, value: choice.value, ...state });
    return h('label', { key: choice.value }, input, h('span', {}, h('b', {}, choice.label), choice.detail && quiet(choice.detail)));
  });

  const list = h('div', { class: 'choices' }, choices.length > 0 ? items : h('p', { class: 'empty' }, empty ?? 'None.'));
  const filter = choices.length > CHOICES_MAX && choiceFilter(name, `Showing ${count(shown.length)} of ${count(choices.length)}`);
  return h('fieldset', { key: name, ...attributes }, h('legend', {}, label), filter, list, hint && quiet(hint));
}

/** @param {Field} field */
function control({ name, type, value, choices = [], required, placeholder, attributes }) {
  if (type === 'select') {
    const options = choices.map((one) =>
      h('option', { key: one.value, value: one.value, selected: one.value === value, disabled: one.disabled }, one.label),
    );
    return h('select', { name, required }, options);
  }

  const common = { name, required, placeholder, autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false', ...attributes };
  if (type === 'textarea') return h('textarea', { rows: 5, ...common }, value);

  return h('input', { type, ...common, ...(type === 'checkbox' ? { checked: value } : { value }) });
}

/** @type {(field: Field, values?: Values) => HTMLElement} */
export function drawField(field, values = new Values()) {
  const { name, label, type, hint } = field;
  if (type === 'radios' || type === 'checkboxes') return choiceList(field, values);
  if (type === 'checkbox') return h('label', { key: name, class: 'box' }, control(field), h('span', {}, label, hint && quiet(hint)));

  return h('label', { key: name, class: 'line' }, h('b', {}, label), control(field), hint && quiet(hint));
}
