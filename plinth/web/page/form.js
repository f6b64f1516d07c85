// Dialogs with a form, and the parsing of their fields.

import { closeDialog, openDialog } from './dialog.js';
import { byId, h } from './dom.js';
import { sentence } from './format.js';
import { refresh } from './poll.js';
import { changed, store } from './store.js';
import { note, printed, quiet } from './widgets.js';

export const words = (text) => text.split(/[\s,]+/).filter(Boolean);

/** Parses a size with a binary unit. An empty field means 0. */
export function size(text) {
  if (['', '0'].includes(text)) return 0;
  const [, number, unit] = /^(\d+(?:\.\d+)?)\s*([BKMGTP])(?:i?B)?$/i.exec(text) ?? [];
  if (!unit) throw new Error(`invalid size "${text}": expected a number with a unit, such as 100G`);
  return Math.round(number * 1024 ** 'BKMGTP'.indexOf(unit.toUpperCase()));
}

/** Formats a size without rounding, for a field's initial value. */
export function exactSize(bytes) {
  const power = [5, 4, 3, 2, 1, 0].find((exponent) => bytes % 1024 ** exponent === 0);
  return bytes ? `${bytes / 1024 ** power}${'BKMGTP'[power]}` : '';
}

/** A field is `[name, label, attributes]`. The attribute `options` makes it a list, and `rows` a text area. */
function field([name, label, { options, hint, ...attributes } = {}]) {
  const input = options
    ? h('select', { name }, options.map((option) => h('option', { key: option }, option)))
    : h(attributes.rows ? 'textarea' : 'input', { name, autocomplete: 'off', autocapitalize: 'none', spellcheck: 'false', ...attributes }, attributes.rows && attributes.value);
  const isBox = attributes.type === 'checkbox';
  return h('label', { key: name, class: isBox ? 'box' : 'line' }, isBox ? [input, label] : [label, input], hint && quiet(hint));
}

/** `submit` receives the values by name. If it returns a function, that function supplies the dialog's next content. */
export function openForm({ title, warning, fields = [], action, submit }) {
  let [isBusy, failure] = [false, null];
  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy) return;
    const form = event.target;
    const inputs = [...form.querySelectorAll('[name]')];
    const values = Object.fromEntries(inputs.map((input) => [input.name, input.type === 'checkbox' ? input.checked : input.value.trim()]));
    [isBusy, failure] = [true, null];
    changed();
    try {
      const next = await submit(values);
      if (typeof next === 'function') openDialog(next);
      else if (form.isConnected) closeDialog();
    } catch (error) {
      failure = sentence(error.message);
      if (!form.isConnected && store.session) openDialog(() => ({ title, body: note('bad', failure) }));
    }
    isBusy = false;
    changed();
    refresh();
  }
  openDialog(() => ({
    title,
    dismiss: isBusy ? 'Close' : 'Cancel',
    body: [warning && note('warn', warning), h('form', { id: 'form', onsubmit }, fields.map(field)), failure && note('bad', failure)],
    buttons: h('button', { id: 'submit', key: 'submit', class: 'primary', form: 'form', 'aria-disabled': isBusy && 'true' }, action),
  }));
  if (action === 'Preview' && fields.length === 0) byId('form').requestSubmit();
  else if (!warning) byId('form').querySelector('[name]')?.focus();
}

/** A button that opens a form. View-only users do not get it. */
export const formButton = (text, form) =>
  !store.session.view_only && h('button', { key: text, 'aria-label': form.title, onclick: () => openForm({ action: text, ...form }) }, text);

export function copyable(label, text) {
  const copy = h('button', { 'aria-label': `Copy: ${label}`, onclick: () => navigator.clipboard.writeText(text) }, 'Copy');
  return h('div', { class: 'copyable', key: label }, h('b', {}, label), copy, printed(text));
}
