// Tables, and lists that are too long to be shown at once.

import { h } from './dom.js';
import { count } from './format.js';
import { worstFirst } from './marks.js';
import { choose, chosen } from './store.js';
import { quiet } from './widgets.js';

/**
 * A column is `[title, cell of a row, class]`; the first one names the row. One that is empty in all rows is left out.
 * On a phone each row is a paragraph, in which the cells carry their titles.
 */
export function table(label, columns, rows, keyOf) {
  const filled = (value) => [value].flat(Infinity).some((part) => part || part === 0);
  const made = columns.map(([title, cellOf, kind]) => ({ title, kind, cells: rows.map(cellOf) }));
  const shown = made.filter(({ cells }) => cells.some(filled));
  const head = ({ title, kind }) => h('th', { key: title, scope: 'col', class: kind }, h('span', {}, title));
  const cell = (row) => ({ title, kind, cells }, place) =>
    h(place ? 'td' : 'th', { key: title, scope: !place && 'row', class: kind, 'data-title': title }, cells[row]);
  return h(
    'table',
    { key: label, 'aria-label': label },
    h('thead', {}, h('tr', {}, shown.map(head))),
    h('tbody', {}, rows.map((row, number) => h('tr', { key: keyOf(row) }, shown.map(cell(number))))),
  );
}

/** Everything that a filter can find of a thing. */
const textOf = (value) => (value && typeof value === 'object' ? Object.values(value).map(textOf).join(' ') : String(value ?? ''));

/** `size` of `things` at a time, with a filter. Where they do not fit, those in trouble come first, unless `inOrder`. */
export function paged({ name, what, size = 16, inOrder = false }, things, draw) {
  const filter = chosen(`filter ${name}`, '');
  if (things.length <= size && !filter) return draw(things);
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const found = things.filter((thing) => words.every((word) => textOf(thing).toLowerCase().includes(word)));
  if (!inOrder) found.sort(worstFirst);
  const last = Math.max(0, Math.ceil(found.length / size) - 1);
  const page = Math.min(chosen(`page ${name}`, 0), last);
  const shown = found.slice(page * size, (page + 1) * size);
  const turn = (text, to) => {
    const possible = to >= 0 && to <= last;
    const onclick = () => possible && choose(`page ${name}`, to);
    return h('button', { key: text, 'aria-label': `${text} ${what}`, 'aria-disabled': !possible && 'true', onclick }, text);
  };
  const oninput = (event) => {
    choose(`page ${name}`, 0);
    choose(`filter ${name}`, event.target.value);
  };
  const search = h('input', { type: 'search', value: filter, placeholder: 'Filter', 'aria-label': `Filter ${what}`, oninput });
  const range = shown.length ? `${count(page * size + 1)}–${count(page * size + shown.length)} of ${count(found.length)}` : 'None found';
  return [h('div', { class: 'pager', key: name }, search, quiet(range), turn('Previous', page - 1), turn('Next', page + 1)), draw(shown)];
}

/** A map from each key to the things that have it, in their order. */
export function grouped(things, keyOf) {
  const groups = new Map();
  for (const thing of things) {
    const key = keyOf(thing);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(thing);
  }
  return groups;
}
