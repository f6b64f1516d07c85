// Dialogs with a form.

import { Failure } from '../api.js';
import { count, plural, sentence } from '../format.js';
import { refresh } from '../poll.js';
import { changed, store } from '../store.js';
import { closeDialog, openDialog } from './dialog.js';
import { byId, h, present, toNodes } from './dom.js';
import { Values, drawField } from './fields.js';
import { meter, note } from './widgets.js';

/** @param {Child} intro */
function introView(intro) {
  const nodes = toNodes(intro);
  return nodes.length > 0 && h('div', { class: 'intro' }, nodes);
}

/** @param {Form} form */
export function openForm({ title, action, intro, warning, danger, fields = () => [], submit }) {
  let isBusy = false;
  let failure = '';
  let values = new Values();
  /** @type {Child} */
  let progress = null;

  /** @param {Child} current */
  function report(current) {
    progress = current;
    changed();
  }

  /** @param {Event} event */
  function oninput({ currentTarget }) {
    values = new Values(/** @type {HTMLFormElement} */ (currentTarget));
    changed();
  }

  /** @param {SubmitEvent} event */
  async function onsubmit(event) {
    event.preventDefault();
    if (isBusy) return;

    const element = /** @type {HTMLFormElement} */ (event.currentTarget);
    values = new Values(element);
    isBusy = true;
    failure = '';
    changed();

    try {
      const next = await submit(values, report);
      if (typeof next === 'function' && store.session) openDialog(() => next());
      else if (element.isConnected) closeDialog();
    } catch (error) {
      failure = sentence(Failure.of(error).message);
      if (!element.isConnected && store.session) openDialog(() => ({ title, body: note('bad', failure) }));
    }

    isBusy = false;
    report(null);
    refresh();
    document.getElementById('failure')?.scrollIntoView({ block: 'nearest' });
  }

  openDialog(() => ({
    title,
    dismiss: isBusy ? 'Close' : 'Cancel',
    body: [
      introView(typeof intro === 'function' ? intro() : intro),
      warning && note('warn', warning),
      h(
        'form',
        { id: 'form', class: 'fields', onsubmit, oninput },
        present(fields(values)).map((field) => drawField(field, values)),
      ),
      progress && h('p', { id: 'progress' }, progress),
      failure && h('div', { id: 'failure' }, note('bad', failure)),
    ],
    buttons: h(
      'button',
      { id: 'submit', key: 'submit', class: danger ? 'danger primary' : 'primary', form: 'form', 'aria-disabled': isBusy && 'true' },
      isBusy && h('span', { class: 'spinner' }),
      action,
    ),
  }));

  const first = byId('form').querySelector('[name]:enabled');
  if (!warning && first instanceof HTMLElement) first.focus();
}

/**
 * For a form's `submit`. Sends a request, and if the daemon has a question, asks it and repeats the request with the confirmation.
 * @type {(title: string, send: (query: string) => Promise<unknown>) => Promise<unknown>}
 */
export async function confirmIfAsked(title, send) {
  try {
    return await send('');
  } catch (error) {
    const { question } = Failure.of(error);
    if (!question) throw error;

    return openForm({ title, action: 'Confirm', danger: true, warning: sentence(question), submit: () => send('?confirm=true') });
  }
}

/** A field that makes the user type `text` before data is destroyed. @type {(text: string) => Field} */
export const confirmationField = (text) => ({
  name: 'confirmation',
  label: `Type ${text} to confirm`,
  required: true,
  attributes: { pattern: text.replace(/[\\^$.*+?()[\]{}|/]/g, '\\$&'), title: text },
});

/**
 * Returns a form's `submit`, which applies a change to each row. A retry repeats only those that have failed.
 * @template Row
 * @param {Row[]} rows
 * @param {(row: Row) => string} nameOf
 * @param {(row: Row, values: Values) => Promise<unknown>} change
 * @returns {(values: Values, report?: (progress: Child) => void) => Promise<void>}
 */
export function forEachRow(rows, nameOf, change) {
  const remaining = new Set(rows);

  return async (values, report) => {
    const failures = [];
    for (const row of remaining) {
      const finished = rows.length - remaining.size + failures.length;
      if (rows.length > 1)
        report?.(meter(finished / rows.length, 'Progress', `${count(finished + 1)} of ${count(rows.length)}: ${nameOf(row)}`));

      try {
        await change(row, values);
        remaining.delete(row);
      } catch (error) {
        if (rows.length === 1) throw error;
        failures.push(`${nameOf(row)}: ${Failure.of(error).message}`);
      }
    }

    if (failures.length === 0) return;

    const successes = rows.length - failures.length;
    const summary =
      successes > 0
        ? `${count(failures.length)} of ${count(rows.length)} failed, and ${count(successes)} succeeded.`
        : `All ${count(rows.length)} failed.`;
    throw new Error([summary, ...failures].join('\n'));
  };
}

/**
 * Asks before it deletes some rows.
 * @template Row
 * @param {object} deletion
 * @param {string} deletion.noun
 * @param {Row[]} deletion.rows
 * @param {(row: Row) => string} deletion.nameOf
 * @param {Child} deletion.warning
 * @param {() => Child} [deletion.consequences] What else goes with the rows.
 * @param {Form['fields']} [deletion.fields]
 * @param {(row: Row, values: Values) => Promise<unknown>} deletion.remove
 */
export function confirmDeletion({ noun, rows, nameOf, warning, consequences, fields, remove }) {
  openForm({
    title: rows.length === 1 ? `Delete ${noun} ${nameOf(rows[0])}` : `Delete ${plural(rows.length, noun)}`,
    action: 'Delete',
    danger: true,
    intro: () => [rows.length > 1 && h('p', { class: 'name-list', tabindex: 0 }, rows.map(nameOf).join(', ')), consequences?.()],
    warning,
    fields,
    submit: forEachRow(rows, nameOf, remove),
  });
}
