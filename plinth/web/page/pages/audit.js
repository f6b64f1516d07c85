// The audit log of the cluster and its pools. The daemon searches it and divides it into pages.

import { path } from '../api.js';
import { count, dateTime, sentence } from '../format.js';
import { load } from '../poll.js';
import { PAGE_CHOICES, choose, chosen } from '../store.js';
import { h, valueOf } from '../ui/dom.js';
import { card, note, quiet, whenLoaded } from '../ui/widgets.js';

const PAGE_SIZE = 25;
const POSITION = `${PAGE_CHOICES}audit position`;

/** @typedef {{search: string, cursors: string[]}} Position `cursors` has the `next` value of each newer page. */

/** @param {Api.Change} change */
const row = ({ time, source, sequence, caller, action }) =>
  h(
    'tr',
    { key: `${source} ${sequence}` },
    h('th', { scope: 'row' }, sentence(action)),
    h('td', { class: 'unbroken' }, dateTime(time)),
    h('td', {}, caller, h('br'), quiet(source)),
  );

/** @type {(log: Api.AuditLog, position: Position) => Child} */
function pager({ items, total, next }, { search, cursors }) {
  /** @type {(text: string, target: string[] | false) => HTMLElement} */
  const turn = (text, target) => {
    const onclick = () => target && choose(POSITION, { search, cursors: target });
    return h('button', { key: text, 'data-action': text, 'aria-disabled': !target && 'true', onclick }, text);
  };

  return h(
    'div',
    { class: 'pager' },
    quiet(`${count(items.length)} of ${count(total)}`),
    turn('Newer', cursors.length > 0 && cursors.slice(0, -1)),
    turn('Older', next !== null && [...cursors, next]),
  );
}

/** @type {(log: Api.AuditLog, position: Position) => Child} */
function table(log, position) {
  const titles = ['Change', 'Time', 'Who and where'].map((title) => h('th', { key: title, scope: 'col' }, title));
  const isComplete = log.unreachable.length === 0;
  const nothing = position.search || !isComplete ? 'No changes were found.' : 'No changes yet.';

  return [
    !isComplete && note('warn', `Changes may be missing, because these could not be read: ${log.unreachable.join('; ')}.`),
    log.items.length === 0
      ? h('div', { class: 'blank' }, nothing)
      : h('table', { class: 'data', 'aria-label': 'Changes' }, h('thead', {}, h('tr', {}, titles)), h('tbody', {}, log.items.map(row))),
    (log.next !== null || position.cursors.length > 0) && pager(log, position),
  ];
}

/** @returns {Page} */
export function auditPage() {
  const position = chosen(POSITION, /** @type {Position} */ ({ search: '', cursors: [] }));
  const { search, cursors } = position;
  const log = load(path`audit?limit=${PAGE_SIZE}&search=${search}&after=${cursors.at(-1) ?? ''}`);

  /** @param {Event} event */
  const oninput = (event) => choose(POSITION, { search: valueOf(event), cursors: [] });
  const filter = h('input', { type: 'search', value: search, placeholder: 'Filter', 'aria-label': 'Filter changes', oninput });

  return {
    title: 'Audit log',
    description: 'Who changed what, and when.',
    body: card(
      { id: 'audit-list' },
      h('div', { class: 'toolbar', key: 'toolbar' }, filter),
      whenLoaded(log, (data) => table(data, position)),
    ),
  };
}
