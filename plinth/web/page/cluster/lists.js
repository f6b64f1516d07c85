// The cluster page's entries and tables, and pagination for long lists.

import { count } from '../format.js';
import { choose, chosen } from '../store.js';
import { h, present, toNodes, valueOf } from '../ui/dom.js';
import { worstFirst } from '../ui/marks.js';
import { quiet } from '../ui/widgets.js';

/**
 * One entry of a section: a header with its name, state, facts and buttons, followed by its details.
 * @type {(head: {key?: string, name: string, state?: Child, facts: Child[], buttons?: Child}, ...parts: Child[]) => Child}
 */
export function item({ key, name, state, facts, buttons }, ...parts) {
  const factElements = present(facts).map((fact) => h('span', {}, fact));
  const head = [h('h3', {}, name), state, h('span', { class: 'facts' }, factElements), buttons];

  return h('article', { class: 'item', key: key ?? name }, h('div', { class: 'head' }, head), parts);
}

/**
 * The first column is the row header. Columns that are empty in all rows are omitted.
 * On a phone, each row becomes a paragraph in which the cells are labeled with their column titles.
 * @type {<Row>(label: string, columns: PlainColumn<Row>[], rows: Row[], keyOf: (row: Row) => string | number) => Child}
 */
export function table(label, columns, rows, keyOf) {
  const rendered = columns.map(([title, cellOf, kind]) => ({ title, kind, cells: rows.map((row) => toNodes(cellOf(row))) }));
  const shown = rendered.filter(({ cells }) => cells.some((cell) => cell.length > 0));

  const head = shown.map(({ title, kind }) => h('th', { key: title, scope: 'col', class: kind }, h('span', {}, title)));
  const body = rows.map((row, number) => {
    const cells = shown.map(({ title, kind, cells: all }, index) =>
      h(index ? 'td' : 'th', { key: title, scope: !index && 'row', class: kind, 'data-title': title }, all[number]),
    );
    return h('tr', { key: keyOf(row) }, cells);
  });

  return h('table', { key: label, class: 'stacked', 'aria-label': label }, h('thead', {}, h('tr', {}, head)), h('tbody', {}, body));
}

/** The text of a value that the filter searches. @type {(value: unknown) => string} */
const textOf = (value) => (value && typeof value === 'object' ? Object.values(value).map(textOf).join(' ') : String(value ?? ''));

/**
 * Shows `size` entries per page, with a filter. When it paginates, unhealthy entries come first, unless `inOrder` is set.
 * @type {<T extends object>(list: {name: string, what: string, size?: number, inOrder?: boolean}, entries: T[], draw: (shown: T[]) => Child) => Child}
 */
export function paged({ name, what, size = 16, inOrder = false }, entries, draw) {
  const filter = chosen(`filter ${name}`, '');
  if (entries.length <= size && !filter) return draw(entries);

  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const found = entries.filter((entry) => words.every((word) => textOf(entry).toLowerCase().includes(word)));
  if (!inOrder) found.sort(worstFirst);

  const last = Math.max(0, Math.ceil(found.length / size) - 1);
  const page = Math.min(chosen(`page ${name}`, 0), last);
  const shown = found.slice(page * size, (page + 1) * size);

  /** @type {(text: string, to: number) => Child} */
  const pageButton = (text, to) => {
    const possible = to >= 0 && to <= last;
    const onclick = () => possible && choose(`page ${name}`, to);
    return h('button', { key: text, 'aria-label': `${text} ${what}`, 'aria-disabled': !possible && 'true', onclick }, text);
  };
  /** @param {Event} event */
  const oninput = (event) => {
    choose(`page ${name}`, 0);
    choose(`filter ${name}`, valueOf(event));
  };

  const search = h('input', { type: 'search', value: filter, placeholder: 'Filter', 'aria-label': `Filter ${what}`, oninput });
  const range = shown.length ? `${count(page * size + 1)}–${count(page * size + shown.length)} of ${count(found.length)}` : 'No matches';
  return [
    h('div', { class: 'pager', key: name }, search, quiet(range), pageButton('Previous', page - 1), pageButton('Next', page + 1)),
    draw(shown),
  ];
}
