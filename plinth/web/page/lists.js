// Tables, and pagination for long lists.

import { h } from './dom.js';
import { count } from './format.js';
import { worstFirst } from './marks.js';
import { choose, chosen } from './store.js';
import { quiet } from './widgets.js';

/**
 * A column is `[title, cell function, class]`. The first column is the row header. Columns that are empty in all rows are omitted.
 * On a phone, each row becomes a paragraph in which the cells are labeled with their column titles.
 */
export function table(label, columns, rows, keyOf) {
  const filled = (value) => [value].flat(Infinity).some((part) => part || part === 0);
  const rendered = columns.map(([title, cellOf, kind]) => ({ title, kind, cells: rows.map(cellOf) }));
  const shown = rendered.filter(({ cells }) => cells.some(filled));
  const head = ({ title, kind }) => h('th', { key: title, scope: 'col', class: kind }, h('span', {}, title));
  const cell = (row) => ({ title, kind, cells }, index) =>
    h(index ? 'td' : 'th', { key: title, scope: !index && 'row', class: kind, 'data-title': title }, cells[row]);
  return h(
    'table',
    { key: label, 'aria-label': label },
    h('thead', {}, h('tr', {}, shown.map(head))),
    h('tbody', {}, rows.map((row, number) => h('tr', { key: keyOf(row) }, shown.map(cell(number))))),
  );
}

/** The text of a value that the filter searches. */
const textOf = (value) => (value && typeof value === 'object' ? Object.values(value).map(textOf).join(' ') : String(value ?? ''));

/** Shows `size` entries per page, with a filter. When it paginates, unhealthy entries come first, unless `inOrder` is set. */
export function paged({ name, what, size = 16, inOrder = false }, entries, draw) {
  const filter = chosen(`filter ${name}`, '');
  if (entries.length <= size && !filter) return draw(entries);
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const found = entries.filter((entry) => words.every((word) => textOf(entry).toLowerCase().includes(word)));
  if (!inOrder) found.sort(worstFirst);
  const last = Math.max(0, Math.ceil(found.length / size) - 1);
  const page = Math.min(chosen(`page ${name}`, 0), last);
  const shown = found.slice(page * size, (page + 1) * size);
  const pageButton = (text, to) => {
    const possible = to >= 0 && to <= last;
    const onclick = () => possible && choose(`page ${name}`, to);
    return h('button', { key: text, 'aria-label': `${text} ${what}`, 'aria-disabled': !possible && 'true', onclick }, text);
  };
  const oninput = (event) => {
    choose(`page ${name}`, 0);
    choose(`filter ${name}`, event.target.value);
  };
  const search = h('input', { type: 'search', value: filter, placeholder: 'Filter', 'aria-label': `Filter ${what}`, oninput });
  const range = shown.length ? `${count(page * size + 1)}–${count(page * size + shown.length)} of ${count(found.length)}` : 'No matches';
  return [h('div', { class: 'pager', key: name }, search, quiet(range), pageButton('Previous', page - 1), pageButton('Next', page + 1)), draw(shown)];
}

/** Groups entries by key, preserving their order. */
export function grouped(entries, keyOf) {
  const groups = new Map();
  for (const entry of entries) {
    const key = keyOf(entry);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(entry);
  }
  return groups;
}
